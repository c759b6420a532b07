//! Tests of the manual's configurations that spread requests over all nodes.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use test_support::http::{Response, ask, connect, get, put, read, request};
use test_support::proxy::{Configuration, Kind, Proxy};
use test_support::{eventually, free_address, wait_until};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned, crypto};

use super::{open_stream, read_until};
use crate::http::cluster;
use crate::process::{Cluster, run};

fn keys() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let [key, own] =
        ["cluster.key", "write.key"].map(|it| format!("{}/{it}", dir.path().display()));
    run(&["key", &key]).ok();
    run(&["key", &own, "--role", "write", "--signed-by", &key]).ok();
    dir
}

fn ready_node(keys: &Path) -> Cluster {
    let cluster = cluster(1, &["--tls", &keys.join("cluster.key").display().to_string()]);
    wait_until("a ready node", || get(cluster.http(1), "/readyz").status == 200);
    cluster
}

fn start(kind: Kind, nodes: [&str; 3], keys: &Path) -> Option<Proxy> {
    Configuration::round_robin(kind, nodes, keys).start()
}

/// The first lines of the requests that the mock nodes have received.
type Arrivals = Arc<Mutex<Vec<String>>>;

/// Starts a server with the cluster key, and returns its address.
fn mock_node(keys: &Path, arrivals: &Arrivals) -> String {
    let certificate = CertificateDer::from_pem_file(keys.join("cluster.key")).unwrap();
    let key = PrivateKeyDer::from_pem_file(keys.join("cluster.key")).unwrap();
    #[allow(deprecated, reason = "the node uses ring too")]
    let config = ServerConfig::builder_with_provider(crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();
    let config = Arc::new(config);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let arrivals = Arc::clone(arrivals);
    thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            let tls = ServerConnection::new(Arc::clone(&config)).unwrap();
            let arrivals = Arc::clone(&arrivals);
            thread::spawn(move || serve(StreamOwned::new(tls, socket), &arrivals));
        }
    });
    address
}

/// Answers `200`, but closes the connection without an answer if the path begins with `/crash`.
fn serve(stream: impl Read + Write, arrivals: &Arrivals) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }
        let lower = head.to_ascii_lowercase();
        let length = lower.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse::<usize>().unwrap())];
        stream.read_exact(&mut body)?;
        let line = head.lines().next().unwrap();
        arrivals.lock().unwrap().push(line.to_owned());
        if line.contains(" /crash") {
            return Ok(());
        }
        stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")?;
        stream.get_mut().flush()?;
    }
}

/// Sends a request after another one on the same connection, unless the proxy closes the connection.
fn ask_second(proxy: &str, method: &str, path: &str, body: &[u8]) -> Response {
    let mut stream = BufReader::new(connect(proxy));
    let first = format!("GET / HTTP/1.1\r\nhost: {proxy}\r\n\r\n");
    stream.get_mut().write_all(first.as_bytes()).unwrap();
    if read(&mut stream).header("connection") == "close" {
        stream = BufReader::new(connect(proxy));
    }
    stream.get_mut().write_all(&request(proxy, method, path, &[], body)).unwrap();
    read(&mut stream)
}

/// The client must get a response, because many clients repeat a request if a reused connection just ends.
#[test]
fn proxies_repeat_no_write_that_a_node_has_received() {
    let keys = keys();
    for kind in Kind::ALL {
        let arrivals = Arrivals::default();
        let nodes: [String; 3] = std::array::from_fn(|_| mock_node(keys.path(), &arrivals));
        let nodes = nodes.each_ref().map(String::as_str);
        let Some(proxy) = start(kind, nodes, keys.path()) else { continue };
        for (method, body) in [("PUT", "value"), ("DELETE", ""), ("POST", "value")] {
            // nginx avoids a node for a second after a failure, and may have no node left.
            let (count, response) = eventually("the write reaches a node", || {
                let response = ask_second(&proxy.address, method, "/crash", body.as_bytes());
                let arrivals = arrivals.lock().unwrap();
                let count = arrivals.iter().filter(|line| line.starts_with(method)).count();
                (count > 0).then_some((count, response))
            });
            assert_eq!((count, response.status), (1, 502), "{kind:?}, {method}");
        }
    }
}

#[test]
fn proxies_pass_a_write_on_if_a_node_is_down() {
    let keys = keys();
    for kind in Kind::ALL {
        let arrivals = Arrivals::default();
        let down = free_address();
        let [second, third] = std::array::from_fn(|_| mock_node(keys.path(), &arrivals));
        let nodes = [down.as_str(), second.as_str(), third.as_str()];
        let Some(proxy) = start(kind, nodes, keys.path()) else { continue };
        for _ in 0..3 {
            put(&proxy.address, "/a%2F..%2Fb", b"value").is(200);
        }
        let arrivals = arrivals.lock().unwrap();
        let writes = arrivals.iter().filter(|line| line.starts_with("PUT /a%2F..%2Fb "));
        assert_eq!(writes.count(), 3, "{kind:?}");
    }
}

#[test]
fn proxies_pass_all_keys_events_and_largest_requests() {
    let keys = keys();
    let long = "ä".repeat(2048);
    // These are in the order of a listing.
    let texts = [".", "..", "100%", "a b?#", "a/../b", "a//b", long.as_str()];
    for kind in Kind::ALL {
        let cluster = ready_node(keys.path());
        let Some(proxy) = start(kind, [cluster.http(1); 3], keys.path()) else { continue };
        let proxy = proxy.address.as_str();
        let mut watch = open_stream(proxy, "/v1/watch");
        for key in texts {
            let encoded: Vec<_> = key.bytes().map(|byte| format!("%{byte:02X}")).collect();
            put(proxy, &format!("/v1/kv/{}", encoded.concat()), b"v").is(201);
        }
        read_until(&mut watch, "event: put");
        let page = get(proxy, "/v1/kv").is(200).json();
        let entries = page["entries"].as_array().unwrap();
        let stored: Vec<_> = entries.iter().map(|entry| entry["key"].as_str().unwrap()).collect();
        assert_eq!(stored, texts, "{kind:?}");

        let value = "AAAA".repeat(1024 * 1024 / 3);
        let body = json!({ "writes": [{ "put": { "key": "large", "value_base64": value } }] });
        ask(proxy, "POST", "/v1/transactions", &[], body.to_string().as_bytes()).is(200);

        let mut stream = connect(proxy);
        stream.write_all(&request("other.example", "GET", "/v1/kv", &[], b"")).unwrap();
        read(&mut BufReader::new(stream)).is(if kind == Kind::Traefik { 404 } else { 421 });
    }
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn quiet_watch_outlasts_the_time_limits_of_proxies() {
    let keys = keys();
    let cluster = ready_node(keys.path());
    let proxies = Kind::ALL.map(|kind| start(kind, [cluster.http(1); 3], keys.path()));
    let mut watches: Vec<_> =
        proxies.iter().flatten().map(|proxy| open_stream(&proxy.address, "/v1/watch")).collect();
    // The longest of these limits is a minute.
    let end = Instant::now() + Duration::from_secs(70);
    while !watches.is_empty() && Instant::now() < end {
        for watch in &mut watches {
            read_until(watch, ":");
        }
    }
    if let Some(proxy) = proxies.iter().flatten().next() {
        put(&proxy.address, "/v1/kv/k", b"v").is(201);
    }
    for watch in &mut watches {
        read_until(watch, "event: put");
    }
}
