//! The counters of a TCP transport.

use std::sync::atomic::{AtomicU64, Ordering};

use super::handshake::Refusal;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// A TCP transport's counters, which start at zero when the transport is created.
        #[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct TransportCounters {
            $($(#[$doc])* pub $name: u64,)*
        }

        /// The atomic counters behind [`TransportCounters`].
        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $(pub(crate) $name: Counter,)*
        }

        impl Counters {
            pub(crate) fn read(&self) -> TransportCounters {
                TransportCounters { $($name: self.$name.0.load(Ordering::Relaxed),)* }
            }
        }
    };
}

counters! {
    /// Received frames of all kinds.
    frames_in,
    /// Received bytes.
    bytes_in,
    /// Written frames of all kinds.
    frames_out,
    /// Written bytes.
    bytes_out,
    /// Dialled connections to peers, counted after a successful handshake.
    connects,
    /// Like `connects`, but does not count the first connection to each peer.
    reconnects,
    /// Attempts to dial a peer that failed, for example because it was unreachable.
    failed_dials,
    /// Dialled connections that the peer refused, or that reached another node or incarnation.
    refused_dials,
    /// Accepted connections from peers and clients, counted after a successful handshake.
    accepted,
    /// Connections refused because the dialling side uses another protocol version.
    refused_version,
    /// Connections refused because the dialling side belongs to another cluster.
    refused_cluster,
    /// Connections refused because the dialling side asked for another node.
    refused_node,
    /// Connections refused because the dialling node has the id of this node.
    refused_same_node,
    /// Connections refused because another process with the same node id is connected.
    refused_duplicate_node,
    /// Connections refused because the configuration has a different incarnation for the dialling node.
    refused_incarnation,
    /// Connections refused because there were too many connections or handshakes.
    refused_busy,
    /// Accepted connections that sent no valid handshake.
    failed_handshakes,
    /// Invalid frames and messages. Each one closed its connection.
    bad_frames,
    /// Packets dropped because the queue to their peer was full.
    dropped_full,
    /// Packets dropped because their peer could not be reached.
    dropped_unreachable,
    /// Packets dropped because their peer has no address.
    dropped_unknown,
    /// Packets and answers dropped because they exceeded `TcpLimits::frame_bytes_max`.
    dropped_too_long,
    /// Requests received from clients.
    requests,
    /// Answers dropped because too much data was already waiting for the client to read it.
    dropped_answers,
}

#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn add_len(&self, count: usize) {
        self.add(count as u64);
    }
}

impl Counters {
    pub(crate) fn refuse(&self, refusal: Refusal) {
        match refusal {
            Refusal::WrongVersion => self.refused_version.add(1),
            Refusal::WrongCluster => self.refused_cluster.add(1),
            Refusal::WrongNode => self.refused_node.add(1),
            Refusal::SameNode => self.refused_same_node.add(1),
            Refusal::DuplicateNode => self.refused_duplicate_node.add(1),
            Refusal::Busy => self.refused_busy.add(1),
            Refusal::OtherIncarnation => self.refused_incarnation.add(1),
            // `TlsStatus::refused` counts these by their cause.
            Refusal::Denied => {}
            // The node is shutting down.
            Refusal::Other => {}
        }
    }
}
