//! Mutual TLS on rustls (feature `tls`).
//!
//! | file | contents |
//! |---|---|
//! | `files` | reads the key file or the folder |
//! | `secret` | keeps a private key from other users, and out of messages |
//! | `key` | creates cluster keys, and signs certificates with them |
//! | `credentials` | builds the rustls configurations, and verifies certificates against the certificate authorities |
//! | `revocations` | checks the revocation lists |
//! | `self_test` | tests the files with an in-memory handshake |
//! | `reload` | decides which changed files take effect |
//! | `certificate` | checks which node or client a certificate identifies |
//! | `connection` | encrypts one connection, and notices when its certificates become invalid |
//! | `errors` | explains rustls errors |
//! | `unsupported` | describes the keys, signatures and extensions that rustls cannot use |
//! | `x509` | reads the fields that `revocations` and `unsupported` need |

mod certificate;
mod connection;
mod credentials;
mod errors;
mod files;
mod key;
mod reload;
mod revocations;
mod secret;
mod self_test;
mod unsupported;
mod x509;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use raft_core::NodeId;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, ServerName};

pub use self::certificate::Certificate;
use self::connection::{TlsConnection, host_of};
use self::credentials::Credentials;
pub use self::errors::TlsError;
use self::files::{CERTIFICATE, Files, file_of};
use self::key::AnyName;
use self::reload::Reload;
use self::revocations::Issuers;
use self::self_test::Owner;
use super::net::security::{Cipher, Denial, DenialKind, MaybeTls, Security};
use crate::sync::lock;
use crate::{Principal, TlsStatus};

/// The interval at which the files are read. A change takes effect only when two consecutive reads agree, so
/// that a half-written file is never used.
const READ_EACH: Duration = Duration::from_millis(250);

/// Before refused files are checked again, there is a pause of this many times the duration of the last
/// check. The pause limits the CPU load, because a check can be slow with a long revocation list. Refused
/// files are checked again even if they do not change, because a certificate may simply not be valid yet.
const RETRY_PAUSE_FACTOR: u32 = 50;

/// Within this interval, each distinct refusal is logged only once, and at most [`WARNINGS_MAX`] refusals are
/// logged for each cause.
const WARN_AGAIN: Duration = Duration::from_secs(10);
const WARNINGS_MAX: usize = 8;

/// The key of a node or a client, and the certificate authorities that it trusts. Clones share the same state.
///
/// A *cluster key* is one file for all nodes and clients, which [`Tls::create_key`] creates. It fits every address,
/// and its holder has all rights.
///
/// ```no_run
/// # use raft_rsm::{Cluster, ConnectOptions, NodeId, ServeOptions, StateMachine};
/// use raft_rsm::transport::Tls;
///
/// # async fn start<M: StateMachine>(cluster: &Cluster, machine: M) -> Result<(), Box<dyn std::error::Error>> {
/// let raft = ServeOptions::auto(cluster, NodeId(1), "/var/lib/counter")
///     .tls(Tls::open("cluster.key")?)
///     .serve(machine)
///     .await?;
/// let client = ConnectOptions::new(cluster).tls(Tls::open("cluster.key")?).connect::<M>();
/// # Ok(())
/// # }
/// ```
///
/// The file may consist of several keys. This side then uses the first one, and trusts the holders of all of them.
///
/// # Separate certificates
///
/// To revoke single nodes and clients, give each of them a folder of PEM files instead:
///
/// | file | contents |
/// |---|---|
/// | `tls.crt` | the certificate and any intermediate certificates |
/// | `tls.key` | its private key, without a password |
/// | `ca.crt` | one or more trusted authorities |
/// | `ca.crl` | optional: one revocation list for each authority |
///
/// Keys are ECDSA on P-256 or P-384, Ed25519 or RSA. Signatures use SHA-256 or SHA-384, or SHA-512 with RSA.
///
/// A certificate identifies its owner by a URI among its subject alternative names: `raft://CLUSTER/node/ID`
/// for a node, and `raft://CLUSTER/ROLE/NAME` for a client. `CLUSTER` is a name of your choice, and `ROLE` is
/// `read`, `write` or `operator`. A node's certificate must also be valid for the host in the node's address.
///
/// # Changes
///
/// Changed files take effect within a second, and open connections move to a new certificate without losing a
/// request. A changed file is ignored if a test handshake with it fails: see [`Tls::reload`]. A connection
/// ends within five seconds after the other side's certificate has expired or was revoked, or after its
/// authority was removed. The authority that has issued this side's own certificate is an exception: even if
/// it is removed from `ca.crt`, it stays trusted until `tls.crt` is replaced.
#[derive(Clone)]
pub struct Tls {
    shared: Arc<Shared>,
    accepts_plain: bool,
    roles: Arc<Roles>,
}

type Roles = dyn Fn(&Certificate<'_>) -> Option<Principal> + Send + Sync;

struct Shared {
    /// The key file or the folder.
    path: PathBuf,
    /// Whether the key has come from a source that can be read only once, such as a pipe.
    is_read_once: bool,
    /// The node that uses the certificate, once it has started.
    owner: OnceLock<Owner>,
    /// The files from which `current` was built. The lock is held during a reload, so that an older read cannot
    /// replace a newer one.
    files: Mutex<Files>,
    current: Mutex<Arc<Credentials>>,
    status: Mutex<TlsStatus>,
    /// For each cause of refusal: the recently logged messages, and when they were logged.
    warned: Mutex<BTreeMap<&'static str, BTreeMap<String, Instant>>>,
}

impl Tls {
    /// Reads a key file, or the files in a folder. A thread watches them until the last clone is dropped. A key
    /// may also come from a pipe, which is read only once. On Unix, other users lose their rights on the private key.
    ///
    /// # Errors
    /// A file is missing or invalid, the key stays open to all users, or no handshake can ever succeed with the files,
    /// for example because of an unsupported key or hash. An expired certificate is not an error. Before the function
    /// returns an error, it waits 250 ms and reads the files again, because a renewal may be replacing them.
    pub fn open(path: impl Into<PathBuf>) -> Result<Tls, TlsError> {
        let path = path.into();
        let load = || {
            let files = Files::read(&path);
            Credentials::tried(&path, &files).map(|credentials| (files, credentials))
        };
        let is_read_once = path.metadata().is_ok_and(|it| !it.is_file() && !it.is_dir());
        let (files, credentials) = load().or_else(|error| {
            if is_read_once {
                return Err(error);
            }
            thread::sleep(READ_EACH);
            load()
        })?;
        warn_of_lists(&credentials.list_issuers, &Issuers::default());
        let refused = DenialKind::ALL.map(|cause| (cause.name().to_owned(), 0)).into();
        let shared = Arc::new(Shared {
            current: Mutex::new(Arc::new(credentials)),
            path,
            is_read_once,
            owner: OnceLock::new(),
            files: Mutex::new(files),
            status: Mutex::new(TlsStatus { refused, ..TlsStatus::default() }),
            warned: Mutex::default(),
        });
        let watched = Arc::downgrade(&shared);
        thread::Builder::new().name("raft-tls".to_owned()).spawn(move || watch(&watched)).map_err(
            |error| TlsError::at(&shared.path, format!("cannot start a thread: {error}")),
        )?;
        Ok(Tls { shared, accepts_plain: false, roles: Arc::new(|client| client.principal.clone()) })
    }

    /// Creates a cluster key in a new file, and opens it. Do this once, and copy the file to all nodes and clients.
    /// On Unix, only the file's owner can read it.
    ///
    /// # Errors
    /// The file exists already, or cannot be written.
    pub fn create_key(path: impl AsRef<Path>) -> Result<Tls, TlsError> {
        write_signed(path.as_ref(), key::generate())?;
        Tls::open(path.as_ref())
    }

    /// Creates a key in a new file, signs it with this cluster key, and opens it. Its holder has only the name and
    /// the role of `client`. The nodes accept it for as long as they trust this cluster key.
    ///
    /// # Errors
    /// This is no cluster key, the client's name is not ASCII, or the file exists already or cannot be written.
    pub fn create_client_key(
        &self,
        path: impl AsRef<Path>,
        client: &Principal,
    ) -> Result<Tls, TlsError> {
        write_signed(path.as_ref(), self.signer()?.client_key(client))?;
        Tls::open(path.as_ref())
    }

    /// Creates a new file with a public certificate that makes a browser trust the nodes of this cluster key. The browser
    /// trusts them only as `hosts`, their subdomains and loopback, so no holder of the key can pose as another site.
    ///
    /// # Errors
    /// This is no cluster key, a host is neither a name nor an IP address, or the file exists already or cannot be
    /// written.
    pub fn create_browser_certificate(
        &self,
        path: impl AsRef<Path>,
        hosts: &[String],
    ) -> Result<(), TlsError> {
        if let Some(host) = hosts.iter().find(|it| ServerName::try_from(it.as_str()).is_err()) {
            return Err(TlsError(format!("{host:?} is no host name or IP address without a port")));
        }
        write_signed(path.as_ref(), self.signer()?.authority_for(hosts))
    }

    fn signer(&self) -> Result<Arc<key::Signer>, TlsError> {
        let missing = || TlsError::at(&self.shared.path, "only a cluster key can sign other keys");
        self.current().signer.clone().ok_or_else(missing)
    }

    /// Also accepts connections without TLS, and dials a node without TLS if it does not answer the TLS
    /// handshake. Default: false. **This mode protects nothing.** It lets a running cluster move to
    /// TLS one node at a time.
    #[must_use]
    pub fn accept_plain(self, accepts_plain: bool) -> Tls {
        Tls { accepts_plain, ..self }
    }

    /// Sets the function that gives a client its name and role. If the function returns `None`, the node
    /// refuses the client. The default function returns [`Certificate::principal`].
    ///
    /// The node calls the function when a client connects, after it has verified the certificate. The
    /// function must not block. It never gets a cluster key, or the certificate of a node or of another cluster.
    #[must_use]
    pub fn roles(
        self,
        roles: impl Fn(&Certificate<'_>) -> Option<Principal> + Send + Sync + 'static,
    ) -> Tls {
        Tls { roles: Arc::new(roles), ..self }
    }

    /// Reads the files immediately, for example when the process receives a Unix signal.
    ///
    /// # Errors
    /// Fails in the same cases as [`Tls::open`]. Also fails if a changed file does not pass a test handshake
    /// that this side performs with itself. The earlier version of the refused file stays in use, and the
    /// other changed files take effect.
    pub fn reload(&self) -> Result<(), TlsError> {
        if self.shared.is_read_once {
            return Ok(());
        }
        let mut used = lock(&self.shared.files);
        self.shared.adopt(&mut used, &Files::read(&self.shared.path))
    }

    /// Returns the current rustls configuration, for use in another server on this node, such as an HTTPS
    /// server. Call this method for each connection. A client needs a key or a certificate that the node trusts,
    /// and [`Tls::authenticate`] returns its role.
    ///
    /// With a cluster key, the server's certificate names the host that the client asks for, or else the loopback
    /// addresses.
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        let current = self.current();
        with_any_name(&current.server, &current, Vec::new())
    }

    /// Like [`Tls::server_config`], for a server that is open to clients without a certificate, for example
    /// because it checks tokens. With a cluster key, the server's certificate also fits the names and IP
    /// addresses in `hosts`.
    #[must_use]
    pub fn server_config_for_anyone(&self, hosts: Vec<String>) -> Arc<ServerConfig> {
        let current = self.current();
        with_any_name(&current.open_server, &current, hosts)
    }

    /// Returns the client that has presented `chain` in a completed handshake with
    /// [`Tls::server_config`]. Repeat the call on long connections, to notice a revocation.
    ///
    /// # Errors
    /// The certificate is not currently valid, belongs to another cluster, or has no role.
    pub fn authenticate(&self, chain: &[CertificateDer<'_>]) -> Result<Principal, TlsError> {
        let current = self.current();
        let client = current
            .verify(chain, None)
            .and_then(|()| certificate::client(chain, &current.clusters, &*self.roles));
        client.map_err(|denial| TlsError(denial.reason))
    }

    pub(crate) fn erased(tls: impl Into<Option<Tls>>) -> MaybeTls {
        tls.into().map(|tls| Arc::new(tls) as _)
    }

    fn current(&self) -> Arc<Credentials> {
        Arc::clone(&lock(&self.shared.current))
    }
}

fn write_signed(path: &Path, text: Result<String, rcgen::Error>) -> Result<(), TlsError> {
    let text = text.map_err(|error| TlsError::at(path, format!("cannot sign: {error}")))?;
    key::write_new(path, &text).map_err(|error| {
        let is_taken = error.kind() == io::ErrorKind::AlreadyExists;
        let advice = if is_taken { "; keep this key, or choose another name" } else { "" };
        TlsError::at(path, format!("{error}{advice}"))
    })
}

/// If `credentials` are those of a cluster key, lets `config` sign a certificate for each name.
fn with_any_name(
    config: &Arc<ServerConfig>,
    credentials: &Credentials,
    hosts: Vec<String>,
) -> Arc<ServerConfig> {
    let Some(signer) = credentials.signer.clone() else { return Arc::clone(config) };
    let mut config = ServerConfig::clone(config);
    config.cert_resolver = Arc::new(AnyName { signer, hosts });
    Arc::new(config)
}

/// Reads the files regularly and adopts their changes, until the last [`Tls`] is dropped.
fn watch(shared: &Weak<Shared>) {
    let mut previous = None;
    let mut retry_at = None;
    loop {
        thread::sleep(READ_EACH);
        let Some(shared) = shared.upgrade().filter(|it| !it.is_read_once) else { return };
        let mut used = lock(&shared.files);
        let read = Files::read(&shared.path);
        let now = Instant::now();
        if previous.as_ref() != Some(&read) {
            previous = Some(read);
            retry_at = None;
        } else if retry_at.is_none_or(|at| at <= now) {
            // The error can be dropped here, because `adopt` has logged it and stored it in the status.
            let is_refused = shared.adopt(&mut used, &read).is_err();
            retry_at = is_refused.then(|| now + now.elapsed() * RETRY_PAUSE_FACTOR);
        }
    }
}

impl Shared {
    /// Starts to use each changed file that passes its *self-test*, an in-memory test handshake: see `self_test.rs`.
    fn adopt(&self, used: &mut Files, read: &Files) -> Result<(), TlsError> {
        let old = Arc::clone(&lock(&self.current));
        let owner = self.owner.get();
        let (new, result) = Reload { path: &self.path, used: (used, &old), read, owner }.decide();
        let is_changed = new.is_some();
        if let Some((files, credentials)) = new {
            tracing::info!(path = ?self.path, "read the changed TLS files");
            self.warn_of_effects(&credentials, &old);
            *used = files;
            *lock(&self.current) = Arc::new(credentials);
            old.replaced_at.get_or_init(Instant::now);
        }
        let error = result.as_ref().err().map(TlsError::to_string);
        let earlier = {
            let mut status = lock(&self.status);
            status.reloads += u64::from(is_changed);
            std::mem::replace(&mut status.reload_error, error.clone())
        };
        if error.is_some() && error != earlier {
            tracing::error!(error, "cannot use all of the changed TLS files");
        }
        result
    }

    /// Warns about files that have passed the test handshake, but will still cause connections to be refused
    /// or revocations to be ignored.
    fn warn_of_effects(&self, new: &Credentials, old: &Credentials) {
        if let Some(Err(denial)) = self.owner.get().map(|owner| new.check_own(owner.node)) {
            tracing::error!(
                "others will refuse this node until its certificate is replaced: {denial}"
            );
        }
        warn_of_lists(&new.list_issuers, &old.list_issuers);
    }
}

/// Logs the new revocation lists that this side cannot verify.
fn warn_of_lists(now: &Issuers, before: &Issuers) {
    for issuer in now.unknown.difference(&before.unknown) {
        if !before.known.contains(issuer) {
            let name = x509::quoted_name(issuer);
            tracing::warn!(
                "ca.crl has a list of {name}, which is not in ca.crt; it revokes only certificates of an intermediate authority of this name"
            );
        }
    }
    let is_new = |(name, _): &(&Vec<u8>, _)| !before.unverifiable.contains_key(*name);
    for (_, problem) in now.unverifiable.iter().filter(is_new) {
        tracing::warn!(
            "ca.crl has a list whose authority's certificates are all refused: {problem}"
        );
    }
}

impl Security for Tls {
    fn accepts_plain(&self) -> bool {
        self.accepts_plain
    }

    fn cipher(&self, dialled: Option<&str>) -> io::Result<Box<dyn Cipher>> {
        Ok(Box::new(TlsConnection::new(self.clone(), dialled)?))
    }

    fn check_for_peers(&self) -> Result<(), String> {
        let path = file_of(&self.shared.path, CERTIFICATE);
        self.current().check_for_peers().map_err(|denial| TlsError::at(&path, denial).0)
    }

    fn check_address(&self, address: &str) -> Result<(), Denial> {
        self.current().expected_host(address).map(drop)
    }

    fn assign(&self, node: NodeId, address: Option<&str>) -> Result<(), Denial> {
        let host = address.and_then(|address| host_of(address).ok());
        self.shared.owner.get_or_init(|| Owner { node, host });
        self.current().check_own(node)
    }

    fn count(&self, cause: DenialKind) {
        *lock(&self.shared.status).refused.entry(cause.name().to_owned()).or_default() += 1;
    }

    fn report(&self, denial: &Denial, from: Option<SocketAddr>) {
        self.count(denial.cause);
        let mut all = lock(&self.shared.warned);
        let warned = all.entry(denial.cause.name()).or_default();
        warned.retain(|_, at| at.elapsed() < WARN_AGAIN);
        if warned.len() < WARNINGS_MAX && !warned.contains_key(&denial.reason) {
            warned.insert(denial.reason.clone(), Instant::now());
            drop(all);
            let from = from.map(tracing::field::display);
            tracing::warn!(from, reason = denial.cause.name(), "access refused: {denial}");
        }
    }

    fn status(&self) -> TlsStatus {
        let accepts_plain = self.accepts_plain;
        let Credentials { valid_from_seconds, expires_at_seconds, .. } = *self.current();
        let counts = lock(&self.shared.status).clone();
        TlsStatus { accepts_plain, valid_from_seconds, expires_at_seconds, ..counts }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("path", &self.shared.path)
            .field("accepts_plain", &self.accepts_plain)
            .finish_non_exhaustive()
    }
}
