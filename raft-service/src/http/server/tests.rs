//! Tests that need the server's listening socket.

use rustix::net::sockopt::{set_tcp_user_timeout, tcp_user_timeout};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

use super::*;
use crate::http::limits::WRITE_TIMEOUT;

#[tokio::test]
async fn stream_with_unacknowledged_data_is_closed() {
    let Server { listener, address, budget, guard, .. } =
        Server::bind(Options::new("127.0.0.1:0")).await.unwrap();
    let (_, port) = &listener.sockets[0];
    assert_eq!(u128::from(tcp_user_timeout(port).unwrap()), WRITE_TIMEOUT.as_millis());
    set_tcp_user_timeout(port, 300).unwrap();
    let page = Page::new("");
    let connections = Arc::new(Connections::new(1, Policy::ReplaceIdle, budget, guard));
    let (_stop, stopping) = watch::channel(false);
    tokio::spawn(Arc::clone(&connections).accept(
        listener,
        Dispatcher::new(page.router()),
        stopping,
    ));

    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(1).unwrap();
    let mut client = socket.connect(address).await.unwrap();
    client.write_all(b"GET /v1/status HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    client.read_u8().await.unwrap();
    assert!(page.is_watched());
    // The published data fits into the server's socket buffer, so no write waits. But it does not fit into
    // the client's buffer, so the client never acknowledges the last bytes.
    page.publish(&"x".repeat(8 * 1024).into(), &().into(), false);
    let closed = async {
        while page.is_watched() || connections.count() > 0 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_mins(1), closed).await.expect("the stream is closed");
}
