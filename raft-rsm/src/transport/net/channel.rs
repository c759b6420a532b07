//! A connection with or without TLS, over any kind of socket.
//!
//! The TLS handshake has no loop of its own. It advances while the two sides write and read their
//! first frames, so the limits of that exchange apply to it too.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Buf;
use raft_core::NodeId;

use super::batch::WriteBatch;
use super::frame::FrameDecoder;
use super::security::{Cause, Cipher, Denial, MaybeTls};
use super::socket::Socket;
use crate::Principal;
use crate::sync::lock;

/// The first byte of a TLS handshake. No frame begins with it.
const TLS_HANDSHAKE: u8 = 22;

/// A socket that encrypts its data if the dialling side has chosen TLS.
#[derive(Clone)]
pub(crate) struct Channel<S> {
    socket: S,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    tls: MaybeTls,
    /// Contains `None` for plain TCP. The accepting side sets it when the first byte arrives.
    cipher: OnceLock<Option<Mutex<Box<dyn Cipher>>>>,
    has_answered: AtomicBool,
    /// Until this is set, one task uses the channel. From then on, the reader must not write.
    is_authenticated: AtomicBool,
    is_outdated: AtomicBool,
}

impl<S: Socket> Channel<S> {
    pub(crate) fn accepted(socket: S, tls: MaybeTls) -> Channel<S> {
        Channel { socket, state: Arc::new(State { tls, ..State::default() }) }
    }

    pub(crate) fn dialled(socket: S, tls: MaybeTls, address: &str) -> io::Result<Channel<S>> {
        let cipher = tls.as_ref().map(|tls| tls.cipher(Some(address))).transpose()?;
        let cipher = OnceLock::from(cipher.map(Mutex::new));
        Ok(Channel { socket, state: Arc::new(State { tls, cipher, ..State::default() }) })
    }

    fn cipher(&self) -> Option<&Mutex<Box<dyn Cipher>>> {
        self.state.cipher.get()?.as_ref()
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.cipher().is_some()
    }

    /// Returns whether this side has answered a complete TLS message of the other side.
    pub(crate) fn has_answered(&self) -> bool {
        self.state.has_answered.load(Ordering::Relaxed)
    }

    /// Returns whether a new connection should replace this one, because a certificate has changed.
    pub(crate) fn is_outdated(&self) -> bool {
        self.state.is_outdated.load(Ordering::Relaxed)
    }

    /// Checks that the other side may speak as `node`. Its first frame must have arrived.
    pub(crate) fn authenticate_node(&self, node: NodeId) -> Result<(), Denial> {
        self.authenticate(|cipher| cipher.authenticate_node(node)).map(drop)
    }

    /// Returns the client on the other side, or `None` without TLS. Its first frame must have arrived.
    pub(crate) fn authenticate_client(&self) -> Result<Option<Principal>, Denial> {
        self.authenticate(|cipher| cipher.authenticate_client())
    }

    fn authenticate<T>(
        &self,
        check: impl FnOnce(&mut dyn Cipher) -> Result<T, Denial>,
    ) -> Result<Option<T>, Denial> {
        if !self.is_tls() && self.state.tls.as_ref().is_some_and(|tls| !tls.accepts_plain()) {
            return Err(Denial::new(
                Cause::Plain,
                "this node requires TLS; connect with a certificate",
            ));
        }
        let checked = self.cipher().map(|cipher| check(&mut **lock(cipher))).transpose()?;
        self.state.is_authenticated.store(true, Ordering::Relaxed);
        Ok(checked)
    }

    /// Uses the cipher, unless the certificate of the other side has become invalid.
    fn reviewed<T>(
        &self,
        cipher: &Mutex<Box<dyn Cipher>>,
        work: impl FnOnce(&mut dyn Cipher) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut cipher = lock(cipher);
        if self.state.is_authenticated.load(Ordering::Relaxed) && cipher.review()? {
            self.state.is_outdated.store(true, Ordering::Relaxed);
        }
        work(&mut **cipher)
    }

    fn choose_protocol(&self, received: &[u8]) -> io::Result<()> {
        let cipher = match (received, &self.state.tls) {
            ([TLS_HANDSHAKE, ..], Some(tls)) => Some(Mutex::new(tls.cipher(None)?)),
            ([TLS_HANDSHAKE, ..], None) => {
                return Err(io::Error::other(
                    "the other side uses TLS, but this node has no certificate",
                ));
            }
            _ => None,
        };
        self.state.cipher.get_or_init(|| cipher);
        Ok(())
    }
}

impl<S: Socket> Socket for Channel<S> {
    /// Returns the number of bytes on the wire. The decoder gets none of an incomplete TLS record.
    async fn read(&self, decoder: &mut FrameDecoder, timeout: Duration) -> io::Result<usize> {
        let start = decoder.received().len();
        let got = self.socket.read(decoder, timeout).await?;
        let buffer = decoder.received();
        if self.state.cipher.get().is_none() {
            self.choose_protocol(buffer)?;
        }
        let Some(cipher) = self.cipher() else { return Ok(got) };
        let wire = buffer[start..].to_vec();
        buffer.truncate(start);
        let decrypted = self.reviewed(cipher, |cipher| cipher.decrypt(&wire, buffer));
        if self.state.is_authenticated.load(Ordering::Relaxed) {
            return decrypted.map(|()| got);
        }
        // After an error, the answer is an alert, which tells the other side the reason.
        let mut answer = lock(cipher).encrypt(&mut WriteBatch::default())?;
        self.state.has_answered.fetch_or(answer.has_remaining(), Ordering::Relaxed);
        decrypted.and(self.socket.write(&mut answer, timeout).await).map(|()| got)
    }

    async fn write(&self, batch: &mut WriteBatch, timeout: Duration) -> io::Result<()> {
        let Some(cipher) = self.cipher() else { return self.socket.write(batch, timeout).await };
        while batch.has_remaining() {
            let mut wire = self.reviewed(cipher, |cipher| cipher.encrypt(batch))?;
            self.socket.write(&mut wire, timeout).await?;
        }
        Ok(())
    }

    fn close(&self) {
        self.socket.close();
    }

    fn peer_address(&self) -> Option<SocketAddr> {
        self.socket.peer_address()
    }
}
