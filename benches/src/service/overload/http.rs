//! An HTTP/1.1 client that reuses its idle connections, and opens another one whenever all are in use.

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::cluster::Outcome;
use crate::service::process::connect;

pub(super) struct Pool {
    address: String,
    idle: Mutex<Vec<TcpStream>>,
}

impl Pool {
    pub(super) fn new(address: String) -> Pool {
        Pool { address, idle: Mutex::default() }
    }

    /// `route` is a method and a path.
    pub(super) async fn call(&self, route: &str, body: &str) -> Outcome {
        let Ok(stream) = self.connection().await else { return Outcome::Refused };
        let request = format!(
            "{route} HTTP/1.1\r\nhost: {}\r\ncontent-length: {}\r\n\r\n{body}",
            self.address,
            body.len()
        );
        match self.exchange(stream, &request).await {
            Ok(200) => Outcome::Succeeded,
            Ok(503) => Outcome::Refused,
            Ok(_) | Err(_) => Outcome::InDoubt,
        }
    }

    async fn connection(&self) -> Result<TcpStream> {
        while let Some(stream) = self.idle.lock().await.pop() {
            // A connection is readable if the server has closed it.
            if stream
                .try_read(&mut [0])
                .is_err_and(|it| it.kind() == std::io::ErrorKind::WouldBlock)
            {
                return Ok(stream);
            }
        }
        connect(&self.address).await
    }

    /// Returns the status of the response.
    async fn exchange(&self, mut stream: TcpStream, request: &str) -> Result<u16> {
        stream.write_all(request.as_bytes()).await?;
        let mut received = Vec::with_capacity(1024);
        loop {
            ensure!(stream.read_buf(&mut received).await? > 0, "the connection has closed");
            let mut headers = [httparse::EMPTY_HEADER; 16];
            let mut head = httparse::Response::new(&mut headers);
            let httparse::Status::Complete(head_bytes) = head.parse(&received)? else { continue };
            let header = |name| head.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name));
            let length = header("content-length").context("the response has no length")?;
            if received.len() - head_bytes < str::from_utf8(length.value)?.parse()? {
                continue;
            }
            if header("connection").is_none_or(|it| it.value != b"close") {
                self.idle.lock().await.push(stream);
            }
            return head.code.context("the response has no status");
        }
    }
}
