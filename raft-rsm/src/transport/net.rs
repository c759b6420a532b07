//! The parts that all transports over sockets share: frames, the handshake,
//! reconnects, queues, and the loops of connections. They use sockets through the traits in
//! [`socket`], which [`crate::transport`] implements for std and tokio. A [`channel`] adds TLS to
//! either kind of socket.
//!
//! Packets to a peer go out on a connection that this node dials. Packets from the peer arrive on a
//! connection that the peer dials. When a node dials a peer, it can ask the peer to dial it back,
//! so that packets flow in both directions.
//!
//! ```text
//! Endpoint ── one Link per peer ── Target ─▶ dial ─▶ pump (packets out)
//!          └─ accept ─▶ handshake ─┬─▶ packets in, from a peer
//!                                  └─▶ Session: a client's requests in, answers out
//! Caller ──── one connection per node ── dial ─▶ requests out, answers in (Calls)
//! ```

pub(crate) mod accepted;
pub(crate) mod address_book;
pub(crate) mod backoff;
pub(crate) mod batch;
pub(crate) mod caller;
pub(crate) mod calls;
pub(crate) mod channel;
pub(crate) mod counters;
pub(crate) mod dial;
pub(crate) mod endpoint;
pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod incoming;
pub(crate) mod link;
mod moved;
pub(crate) mod pump;
pub(crate) mod queue;
pub(crate) mod resolver;
pub(crate) mod runs;
pub(crate) mod security;
pub(crate) mod session;
pub(crate) mod socket;
pub(crate) mod target;
pub(crate) mod tasks;

#[cfg(test)]
mod tests;
