//! Carries Raft over an HTTP upgrade. An address has the form `http://HOST:PORT/raft`.

use std::io;

use axum::http::header::{CONNECTION, HOST, UPGRADE};
use axum::http::{StatusCode, Uri};
use axum::{Router, body::Body, extract::Request, routing::get};
use hyper::{client::conn::http1::handshake, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use raft_rsm::transport::Streams;
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};

/// Returns the streams, and the route that accepts them.
pub fn streams() -> (Streams, Router) {
    let streams = Streams::new(dial);
    let node = streams.clone();
    let accept = async move |request: Request| {
        // The upgrade completes after the response.
        tokio::spawn(async move {
            if let Ok(upgraded) = hyper::upgrade::on(request).await {
                node.accept(TokioIo::new(upgraded).compat());
            }
        });
        (StatusCode::SWITCHING_PROTOCOLS, [(CONNECTION, "upgrade"), (UPGRADE, "raft")])
    };
    (streams, Router::new().route("/raft", get(accept)))
}

async fn dial(address: String) -> io::Result<Compat<TokioIo<Upgraded>>> {
    let url: Uri = address.parse().map_err(io::Error::other)?;
    let host = url.authority().ok_or_else(|| io::Error::other("the URL has no host"))?.as_str();
    let socket = tokio::net::TcpStream::connect(host).await?;
    socket.set_nodelay(true)?;
    let (mut http, connection) = handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
    tokio::spawn(connection.with_upgrades());
    let request = Request::get(url.path()).header(HOST, host);
    let request = request.header(CONNECTION, "upgrade").header(UPGRADE, "raft");
    let request = request.body(Body::empty()).map_err(io::Error::other)?;
    let response = http.send_request(request).await.map_err(io::Error::other)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(io::Error::other(format!("the server answers {}", response.status())));
    }
    let upgraded = hyper::upgrade::on(response).await.map_err(io::Error::other)?;
    Ok(TokioIo::new(upgraded).compat())
}
