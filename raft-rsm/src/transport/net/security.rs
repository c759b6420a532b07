//! The traits that hide rustls from the connection code. They are implemented only with the `tls` feature.

#![cfg_attr(not(feature = "tls"), allow(dead_code))]

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use raft_core::NodeId;

use super::batch::WriteBatch;
use crate::quoted::escaped;
use crate::transport::PortAccess;
use crate::{Principal, TlsStatus};

/// The maximum length of the reason in a [`Denial`], in characters before escaping.
const REASON_CHARS_MAX: usize = 512;

/// `None` means plain TCP.
pub(crate) type MaybeTls = Option<Arc<dyn Security>>;

/// How the user has chosen to protect the connections of a node or a client.
#[derive(Clone, Default)]
pub(crate) struct Protection {
    pub(crate) tls: MaybeTls,
    /// Whether plain connections may involve other machines and users. It has no effect with TLS.
    pub(crate) is_insecure: bool,
}

impl Protection {
    pub(crate) const INSECURE: Protection = Protection { tls: None, is_insecure: true };

    pub(crate) fn access(&self) -> PortAccess {
        PortAccess::of(self.tls.is_some(), self.is_insecure)
    }
}

/// The TLS configuration of one node or client.
pub(crate) trait Security: Send + Sync {
    /// Returns whether the node also accepts connections without TLS.
    fn accepts_plain(&self) -> bool;

    /// Creates the cipher for a new connection. `dialled` is the dialled address, or `None` for an accepted
    /// connection.
    fn cipher(&self, dialled: Option<&str>) -> io::Result<Box<dyn Cipher>>;

    /// Fails if peers would refuse this side's own certificate, no matter which authorities they trust.
    fn check_for_peers(&self) -> Result<(), String>;

    /// Fails if the host in `address` is not a name or an IP address that a certificate could contain.
    fn check_address(&self, address: &str) -> Result<(), Denial>;

    /// Records that this side is `node`, at `address`. Fails if the node's peers will refuse its certificate.
    fn assign(&self, node: NodeId, address: Option<&str>) -> Result<(), Denial>;

    /// Counts a denial without logging it.
    fn count(&self, cause: DenialKind);

    /// Counts a denial. Also logs it, unless the same denial was logged recently.
    fn report(&self, denial: &Denial, from: Option<SocketAddr>);

    fn status(&self) -> TlsStatus;
}

/// The TLS state of one connection.
pub(crate) trait Cipher: Send {
    /// Takes received bytes, and appends the data of all complete records to `plain`.
    fn decrypt(&mut self, wire: &[u8], plain: &mut BytesMut) -> io::Result<()>;

    /// Encrypts and consumes a part of `plain`. Returns the bytes to send, which include any handshake messages
    /// and alerts.
    fn encrypt(&mut self, plain: &mut WriteBatch) -> io::Result<WriteBatch>;

    /// Checks that the other side has the certificate of `node`.
    fn authenticate_node(&mut self, node: NodeId) -> Result<(), Denial>;

    /// Returns the client on the other side.
    fn authenticate_client(&mut self) -> Result<Principal, Denial>;

    /// Checks the certificates of an authenticated connection. Returns whether a new connection should
    /// replace it. After an error, the connection must not carry any more data.
    fn review(&mut self) -> Result<bool, Denial>;
}

/// Why a connection or request is not allowed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct Denial {
    pub(crate) cause: DenialKind,
    /// One line of text.
    pub(crate) reason: String,
}

impl Denial {
    pub(crate) fn new(cause: DenialKind, reason: impl AsRef<str>) -> Denial {
        Denial { cause, reason: one_line(reason.as_ref()) }
    }
}

impl From<Denial> for io::Error {
    fn from(denial: Denial) -> io::Error {
        io::Error::new(io::ErrorKind::PermissionDenied, denial)
    }
}

/// Shortens a text that the other side of a connection has sent, and escapes its control characters. Otherwise
/// that side could forge lines in this node's log output.
pub(crate) fn one_line(text: &str) -> String {
    escaped(&String::from_iter(text.chars().take(REASON_CHARS_MAX)))
}

/// The kind of a [`Denial`]. The status counts the denials of each kind.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum DenialKind {
    Plain,
    Expired,
    Revoked,
    Authority,
    HostName,
    Cluster,
    Identity,
    Role,
    Unsupported,
    Handshake,
}

impl DenialKind {
    pub(crate) const ALL: [DenialKind; 10] = [
        DenialKind::Plain,
        DenialKind::Expired,
        DenialKind::Revoked,
        DenialKind::Authority,
        DenialKind::HostName,
        DenialKind::Cluster,
        DenialKind::Identity,
        DenialKind::Role,
        DenialKind::Unsupported,
        DenialKind::Handshake,
    ];

    /// Returns the key in [`TlsStatus::refused`].
    pub(crate) fn name(self) -> &'static str {
        match self {
            DenialKind::Plain => "plain",
            DenialKind::Expired => "expired",
            DenialKind::Revoked => "revoked",
            DenialKind::Authority => "authority",
            DenialKind::HostName => "host_name",
            DenialKind::Cluster => "cluster",
            DenialKind::Identity => "identity",
            DenialKind::Role => "role",
            DenialKind::Unsupported => "unsupported",
            DenialKind::Handshake => "handshake",
        }
    }
}
