//! A minimal HTTP client. It does not encode paths or decode bodies, so a test can send a malformed
//! request, and sees a response as it was sent.
//!
//! [`ask`] sends one request and reads the whole response. A test that needs TLS, or reads a stream of
//! events, uses the single steps instead: [`connect`], [`request`], and [`read`] or [`read_head`].

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;

use crate::TIME_LIMIT;

/// The response to a request.
#[derive(Debug)]
pub struct Response {
    /// The status code, such as 200.
    pub status: u16,
    /// The status line and the headers, as they were received.
    pub head: String,
    /// The headers by their names in lower case. If a header is repeated, this has its last value.
    pub headers: BTreeMap<String, String>,
    /// The body. It is empty if only the head was read.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the body as text.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("UTF-8")
    }

    /// Returns the body as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Returns the value of a header, or an empty text if it is missing. `name` must be in lower case.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value)
    }

    /// Asserts that the response has this status.
    #[track_caller]
    pub fn is(self, status: u16) -> Response {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    /// Asserts that the response is an error with this status and code, and has all fields that
    /// every error has. Returns the error.
    #[track_caller]
    pub fn fails(self, status: u16, code: &str) -> Value {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(self.header("content-type"), "application/json", "{self:?}");
        let error = self.json()["error"].clone();
        assert_eq!(error["code"], code, "{self:?}");
        assert!(error["message"].is_string(), "{self:?}");
        assert!(error["may_take_effect"].is_boolean(), "{self:?}");
        error
    }
}

/// Sends one request on a new connection.
pub fn ask(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Response {
    send(address, &request(address, method, path, headers, body))
}

/// Like [`ask`], for a node that may be down or may not answer in time.
pub fn try_ask(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
    timeout: Duration,
) -> io::Result<Response> {
    let address = address.parse().map_err(io::Error::other)?;
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(&request(&address.to_string(), method, path, headers, body))?;
    let mut stream = BufReader::new(stream);
    let mut response = try_read_head(&mut stream)?;
    let len = response.header("content-length").parse().map_err(io::Error::other)?;
    response.body = vec![0; len];
    stream.read_exact(&mut response.body)?;
    Ok(response)
}

/// Returns the bytes of an HTTP/1.1 request that asks the server to close the connection afterwards.
pub fn request(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Vec<u8> {
    let mut head = format!("{method} {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n");
    for (name, value) in headers {
        head.push_str(&format!("{name}: {value}\r\n"));
    }
    if !body.is_empty() {
        head.push_str(&format!("content-length: {}\r\n", body.len()));
    }
    head.push_str("\r\n");
    [head.as_bytes(), body].concat()
}

/// Sends a `GET` request on a new connection.
pub fn get(address: &str, path: &str) -> Response {
    ask(address, "GET", path, &[], b"")
}

/// Sends a `PUT` request on a new connection.
pub fn put(address: &str, path: &str, body: &[u8]) -> Response {
    ask(address, "PUT", path, &[], body)
}

/// Sends these bytes unchanged, and reads the response.
pub fn send(address: &str, bytes: &[u8]) -> Response {
    let mut stream = connect(address);
    // Ignore an error: the node may answer and close the connection before it has read everything.
    let _ = stream.write_all(bytes);
    read(&mut BufReader::new(stream))
}

/// Opens a connection on which a read fails after [`TIME_LIMIT`].
pub fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).expect("the node listens");
    stream.set_read_timeout(Some(TIME_LIMIT)).expect("a timeout");
    stream
}

/// Sends a `GET` request, and reads the head of the response, which must have the status 200.
#[track_caller]
pub fn open_stream(address: &str, path: &str) -> BufReader<TcpStream> {
    let mut stream = connect(address);
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes()).unwrap();
    let mut stream = BufReader::new(stream);
    read_head(&mut stream).is(200);
    stream
}

/// Reads a response to its end.
pub fn read(stream: &mut BufReader<impl Read>) -> Response {
    let mut response = read_head(stream);
    match response.headers.get("content-length").and_then(|len| len.parse().ok()) {
        Some(len) => {
            response.body = vec![0; len];
            // The response to HEAD has a length, but no body.
            let _ = stream.read_exact(&mut response.body);
        }
        None => drop(stream.read_to_end(&mut response.body)),
    }
    response
}

/// Reads the status line and the headers of a response, and leaves the body in `stream`.
pub fn read_head(stream: &mut BufReader<impl Read>) -> Response {
    try_read_head(stream).expect("a response")
}

fn try_read_head(stream: &mut BufReader<impl Read>) -> io::Result<Response> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Err(io::Error::other(format!("closed after {head:?}")));
        }
    }
    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok());
    let headers = lines.filter_map(|line| {
        let (name, value) = line.split_once(": ")?;
        Some((name.to_ascii_lowercase(), value.to_owned()))
    });
    Ok(Response {
        status: status.expect("a status"),
        headers: headers.collect(),
        head: head.clone(),
        body: Vec::new(),
    })
}
