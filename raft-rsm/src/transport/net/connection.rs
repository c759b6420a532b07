//! A connection with or without TLS.
//!
//! There is no separate loop for the TLS handshake. It advances while the two sides write and read their first
//! frames, so the timeout for that exchange covers the TLS handshake too.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use bytes::Buf;
use raft_core::NodeId;

use super::batch::WriteBatch;
use super::frame::FrameDecoder;
use super::security::{Cipher, Denial, DenialKind, MaybeTls};
use super::socket::{ByteStream, Socket, is_timeout};
use crate::codec::refusal::REQUIRES_TLS;
use crate::sync::lock;
use crate::{Principal, Quoted};

/// The first byte of a TLS handshake. No frame begins with it.
const TLS_HANDSHAKE: u8 = 22;

/// A socket that encrypts its data if the dialling side has chosen TLS. The socket is closed on drop.
pub(crate) struct Connection {
    socket: Socket,
    pub(crate) peer_address: Option<SocketAddr>,
    tls: MaybeTls,
    /// The TLS state, or `None` for plain TCP. On the accepting side, the cell is empty until the first byte
    /// shows whether the dialling side uses TLS.
    cipher: OnceLock<Option<Mutex<Box<dyn Cipher>>>>,
    has_answered: AtomicBool,
    /// Set once the other side is authenticated. Until then, a single task both reads and writes, so `read`
    /// itself sends this side's TLS handshake messages. Afterwards `read` must not write, because another task
    /// may be in the middle of a write.
    is_authenticated: AtomicBool,
    is_outdated: AtomicBool,
    /// Whether [`Connection::note_progress`] was called during the current write.
    has_progress: AtomicBool,
}

impl Connection {
    pub(crate) fn accepted(socket: Socket, tls: MaybeTls) -> Connection {
        Connection {
            peer_address: socket.stream.peer_address(),
            socket,
            tls,
            cipher: OnceLock::new(),
            has_answered: AtomicBool::new(false),
            is_authenticated: AtomicBool::new(false),
            is_outdated: AtomicBool::new(false),
            has_progress: AtomicBool::new(false),
        }
    }

    pub(crate) fn dialled(socket: Socket, tls: MaybeTls, address: &str) -> io::Result<Connection> {
        let cipher = tls.as_ref().map(|tls| tls.cipher(Some(address))).transpose()?;
        let mut connection = Connection::accepted(socket, tls);
        connection.cipher = OnceLock::from(cipher.map(Mutex::new));
        Ok(connection)
    }

    fn cipher(&self) -> Option<&Mutex<Box<dyn Cipher>>> {
        self.cipher.get()?.as_ref()
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.cipher().is_some()
    }

    pub(crate) fn stream(&self) -> &dyn ByteStream {
        &*self.socket.stream
    }

    /// Returns whether this side has replied to a TLS handshake message, which shows that the other side speaks
    /// TLS.
    pub(crate) fn has_answered(&self) -> bool {
        self.has_answered.load(Ordering::Relaxed)
    }

    /// Returns whether a new connection should replace this one, because a certificate has changed.
    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::Relaxed)
    }

    /// Checks that the other side is `node`. With TLS, its certificate must identify `node`. If the
    /// application has passed a principal to `Streams::accept_as`, that principal must identify `node` too.
    /// Call this only after the first frame has arrived, because only then is the TLS handshake complete.
    pub(crate) fn authenticate_node(&self, node: NodeId) -> Result<(), Denial> {
        if let Some(named) = self.socket.stream.principal().filter(|it| !it.may_be_node(node)) {
            let name = Quoted(&named.name);
            let reason = format!("the stream was accepted for {name}, and not for node {node}");
            return Err(Denial::new(DenialKind::Identity, reason));
        }
        self.authenticate(|cipher| cipher.authenticate_node(node)).map(drop)
    }

    /// Returns the client on the other side, or `None` if neither a certificate nor the application identifies
    /// it. Call this only after the first frame has arrived.
    pub(crate) fn authenticate_client(&self) -> Result<Option<Principal>, Denial> {
        let certified = self.authenticate(|cipher| cipher.authenticate_client())?;
        Ok(match (self.socket.stream.principal().cloned(), certified) {
            (Some(named), Some(certified)) => Some(certified.limited_by(&named)),
            (named, certified) => named.or(certified),
        })
    }

    fn authenticate<T>(
        &self,
        check: impl FnOnce(&mut dyn Cipher) -> Result<T, Denial>,
    ) -> Result<Option<T>, Denial> {
        if !self.is_tls() && self.tls.as_ref().is_some_and(|tls| !tls.accepts_plain()) {
            return Err(Denial::new(DenialKind::Plain, REQUIRES_TLS));
        }
        let checked = self.cipher().map(|cipher| check(&mut **lock(cipher))).transpose()?;
        self.is_authenticated.store(true, Ordering::Relaxed);
        Ok(checked)
    }

    /// Calls `work` with the cipher, unless the other side's certificate has become invalid.
    fn if_valid<T>(
        &self,
        cipher: &Mutex<Box<dyn Cipher>>,
        work: impl FnOnce(&mut dyn Cipher) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut cipher = lock(cipher);
        if self.is_authenticated.load(Ordering::Relaxed) && cipher.review()? {
            self.is_outdated.store(true, Ordering::Relaxed);
        }
        work(&mut **cipher)
    }

    fn choose_protocol(&self, received: &[u8]) -> io::Result<()> {
        let cipher = match (received, &self.tls) {
            ([TLS_HANDSHAKE, ..], Some(tls)) => Some(Mutex::new(tls.cipher(None)?)),
            ([TLS_HANDSHAKE, ..], None) => {
                let reason = "the other side uses TLS, but this node has no certificate or key";
                return Err(io::Error::other(reason));
            }
            _ => None,
        };
        self.cipher.get_or_init(|| cipher);
        Ok(())
    }

    /// Reads like [`Socket::read`], and returns the number of bytes received before decryption. The decoder
    /// gets a TLS record's data only when the record is complete.
    pub(crate) async fn read(
        &self,
        decoder: &mut FrameDecoder,
        timeout: Duration,
    ) -> io::Result<usize> {
        let start = decoder.received().len();
        let got = self.socket.read(decoder, timeout).await?;
        let buffer = decoder.received();
        if self.cipher.get().is_none() {
            self.choose_protocol(buffer)?;
        }
        let Some(cipher) = self.cipher() else { return Ok(got) };
        let wire = buffer[start..].to_vec();
        buffer.truncate(start);
        let decrypted = self.if_valid(cipher, |cipher| cipher.decrypt(&wire, buffer));
        if self.is_authenticated.load(Ordering::Relaxed) {
            return decrypted.map(|()| got);
        }
        // Sends the next message of the TLS handshake. If the decryption has failed, this message is a TLS
        // alert, which tells the other side the reason.
        let mut answer = lock(cipher).encrypt(&mut WriteBatch::default())?;
        self.has_answered.fetch_or(answer.has_remaining(), Ordering::Relaxed);
        decrypted.and(self.socket.write(&mut answer, timeout).await).map(|()| got)
    }

    pub(crate) async fn write(&self, batch: &mut WriteBatch, timeout: Duration) -> io::Result<()> {
        let Some(cipher) = self.cipher() else { return self.write_wire(batch, timeout).await };
        while batch.has_remaining() {
            let mut wire = self.if_valid(cipher, |cipher| cipher.encrypt(batch))?;
            self.write_wire(&mut wire, timeout).await?;
        }
        Ok(())
    }

    async fn write_wire(&self, wire: &mut WriteBatch, timeout: Duration) -> io::Result<()> {
        loop {
            self.has_progress.store(false, Ordering::Relaxed);
            match self.socket.write(wire, timeout).await {
                Err(error) if is_timeout(&error) && self.has_progress.load(Ordering::Relaxed) => {}
                written => return written,
            }
        }
    }

    /// Records that the other side is still reading, so that the current write does not time out. The writer
    /// cannot see such progress by itself: the operating system wakes the writer only when much of the send
    /// buffer is free, which takes a long time on a slow link.
    pub(crate) fn note_progress(&self) {
        self.has_progress.store(true, Ordering::Relaxed);
    }

    pub(crate) fn close(&self) {
        self.socket.close();
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close();
    }
}
