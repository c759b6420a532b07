//! `kv-example` over HTTP/1.1, with or without TLS. Each client keeps its own connection to the leader open.
//!
//! The client shares the CPU cores with the servers, so it does as little work as possible: one write for a
//! request, and usually one read for a response.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use super::contestant::{Connection, Database};
use super::kv::Kv;
use super::network::node_of;
use super::process::{Servers, connect};

pub(super) struct OverHttp {
    pub(super) kv: Kv,
    leader_address: String,
    tls: Option<TlsConnector>,
}

impl OverHttp {
    /// `certs` is the folder of the certificates, if `kv` uses TLS.
    pub(super) async fn new(kv: Kv, certs: Option<&Path>) -> Result<OverHttp> {
        let leader_address = kv.http_addresses[node_of(kv.leader().await?.id.0)].clone();
        let tls = certs.map(connector).transpose()?;
        Ok(OverHttp { kv, leader_address, tls })
    }
}

fn connector(certs: &Path) -> Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certs.join("ca.crt"))?)?;
    let certificate = CertificateDer::from_pem_file(certs.join("write/tls.crt"))?;
    let key = PrivateKeyDer::from_pem_file(certs.join("write/tls.key"))?;
    #[allow(deprecated, reason = "the nodes use ring too")]
    let config = ClientConfig::builder_with_provider(crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate], key)?;
    Ok(Arc::new(config).into())
}

impl Database for OverHttp {
    type Connection = Arc<Mutex<Http>>;
    const SHARES_CONNECTIONS: bool = false;

    fn servers(&self) -> &Servers {
        self.kv.servers()
    }

    async fn connect(&self) -> Result<Self::Connection> {
        Http::connect(&self.leader_address, self.tls.as_ref()).await
    }

    async fn copy_at(&self, node: usize, keys: &[String]) -> Result<Vec<Bytes>> {
        self.kv.copy_at(node, keys).await
    }
}

impl Connection for Arc<Mutex<Http>> {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        self.lock().await.call("PUT /v1/kv/", &key, &value).await.map(drop)
    }

    async fn get(self, key: String) -> Result<Bytes> {
        self.lock().await.call("GET /v1/kv/", &key, &[]).await
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub(super) struct Http {
    stream: Box<dyn Stream>,
    host: String,
    sent: Vec<u8>,
    received: BytesMut,
}

impl Http {
    pub(super) async fn connect(
        address: &str,
        tls: Option<&TlsConnector>,
    ) -> Result<Arc<Mutex<Http>>> {
        let socket = connect(address).await?;
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(tls.connect(socket.peer_addr()?.ip().into(), socket).await?),
            None => Box::new(socket),
        };
        let host = address.to_owned();
        Ok(Arc::new(Mutex::new(Http { stream, host, sent: Vec::new(), received: BytesMut::new() })))
    }

    /// `route` is the method, a space, and the path up to the key.
    pub(super) async fn call(&mut self, route: &str, key: &str, body: &[u8]) -> Result<Bytes> {
        self.call_once(route, key, None, body).await
    }

    pub(super) async fn call_once(
        &mut self,
        route: &str,
        key: &str,
        idempotency_key: Option<&str>,
        body: &[u8],
    ) -> Result<Bytes> {
        let Http { stream, host, sent, received } = self;
        sent.clear();
        write!(sent, "{route}{key} HTTP/1.1\r\nhost: {host}\r\n")?;
        if let Some(name) = idempotency_key {
            write!(sent, "idempotency-key: {name}\r\n")?;
        }
        if !body.is_empty() {
            write!(sent, "content-length: {}\r\n", body.len())?;
        }
        sent.extend_from_slice(b"\r\n");
        sent.extend_from_slice(body);
        stream.write_all(sent).await?;
        stream.flush().await?;
        loop {
            received.reserve(4096);
            ensure!(stream.read_buf(received).await? > 0, "the server has closed the connection");
            if let Some(body) = take_response(received)? {
                return Ok(body);
            }
        }
    }
}

/// Removes a response from `received`, and returns its body. Returns `None` if it is incomplete.
fn take_response(received: &mut BytesMut) -> Result<Option<Bytes>> {
    let mut headers = [httparse::EMPTY_HEADER; 16];
    let mut head = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head_bytes) = head.parse(received)? else { return Ok(None) };
    let length = head.headers.iter().find(|one| one.name.eq_ignore_ascii_case("content-length"));
    let length = str::from_utf8(length.context("a response has no Content-Length")?.value)?;
    let status = head.code.unwrap_or(0);
    let bytes = head_bytes.saturating_add(length.parse()?);
    if received.len() < bytes {
        return Ok(None);
    }
    let body = received.split_to(bytes).freeze().slice(head_bytes..);
    ensure!(matches!(status, 200 | 201), "status {status}: {}", String::from_utf8_lossy(&body));
    Ok(Some(body))
}
