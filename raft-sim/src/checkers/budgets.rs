//! Limits on the length of packets, the size of logs on disk and in memory, and the number of
//! heartbeats.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raft_rsm::raft_core::{Configuration, LogIndex, Message, NodeId, Term};
use raft_rsm::transport::Packet;
use raft_rsm::{Consistency, Options};

use super::{Checker, View};
use crate::event::{CallId, CallOutcome, Event, OWN_READ, Operation, ParcelId, RequestKind};

const SECOND: Duration = Duration::from_secs(1);

/// The space that the limits allow for an entry in addition to its command, in bytes.
const ENTRY_BYTES: usize = 128;

/// The space that the limits allow for each member of a configuration, not counting its address, in bytes.
const MEMBER_BYTES: usize = 32;

/// The space that the limits allow for a packet in addition to its entries or snapshot data, in
/// bytes.
const PACKET_BYTES: usize = 256;

/// The limits of a run.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Budgets {
    /// The greatest length of a packet, in bytes. If a single command exceeds this limit, a packet with this
    /// command or with its answer is allowed to exceed it too.
    pub(crate) packet_bytes_max: usize,
    /// The greatest size of a node's log on disk at the end of the run, in bytes. The limit only applies to
    /// members, and only if all faults have ended. A node with a large snapshot lets its log grow further
    /// before it takes the next snapshot. So the checker raises the limit to the size of the snapshot image
    /// times ([`Options::snapshot_log_ratio`] + 1), if that product is greater.
    pub(crate) log_bytes_max: u64,
    /// A node holds the end of its log in memory. This is the greatest size of that part, in bytes. The
    /// checker adds room for the longest command, because an entry cannot be split.
    pub(crate) tail_bytes_max: u64,
    /// The greatest number of heartbeats that a leader sends to one peer within a second. Heartbeats that
    /// only announce a commit index do not count. A read or a new configuration can cause an extra heartbeat
    /// to every peer, so the limit grows by one for each such event in the last two seconds.
    pub(crate) heartbeats_a_second_max: usize,
}

/// Checks the limits of [`Budgets`].
#[derive(Debug, Default)]
pub(crate) struct BudgetsChecker {
    budgets: Budgets,
    /// The greatest [`Options::snapshot_log_ratio`] of the nodes.
    snapshot_log_ratio: u32,
    /// For each sender and receiver: the sender's latest term, and the times of the heartbeats that
    /// it sent in this term within the last second.
    heartbeats: BTreeMap<(NodeId, NodeId), (Term, VecDeque<Duration>)>,
    causes: Causes,
    longest: Longest,
    /// For each leader: its last index at each new configuration that may not be durable yet.
    appended: BTreeMap<NodeId, Vec<LogIndex>>,
    is_healed: bool,
}

/// The sizes of the longest command and the longest configuration in a run. An entry cannot be split, so the
/// limits leave room for one of this size.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Longest {
    /// The size of the longest configuration so far, in bytes.
    configuration_bytes: usize,
    /// The length of the longest request so far, in bytes. A command is not longer than its
    /// request.
    command_bytes: usize,
}

impl Longest {
    pub(crate) fn observe(&mut self, event: &Event) {
        if let Event::Asked { bytes, .. } = event {
            self.command_bytes = self.command_bytes.max(*bytes);
        } else if let Event::Configured { configuration, .. } = event {
            self.configuration_bytes =
                self.configuration_bytes.max(configuration_bytes(configuration));
        }
    }
}

impl BudgetsChecker {
    /// Adapts the checker to a restored cluster, whose log still has entries from an earlier run. `longest`
    /// holds the sizes of that run's longest command and configuration.
    pub(crate) fn after_restore(self, longest: Longest) -> BudgetsChecker {
        BudgetsChecker { longest, ..self }
    }

    pub(crate) fn with_snapshot_log_ratio(self, snapshot_log_ratio: u32) -> BudgetsChecker {
        BudgetsChecker { snapshot_log_ratio, ..self }
    }

    /// Creates a checker of these limits, for nodes with the default [`Options::snapshot_log_ratio`].
    #[must_use]
    pub(crate) fn new(budgets: Budgets) -> BudgetsChecker {
        let snapshot_log_ratio = Options::new(NodeId(1)).snapshot_log_ratio;
        BudgetsChecker { budgets, snapshot_log_ratio, ..BudgetsChecker::default() }
    }

    /// The size of an entry with the longest command or configuration, in bytes.
    fn longest_bytes(&self) -> usize {
        self.longest.command_bytes.max(self.longest.configuration_bytes).saturating_add(ENTRY_BYTES)
    }

    /// Returns for how many configuration entries the limit leaves room. A leader appends such an entry even if the
    /// in-memory part of its log is full, and its followers can commit the entry before the leader has stored it.
    fn configurations_in_memory(&mut self, node: NodeId, view: &View) -> u64 {
        let durable = view.node(node).map(|it| it.stored.durable.log.last().index);
        let appended = self.appended.entry(node).or_default();
        appended.retain(|index| Some(*index) > durable);
        // The event of a new configuration follows that of the longer log.
        (appended.len() as u64 + 1).max(2)
    }

    fn tail(&mut self, node: NodeId, tail_bytes: u64, view: &View) -> Result<(), String> {
        let count = self.configurations_in_memory(node, view);
        let configurations = match self.longest.configuration_bytes {
            0 => 0,
            bytes => bytes.saturating_add(ENTRY_BYTES) as u64 * count,
        };
        let longest = (self.longest_bytes() as u64).saturating_add(configurations);
        let max = self.budgets.tail_bytes_max.saturating_add(longest);
        if tail_bytes > max {
            return Err(format!(
                "node {node} holds {tail_bytes} bytes of its log in memory, the limit is {max}"
            ));
        }
        Ok(())
    }

    fn packet(&self, packet: &Packet, bytes: usize) -> Result<(), String> {
        let max = self.budgets.packet_bytes_max.max(self.longest_bytes());
        // A packet with a part of a snapshot also contains the configuration.
        let max = max.saturating_add(self.longest.configuration_bytes).saturating_add(PACKET_BYTES);
        if bytes > max {
            let from = packet.from();
            return Err(format!("node {from} sent a packet of {bytes} bytes, the limit is {max}"));
        }
        Ok(())
    }

    fn heartbeat(
        &mut self,
        now: Duration,
        from: NodeId,
        to: NodeId,
        term: Term,
    ) -> Result<(), String> {
        let (of, times) = self.heartbeats.entry((from, to)).or_default();
        if *of != term {
            *of = term;
            *times = VecDeque::new();
        }
        while times.front().is_some_and(|time| now.saturating_sub(*time) >= SECOND) {
            times.pop_front();
        }
        times.push_back(now);
        let caused = self.causes.recent_count(now, from);
        if times.len() > self.budgets.heartbeats_a_second_max.saturating_add(caused) {
            return Err(format!(
                "node {from} sent node {to} {} heartbeats within a second",
                times.len()
            ));
        }
        Ok(())
    }
}

/// The approximate size of a configuration, in bytes.
fn configuration_bytes(configuration: &Configuration) -> usize {
    let voters = configuration.voters();
    let outgoing = configuration.outgoing();
    let members = voters.iter().chain(outgoing).chain(configuration.learners());
    members.map(|member| MEMBER_BYTES + member.address.len()).sum()
}

/// Tracks reads and new configurations, because each of them can cause an extra heartbeat round.
#[derive(Debug, Default)]
struct Causes {
    /// The call ids of all queries, except stale ones. An id stays here after its client has given up,
    /// because the query may still reach a node.
    queries: BTreeSet<CallId>,
    /// The unanswered commands with a name or a session, each with the node that it has reached.
    known: BTreeMap<CallId, Option<NodeId>>,
    /// The packets in which followers have asked the leader for a read index.
    sent_on: BTreeSet<ParcelId>,
    /// For each node: the times at which the node received a read, or changed the configuration as leader.
    reached: BTreeMap<NodeId, VecDeque<Duration>>,
    /// The paused nodes, each with the time at which its pause began. A node handles the reads that
    /// reach it during a pause only after the pause.
    paused: BTreeMap<NodeId, Duration>,
}

impl Causes {
    fn observe(&mut self, now: Duration, event: &Event) {
        match event {
            Event::Asked { call, kind: RequestKind::Query(consistency), .. }
                if *consistency != Consistency::Stale =>
            {
                self.queries.insert(*call);
            }
            Event::RequestArrived { call, at }
                if *call == OWN_READ || self.queries.contains(call) =>
            {
                self.reached.entry(*at).or_default().push_back(now);
            }
            Event::Asked { call, kind: RequestKind::ProposeKnown { .. }, .. } => {
                self.known.insert(*call, None);
            }
            Event::RequestArrived { call, at } => {
                self.known.entry(*call).and_modify(|node| *node = Some(*at));
            }
            // Before a leader refuses such a command, it looks for an earlier copy, with a linearizable read.
            Event::CallEnded { call, outcome } => {
                if let (Some(Some(at)), CallOutcome::Refused) = (self.known.remove(call), outcome) {
                    self.reached.entry(at).or_default().push_back(now);
                }
            }
            // A new configuration can cause a heartbeat, by which the leader learns a member's incarnation.
            Event::Configured { node, leads: Some(_), .. } => {
                self.reached.entry(*node).or_default().push_back(now);
            }
            // A membership change can cause two heartbeat rounds, by which the leader checks that a majority
            // answers.
            Event::Operated { operation: Operation::Membership, .. } => {
                self.reached.values_mut().for_each(|reached| reached.extend([now; 2]));
            }
            Event::Paused { node } => _ = self.paused.insert(*node, now),
            Event::Resumed { node } => {
                let since = self.paused.remove(node).unwrap_or(now);
                let reached = self.reached.entry(*node).or_default();
                reached.iter_mut().filter(|time| **time >= since).for_each(|time| *time = now);
            }
            Event::Sent { parcel, packet, .. } => {
                if let Packet::Raft(envelope) = &**packet
                    && let Message::ReadIndex { .. } = envelope.message
                {
                    self.sent_on.insert(*parcel);
                }
            }
            Event::Delivered { parcel, to } if self.sent_on.contains(parcel) => {
                self.reached.entry(*to).or_default().push_back(now);
            }
            _ => {}
        }
    }

    /// Returns the number of events that may explain the heartbeats that `node` has sent in the last second.
    /// These are the events of the last two seconds, because a read that arrives during a heartbeat round
    /// causes another round only after that one has ended.
    fn recent_count(&mut self, now: Duration, node: NodeId) -> usize {
        let reached = self.reached.entry(node).or_default();
        while reached.front().is_some_and(|time| now.saturating_sub(*time) >= SECOND * 2) {
            reached.pop_front();
        }
        reached.len()
    }
}

impl Checker for BudgetsChecker {
    fn name(&self) -> &'static str {
        "budgets"
    }

    fn observe(&mut self, now: Duration, view: &View, event: &Event) -> Result<(), String> {
        self.causes.observe(now, event);
        self.longest.observe(event);
        match event {
            Event::Healed => {
                self.is_healed = true;
                Ok(())
            }
            Event::Sent { packet, bytes, .. } => {
                self.packet(packet, *bytes)?;
                let Packet::Raft(envelope) = &**packet else { return Ok(()) };
                // A heartbeat without a `round` only announces a commit index. Such heartbeats do not count,
                // because the leader sends only one to each peer each time its commit index advances.
                if let Message::Heartbeat { round: Some(_), .. } = envelope.message {
                    return self.heartbeat(now, envelope.from, envelope.to, envelope.term);
                }
                Ok(())
            }
            Event::Progress { node, tail_bytes, .. } => self.tail(*node, *tail_bytes, view),
            Event::Configured { node, leads: Some(_), .. } => {
                let last = view.node(*node).map(|it| it.last.index);
                self.appended.entry(*node).or_default().extend(last);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn finish(&mut self, _: Duration, end: &View) -> Result<(), String> {
        // During faults, a node might be unable to commit or apply entries. It cannot remove such
        // entries from its log, so the limit only applies after all faults have ended.
        if !self.is_healed {
            return Ok(());
        }
        let longest = self.longest_bytes() as u64;
        // The limit does not apply to a removed member: no leader tells it the commit index, so it
        // cannot compact its log.
        for (id, node) in end.members() {
            let by_image = node.image_bytes.saturating_mul(u64::from(self.snapshot_log_ratio) + 1);
            let max = self.budgets.log_bytes_max.max(by_image);
            let max = max.saturating_add(longest.saturating_mul(2));
            if node.log_bytes > max {
                let bytes = node.log_bytes;
                return Err(format!("the log of node {id} has {bytes} bytes, the limit is {max}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{
        assert_caught, check_events, check_timed_events, commits, sent, sent_bytes, started,
    };
    use super::*;

    const BUDGETS: Budgets = Budgets {
        packet_bytes_max: 1000,
        log_bytes_max: 5000,
        tail_bytes_max: 600,
        heartbeats_a_second_max: 10,
    };

    fn heartbeat(round: Option<u64>) -> Message {
        Message::Heartbeat { commit: LogIndex(0), round }
    }

    #[test]
    fn budgets_report_packet_above_limit() {
        let check = |bytes| {
            let packet = sent_bytes(1, 2, 1, heartbeat(None), bytes);
            check_events(BudgetsChecker::new(BUDGETS), &[packet])
        };
        assert_eq!(check(1000 + PACKET_BYTES), Ok(()));
        assert_caught(check(1001 + PACKET_BYTES), "a packet of 1257 bytes");
    }

    #[test]
    fn packet_limit_allows_single_long_command() {
        let kind = RequestKind::Query(Consistency::Stale);
        let to = NodeId(1);
        let call = CallId(1);
        let asked = Event::Asked { call, client: 1, to, kind, bytes: 100_000 };
        let packet = sent_bytes(1, 2, 1, heartbeat(None), 100_200);
        assert_eq!(check_events(BudgetsChecker::new(BUDGETS), &[asked, packet]), Ok(()));
    }

    #[test]
    fn restored_cluster_may_send_a_long_command_of_the_first_run() {
        let kind = RequestKind::Query(Consistency::Stale);
        let to = NodeId(1);
        let mut longest = Longest::default();
        longest.observe(&Event::Asked { call: CallId(1), client: 1, to, kind, bytes: 100_000 });
        let check = |bytes| {
            let packet = sent_bytes(1, 2, 1, heartbeat(None), bytes);
            check_events(BudgetsChecker::new(BUDGETS).after_restore(longest), &[packet])
        };
        assert_eq!(check(100_200), Ok(()));
        assert_caught(check(101_000), "a packet of 101000 bytes");
    }

    #[test]
    fn budgets_report_log_above_limits() {
        let check = |log, tail, image, rest: &[Event]| {
            let mut progress = commits(1, 0, raft_rsm::raft_core::EntryId::ZERO);
            if let Event::Progress { log_bytes, tail_bytes, image_bytes, .. } = &mut progress {
                *log_bytes = log;
                *tail_bytes = tail;
                *image_bytes = image;
            }
            let story = [&[started(1), progress], rest].concat();
            check_events(BudgetsChecker::new(BUDGETS).with_snapshot_log_ratio(3), &story)
        };
        let entry = ENTRY_BYTES as u64;
        let healed = [Event::Healed];
        assert_eq!(check(5000 + 2 * entry, 600 + entry, 0, &healed), Ok(()));
        assert_caught(check(5001 + 2 * entry, 0, 0, &healed), "the log of node 1 has 5257 bytes");
        assert_caught(check(0, 601 + entry, 0, &[]), "node 1 holds 729 bytes of its log in memory");
        // The limit on the log on disk only applies after all faults have ended, and it is higher
        // if the snapshot is large.
        assert_eq!(check(50_000, 0, 0, &[]), Ok(()));
        assert_eq!(check(50_000, 0, 12_500, &healed), Ok(()));
        assert_caught(check(50_000, 0, 12_000, &healed), "the limit is 48256");
    }

    #[test]
    fn heartbeat_limit_allows_one_more_for_each_cause() {
        let call = CallId(1);
        let client = 1;
        let to = NodeId(1);
        let kind = RequestKind::Query(Consistency::Lease);
        let asked = Event::Asked { call, client, to, kind, bytes: 1 };
        let arrived = Event::RequestArrived { call, at: to };
        let beats = |from: u64, count: u64| {
            (0..count).map(move |n| (from + n, sent(1, 2, 1, heartbeat(Some(n)))))
        };
        let check = |before: &[(u64, Event)], count| {
            let story = before.iter().cloned().chain(beats(9000, count));
            let story = story.map(|(at, event)| (Duration::from_millis(at), event));
            check_timed_events(&mut BudgetsChecker::new(BUDGETS), story)
        };
        let recent_count = [(8000, asked.clone()), (8001, arrived.clone())];
        assert_eq!(check(&recent_count, 11), Ok(()));
        assert_caught(check(&recent_count, 12), "12 heartbeats within a second");
        // A read raises the limit by one heartbeat, even if its client gives up before the read
        // arrives.
        let ended = Event::CallEnded { call, outcome: CallOutcome::Maybe };
        let late = [(7000, asked.clone()), (7001, ended), (8001, arrived.clone())];
        assert_eq!(check(&late, 11), Ok(()));
        let long_ago = [(1000, asked.clone()), (1001, arrived.clone())];
        assert_caught(check(&long_ago, 11), "11 heartbeats within a second");
        let paused = Event::Paused { node: to };
        let resumed = Event::Resumed { node: to };
        let meanwhile = [(900, paused), (1000, asked), (1001, arrived), (8900, resumed)];
        assert_eq!(check(&meanwhile, 11), Ok(()));
        let configured = |leads| Event::Configured {
            node: to,
            incarnation: raft_rsm::raft_core::Incarnation(0),
            configuration: Configuration::new([1, 2].map(NodeId), []),
            leads,
        };
        assert_eq!(check(&[(8500, configured(Some(Term(1))))], 11), Ok(()));
        assert_caught(check(&[(8500, configured(None))], 11), "11 heartbeats within a second");
    }

    #[test]
    fn memory_limit_leaves_room_for_configurations() {
        let check = |tail, is_known: bool| {
            let mut progress = commits(1, 0, raft_rsm::raft_core::EntryId::ZERO);
            if let Event::Progress { tail_bytes, .. } = &mut progress {
                *tail_bytes = tail;
            }
            let configuration = Configuration::new([1, 2, 3].map(NodeId), []);
            let incarnation = raft_rsm::raft_core::Incarnation(0);
            let configured =
                Event::Configured { node: NodeId(1), incarnation, configuration, leads: None };
            let known = is_known.then_some(configured);
            let story = [started(1)].into_iter().chain(known).chain([progress]);
            check_events(BudgetsChecker::new(BUDGETS), &story.collect::<Vec<_>>())
        };
        let entry = ENTRY_BYTES as u64;
        let configuration = 3 * MEMBER_BYTES as u64 + entry;
        assert_eq!(check(600 + 3 * configuration, true), Ok(()));
        assert_caught(check(601 + 3 * configuration, true), "bytes of its log in memory");
        assert_caught(check(601 + entry, false), "bytes of its log in memory");
    }

    #[test]
    fn budgets_report_heartbeats_above_limit() {
        let check = |each: u32, count: u32, event: fn(u64) -> Event| {
            let times = (0..count).map(|number| Duration::from_millis(1) * each * number);
            let story = times.zip((0..).map(event));
            check_timed_events(&mut BudgetsChecker::new(BUDGETS), story)
        };
        let one_peer = |round| sent(1, 2, 1, heartbeat(Some(round)));
        assert_eq!(check(100, 50, one_peer), Ok(()));
        assert_eq!(check(10, 10, one_peer), Ok(()));
        assert_caught(check(90, 50, one_peer), "11 heartbeats within a second");
        // The limit on heartbeats applies to each peer and each term separately. Heartbeats without
        // a `round` do not count.
        assert_eq!(
            check(10, 50, |round| sent(1, 2 + round % 5, 1, heartbeat(Some(round)))),
            Ok(())
        );
        assert_eq!(check(10, 50, |round| sent(1, 2, round / 10, heartbeat(Some(round)))), Ok(()));
        assert_eq!(check(10, 50, |_| sent(1, 2, 1, heartbeat(None))), Ok(()));
    }
}
