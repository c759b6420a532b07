//! Watches the free space on the disks, so that a leader refuses commands before a write fails.
//!
//! A node with a full disk tells the other members. `succession.rs` decides whether a leader with a full disk
//! hands over. `disk_space/witness.rs` has the additional rules for a witness.

mod witness;

use std::time::Duration;

use raft_core::{Entry, Member, NodeId};

use self::witness::WitnessRoom;
use super::NEVER;
use super::followers::Followers;
use crate::codec::peer_message::PeerMessage;
use crate::maps::SmallMap;
use crate::options::Options;
use crate::replica::driver::state::{Action, State};
use crate::storage::reserve::{BLOCK_BYTES, known_room};
use crate::storage::room::Claim;

const MEASURE_EACH: Duration = Duration::from_millis(500);
/// The node measures the free space again once its writes have used an eighth of the space last measured.
/// It is not enough to subtract the node's own writes from the last measurement, because snapshots and other
/// programs use the same disk.
const MEASURE_EACH_PART: u64 = 8;
/// How long a member's report that its disk is full stays valid. A node repeats its report after each
/// measurement.
const REPORT_LASTS: Duration = Duration::from_secs(2);
/// The upper limit for `margin_bytes`, the space kept free for a database in the data directory.
const DATABASE_MARGIN_BYTES_MAX: u64 = 16 * 1024 * 1024;

#[derive(Default)]
pub(super) struct DiskSpace {
    /// The latest result of [`crate::Storage::room_bytes`].
    measured_bytes: Option<u64>,
    /// This replica's share of a disk that other replicas use too. If this is `Some`, the replica reads the
    /// free space from the `Claim`, and measures nothing itself.
    claim: Option<Claim>,
    /// The size of the entries that were written since the measurement of `measured_bytes` began.
    written_bytes: u64,
    /// The size of the commands that this leader or witness has accepted, and has not written yet.
    unwritten_bytes: u64,
    /// After a command was refused: the bytes needed for that command and for the accepted ones that are not
    /// written yet. The disk counts as full until more than this is free.
    wanted_bytes: u64,
    /// The space that is kept free for the machine's database, in bytes. The database needs room to store the
    /// commands that the leader has accepted.
    margin_bytes: u64,
    /// Whether the latest commit of that database failed because the disk was full.
    is_database_full: bool,
    /// While a measurement is in progress: the value that `written_bytes` had when the measurement began.
    measuring: Option<u64>,
    measure_at: Duration,
    is_full: bool,
    /// The members with full disks, each with the time at which its report expires.
    full_peers: SmallMap<NodeId, Duration>,
    /// On a leader: the latest report of a witness with little room.
    witness_room: Option<Box<WitnessRoom>>,
    /// On a witness: the size of the commands that it has accepted since the last ones that fitted.
    overdraft_bytes: u64,
}

impl DiskSpace {
    pub(super) fn new(measured_bytes: Option<u64>) -> DiskSpace {
        DiskSpace { measured_bytes, ..DiskSpace::default() }
    }

    pub(super) fn with_claim(self, claim: Option<Claim>) -> DiskSpace {
        DiskSpace { claim, ..self }
    }

    /// On a shared disk, reserves space for accepted commands, and reads how much space the other replicas
    /// leave free.
    fn follow_shared_room(&mut self) {
        if let Some(claim) = &mut self.claim {
            claim.set(self.unwritten_bytes);
            self.measured_bytes = Some(claim.room_bytes());
            self.written_bytes = 0;
        }
    }

    pub(super) fn with_database(self, options: &Options) -> DiskSpace {
        DiskSpace {
            margin_bytes: options.snapshot_log_bytes.min(DATABASE_MARGIN_BYTES_MAX),
            ..self
        }
    }

    pub(super) fn set_database_full(&mut self, is_full: bool, state: &mut State) {
        self.is_database_full = is_full;
        self.run(state);
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn free_bytes(&self) -> u64 {
        let used_bytes = self.written_bytes.saturating_add(self.margin_bytes);
        self.measured_bytes.map_or(u64::MAX, |bytes| bytes.saturating_sub(used_bytes))
    }

    /// Returns `None` if the storage does not know its free space.
    pub(super) fn known_free_bytes(&self) -> Option<u64> {
        known_room(self.free_bytes())
    }

    /// Whether the write in progress waits for free space.
    pub(super) fn blocks_write(&self, state: &State) -> bool {
        let overdue = state.now.saturating_sub(state.election_timeout());
        self.is_full && state.writing_since.is_some_and(|since| since < overdue)
    }

    pub(super) fn accepted(&mut self, command_bytes: usize) {
        let bytes = (Entry::OVERHEAD_BYTES + command_bytes) as u64;
        self.unwritten_bytes += bytes;
        if let Some(room) = &mut self.witness_room {
            room.bytes = room.bytes.saturating_sub(bytes);
        }
        self.follow_shared_room();
    }

    pub(super) fn written(&mut self, bytes: u64) {
        // A storage may pad each write to whole blocks.
        self.written_bytes = self.written_bytes.saturating_add(bytes.next_multiple_of(BLOCK_BYTES));
        self.unwritten_bytes = self.unwritten_bytes.saturating_sub(bytes);
        self.follow_shared_room();
    }

    pub(super) fn measured(&mut self, free_bytes: Option<u64>, state: &mut State) {
        self.measured_bytes = free_bytes.or(self.measured_bytes);
        self.written_bytes -= self.measuring.take().unwrap_or(0);
        // Updates `is_full` at once, so that this pass's proposals are checked against the new measurement.
        self.run(state);
        if let Some(leader) = state.node.leader().filter(|_| !state.leads()) {
            self.report_room(leader, state);
        }
    }

    pub(super) fn heard_of_disk(&mut self, peer: NodeId, is_full: bool, state: &State) {
        match is_full {
            true => self.full_peers.insert(peer, state.after(REPORT_LASTS)),
            false => self.full_peers.remove(&peer),
        };
    }

    /// Returns whether a disk is full, or a measurement is due.
    pub(super) fn has_work(&mut self, state: &State) -> bool {
        self.follow_shared_room();
        self.is_full
            || !self.full_peers.is_empty()
            || self.lacks_room(state)
            || (self.claim.is_none() && self.must_measure(state.now))
    }

    fn lacks_room(&self, state: &State) -> bool {
        let least_bytes = if state.options.witness { witness::FULL_BYTES } else { 0 };
        self.free_bytes() <= self.wanted_bytes.max(least_bytes)
    }

    fn must_measure(&self, now: Duration) -> bool {
        let is_due =
            |bytes| now >= self.measure_at || self.written_bytes > bytes / MEASURE_EACH_PART;
        self.measuring.is_none() && self.measured_bytes.is_some_and(is_due)
    }

    /// Measures the free space if that is due, and reports a full disk. No timer is set for the next
    /// measurement, because an idle node writes nothing and so needs no measurement.
    pub(super) fn run(&mut self, state: &mut State) -> Duration {
        let now = state.now;
        let node = state.node.id();
        if !state.leads() && !state.options.witness {
            self.unwritten_bytes = 0;
        }
        self.full_peers.retain(|_, until| *until > now);
        self.follow_shared_room();
        // A sleeping leader runs no other pass in which it could forget a report.
        let expires_at = self.full_peers.values().copied().min().unwrap_or(NEVER);
        // Even if the storage does not know its free space, a database can be full. The node then has nothing
        // to measure, but must repeat its report.
        let is_unknown = self.measured_bytes.is_none();
        let is_due = self.must_measure(now) || (is_unknown && now >= self.measure_at);
        if is_due {
            self.measure_at = state.after(MEASURE_EACH);
            if self.claim.is_none() && !is_unknown {
                self.measuring = Some(self.written_bytes);
                state.actions.push(Action::MeasureFreeSpace);
            }
        }
        let is_full = self.is_database_full || self.lacks_room(state);
        let has_changed = is_full != self.is_full;
        self.is_full = is_full;
        if has_changed && is_full {
            // If the disk of a host has no room at all, the host logs this once for all its replicas.
            if !state.settings.is_on_host || self.measured_bytes != Some(0) {
                tracing::error!(%node, "the disk is full; free some space");
            }
        } else if has_changed {
            self.wanted_bytes = 0;
            tracing::info!(%node, "the disk has room again");
        }
        if has_changed || (is_full && is_due) {
            state.broadcast(PeerMessage::DiskFull(is_full));
        }
        expires_at
    }

    /// Returns whether this leader and a majority of the voters have room for a command. If the command does not
    /// fit here, the disk counts as full from now on.
    pub(super) fn has_room(
        &mut self,
        command_bytes: usize,
        state: &mut State,
        followers: &Followers,
    ) -> bool {
        self.follow_shared_room();
        if self.is_full && self.claim.is_some() {
            // Another replica may have freed the room.
            self.run(state);
        }
        let bytes = (Entry::OVERHEAD_BYTES + command_bytes) as u64;
        self.check_room_of_witness(bytes, state, followers);
        let wanted_bytes = self.unwritten_bytes + bytes;
        if !self.is_full && wanted_bytes >= self.free_bytes() {
            self.wanted_bytes = wanted_bytes;
            self.run(state);
        }
        !self.is_full && (self.full_peers.is_empty() || self.quorum_has_space(state, followers))
    }

    pub(super) fn full_peers(&self) -> impl Iterator<Item = NodeId> {
        self.full_peers.keys().copied()
    }

    /// A member that has not answered lately counts as full.
    pub(super) fn quorum_has_space(&self, state: &State, followers: &Followers) -> bool {
        self.quorum_has_space_without(None, state, followers)
    }

    fn quorum_has_space_without(
        &self,
        excluded: Option<NodeId>,
        state: &State,
        followers: &Followers,
    ) -> bool {
        let is_full = |id| self.full_peers.contains_key(&id) || excluded == Some(id);
        // The commands would wait for a follower that catches up. If it failed again, they would stay at the end
        // of the log, and the witness could not store its removal.
        let is_witness_full =
            excluded.is_some() || self.full_peers().any(|id| state.is_witness(id));
        let peers = if is_witness_full { state.node.status().peers } else { Vec::new() };
        let lags = |id| peers.iter().any(|it| it.id == id && it.matched < state.node.commit());
        let has_space = |id| match id == state.node.id() {
            true => !self.is_full,
            false => !is_full(id) && !lags(id) && !followers.is_overdue(id, state),
        };
        let has_majority = |voters: &[Member]| {
            let with_space = voters.iter().filter(|voter| has_space(voter.id));
            voters.is_empty() || with_space.count() * 2 > voters.len()
        };
        let configuration = state.node.configuration();
        has_majority(configuration.voters()) && has_majority(configuration.outgoing())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn disk_is_full_until_the_refused_command_fits() {
        let mut disk = DiskSpace::new(Some(1000));
        let mut state = leader();
        assert!(!disk.has_room(2000, &mut state, &Followers::default()));
        assert_eq!(sent(&mut state), [2, 3].map(|to| (to, PeerMessage::DiskFull(true))));
        disk.measured(Some(2000), &mut state);
        assert!(disk.is_full());
        disk.measured(Some(3000), &mut state);
        assert_eq!(sent(&mut state), [2, 3].map(|to| (to, PeerMessage::DiskFull(false))));
    }

    #[test]
    fn full_database_is_reported_without_a_known_free_space() {
        let mut disk = DiskSpace::new(None);
        let mut state = leader();
        let reports = |is_full| [2, 3].map(|to| (to, PeerMessage::DiskFull(is_full)));
        disk.set_database_full(true, &mut state);
        assert!(!disk.has_room(1, &mut state, &Followers::default()));
        assert_eq!(sent(&mut state), reports(true));
        state.now += MEASURE_EACH;
        disk.run(&mut state);
        assert_eq!(sent(&mut state), reports(true));
        disk.set_database_full(false, &mut state);
        assert_eq!(sent(&mut state), reports(false));
    }

    #[test]
    fn leader_refuses_commands_while_a_majority_is_full() {
        let mut disk = DiskSpace::new(None);
        let mut state = leader();
        disk.heard_of_disk(NodeId(2), true, &state);
        assert!(disk.has_room(1, &mut state, &Followers::default()));
        disk.heard_of_disk(NodeId(3), true, &state);
        assert!(!disk.has_room(1, &mut state, &Followers::default()));
        state.now = disk.run(&mut state);
        assert_eq!(disk.run(&mut state), NEVER);
        assert!(disk.has_room(1, &mut state, &Followers::default()));
    }
}
