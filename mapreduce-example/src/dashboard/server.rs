//! Sets up the HTTP server of [`raft_service`] for the live page.

use std::net::SocketAddr;

use axum::Router;
use raft_service::Failure;
use raft_service::NodeSettings;
use raft_service::http::{self, Options, StartError};

use crate::stdio::tell;

/// The maximum number of open HTTP connections to the live page that the command `run` serves. The actual
/// maximum is lower if the process may not open that many files. The server closes further connections at
/// once.
const CONNECTIONS_MAX: usize = 128;

/// The clients that can read the page.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(crate) enum Readers {
    /// All clients that reach the port, without encryption.
    All,
    /// The clients with a token or a certificate, over HTTPS.
    WithRole,
}

/// Adapts the HTTP settings of the command `coordinator`. A certificate alone does not turn HTTPS on: that
/// also needs `--http-tokens`.
pub(crate) fn configure(settings: &mut NodeSettings) -> Readers {
    let Some(http) = &mut settings.http else { return Readers::All };
    settings.is_http_plain = http.tokens.is_none();
    if settings.is_http_plain {
        // Make the server check the `Host` header of every client, and not only of browsers. The server does
        // so if `hosts` is not empty, so add a name.
        http.hosts.push("localhost".to_owned());
        return Readers::All;
    }
    Readers::WithRole
}

/// Tells the user where the page is, unless stderr is reserved for JSON.
pub(crate) fn announce(address: SocketAddr, readers: Readers, logs_json: bool) {
    if readers == Readers::All && !address.ip().to_canonical().is_loopback() {
        tracing::warn!(%address, "the page has no encryption and no login, so other machines can read file names and errors; give --http a loopback address to prevent this");
    }
    if !logs_json {
        let scheme = if readers == Readers::All { "http" } else { "https" };
        tell(&format!("the page is at {scheme}://{address}/"));
    }
}

/// The port of the command `run`. It is bound, but does not serve requests yet.
pub(crate) struct Server(http::Server);

impl Server {
    /// Binds the port of the option `--http`, if the option is given.
    pub(crate) async fn bind(address: Option<String>) -> Result<Option<Server>, Failure> {
        let Some(address) = address else { return Ok(None) };
        let mut options = Options::new(&address);
        options.connections_max = CONNECTIONS_MAX;
        match http::Server::bind(options).await {
            Ok(server) => Ok(Some(Server(server))),
            Err(StartError::Bind(error)) => Err(Failure::environment(format!(
                "cannot serve the page on {address}: {}; give --http a free HOST:PORT of this machine",
                error.source
            ))),
            Err(error) => Err(Failure::environment(error)),
        }
    }

    /// Serves `router` in the background until the process ends.
    pub(super) fn serve(self, router: Router) {
        announce(self.0.address(), Readers::All, false);
        self.0.serve_page(router);
    }
}
