//! Tracks a peer's addresses, and whether this node needs a connection to the peer. This module performs no
//! I/O.

use std::time::Duration;

use crate::Incarnation;

/// The known addresses of one peer. There are up to three: one from `TcpOptions::peers`, one from the peer
/// list, and one that the peer itself reports when it dials this node. The node tries the most recent address
/// first, and then the others in turn, until the peer answers.
#[derive(Debug, Default)]
pub(crate) struct Target {
    /// The address from `TcpOptions::peers`. It is dialled last, as a fallback. Suppose that all nodes have
    /// moved while they were stopped. The peer list comes from the node's log, so all its addresses are
    /// outdated, and the nodes can find each other only at the addresses in their options.
    given: Option<String>,
    /// Whether the peer list contains the peer.
    pub(crate) is_listed: bool,
    /// The address in the peer list.
    listed: Option<String>,
    /// The only valid incarnation, if the peer list specifies one.
    pub(crate) incarnation: Option<Incarnation>,
    /// The address that the peer itself has reported.
    pub(crate) reported: Option<String>,
    /// The incarnation of the process that has reported that address.
    reported_from: Option<Incarnation>,
    /// Whether `reported` is more recent than `listed`.
    prefers_reported: bool,
    /// The number of failed dials since the latest successful dial, or since `version` last
    /// changed. It selects the address of the next dial.
    failures: usize,
    /// The serial number of the open connection on which the peer has asked this node to dial it
    /// back. `None` if there is no such connection.
    return_request: Option<u64>,
    /// The serial number of the latest connection that this node has accepted from the peer.
    last_serial: u64,
    /// The latest time at which the peer stopped asking to be dialled back, either because its connection
    /// ended, or because it opened a new one without asking again.
    left_at: Option<Duration>,
    /// Incremented by each change that requires dialling the peer again.
    version: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Dial {
    pub(crate) address: String,
    /// Whether this node asks the peer to dial it back. It does so only if its peer list contains
    /// the peer. Otherwise, two nodes that have removed each other from their lists could stay
    /// connected forever, each one only because the other one asks for it.
    pub(crate) asks_back: bool,
    /// The value of `Target::version` at the start of the dial.
    pub(crate) version: u64,
}

/// The maximum number of addresses that a node knows for one peer.
pub(crate) const ADDRESSES_MAX: usize = 3;

impl Target {
    /// `given` is the peer's address in `TcpOptions::peers`.
    pub(crate) fn new(given: Option<&str>) -> Target {
        Target { given: given.map(str::to_owned), ..Target::default() }
    }

    /// Handles a new peer list that contains this peer. Returns whether to dial the peer again.
    ///
    /// If `address` is empty, the address from the previous list stays. If `address` differs from the
    /// previous address, it counts as more recent than the address that the peer has reported, and is dialled
    /// first. If the list contains an `incarnation`, an address that another incarnation has reported is
    /// forgotten.
    pub(crate) fn list(&mut self, address: &str, incarnation: Option<Incarnation>) -> bool {
        self.change(|target| {
            target.is_listed = true;
            target.incarnation = incarnation;
            if target.reported_from.is_some_and(|from| !target.allows(from)) {
                target.reported = None;
                target.reported_from = None;
                target.return_request = None;
                target.prefers_reported = false;
            }
            if !address.is_empty() && target.listed.as_deref() != Some(address) {
                target.listed = Some(address.to_owned());
                target.prefers_reported = false;
            }
        })
    }

    /// Handles a new peer list that does not contain this peer. Returns `None` if the link to the
    /// peer must be closed, and otherwise whether to dial the peer again. The link stays if the
    /// peer asks to be dialled back, or if the previous list did not contain the peer either.
    pub(crate) fn unlist(&mut self) -> Option<bool> {
        if self.is_listed && (self.return_request.is_none() || self.reported.is_none()) {
            return None;
        }
        Some(self.change(|target| {
            target.is_listed = false;
            target.incarnation = None;
            target.listed = None;
            target.prefers_reported = true;
        }))
    }

    /// Handles a new connection that this node has accepted from the peer, with its serial number. If
    /// `address` is `Some`, the peer asks to be dialled back there. Returns whether to dial the peer again.
    pub(crate) fn accepted(
        &mut self,
        serial: u64,
        from: Incarnation,
        address: Option<&str>,
        now: Duration,
    ) -> bool {
        if serial < self.last_serial || !self.allows(from) {
            return false;
        }
        self.last_serial = serial;
        if self.return_request.is_some() && address.is_none() {
            self.left_at = Some(now);
        }
        self.return_request = address.map(|_| serial);
        let Some(address) = address else { return false };
        self.change(|target| {
            target.reported = Some(address.to_owned());
            target.reported_from = Some(from);
            target.prefers_reported = true;
        })
    }

    /// Handles the end of the connection with this serial number, which this node had accepted from
    /// the peer.
    pub(crate) fn left(&mut self, serial: u64, now: Duration) {
        if self.return_request == Some(serial) {
            self.return_request = None;
            self.left_at = Some(now);
        }
    }

    pub(crate) fn allows(&self, incarnation: Incarnation) -> bool {
        self.incarnation.is_none_or(|listed| listed == incarnation)
    }

    /// Returns whether the peer has an open connection to this node on which it has asked to be dialled back.
    pub(crate) fn wants_return(&self) -> bool {
        self.return_request.is_some()
    }

    /// Returns whether this node needs a connection to the peer. The node needs one while the peer is in the
    /// peer list, or asks to be dialled back. After the peer has stopped asking, the node keeps the
    /// connection for another `forget_after`.
    pub(crate) fn is_wanted(&self, now: Duration, forget_after: Duration) -> bool {
        let left_lately = || self.left_at.is_some_and(|at| now.saturating_sub(at) < forget_after);
        self.is_listed || self.wants_return() || left_lately()
    }

    /// Returns the parameters of the next dial, or `None` if no address is known.
    pub(crate) fn dial(&self) -> Option<Dial> {
        let addresses = self.addresses();
        let address = addresses.get(self.failures % addresses.len().max(1))?;
        let address = (*address).to_owned();
        Some(Dial { address, asks_back: self.is_listed, version: self.version })
    }

    pub(crate) fn failed(&mut self) {
        self.failures = self.failures.wrapping_add(1);
    }

    /// Handles a successful dial. Returns false if the peer's address or the peer list has changed
    /// since the dial started.
    pub(crate) fn connected(&mut self, version: u64) -> bool {
        self.failures = 0;
        self.version == version
    }

    /// Returns the known addresses without duplicates, the most recent one first.
    fn addresses(&self) -> Vec<&str> {
        let listed = self.listed.as_deref();
        let reported = self.reported.as_deref();
        let (latest, other) =
            if self.prefers_reported { (reported, listed) } else { (listed, reported) };
        let all: [_; ADDRESSES_MAX] = [latest, other, self.given.as_deref()];
        let mut addresses = Vec::with_capacity(ADDRESSES_MAX);
        for address in all.into_iter().flatten() {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Applies `change`. Returns whether the peer must be dialled again.
    fn change(&mut self, change: impl FnOnce(&mut Target)) -> bool {
        let latest = self.addresses().first().map(|address| (*address).to_owned());
        let was_listed = self.is_listed;
        change(self);
        let is_moved = self.addresses().first().copied() != latest.as_deref();
        let redials = is_moved || self.is_listed != was_listed;
        if redials {
            self.version += 1;
            self.failures = 0;
        }
        redials
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);
    const MINUTE: Duration = Duration::from_mins(1);
    const INCARNATION: Incarnation = Incarnation(7);

    fn listed(address: &str) -> Target {
        let mut target = Target::default();
        target.list(address, None);
        target
    }

    fn reported(address: &str) -> Target {
        let mut target = Target::default();
        target.accepted(1, INCARNATION, Some(address), NOW);
        target
    }

    fn address(target: &Target) -> String {
        target.dial().unwrap().address
    }

    #[test]
    fn target_dials_most_recent_address() {
        let mut target = listed("a:1");
        assert!(!target.list("a:1", None));
        assert!(target.accepted(1, INCARNATION, Some("b:2"), NOW));
        assert_eq!(address(&target), "b:2");
        assert!(!target.list("a:1", None), "the list had this address before");
        assert!(!target.list("", None), "an empty address is no change");
        assert_eq!(address(&target), "b:2");
        assert!(target.list("c:3", None));
        assert_eq!(address(&target), "c:3");
        assert!(target.accepted(2, INCARNATION, Some("b:2"), NOW));
        assert!(!target.accepted(3, INCARNATION, Some("b:2"), NOW));
        assert_eq!(address(&target), "b:2");
    }

    #[test]
    fn target_alternates_addresses_after_failures() {
        let mut target = listed("a:1");
        target.failed();
        assert_eq!(address(&target), "a:1");
        target.accepted(1, INCARNATION, Some("b:2"), NOW);
        for expected in ["b:2", "a:1", "b:2"] {
            assert_eq!(address(&target), expected);
            target.failed();
        }
        let version = target.dial().unwrap().version;
        assert!(target.connected(version));
        assert_eq!(address(&target), "b:2", "the most recent address comes first again");
        target.list("c:3", None);
        assert!(!target.connected(version), "the address has changed since the dial");
    }

    #[test]
    fn target_dials_each_known_address_in_turn() {
        let mut target = Target::new(Some("given:1"));
        let dialled = |target: &mut Target| -> Vec<String> {
            let dial = |_| {
                let address = address(target);
                target.failed();
                address
            };
            (0..4).map(dial).collect()
        };
        target.list("given:1", None);
        assert_eq!(dialled(&mut target), ["given:1"; 4]);
        target.list("listed:2", None);
        assert_eq!(dialled(&mut target), ["listed:2", "given:1", "listed:2", "given:1"]);
        target.accepted(1, INCARNATION, Some("reported:3"), NOW);
        assert_eq!(dialled(&mut target), ["reported:3", "listed:2", "given:1", "reported:3"]);
    }

    #[test]
    fn target_keeps_unlisted_peer_until_timeout() {
        let mut target = reported("b:2");
        assert!(target.is_wanted(NOW * 9, MINUTE));
        assert_eq!(target.unlist(), Some(false), "the peer was not in the list");
        target.accepted(2, INCARNATION, Some("b:2"), NOW);
        target.left(1, NOW * 2);
        assert!(target.wants_return(), "the first connection was replaced");
        target.left(2, NOW * 2);
        assert!(!target.wants_return());
        assert!(target.is_wanted(NOW * 2 + MINUTE / 2, MINUTE));
        assert!(!target.is_wanted(NOW * 2 + MINUTE, MINUTE));
        target.list("a:1", None);
        assert!(target.is_wanted(NOW * 9, MINUTE));
    }

    #[test]
    fn target_keeps_removed_peer_while_it_requests_return() {
        assert_eq!(listed("a:1").unlist(), None);
        let mut target = listed("a:1");
        target.accepted(1, INCARNATION, None, NOW);
        assert_eq!(target.unlist(), None, "the peer does not request a return connection");
        target.accepted(2, INCARNATION, Some("a:1"), NOW);
        assert_eq!(target.unlist(), Some(true), "this node stops requesting a return connection");
        let dial = target.dial().unwrap();
        assert_eq!((dial.address.as_str(), dial.asks_back), ("a:1", false));
        target.accepted(3, INCARNATION, None, NOW);
        assert!(!target.wants_return());
        assert!(target.is_wanted(NOW, MINUTE) && !target.is_wanted(NOW + MINUTE, MINUTE));
    }

    #[test]
    fn target_requests_return_only_from_listed_peer() {
        let mut target = reported("b:2");
        assert!(!target.dial().unwrap().asks_back);
        assert!(target.list("b:2", None), "this node starts requesting a return connection");
        assert!(target.dial().unwrap().asks_back);
    }

    #[test]
    fn target_ignores_address_from_excluded_incarnation() {
        let other = Incarnation(INCARNATION.0 + 1);
        let mut target = listed("a:1");
        target.accepted(1, other, Some("b:2"), NOW);
        assert!(!target.list("a:1", Some(other)), "this incarnation reported the address");
        assert_eq!(address(&target), "b:2");
        assert!(target.list("a:1", Some(INCARNATION)));
        assert!(!target.accepted(2, other, Some("b:2"), NOW));
        assert_eq!(address(&target), "a:1");
        assert!(!target.wants_return());
        target.failed();
        assert_eq!(address(&target), "a:1", "there is no other address");
        assert!(target.accepted(3, INCARNATION, Some("c:3"), NOW));
        assert_eq!(address(&target), "c:3");
    }
}
