//! TLS for HTTP connections, and the role that a certificate or a bearer token gives a request.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::AUTHORIZATION;
use raft_rsm::transport::{PortAccess, Tls, TlsError};
use raft_rsm::{Access, Principal};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::{TlsAcceptor, rustls};

use super::error::HttpError;
use super::server::Options;
use super::slow_client::WriteTimeout;
use super::tokens::{Tokens, hash};

/// The permission that a client needs in order to use a route, if the node has TLS.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// A health probe, such as `/healthz`. It needs no role, works without TLS, and accepts any `Host`
    /// header.
    Probe,
    /// The HTML of the live page (the dashboard). It needs no role, because it contains no data. The page
    /// asks its user for a token.
    Page,
    /// The client needs this role.
    Role(Access),
    /// The client needs the role `read`. An `EventSource` cannot send headers, so the token may be
    /// the parameter `access_token`. Such a token must have no higher role, because proxies log URLs.
    EventSource,
}

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;
/// The interval at which an open connection checks that its certificate and token are still valid.
const REVIEW_INTERVAL: Duration = Duration::from_secs(3);
/// Limits warnings about refused requests. Within this time, the log gets each message only once,
/// and at most [`WARNINGS_MAX`] messages with the same error code.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
const WARNINGS_MAX: usize = 8;

const STRONG_TOKEN_IN_URL: &str = "`access_token` takes only a token with the role read, because proxies write URLs \
                                   to their logs; replace this token, and send the new one in the header \
                                   Authorization";

/// Decides which clients may send which requests. Without TLS, it decides only who may connect.
#[derive(Debug)]
pub(super) struct Guard {
    pub(super) access: PortAccess,
    tls: Option<Tls>,
    own_hosts: Vec<String>,
    tokens: Option<Tokens>,
    refused: Mutex<BTreeMap<&'static str, Refusals>>,
}

/// The refusals that have the same error code.
#[derive(Debug, Default)]
struct Refusals {
    count: u64,
    /// The recently logged messages, each with the time at which it was logged.
    warned: BTreeMap<String, Instant>,
}

/// The client of one connection.
#[derive(Default)]
pub(crate) struct Peer {
    pub(super) from: Option<SocketAddr>,
    pub(super) is_tls: bool,
    chain: Vec<CertificateDer<'static>>,
    /// The owner of the client's certificate, or the reason why the certificate gives no role.
    /// `None` if the client has no certificate.
    owner: Option<Result<Principal, String>>,
    /// The hash of the latest valid token on this connection.
    token: Mutex<Option<String>>,
}

/// A connection with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

impl Guard {
    pub(super) fn new(options: &Options) -> Result<Guard, String> {
        let Options { tls, tokens, .. } = options.clone();
        if tokens.is_some() && tls.is_none() {
            return Err(
                "--http-tokens needs --tls, or others could read the tokens on the network"
                    .to_owned(),
            );
        }
        let tokens = tokens.map(Tokens::open).transpose()?;
        let codes = ["handshake", "tls-required", "unauthenticated", "forbidden"];
        let refused = codes.map(|code| (code, Refusals::default()));
        Ok(Guard {
            access: options.access(),
            tls,
            own_hosts: options.own_hosts(),
            tokens,
            refused: Mutex::new(refused.into()),
        })
    }

    /// Checks that the user of a new connection may use the port.
    pub(super) fn admit(&self, stream: &TcpStream) -> Result<(), HttpError> {
        let check = || self.access.check_accepted(stream.local_addr()?, stream.peer_addr()?);
        check().map_err(|error| {
            if error.kind() != io::ErrorKind::PermissionDenied {
                return HttpError::unavailable(
                    "busy",
                    format!("cannot check the caller's user: {error}"),
                );
            }
            self.report("forbidden", stream.peer_addr().ok(), &error.to_string());
            HttpError::new(StatusCode::FORBIDDEN, "forbidden", error)
        })
    }

    /// Performs the TLS handshake if the client begins one. Returns `None` if it fails.
    pub(super) async fn handshake(
        &self,
        stream: TcpStream,
    ) -> Option<(Box<dyn Stream>, Arc<Peer>)> {
        let from = stream.peer_addr().ok();
        let mut first = [0];
        let tls = match &self.tls {
            Some(tls) if stream.peek(&mut first).await.is_ok() && first == [TLS_HANDSHAKE] => tls,
            Some(_) | None => {
                return Some((
                    Box::new(WriteTimeout::new(stream)),
                    Arc::new(Peer { from, ..Peer::default() }),
                ));
            }
        };
        let dialled = stream.local_addr().ok().map(|local| local.ip().to_canonical().to_string());
        let hosts = self.own_hosts.iter().cloned().chain(dialled).collect();
        let config = tls.server_config_for_anyone(hosts);
        let accepted = TlsAcceptor::from(config).accept(WriteTimeout::new(stream)).await;
        let stream =
            accepted.inspect_err(|error| self.report("handshake", from, &explain(error))).ok()?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let owner = (!chain.is_empty())
            .then(|| tls.authenticate(&chain).map_err(|error| error.to_string()));
        Some((
            Box::new(stream),
            Arc::new(Peer { from, is_tls: true, chain, owner, token: Mutex::default() }),
        ))
    }

    /// Checks that the client may send the request. `accepts_plain` says whether the node also serves
    /// requests without TLS. Returns the client's principal, or `None` if the request needs no
    /// authentication.
    pub(super) fn check(
        &self,
        peer: &Peer,
        request: &Request,
        rule: Rule,
        accepts_plain: bool,
    ) -> Result<Option<Principal>, HttpError> {
        let refusal = |status, code, message: &str| {
            self.report(code, peer.from, message);
            HttpError::new(status, code, message)
        };
        if self.tls.is_none() || rule == Rule::Probe || (accepts_plain && !peer.is_tls) {
            return Ok(None);
        }
        if !peer.is_tls {
            return Err(refusal(
                StatusCode::FORBIDDEN,
                "tls-required",
                "this node requires TLS; use https://",
            ));
        }
        let needed = match rule {
            Rule::Probe | Rule::Page => return Ok(None),
            Rule::Role(needed) => needed,
            Rule::EventSource => Access::Read,
        };
        let in_header = token_in_header(request);
        let in_url = token_in_url(request, rule).filter(|_| in_header.is_none());
        let client = self
            .authenticate(peer, in_header.or(in_url))
            .map_err(|message| refusal(StatusCode::UNAUTHORIZED, "unauthenticated", &message))?;
        if in_url.is_some() && client.require(Access::Write).is_ok() {
            return Err(refusal(StatusCode::FORBIDDEN, "forbidden", STRONG_TOKEN_IN_URL));
        }
        client
            .require(needed)
            .map_err(|message| refusal(StatusCode::FORBIDDEN, "forbidden", &message))?;
        Ok(Some(client))
    }

    /// Identifies the client. A token takes precedence over a certificate, because the certificate
    /// may belong to a proxy.
    fn authenticate(&self, peer: &Peer, token: Option<&str>) -> Result<Principal, String> {
        let Some(hash) = token.map(hash) else {
            let missing = "the request needs a client certificate with a supported key, or the header Authorization: Bearer TOKEN";
            return peer.owner.clone().unwrap_or_else(|| Err(missing.to_owned()));
        };
        let tokens =
            self.tokens.as_ref().ok_or("the node accepts no token without --http-tokens")?;
        let owner = tokens.owner(&hash).ok_or("the bearer token is unknown or revoked")?;
        *lock(&peer.token) = Some(hash);
        Ok(owner)
    }

    /// Completes when the certificate or the token of a connection has become invalid.
    pub(super) async fn revoked(&self, peer: &Peer) {
        let Some(tls) = &self.tls else { return std::future::pending().await };
        let message = loop {
            tokio::time::sleep(REVIEW_INTERVAL).await;
            if let Some(Ok(_)) = peer.owner
                && let Err(error) = tls.authenticate(&peer.chain)
            {
                break error.to_string();
            }
            if let (Some(tokens), Some(hash)) = (&self.tokens, &*lock(&peer.token))
                && tokens.owner(hash).is_none()
            {
                break "the bearer token of an open connection is revoked".to_owned();
            }
        };
        self.report("unauthenticated", peer.from, &message);
    }

    /// Returns the number of refusals for each code.
    pub(super) fn refused(&self) -> Vec<(&'static str, u64)> {
        lock(&self.refused).iter().map(|(code, refusals)| (*code, refusals.count)).collect()
    }

    /// Counts and logs a refusal.
    pub(super) fn report(&self, code: &'static str, from: Option<SocketAddr>, error: &str) {
        let mut refused = lock(&self.refused);
        let Refusals { count, warned } = refused.entry(code).or_default();
        *count += 1;
        warned.retain(|_, at| at.elapsed() < WARN_INTERVAL);
        if warned.len() < WARNINGS_MAX && !warned.contains_key(error) {
            warned.insert(error.to_owned(), Instant::now());
            tracing::warn!(
                from = from.map(tracing::field::display),
                reason = code,
                error,
                "HTTP access refused"
            );
        }
    }
}

/// Returns a short reason for a failed handshake. The error text of rustls is not used directly, because it
/// can contain hundreds of numbers.
fn explain(error: &io::Error) -> String {
    let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    of_tls.map_or_else(|| error.to_string(), |error| TlsError::from(error).to_string())
}

/// Returns the bearer token of a request. A malformed token counts as an unknown one. Other schemes are
/// ignored, because a proxy may pass on the `Basic` credentials with which its own users log in.
fn token_in_header(request: &Request) -> Option<&str> {
    for header in request.headers().get_all(AUTHORIZATION) {
        if let Some((scheme, token)) = header.as_bytes().split_at_checked("bearer".len())
            && scheme.eq_ignore_ascii_case(b"bearer")
        {
            return Some(str::from_utf8(token).map_or("?", str::trim));
        }
    }
    None
}

fn token_in_url(request: &Request, rule: Rule) -> Option<&str> {
    let query = request.uri().query().filter(|_| rule == Rule::EventSource)?;
    query.split('&').find_map(|parameter| parameter.strip_prefix("access_token="))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_scheme_bearer_gives_a_token() {
        let cases: [(&[&str], _); 5] = [
            (&["Basic YTpi"], None),
            (&["Negotiate bearer"], None),
            (&["bearer  secret"], Some("secret")),
            (&["Basic YTpi", "Bearer secret"], Some("secret")),
            (&["Bearer"], Some("")),
        ];
        for (headers, expected) in cases {
            let request = headers
                .iter()
                .fold(Request::builder(), |it, value| it.header(AUTHORIZATION, *value));
            let request = request.body(axum::body::Body::empty()).unwrap();
            assert_eq!(token_in_header(&request), expected, "{headers:?}");
        }
    }
}
