//! Implements the transports and connectors, both over TCP and over the application's streams.
//!
//! Packets to a peer go out on a connection that this node dials. Packets from the peer arrive on a
//! connection that the peer dials. When a node dials a peer, it can ask the peer to dial it back,
//! so that packets flow in both directions.
//!
//! | file | contents |
//! |---|---|
//! | **a node** | |
//! | [`endpoint`] | start, shutdown, and the peer list |
//! | [`link`] | the connection to one peer: sends packets, and dials again |
//! | [`target`], [`moved`] | choose the address at which a peer is dialled |
//! | [`own_name`] | moves the port when the node's host name gets other IP addresses |
//! | [`incoming`] | accepts connections, and answers their handshake |
//! | [`packets`] | receives the packets of one peer |
//! | [`accepted`] | the table of accepted connections, and its limits |
//! | [`requests`] | reads the requests of one client, and writes their answers |
//! | [`runs`] | refuses a second process that runs on a copy of a peer's data directory |
//! | **a client** | |
//! | [`caller`], [`address_book`] | choose and open the connection to a node |
//! | [`calls`] | writes the requests on one connection, and reads their answers |
//! | **both** | |
//! | [`context`], [`counters`] | the limits, tasks and counters that all connections share |
//! | [`dial`], [`resolver`], [`backoff`] | open a connection, look up a name, wait between attempts |
//! | [`reader`], [`writer`], [`queue`] | read and write the frames of a connection |
//! | [`groups`] | lets many groups share a connection |
//! | [`frame`], [`batch`], [`handshake`] | the bytes on the wire |
//! | [`connection`], [`security`] | add TLS to a socket |
//! | [`socket`] | adds timeouts to a byte stream, and creates the streams |

mod accepted;
mod address_book;
mod backoff;
pub(super) mod batch;
pub(super) mod caller;
mod calls;
mod connection;
pub(super) mod context;
pub(crate) mod counters;
mod dial;
pub(super) mod endpoint;
pub(crate) mod frame;
pub(crate) mod groups;
pub(crate) mod handshake;
mod incoming;
mod link;
mod moved;
mod own_name;
mod packets;
pub(crate) mod queue;
mod reader;
mod requests;
mod resolver;
pub(super) mod runs;
pub(crate) mod security;
pub(crate) mod socket;
mod target;
mod writer;

#[cfg(test)]
mod tests;
