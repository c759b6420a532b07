//! Sets up the HTTP server of [`raft_service`] for the live page.

use std::io;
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

/// Adapts the HTTP settings of the command `coordinator`. Without `--http-tokens`, a browser cannot log in, so the
/// page stays plain on a loopback address, where it serves only the node's own user. `--insecure` keeps it plain on
/// any address.
pub(crate) fn configure(settings: &mut NodeSettings) {
    let Some(http) = &mut settings.http else { return };
    let may_be_plain = settings.tls.is_none() || settings.is_insecure || is_loopback(&http.listen);
    settings.is_http_plain = may_be_plain && http.tokens.is_none();
    if settings.is_http_plain {
        // Make the server check the `Host` header of every client, and not only of browsers. The server does
        // so if `hosts` is not empty, so add a name.
        http.hosts.push("localhost".to_owned());
    }
}

/// Other host names do not count, because a node may open their port on all interfaces even if they resolve to a
/// loopback address.
fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address.parse().is_ok_and(|at: SocketAddr| at.ip().to_canonical().is_loopback())
}

/// Tells the user where the page is.
pub(crate) fn announce(address: SocketAddr, is_plain: bool) {
    let scheme = if is_plain { "http" } else { "https" };
    tell(&format!("the page is at {scheme}://{address}/"));
}

/// The port of the command `run`. It is bound, but does not serve requests yet.
pub(crate) struct Server(http::Server);

impl Server {
    /// Binds the port of the option `--http`, if the option is given.
    pub(crate) async fn bind(
        address: Option<String>,
        is_insecure: bool,
    ) -> Result<Option<Server>, Failure> {
        let Some(address) = address else { return Ok(None) };
        let mut options = Options::new(&address);
        options.connections_max = CONNECTIONS_MAX;
        options.is_insecure = is_insecure;
        match http::Server::bind(options).await {
            Ok(server) => Ok(Some(Server(server))),
            Err(StartError::Bind(error)) => Err(Failure::environment(format!(
                "cannot serve the page on {address}: {}",
                with_advice(&error.source)
            ))),
            Err(error) => Err(Failure::environment(error)),
        }
    }

    /// Serves `router` in the background until the process ends.
    pub(super) fn serve(self, router: Router) {
        announce(self.0.address(), true);
        self.0.serve_page(router);
    }
}

/// Explains why `run` cannot open its port. The library's own refusal advises a key, which `run` does not take.
fn with_advice(error: &io::Error) -> String {
    let is_refusal =
        error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none();
    if !is_refusal {
        return format!("{error}; give --http a free HOST:PORT of this machine");
    }
    "the page has no login, so other machines could read file names and keys; give --http a loopback address such as \
     127.0.0.1:8301, which `ssh -L` can forward. To show the page to every machine anyway, add --insecure"
        .to_owned()
}

#[cfg(test)]
mod tests {
    use raft_rsm::NodeId;
    use raft_service::TemporaryKey;

    use super::*;

    #[test]
    fn page_with_a_key_is_plain_only_on_loopback_or_if_insecure() {
        let key = TemporaryKey::create("test-").unwrap();
        let is_plain = |listen: &str, is_insecure, tokens: Option<&str>| {
            let cluster = "1=127.0.0.1:7301".parse().unwrap();
            let mut settings = NodeSettings::new(NodeId(1), cluster, key.folder().join("data"));
            settings.tls = Some(key.tls());
            settings.is_insecure = is_insecure;
            settings.http.insert(Options::new(listen)).tokens = tokens.map(Into::into);
            configure(&mut settings);
            settings.is_http_plain
        };
        for local in ["127.0.0.1:8301", "[::1]:8301", "localhost:8301"] {
            assert!(is_plain(local, false, None), "{local}");
            assert!(!is_plain(local, false, Some("tokens")), "{local}");
        }
        for public in ["0.0.0.0:8301", "[::]:8301", "10.0.0.1:8301", "node1:8301"] {
            assert!(!is_plain(public, false, None), "{public}");
            assert!(is_plain(public, true, None), "{public}");
            assert!(!is_plain(public, true, Some("tokens")), "{public}");
        }
    }
}
