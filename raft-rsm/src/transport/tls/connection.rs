//! Encrypts one connection, and notices when its certificates become invalid. It performs no I/O.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, IoSlice, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, BytesMut};
use raft_core::NodeId;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConnection, Connection, HandshakeKind, ServerConnection};

use super::credentials::Credentials;
use super::errors::{THEIRS, explain};
use super::{Tls, certificate};
use crate::Principal;
use crate::addresses::host_in;
use crate::sync::lock;
use crate::transport::net::batch::{SLICES_MAX, WriteBatch};
use crate::transport::net::security::{Cipher, Denial, DenialKind, Security};

/// How long a connection may still carry data after the other side's certificate has become invalid. If the
/// other side already has a new certificate, it can use this time to move its requests to a new connection.
const GRACE: Duration = Duration::from_secs(3);

/// The maximum length of the first TLS record in each write, in bytes. The record is kept short because it
/// may hold a new leader's first heartbeat, which must arrive quickly. The receiver can decrypt a record only
/// when it is complete, and a full-size record takes half a second at 250 kbit/s.
const FIRST_RECORD_BYTES: usize = 4096;

pub(super) struct TlsConnection {
    tls: Tls,
    rustls: Connection,
    /// The host that the dialled side must prove to be. `None` on the accepting side.
    dialled: Option<ServerName<'static>>,
    /// The credentials against which the other side's certificate was last verified.
    credentials: Arc<Credentials>,
    /// When the other side's certificate expires, in seconds since 1970.
    expires_at_seconds: u64,
    /// When a new connection should replace this one, because this side has a new certificate.
    outdated_at: Option<Instant>,
    /// Why the other side's certificate has become invalid, and when the connection ends because of this.
    invalid: Option<(Denial, Instant)>,
}

impl TlsConnection {
    pub(super) fn new(tls: Tls, dialled: Option<&str>) -> io::Result<TlsConnection> {
        let credentials = tls.current();
        let dialled = dialled.map(|address| credentials.expected_host(address)).transpose()?;
        let rustls = match dialled.clone() {
            Some(host) => {
                ClientConnection::new(Arc::clone(&credentials.client), host).map(Into::into)
            }
            None => ServerConnection::new(Arc::clone(&credentials.server)).map(Into::into),
        };
        let rustls = rustls.map_err(io::Error::other)?;
        Ok(TlsConnection {
            tls,
            rustls,
            dialled,
            credentials,
            expires_at_seconds: 0,
            outdated_at: None,
            invalid: None,
        })
    }

    /// Moves data from `plain` into new records, and returns the number of bytes moved. rustls takes at most
    /// 64 KiB in one call.
    fn take_plain(&mut self, plain: &mut impl Buf) -> io::Result<usize> {
        // Return early if there is no data, because after an error rustls refuses even an empty write.
        if !plain.has_remaining() {
            return Ok(0);
        }
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let count = plain.chunks_vectored(&mut slices);
        let taken = self.rustls.writer().write_vectored(&slices[..count])?;
        plain.advance(taken);
        Ok(taken)
    }

    fn chain(&self) -> &[CertificateDer<'static>] {
        self.rustls.peer_certificates().unwrap_or_default()
    }

    /// Verifies the certificate of the other side against the current files and the current time.
    fn verify(&mut self) -> Result<(), Denial> {
        let current = self.tls.current();
        if current.chain != self.credentials.chain {
            // A random delay keeps the clients of a node from all reconnecting at the same moment.
            let delay = Duration::from_millis(RandomState::new().hash_one(()) % 1000);
            self.outdated_at.get_or_insert(Instant::now() + delay);
        }
        self.credentials = current;
        self.note_expiry();
        self.credentials.verify(self.chain(), self.dialled.as_ref())
    }

    fn note_expiry(&mut self) {
        let now = UnixTime::now().as_secs();
        // Find the earliest expiry in the chain, but skip certificates that have already expired. A chain can
        // be valid although it contains an expired certificate, if the verification does not need that one.
        let ends = self.chain().iter().filter_map(certificate::expires_at_seconds);
        self.expires_at_seconds = ends.filter(|end| *end >= now).min().unwrap_or(now);
    }

    /// Verifies the certificate, unless rustls has just done so with the current files. It skips the verification for
    /// a resumed TLS session.
    fn end_handshake(&mut self) -> Result<(), Denial> {
        let kind = self.rustls.handshake_kind();
        if kind == Some(HandshakeKind::Resumed) {
            lock(&self.tls.shared.status).resumed += 1;
        }
        if kind == Some(HandshakeKind::Full) && Arc::ptr_eq(&self.credentials, &self.tls.current())
        {
            self.note_expiry();
            return Ok(());
        }
        self.verify()
    }
}

/// Returns the host in `HOST:PORT`, or in an address for streams such as `https://HOST/raft`.
pub(super) fn host_of(address: &str) -> Result<ServerName<'static>, Denial> {
    let host = host_in(address);
    ServerName::try_from(host.to_owned()).map_err(|_| {
        Denial::new(DenialKind::HostName, format!("no certificate can name the host {host:?}"))
    })
}

impl Cipher for TlsConnection {
    fn decrypt(&mut self, mut wire: &[u8], plain: &mut BytesMut) -> io::Result<()> {
        while !wire.is_empty() {
            if self.rustls.read_tls(&mut wire)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let processed = self.rustls.process_new_packets();
            processed.map_err(|error| explain(&error, THEIRS))?;
            let mut reader = self.rustls.reader();
            while let Ok(part @ [_, ..]) = reader.fill_buf() {
                plain.extend_from_slice(part);
                let bytes = part.len();
                reader.consume(bytes);
            }
        }
        Ok(())
    }

    fn encrypt(&mut self, plain: &mut WriteBatch) -> io::Result<WriteBatch> {
        let taken =
            self.take_plain(&mut plain.take(FIRST_RECORD_BYTES))? + self.take_plain(plain)?;
        let mut wire = BytesMut::with_capacity(taken + 128).writer();
        while self.rustls.wants_write() {
            self.rustls.write_tls(&mut wire)?;
        }
        if wire.get_ref().is_empty() && plain.has_remaining() {
            return Err(io::ErrorKind::WriteZero.into());
        }
        Ok(wire.into_inner().into())
    }

    fn authenticate_node(&mut self, node: NodeId) -> Result<(), Denial> {
        self.end_handshake()?;
        let chain = self.chain();
        let own = &self.credentials.clusters;
        // If this side is a client that gets its role from `Tls::roles`, its own certificate may contain no
        // cluster name. There is then nothing to compare with, so accept whichever clusters appear in the
        // node's certificate.
        if own.is_empty() && self.dialled.is_some() {
            return certificate::check_node(chain, &certificate::clusters(chain)?, node);
        }
        certificate::check_node(chain, own, node)
    }

    fn authenticate_client(&mut self) -> Result<Principal, Denial> {
        self.end_handshake()?;
        certificate::client(self.chain(), &self.credentials.clusters, &*self.tls.roles)
    }

    fn review(&mut self) -> Result<bool, Denial> {
        if self.invalid.is_none() {
            let expired_for = UnixTime::now().as_secs().checked_sub(self.expires_at_seconds + 1);
            let replaced_for = self.credentials.replaced_at.get().map(Instant::elapsed);
            if let Some(passed) = expired_for.map(Duration::from_secs).max(replaced_for) {
                // A slow verification or log must not extend the grace period.
                let ends_at = Instant::now() + GRACE.saturating_sub(passed);
                if let Err(denial) = self.verify() {
                    self.tls.report(&denial, None);
                    self.invalid = Some((denial, ends_at));
                }
            }
        }
        match &self.invalid {
            Some((denial, ends_at)) if *ends_at <= Instant::now() => Err(denial.clone()),
            Some(_) => Ok(true),
            None => Ok(self.outdated_at.is_some_and(|at| at <= Instant::now())),
        }
    }
}

#[test]
fn host_is_found_in_addresses_of_tcp_and_of_streams() {
    for (address, host) in [
        ("db:1", "db"),
        ("[::1]:1", "::1"),
        ("http://db:80/raft?a=b:c", "db"),
        ("https://[::1]/raft", "::1"),
        ("db/raft", "db"),
    ] {
        assert_eq!(host_of(address).unwrap().to_str(), host);
    }
    assert!(host_of("/run/db.socket").is_err());
}

#[test]
fn handshake_with_a_node_uses_the_cheap_key_exchange() {
    let dir = tempfile::tempdir().unwrap();
    let tls = Tls::create_key(dir.path().join("cluster.key")).unwrap();
    let mut client = TlsConnection::new(tls.clone(), Some("db:1")).unwrap();
    let mut node = TlsConnection::new(tls, None).unwrap();
    let hello = client.encrypt(&mut WriteBatch::default()).unwrap();
    node.decrypt(hello.chunk(), &mut BytesMut::new()).unwrap();
    let group = node.rustls.negotiated_key_exchange_group().map(|group| group.name());
    assert_eq!(group, Some(rustls::NamedGroup::X25519));
}
