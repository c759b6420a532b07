//! Keeps a witness able to free its disk, which its log fills while a full node is down.
//!
//! The witness needs writes for that: it stores the removal of the node, and then a compaction. So two things must not
//! happen:
//!
//! - A write waits for room, because all later writes would wait behind it. So the witness drops commands that do
//!   not fit.
//! - The leader's log ends with such commands, because the removal would come after them. So the witness reports its
//!   room, and a leader that needs the witness for a majority accepts no more than that.

use std::time::Duration;

use raft_core::{Entry, EntryId, Envelope, Message, NodeId, Payload, Term};

use super::{BLOCK_BYTES, DiskSpace, Followers, PeerMessage, REPORT_LASTS, State};
use crate::transport::Packet;

/// A witness does not offer this part of its room, because the log may fill it with zeroes ahead of its writes.
const UNOFFERED_BYTES: u64 = 256 * 1024;

/// A witness with this little room counts as full, because it could offer almost nothing.
pub(super) const FULL_BYTES: u64 = UNOFFERED_BYTES + 2 * BLOCK_BYTES;

/// A full witness takes this much from its reserve for the small entries that were already under way.
const OVERDRAFT_BYTES_MAX: u64 = 8 * BLOCK_BYTES;

pub(super) struct WitnessRoom {
    id: NodeId,
    /// The reported room, less the entries that the witness still has to store.
    pub(super) bytes: u64,
    until: Duration,
    /// This node's term when the report arrived.
    term: Term,
}

/// The side of the witness.
impl DiskSpace {
    /// Returns the size of the entries that this witness can safely promise to store. A quarter is left for padding.
    pub(in super::super) fn offered_bytes(&self) -> u64 {
        if self.is_full { 0 } else { self.free_bytes().saturating_sub(UNOFFERED_BYTES) / 4 * 3 }
    }

    /// Reports the room if the leader could use it up before it would learn of a full disk.
    pub(super) fn report_room(&self, leader: NodeId, state: &mut State) {
        let limits = &state.options.core.limits;
        let burst_bytes = limits.uncommitted_bytes_max.saturating_add(limits.command_bytes_max);
        let bytes = self.offered_bytes();
        if state.options.witness
            && bytes / 2 < burst_bytes as u64
            && let Ok(kib) = u32::try_from(bytes / 1024)
        {
            state.send(leader, PeerMessage::Room(kib));
        }
    }

    /// Reports the room before the witness votes for a node or first answers it. So a leader that needs the witness
    /// knows the room before it accepts a command.
    pub(in super::super) fn greet_new_leader(&self, envelope: &Envelope, state: &mut State) {
        let may_lead = matches!(
            envelope.message,
            Message::RequestVote { .. } | Message::Heartbeat { .. } | Message::AppendEntries { .. }
        );
        if may_lead
            && (state.node.leader(), state.node.term()) != (Some(envelope.from), envelope.term)
        {
            self.report_room(envelope.from, state);
        }
    }

    /// Returns `false` for commands that do not fit. The leader sends them again later. A message without commands
    /// passes, because the reserve is meant for elections and changes of the members.
    pub(in super::super) fn witness_admits(&mut self, packet: &Packet, state: &State) -> bool {
        let Packet::Raft(Envelope { message, .. }) = packet else { return true };
        let Message::AppendEntries { previous, entries, .. } = message else { return true };
        let EntryId { term, index: last } = state.node.last();
        // An entry of a later term replaces the end of the log, so it needs room too.
        let is_stored = |entry: &Entry| entry.id.index <= last && entry.id.term <= term;
        if previous.index > last || entries.last().is_none_or(is_stored) {
            return true;
        }
        if state.node.durable() >= last {
            self.unwritten_bytes = 0;
        }
        let bytes = entries.cost_bytes() as u64;
        if self.unwritten_bytes + bytes < self.free_bytes() {
            self.overdraft_bytes = 0;
            self.wanted_bytes = 0;
        } else if entries.iter().any(is_command) {
            let overdraft_bytes = self.overdraft_bytes + bytes.next_multiple_of(BLOCK_BYTES);
            if overdraft_bytes > OVERDRAFT_BYTES_MAX {
                self.wanted_bytes = bytes;
                return false;
            }
            self.overdraft_bytes = overdraft_bytes;
        }
        self.unwritten_bytes += bytes;
        true
    }
}

/// The side of the leader.
impl DiskSpace {
    pub(in super::super) fn heard_of_room(&mut self, id: NodeId, kib: u32, state: &State) {
        if state.is_witness(id) {
            let under_way_bytes = state.node.uncommitted_bytes() as u64;
            let bytes = (u64::from(kib) * 1024).saturating_sub(under_way_bytes);
            let until = state.after(REPORT_LASTS);
            let term = state.node.term();
            self.witness_room = Some(Box::new(WitnessRoom { id, bytes, until, term }));
        }
    }

    /// Counts the witness as full if a new entry of this size needs the witness, and does not fit there.
    pub(super) fn check_room_of_witness(
        &mut self,
        bytes: u64,
        state: &State,
        followers: &Followers,
    ) {
        // A witness with much room sends no report, so an old report ends once the witness answers. It also ends
        // with its term, because the witness may have regained room under another leader.
        let is_replaced =
            |it: &WitnessRoom| it.term < state.node.term() || followers.answers(it.id, state);
        self.witness_room.take_if(|it| it.until <= state.now && is_replaced(it));
        if let Some(&WitnessRoom { id, bytes: room_bytes, .. }) = self.witness_room.as_deref()
            && room_bytes < bytes
            && !self.quorum_has_space_without(Some(id), state, followers)
        {
            self.heard_of_disk(id, state.is_witness(id), state);
        }
    }

    /// Drops the commands for a full witness while a majority has room without it. That saves bandwidth.
    pub(in super::super) fn spare_full_witness(
        &self,
        messages: &mut Vec<Envelope>,
        state: &State,
        followers: &Followers,
    ) {
        let Some(witness) = self.full_peers().find(|id| state.is_witness(*id)) else { return };
        let has_only_commands = |message: &Message| {
            let Message::AppendEntries { entries, .. } = message else { return false };
            !entries.is_empty() && entries.iter().all(is_command)
        };
        if self.quorum_has_space(state, followers) {
            messages.retain(|it| it.to != witness || !has_only_commands(&it.message));
        }
    }

    /// Returns whether a witness is full, and the other voters with room are no majority.
    pub(in super::super) fn needs_full_witness(
        &self,
        state: &State,
        followers: &Followers,
    ) -> bool {
        self.full_peers().any(|id| state.is_witness(id)) && !self.quorum_has_space(state, followers)
    }
}

fn is_command(entry: &Entry) -> bool {
    matches!(entry.payload, Payload::Command(_))
}

#[cfg(test)]
mod tests {
    use raft_core::LogIndex;

    use super::*;
    use crate::replica::driver::fixtures::*;

    const KIB: usize = 1024;

    fn next_entry(payload: Payload) -> Packet {
        next_entries([payload])
    }

    fn next_entries(payloads: impl IntoIterator<Item = Payload>) -> Packet {
        let entry =
            |(index, payload)| Entry { id: EntryId::new(Term(1), LogIndex(index)), payload };
        let entries = (1..).zip(payloads).map(entry).collect();
        let append =
            Message::AppendEntries { previous: EntryId::ZERO, entries, commit: LogIndex::ZERO };
        Packet::Raft(test_cluster::envelope(NodeId(2), NodeId(1), 1, append))
    }

    #[test]
    fn witness_drops_commands_that_would_use_up_its_reserve() {
        let mut disk = DiskSpace::new(Some(100_000));
        let mut state = follower();
        let command = |bytes| next_entry(Payload::Command(vec![0; bytes].into()));
        assert!(disk.witness_admits(&command(90_000), &state));
        assert!(!disk.witness_admits(&command(110_000), &state));
        let mixed = next_entries([Payload::Command(vec![0; 110_000].into()), Payload::Empty]);
        assert!(!disk.witness_admits(&mixed, &state));
        disk.run(&mut state);
        assert!(disk.is_full());

        disk.measured(Some(0), &mut state);
        assert_eq!((0..100).filter(|_| disk.witness_admits(&command(1), &state)).count(), 8);
        let members = state.node.configuration().clone();
        assert!(disk.witness_admits(&next_entry(Payload::Configuration(members)), &state));
    }

    #[test]
    fn witness_reports_only_little_room() {
        let mut state = follower();
        follow_node_2(&mut state);
        state.options_mut().witness = true;
        for (free_bytes, reports) in
            [(1 << 30, vec![]), (1 << 20, vec![(2, PeerMessage::Room(576))])]
        {
            DiskSpace::new(None).measured(Some(free_bytes), &mut state);
            assert_eq!(sent(&mut state), reports);
        }
        DiskSpace::new(None).measured(Some(UNOFFERED_BYTES), &mut state);
        assert_eq!(sent(&mut state)[0], (2, PeerMessage::DiskFull(true)));
    }

    #[test]
    fn leader_accepts_only_what_a_needed_witness_can_store() {
        let mut disk = DiskSpace::new(None);
        let (mut state, _) = leader_with_witness();
        let followers = Followers::default();
        state.propose(command(40 * KIB)).unwrap();
        disk.heard_of_room(NodeId(3), 100, &state);
        assert!(disk.has_room(200 * KIB, &mut state, &followers), "node 2 has room");

        disk.heard_of_disk(NodeId(2), true, &state);
        assert!(disk.has_room(40 * KIB, &mut state, &followers));
        disk.accepted(40 * KIB);
        assert!(!disk.has_room(40 * KIB, &mut state, &followers));
        assert!(disk.needs_full_witness(&state, &followers));
    }

    #[test]
    fn witness_reports_its_room_to_a_candidate() {
        let mut state = follower();
        state.options_mut().witness = true;
        let request = Message::RequestVote { last: EntryId::ZERO, transfer: false };
        let request = test_cluster::envelope(NodeId(2), NodeId(1), 1, request);
        DiskSpace::new(Some(1 << 20)).greet_new_leader(&request, &mut state);
        assert_eq!(sent(&mut state), [(2, PeerMessage::Room(576))]);
    }

    #[test]
    fn follower_replaces_a_full_witness_only_after_it_has_caught_up() {
        let mut disk = DiskSpace::new(None);
        let (mut state, mut others) = leader_with_witness();
        let followers = Followers::default();
        disk.heard_of_disk(NodeId(3), true, &state);
        assert!(disk.has_room(1, &mut state, &followers));
        let Packet::Raft(entry) = next_entry(Payload::Command(vec![0].into())) else { panic!() };
        let mut messages = vec![Envelope { to: NodeId(3), ..entry }];
        disk.spare_full_witness(&mut messages, &state, &followers);
        assert_eq!(messages, []);

        state.propose(command(1)).unwrap();
        exchange(&mut state, &mut others[1..]);
        assert!(!disk.has_room(1, &mut state, &followers));
    }
}
