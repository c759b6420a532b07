//! Tests the time limits of requests to a bucket, with a server that advances the clock.

use std::time::Duration;

use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use raft_service::object_stores;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// Returns a listener, and an object in a bucket at its address.
async fn bucket() -> (TcpListener, Box<dyn ObjectStore>, Path) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let settings = [
        ("AWS_ENDPOINT", &*endpoint),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "tester"),
        ("AWS_SECRET_ACCESS_KEY", "a secret"),
    ];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let (store, key) = object_stores::open(&"s3://bucket/key".parse().unwrap(), settings).unwrap();
    (listener, store, key)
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
    let stalled = tokio::time::timeout(Duration::from_secs(300), chunks.try_next());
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
    let upload = tokio::time::timeout(Duration::from_secs(600), store.put(&key, "text".into()));
    let (uploaded, _stream) = tokio::join!(upload, serve);
    uploaded.expect("the upload ends").unwrap_err();
}

/// The function `open` is not public, because its types would tie the interface of this crate to one
/// version of `object_store`. So MapReduce has a copy, which the tests above cover only while it is equal.
#[test]
fn copy_in_mapreduce_has_the_same_time_limits() {
    let read = |file| std::fs::read_to_string(format!("{}/{file}", env!("CARGO_MANIFEST_DIR")));
    let copy = read("../mapreduce-example/src/data/object_stores.rs").unwrap();
    assert_eq!(copy.replace("pub(super) ", "pub "), read("src/object_stores.rs").unwrap());
}
