//! The manual's configurations of proxies limit neither the size nor the duration of a stream.
//!
//! The servers only echo. Real nodes would connect again, and so hide the end of a stream.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use test_support::http::{connect, read_head};
use test_support::proxy::{Configuration, Kind};
use test_support::short_or_long;

/// Together, the messages exceed nginx's default limit of 1 MiB.
const MESSAGES: usize = 70;
const MESSAGE_BYTES: usize = 32 * 1024;

/// In the long form, a stream lasts longer than Traefik's default limit of a minute.
fn pause() {
    thread::sleep(short_or_long(Duration::ZERO, Duration::from_secs(1)));
}

/// Calls `check` with the address of each installed proxy, side by side.
fn with_each_proxy(configuration: impl Fn(Kind) -> Configuration, check: impl Fn(&str) + Sync) {
    let proxies = Kind::ALL.map(|kind| configuration(kind).start());
    let check = &check;
    thread::scope(|scope| {
        for proxy in proxies.iter().flatten() {
            let address = proxy.address.as_str();
            scope.spawn(move || check(address));
        }
    });
}

fn echo_after_upgrade(mut socket: &TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(socket);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
    if !head.to_ascii_lowercase().contains("upgrade: raft") {
        return socket.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n");
    }
    socket.set_nodelay(true)?;
    socket.write_all(
        b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: raft\r\n\r\n",
    )?;
    let mut message = vec![0; MESSAGE_BYTES];
    loop {
        reader.read_exact(&mut message)?;
        socket.write_all(&message)?;
    }
}

#[test]
fn proxies_do_not_end_an_upgraded_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            thread::spawn(move || echo_after_upgrade(&socket));
        }
    });
    let check = |proxy: &str| {
        let mut stream = BufReader::new(connect(proxy));
        let upgrade = "connection: upgrade\r\nupgrade: raft";
        let head = format!("GET /raft HTTP/1.1\r\nhost: {proxy}\r\n{upgrade}\r\n\r\n");
        stream.get_mut().write_all(head.as_bytes()).unwrap();
        read_head(&mut stream).is(101);
        let mut message = vec![7; MESSAGE_BYTES];
        for _ in 0..MESSAGES {
            stream.get_mut().write_all(&message).unwrap();
            stream.read_exact(&mut message).unwrap();
            pause();
        }
    };
    with_each_proxy(|kind| Configuration::for_upgrades(kind, &server), check);
}

#[cfg(feature = "tonic")]
#[test]
fn proxies_do_not_end_a_grpc_stream() {
    use axum::body::Body;
    use axum::http::header::CONTENT_TYPE;
    use axum::http::uri::PathAndQuery;
    use axum::serve::ListenerExt;
    use bytes::Bytes;
    use tonic::transport::Endpoint;
    use tonic_prost::ProstCodec;

    const METHOD: &str = "/raft.Raft/Stream";

    async fn echo(body: Body) -> impl axum::response::IntoResponse {
        ([(CONTENT_TYPE, "application/grpc")], body)
    }

    async fn exchange(proxy: &str) {
        let endpoint = Endpoint::from_shared(format!("http://{proxy}")).unwrap();
        let mut client = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
        client.ready().await.unwrap();
        let (sender, mut receiver) = tokio::sync::mpsc::channel::<Bytes>(1);
        let outgoing = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let method = PathAndQuery::from_static(METHOD);
        let codec = ProstCodec::<Bytes, Bytes>::default();
        // Like a node, this client waits for the head of the response before it sends a message.
        let call = client.streaming(tonic::Request::new(outgoing), method, codec);
        let mut incoming = call.await.unwrap().into_inner();
        for _ in 0..MESSAGES {
            sender.send(Bytes::from(vec![7; MESSAGE_BYTES])).await.unwrap();
            assert_eq!(incoming.message().await.unwrap().unwrap().len(), MESSAGE_BYTES);
            pause();
        }
    }

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let server = listener.local_addr().unwrap().to_string();
    let listener = listener.tap_io(|socket| socket.set_nodelay(true).unwrap_or_default());
    let routes: axum::Router = axum::Router::new().route(METHOD, axum::routing::post(echo));
    runtime.spawn(axum::serve(listener, routes).into_future());
    let check = |proxy: &str| {
        let limit = 2 * test_support::TIME_LIMIT;
        runtime.block_on(async { tokio::time::timeout(limit, exchange(proxy)).await }).unwrap();
    };
    with_each_proxy(|kind| Configuration::for_grpc(kind, &server), check);
}
