//! Carries Raft over a bidirectional gRPC stream. An address has the form `http://HOST:PORT`.
//!
//! The code does without generated stubs. If you generate yours, use this definition:
//!
//! ```proto
//! package raft;
//! service Raft { rpc Stream(stream google.protobuf.BytesValue) returns (stream google.protobuf.BytesValue); }
//! ```

use std::io;

use axum::http::uri::PathAndQuery;
use axum::{Router, routing::post};
use bytes::Bytes;
use futures::{AsyncRead, AsyncWrite, Stream, StreamExt, TryStreamExt};
use raft_rsm::transport::Streams;
use tokio::io::DuplexStream;
use tokio_util::compat::TokioAsyncReadCompatExt;
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

const METHOD: &str = "/raft.Raft/Stream";

/// The size of the longest message. The library waits while this many bytes are unsent.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// Returns the streams, and the route that accepts them.
pub fn streams() -> (Streams, Router) {
    let streams = Streams::new(dial);
    let node = streams.clone();
    let method = tower::service_fn(move |request: Request<Streaming<Bytes>>| {
        let (writer, outgoing) = pipe();
        node.accept(join(request.into_inner(), writer));
        std::future::ready(Ok(Response::new(outgoing.map(Ok::<_, Status>))))
    });
    let accept = async move |request: axum::extract::Request| {
        tonic::server::Grpc::new(ProstCodec::default()).streaming(method, request).await
    };
    (streams, Router::new().route(METHOD, post(accept)))
}

/// Each stream gets its own connection. On a shared one, a full stream would stop the others.
async fn dial(address: String) -> io::Result<impl AsyncRead + AsyncWrite> {
    let endpoint = Endpoint::from_shared(address).map_err(io::Error::other)?;
    let mut client = tonic::client::Grpc::new(endpoint.connect().await.map_err(io::Error::other)?);
    client.ready().await.map_err(io::Error::other)?;
    let (writer, outgoing) = pipe();
    let method = PathAndQuery::from_static(METHOD);
    let call = client.streaming(Request::new(outgoing), method, ProstCodec::default());
    Ok(join(call.await.map_err(io::Error::other)?.into_inner(), writer))
}

/// Returns a writer, and its bytes as messages.
fn pipe() -> (DuplexStream, impl Stream<Item = Bytes>) {
    let (writer, reader) = tokio::io::duplex(MESSAGE_BYTES_MAX);
    let messages = ReaderStream::with_capacity(reader, MESSAGE_BYTES_MAX);
    (writer, messages.filter_map(|message| std::future::ready(message.ok())))
}

fn join(incoming: Streaming<Bytes>, writer: DuplexStream) -> impl AsyncRead + AsyncWrite {
    // With this kind, the library logs no warning when the other node stops.
    let aborted = |status| io::Error::new(io::ErrorKind::ConnectionAborted, status);
    tokio::io::join(StreamReader::new(incoming.map_err(aborted)), writer).compat()
}
