//! Adds to `test_support::http` what these tests need: TLS, and a body that is read while it arrives.
//! The requests use HTTP/1.0, so a stream of events arrives without chunks.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use serde_json::{Value, json};
use test_support::{TIME_LIMIT, eventually, http};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, StreamOwned};

#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) address: SocketAddr,
    pub(crate) tls: Option<Arc<ClientConfig>>,
    headers: String,
}

pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) head: String,
    body: BufReader<Box<dyn Read>>,
}

/// A server-sent event. A missing field is empty.
#[derive(Debug, Default)]
pub(crate) struct Event {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) data: Value,
}

impl Client {
    pub(crate) fn new(address: SocketAddr) -> Client {
        Client { address, tls: None, headers: String::new() }
    }

    pub(crate) fn with(&self, header: &str, value: &str) -> Client {
        Client { headers: format!("{}{header}: {value}\r\n", self.headers), ..self.clone() }
    }

    pub(crate) fn get(&self, path: &str) -> Response {
        self.send("GET", path, b"")
    }

    pub(crate) fn post(&self, path: &str, body: impl AsRef<[u8]>) -> Response {
        self.send("POST", path, body.as_ref())
    }

    /// Adds nails, and repeats the request until the cluster has a leader. Returns their new number.
    pub(crate) fn stock(&self, key: &str, count: u64) -> Value {
        let command = json!({ "Stock": { "item": "nail", "count": count } }).to_string();
        self.with("idempotency-key", key).insist("/v1/commands", &command).json(200)["Ok"].take()
    }

    pub(crate) fn count(&self, item: &str) -> Value {
        self.insist("/v1/queries", &json!({ "Count": item }).to_string()).json(200)["Ok"].take()
    }

    /// Repeats a `POST` while its error is temporary.
    pub(crate) fn insist(&self, path: &str, body: &str) -> Response {
        let is_final = |response: &Response| ![503, 504].contains(&response.status);
        eventually("a final response", || Some(self.post(path, body)).filter(is_final))
    }

    fn send(&self, method: &str, path: &str, body: &[u8]) -> Response {
        let Client { address, tls, headers } = self;
        let len = body.len();
        let head = format!(
            "{method} {path} HTTP/1.0\r\nhost: {address}\r\n{headers}content-length: {len}\r\n\r\n"
        );
        let request = [head.as_bytes(), body].concat();
        let mut socket = http::connect(&address.to_string());
        let mut body = BufReader::new(match tls {
            Some(tls) => {
                let tls = ClientConnection::new(Arc::clone(tls), address.ip().into()).unwrap();
                let mut stream = StreamOwned::new(tls, socket);
                stream.write_all(&request).unwrap();
                Box::new(stream) as Box<dyn Read>
            }
            None => {
                socket.write_all(&request).unwrap();
                Box::new(socket)
            }
        });
        let http::Response { status, head, .. } = http::read_head(&mut body);
        Response { status, head, body }
    }
}

impl Response {
    /// Returns the rest of the body.
    pub(crate) fn text(mut self) -> String {
        let mut text = String::new();
        self.body.read_to_string(&mut text).unwrap();
        text
    }

    #[track_caller]
    pub(crate) fn json(self, status: u16) -> Value {
        let got = self.status;
        let text = self.text();
        assert_eq!(got, status, "{text}");
        text.parse().unwrap()
    }

    /// Asserts that the request has failed without an effect, and returns the message.
    #[track_caller]
    pub(crate) fn refused(self, status: u16, code: &str) -> String {
        let error = &self.json(status)["error"];
        assert_eq!((&error["code"], &error["may_take_effect"]), (&json!(code), &json!(false)));
        error["message"].as_str().unwrap().to_owned()
    }

    /// Returns the next line of the body, or `None` at its end.
    fn line(&mut self) -> Option<String> {
        (&mut self.body).lines().next().map(Result::unwrap)
    }

    /// Returns the next event that has data, or `None` at the end of the stream.
    pub(crate) fn event(&mut self) -> Option<Event> {
        assert_eq!(self.status, 200);
        let mut event = Event::default();
        let give_up = Instant::now() + TIME_LIMIT;
        while Instant::now() < give_up {
            match self.line()?.split_once(": ") {
                Some(("event", name)) => event.name = name.to_owned(),
                Some(("id", id)) => event.id = id.to_owned(),
                Some(("data", data)) => event.data = data.parse().unwrap(),
                None if !event.data.is_null() => return Some(event),
                Some(_) | None => {}
            }
        }
        panic!("no event arrives");
    }
}
