//! Decides who may use the application's own routes. The key protects only Raft's route.
//!
//! This example admits the node's own user on the node's machine. Replace that with the login of your application.

use std::net::IpAddr;

use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use raft_rsm::transport::PortAccess;
use tokio::net::TcpStream;

/// The other side of a connection.
#[derive(Clone)]
pub(crate) struct Caller {
    is_own_user: bool,
}

impl Caller {
    pub(crate) fn of(socket: &TcpStream) -> Caller {
        let ends = socket.local_addr().ok().zip(socket.peer_addr().ok());
        let is_own_user = ends
            .is_some_and(|(local, peer)| PortAccess::OwnUser.check_accepted(local, peer).is_ok());
        Caller { is_own_user }
    }
}

pub(crate) async fn require_own_user(
    ConnectInfo(caller): ConnectInfo<Caller>,
    request: Request,
    next: Next,
) -> Response {
    if caller.is_own_user && !is_from_web_page(&request) {
        return next.run(request).await;
    }
    let text = "this route serves only the node's own user, on a loopback address of its machine\n";
    (StatusCode::FORBIDDEN, text).into_response()
}

/// A web page calls as the user of the browser. It names its origin, or a host name that it has pointed at this machine.
fn is_from_web_page(request: &Request) -> bool {
    let named = request.headers().get(HOST).and_then(|it| Authority::try_from(it.as_bytes()).ok());
    let is_local = named.is_some_and(|named| {
        let host = named.host().trim_matches(['[', ']']);
        host == "localhost" || host.parse::<IpAddr>().is_ok()
    });
    !is_local || request.headers().contains_key(ORIGIN)
}
