//! The options and limits of the TCP transports.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crate::{Cluster, Identity, check_address};

/// The options of a TCP transport, over the sockets of std or tokio.
#[derive(Clone, Debug)]
pub struct TcpOptions {
    /// The identity of this node. Its incarnation identifies the node's data directory, and must be
    /// the one that the node's storage reports. A peer refuses the connection if its peer list
    /// contains another incarnation for this node.
    pub identity: Identity,
    /// The address on which the node listens for peers and clients, `HOST:PORT`. Port 0 selects a
    /// free port. The node listens on all addresses of a host name that this machine has.
    ///
    /// On some systems, `/etc/hosts` maps the machine's own name to a loopback address, where other machines
    /// cannot reach the node. If the host name resolves only to such addresses, and `peers` includes other
    /// machines, the node listens on all interfaces. This does not apply to a name that contains `localhost`.
    pub listen: String,
    /// The address at which peers can dial this node back, `HOST:PORT`. The node reports it to each
    /// peer that it dials. With `None`, the node reports its listen address. If that is a wildcard
    /// such as `0.0.0.0:7101`, the node reports no address.
    pub advertise: Option<String>,
    /// Addresses at which the peers may be found. The node also learns addresses from
    /// [`crate::Transport::set_peers`] and from the peers themselves. It dials all known addresses
    /// of a peer in turn until the peer answers. The node ignores its own address in this list.
    pub peers: Cluster,
    /// The limits of all queues, buffers and waits.
    pub limits: TcpLimits,
}

impl TcpOptions {
    /// Returns options with the default limits. The node listens on its own address in `peers`.
    ///
    /// Returns `None` if `peers` has no address for this node.
    #[must_use]
    pub fn of_cluster(identity: Identity, peers: Cluster) -> Option<TcpOptions> {
        let listen = peers.address(identity.node)?.to_owned();
        Some(TcpOptions { identity, listen, advertise: None, peers, limits: TcpLimits::default() })
    }

    /// Returns the address that the node reports to its peers. `bound` is the address of its
    /// listening socket.
    ///
    /// # Errors
    /// [`TcpOptions::advertise`] is not a valid address.
    pub(crate) fn advertised(&self, bound: SocketAddr) -> io::Result<Option<String>> {
        if let Some(address) = &self.advertise {
            return match check_address(address) {
                Ok(()) => Ok(Some(address.clone())),
                Err(problem) => {
                    let problem = format!("the node cannot be reached at {address:?}: {problem}");
                    Err(io::Error::new(io::ErrorKind::InvalidInput, problem))
                }
            };
        }
        if bound.ip().to_canonical().is_unspecified() {
            return Ok(None);
        }
        let host = self.listen.rsplit_once(':').map(|(host, _)| host);
        let address = host.map(|host| format!("{host}:{}", bound.port()));
        Ok(address.filter(|address| check_address(address).is_ok()))
    }
}

/// The limits of all queues, buffers and waits of a transport or connector, over TCP or over
/// [`Streams`](super::Streams).
///
/// A node or a client warns if `connect_timeout`, `handshake_timeout`, `write_timeout` or `silence_max` is below
/// 1 ms, or if `requests_inflight_max` is 0. A `keep_alive` below 1 ms counts as 1 ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpLimits {
    /// The maximum length of a packet, request or answer, in bytes. A longer one is not sent, and a
    /// receiver refuses it. All nodes and clients of a cluster should use the same value.
    pub frame_bytes_max: usize,
    /// The maximum number of packets that wait for the connection to one peer. Further packets are
    /// dropped.
    pub queue_packets_max: usize,
    /// The maximum total size of the packets that wait for the connection to one peer, in bytes.
    /// Further packets are dropped.
    pub queue_bytes_max: usize,
    /// The maximum number of accepted connections from clients. At the limit, a new client replaces the one
    /// that has been idle longest. If every client is waiting for an answer, the new one is refused.
    ///
    /// The same limit applies separately to accepted connections from peers that are not in the peer
    /// list. Peers in the list are always accepted.
    pub connections_max: usize,
    /// The maximum number of accepted connections with a handshake in progress. At the limit, a new connection
    /// replaces an old one from the IP address with the most pending handshakes.
    pub handshakes_max: usize,
    /// The maximum number of unanswered requests on one connection. At the limit, the server stops
    /// reading from the connection, and a connector fails further calls without sending them. A
    /// [`crate::Client`] then waits for room, as long as the node answers other requests.
    pub requests_inflight_max: usize,
    /// The maximum total size of the unanswered requests on one connection, in bytes. At the limit,
    /// the server stops reading from the connection. A client applies the limit to requests that
    /// are not written yet. One request is always allowed, whatever its length.
    pub requests_inflight_bytes_max: usize,
    /// The maximum total size of the answers that wait for one client to read them, in bytes. An answer that
    /// would exceed this limit is dropped, and its request ends without an answer.
    pub answers_bytes_max: usize,
    /// The timeout for a connection attempt. The attempt also waits up to this time for the look-up of a host
    /// name. If the look-up takes longer, a later attempt uses its result. A shutdown waits up to this time
    /// for clients to receive their pending answers.
    pub connect_timeout: Duration,
    /// The timeout for a handshake.
    pub handshake_timeout: Duration,
    /// The connection is closed if a write makes no progress for this long. Keep-alive frames from the
    /// receiving peer count as progress.
    pub write_timeout: Duration,
    /// The interval at which each side of a connection sends a keep-alive frame. Between a client and a node, a
    /// keep-alive frame is sent only if no other frame was sent during the interval.
    pub keep_alive: Duration,
    /// The read timeout: a connection on which no data arrives for this time is closed, since the
    /// other side or the network has failed. Use several times `keep_alive`.
    #[doc(alias = "read_timeout")]
    pub silence_max: Duration,
    /// The idle timeout: a client closes a connection that it has not used for this time.
    #[doc(alias = "idle_timeout")]
    pub idle_max: Duration,
    /// The wait before the first attempt to reconnect to a peer. It doubles with each attempt, up to
    /// `reconnect_max`.
    pub reconnect_min: Duration,
    /// The maximum wait between two attempts to dial a peer.
    pub reconnect_max: Duration,
    /// How long the node remembers a peer that is not in its peer list, after the connection from
    /// that peer has ended. The node knows such a peer only because the peer has dialled it. It
    /// remembers at most `connections_max` such peers.
    pub forget_after: Duration,
    /// The grace period for a duplicate node id. Two processes can have the same node id but different
    /// incarnations, for example after a disk was replaced. Once one of them has connected, the other is
    /// refused for this long. The period does not apply if the peer list specifies the valid incarnation:
    /// only that one may then connect. The period should be long enough for the node to hear from a leader,
    /// and so to learn the valid incarnation.
    #[doc(alias = "duplicate_node_grace_period")]
    pub place_held: Duration,
    /// How long a shutdown waits for running tasks.
    pub shutdown_timeout: Duration,
}

impl TcpLimits {
    const TIME_MIN: Duration = Duration::from_millis(1);

    /// Warns of limits that are probably mistakes. They are not refused, because a fast network can meet a short
    /// timeout, and an embedded node may have no clients.
    pub(crate) fn warn_of_extremes(&self) {
        for (time, name) in [
            (self.connect_timeout, "connect_timeout"),
            (self.handshake_timeout, "handshake_timeout"),
            (self.write_timeout, "write_timeout"),
            (self.silence_max, "silence_max"),
        ] {
            if time < TcpLimits::TIME_MIN {
                tracing::warn!("{name} is shorter than 1 ms, so connections may fail");
            }
        }
        if self.requests_inflight_max == 0 {
            tracing::warn!("requests_inflight_max is 0, so the requests of clients may fail");
        }
    }

    /// Without a pause between keep-alive frames, a connection would keep its thread busy.
    pub(crate) fn with_valid_keep_alive(self) -> TcpLimits {
        TcpLimits { keep_alive: self.keep_alive.max(TcpLimits::TIME_MIN), ..self }
    }
}

impl Default for TcpLimits {
    fn default() -> TcpLimits {
        const MIB: usize = 1 << 20;
        TcpLimits {
            frame_bytes_max: 16 * MIB,
            queue_packets_max: 4096,
            queue_bytes_max: 32 * MIB,
            connections_max: 512,
            handshakes_max: 64,
            requests_inflight_max: 1024,
            requests_inflight_bytes_max: 16 * MIB,
            answers_bytes_max: 64 * MIB,
            connect_timeout: Duration::from_secs(1),
            handshake_timeout: Duration::from_secs(3),
            write_timeout: Duration::from_secs(5),
            keep_alive: Duration::from_secs(1),
            silence_max: Duration::from_secs(5),
            idle_max: Duration::from_mins(1),
            reconnect_min: Duration::from_millis(20),
            reconnect_max: Duration::from_secs(1),
            forget_after: Duration::from_mins(1),
            place_held: Duration::from_secs(1),
            shutdown_timeout: Duration::from_secs(10),
        }
    }
}

/// The transport cannot listen on its address.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}")]
pub struct BindError {
    /// The address to listen on.
    pub address: String,
    /// The error of the operating system.
    pub source: io::Error,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterId, Incarnation};
    use raft_core::NodeId;

    fn advertised(
        listen: &str,
        advertise: Option<&str>,
        bound: &str,
    ) -> io::Result<Option<String>> {
        let identity =
            Identity { cluster: ClusterId(7), node: NodeId(1), incarnation: Incarnation(1) };
        let mut options =
            TcpOptions::of_cluster(identity, format!("1={listen}").parse().unwrap()).unwrap();
        options.advertise = advertise.map(str::to_owned);
        options.advertised(bound.parse().unwrap())
    }

    #[test]
    fn advertised_address_has_bound_port() {
        let told = |listen, bound| advertised(listen, None, bound).unwrap();
        assert_eq!(told("host:7101", "10.0.0.1:7101").as_deref(), Some("host:7101"));
        assert_eq!(told("127.0.0.1:0", "127.0.0.1:5000").as_deref(), Some("127.0.0.1:5000"));
        assert_eq!(told("[::1]:0", "[::1]:5000").as_deref(), Some("[::1]:5000"));
    }

    #[test]
    fn wildcard_listener_advertises_only_configured_address() {
        for (listen, bound) in
            [("0.0.0.0:1", "0.0.0.0:1"), ("[::]:1", "[::]:1"), ("host:1", "[::ffff:0.0.0.0]:1")]
        {
            assert_eq!(advertised(listen, None, bound).unwrap(), None);
            let told = advertised(listen, Some("me:7101"), bound).unwrap();
            assert_eq!(told.as_deref(), Some("me:7101"));
        }
    }

    #[test]
    fn invalid_advertised_address_is_refused() {
        for address in ["", "me", ":1", "me:", "m e:1", "me:1\n"] {
            let error = advertised("a:1", Some(address), "10.0.0.1:1").unwrap_err().to_string();
            assert!(error.contains("cannot be reached"), "{error}");
        }
    }
}
