//! Tests the time limits and the repetition of requests to a bucket, with a server that advances the clock.

use std::cell::RefCell;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::ready;
use futures::{FutureExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload};
use raft_service::object_stores;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Instant, sleep};

const USER: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "a secret")];

const OUTAGE: Duration = Duration::from_mins(3);

thread_local! {
    static WARNINGS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Opens an object in a bucket. The store and the metadata service are both at `address`.
fn open(
    address: SocketAddr,
    more: &[(&str, &str)],
) -> object_store::Result<(Box<dyn ObjectStore>, Path)> {
    let endpoint = format!("http://{address}");
    let usual = [
        ("AWS_ENDPOINT", &*endpoint),
        ("AWS_METADATA_ENDPOINT", &*endpoint),
        ("AWS_ALLOW_HTTP", "true"),
    ];
    let variables = usual.into_iter().chain(more.iter().copied());
    let variables = variables.map(|(name, value)| (OsString::from(name), OsString::from(value)));
    let warn: fn(&str) = |text| WARNINGS.with_borrow_mut(|all| all.push(text.to_owned()));
    object_stores::open("s3://bucket/key", variables, warn)
}

/// Returns a listener, and an object in a bucket at its address.
async fn bucket() -> (TcpListener, Box<dyn ObjectStore>, Path) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (store, key) = open(listener.local_addr().unwrap(), &USER).unwrap();
    (listener, store, key)
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Trouble {
    Refusal,
    Reset,
    BrokenBody,
    Status(u16),
    /// The status 400 with this error code of S3.
    Code(&'static str),
}

/// Starts a server that has `trouble` for the time `outage`. Afterwards it accepts empty objects, and lists
/// nothing. The clock must be paused.
fn troubled_server(trouble: Trouble, outage: Duration) -> SocketAddr {
    // A paused clock jumps to the next timer. This keeps the jumps short, so that bytes arrive in time.
    tokio::spawn(async {
        loop {
            sleep(Duration::from_millis(50)).await;
        }
    });
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    let end = Instant::now() + outage;
    // Any other trouble must begin with the first request, which a late listener would refuse.
    let listener = if trouble == Trouble::Refusal {
        async move {
            sleep(outage).await;
            socket.listen(16).unwrap()
        }
        .boxed()
    } else {
        ready(socket.listen(16).unwrap()).boxed()
    };
    tokio::spawn(async move {
        let listener = listener.await;
        while let Ok((stream, _)) = listener.accept().await {
            // The client may have closed the connection.
            let _ = answer(stream, (Instant::now() < end).then_some(trouble)).await;
        }
    });
    address
}

async fn answer(mut stream: TcpStream, trouble: Option<Trouble>) -> std::io::Result<()> {
    let body = match trouble {
        Some(Trouble::Code(code)) => format!("<Error><Code>{code}</Code></Error>"),
        _ => "<Result></Result>".to_owned(),
    };
    let (status, bytes) = match trouble {
        // Closing a socket with unread data resets the connection.
        Some(Trouble::Refusal | Trouble::Reset) => return stream.read_u8().await.map(drop),
        Some(Trouble::BrokenBody) => (200, body.len() + 1),
        Some(Trouble::Status(status)) => (status, body.len()),
        Some(Trouble::Code(_)) => (400, body.len()),
        None => (200, body.len()),
    };
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let tag = if head.starts_with("PUT") { "ETag: \"1\"\r\n" } else { "" };
    let head =
        format!("HTTP/1.1 {status} Any\r\n{tag}Connection: close\r\nContent-Length: {bytes}");
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await
}

/// Accepts one connection, and reads the head of its request. A retry finds no server.
async fn request(listener: TcpListener) -> BufReader<TcpStream> {
    let mut stream = BufReader::new(listener.accept().await.unwrap().0);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(stream.read_line(&mut head).await.unwrap() > 0);
    }
    stream
}

async fn respond(stream: &mut BufReader<TcpStream>, body_bytes: usize) {
    let head = format!(
        "HTTP/1.1 200 OK\r\nETag: \"1\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\
         Content-Length: {body_bytes}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
}

/// Advances the clock. A clock that stayed paused would also jump while bytes are on their way.
async fn skip_seconds(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn upload_may_take_minutes() {
    let (listener, store, key) = bucket().await;
    let serve = async {
        let mut stream = request(listener).await;
        for _ in 0..20 {
            skip_seconds(10).await;
            stream.read_exact(&mut vec![0; 1 << 17]).await.unwrap();
        }
        respond(&mut stream, 0).await;
    };
    tokio::join!(store.put(&key, vec![0; 20 << 17].into()), serve).0.unwrap();
}

#[tokio::test]
async fn download_may_take_minutes_until_it_stalls() {
    let (listener, store, key) = bucket().await;
    let serve = async {
        let mut stream = request(listener).await;
        respond(&mut stream, 100).await;
        stream
    };
    let (found, mut stream) = tokio::join!(store.get(&key), serve);
    let mut chunks = found.unwrap().into_stream();
    for _ in 0..50 {
        skip_seconds(4).await;
        stream.write_all(b"x").await.unwrap();
        assert_eq!(chunks.try_next().await.unwrap().unwrap(), "x");
    }
    tokio::time::pause();
    let stalled = tokio::time::timeout(Duration::from_hours(1), chunks.try_next());
    stalled.await.expect("the download ends").unwrap_err();
}

#[tokio::test]
async fn upload_to_a_silent_store_ends() {
    let (listener, store, key) = bucket().await;
    let serve = async {
        let stream = request(listener).await;
        tokio::time::pause();
        stream
    };
    let upload = tokio::time::timeout(Duration::from_hours(1), store.put(&key, "text".into()));
    let (uploaded, _stream) = tokio::join!(upload, serve);
    uploaded.expect("the upload ends").unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn requests_outlast_minutes_of_trouble() {
    let stall = Trouble::Code("RequestTimeout");
    for trouble in
        [Trouble::Refusal, Trouble::Reset, Trouble::BrokenBody, Trouble::Status(503), stall]
    {
        let begun_at = Instant::now();
        let (store, key) = open(troubled_server(trouble, OUTAGE), &USER).unwrap();
        let create = store.put_opts(&key, PutPayload::new(), PutOptions::from(PutMode::Create));
        let (created, listed) = tokio::join!(create, store.list_with_delimiter(None));
        assert!(created.is_ok() && listed.is_ok(), "{trouble:?}: {created:?}, {listed:?}");
        assert!(begun_at.elapsed() >= OUTAGE, "{trouble:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_endpoint_is_named_soon_and_fails_in_the_end() {
    // Another test may have run on this thread.
    WARNINGS.take();
    let address = troubled_server(Trouble::Refusal, 100 * OUTAGE);
    let (store, key) = open(address, &USER).unwrap();
    let soon = async {
        sleep(Duration::from_secs(15)).await;
        WARNINGS.take()
    };
    let (found, warnings) = tokio::join!(store.head(&key), soon);
    assert!(warnings.len() == 1 && warnings[0].contains(&address.to_string()), "{warnings:?}");
    let error = found.unwrap_err().to_string();
    assert!(error.contains(&format!("gave up on the server at {address}")), "{error}");
}

#[tokio::test(start_paused = true)]
async fn wrong_settings_fail_without_a_long_wait() {
    let without_http = [USER[0], USER[1], ("AWS_ALLOW_HTTP", "false")];
    let cases: [(_, &[_], _); 5] = [
        (Trouble::Code("InvalidRequest"), &USER, "InvalidRequest"),
        (Trouble::Status(403), &USER, "403"),
        (Trouble::Status(501), &USER, "501"),
        (Trouble::Refusal, &without_http, "gave up on the server"),
        (Trouble::Refusal, &[], "credential service"),
    ];
    for (trouble, settings, words) in cases {
        let begun_at = Instant::now();
        let (store, _) = open(troubled_server(trouble, OUTAGE), settings).unwrap();
        let error = store.list_with_delimiter(None).await.unwrap_err().to_string();
        assert!(error.contains(words) && begun_at.elapsed() < OUTAGE / 4, "{error}");
    }
}

#[test]
fn endpoint_that_is_no_url_is_refused() {
    for endpoint in ["", "127.0.0.1:1", "localhost:1", "http://127.0.0.1:1 "] {
        let settings = [USER[0], USER[1], ("AWS_ENDPOINT", endpoint)];
        let error = open("127.0.0.1:1".parse().unwrap(), &settings).unwrap_err().to_string();
        assert!(error.contains("AWS_ENDPOINT must be a URL"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn line_end_after_a_setting_is_ignored() {
    let settings = [("AWS_ACCESS_KEY_ID", "a\n"), USER[1], ("AWS_SESSION_TOKEN", "b\r\n")];
    let (store, key) = open(troubled_server(Trouble::Reset, Duration::ZERO), &settings).unwrap();
    store.put(&key, PutPayload::new()).await.unwrap();
}

#[test]
fn setting_that_fits_no_request_is_named() {
    for (name, value) in
        [("AWS_SESSION_TOKEN", "two\nlines"), ("AWS_REGION", "two words"), ("AWS_REGION", "<two>")]
    {
        let error = open("127.0.0.1:1".parse().unwrap(), &[USER[0], USER[1], (name, value)]);
        let error = error.unwrap_err().to_string();
        assert!(error.contains(name) && !error.contains("two"), "{error}");
    }
}

#[test]
fn url_that_would_be_cut_short_is_refused() {
    let open = |url| object_stores::open(url, [], |_| {}).map(|(_, key)| key.to_string());
    for url in ["memory:///a#1", "memory:///a?b", "memory:///a ", "memory:///a\nb"] {
        assert!(open(url).unwrap_err().to_string().contains("cut short"), "{url}");
    }
    for url in ["memory://server:9000/a", "memory://a`b/c"] {
        assert!(open(url).unwrap_err().to_string().contains("name of a bucket"), "{url}");
    }
    assert_eq!(open("memory:///a b%231").unwrap(), "a b#1");
}
