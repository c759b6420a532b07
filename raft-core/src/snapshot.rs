//! Snapshots and log compaction (§7). The driver writes, sends and reads the snapshot files.

use crate::applying::Applying;
use crate::{LogIndex, Node, NodeId, SnapshotMeta, SnapshotOutcome, Term};

impl Node {
    /// Compacts the log after the driver has taken a snapshot. Some entries that the snapshot
    /// covers stay in the log, for followers that lag a little.
    #[cold]
    pub(crate) fn snapshot_taken(&mut self, meta: &SnapshotMeta) {
        let index = meta.last.index;
        if index <= self.snapshot.index || index <= self.log.start().index {
            // The node already has a snapshot that covers these entries.
            return;
        }
        // A compaction beyond `durable` would remove entries that the disk has not received yet.
        let end = self.applying.handed_out.min(self.disk.durable());
        if index > end || !self.log.terms().contains(meta.last) {
            self.counters.snapshots_refused += 1;
            return;
        }
        if !self.check_members(meta) {
            return;
        }
        self.snapshot = meta.last;
        let start = self.compaction_point(index);
        if start <= self.log.start().index {
            return;
        }
        self.log.compact(start);
        self.configurations.compact(start);
        let configuration = self.configurations.at(start).clone();
        self.disk.compact = Some(SnapshotMeta { last: self.log.start(), configuration });
    }

    /// Returns whether a snapshot names the members that the log has at its last entry, and counts it if not.
    pub(crate) fn check_members(&mut self, meta: &SnapshotMeta) -> bool {
        let agrees = self.configurations.agree_with_snapshot(meta);
        self.counters.snapshots_refused += u64::from(!agrees);
        agrees
    }

    /// Handles a snapshot that a leader has sent, and that is now durable at this node. If the log
    /// contains the snapshot's last entry, the log stays (§7, last paragraph). Otherwise the next
    /// write replaces the log.
    #[cold]
    pub(crate) fn snapshot_received(&mut self, meta: SnapshotMeta) {
        let index = meta.last.index;
        let contained = self.log.terms().contains(meta.last);
        if contained {
            self.check_members(&meta);
        }
        if index <= self.commit {
            return;
        }
        let absurd = index.0 >= u64::MAX / 2
            || meta.last.term == Term(u64::MAX)
            // Terms never decrease along a log (§5.3). The snapshot ends after `commit`, so its
            // last term cannot be lower than the term at `commit`.
            || self.log.terms().term(self.commit) > Some(meta.last.term);
        if absurd || (!contained && self.leader_state().is_some()) {
            // A snapshot covers only committed entries, and a leader's log contains all of these
            // (§5.4.3). So a leader refuses a snapshot that its log does not contain.
            self.counters.snapshots_refused += 1;
            return;
        }
        if meta.last.term > self.term {
            self.enter_term(meta.last.term);
        }
        if !contained {
            self.snapshot = meta.last;
            self.commit = index;
            self.applying = Applying::new(index);
            self.replace_log(meta);
            // The indexes in `follower` may lie beyond the end of the new log, which is at `index`.
            let follower = &mut self.follower;
            follower.verified = index;
            follower.claimed = follower.claimed.min(index.previous());
            follower.owed = follower.owed.min(Some(index));
        }
        self.commit_to(index);
        self.follower.verified = self.follower.verified.max(index);
    }

    /// Replaces the log by an empty one that starts after a received snapshot. The next write does
    /// the same on disk.
    pub(crate) fn replace_log(&mut self, mut meta: SnapshotMeta) {
        self.configurations.replace(&mut meta);
        self.log.reset(meta.last);
        self.disk.replaced(meta);
    }

    /// Gives a received snapshot to the state machine. The caller has made sure that the new log,
    /// which starts after the snapshot, is durable.
    #[cold]
    pub(crate) fn snapshot_installed(&mut self, meta: SnapshotMeta) {
        self.applying.restore = Some(meta);
    }

    /// Handles the end of a snapshot transfer to a follower.
    #[cold]
    pub(crate) fn snapshot_sent(&mut self, to: NodeId, outcome: SnapshotOutcome) {
        let end = self.log.last().index;
        let Some(leader) = self.leader_state() else { return };
        let round = leader.round;
        let Some(peer) = leader.progress_mut(to) else { return };
        if !peer.awaits_snapshot() {
            return;
        }
        match outcome {
            // The driver's report does not move the match index, because only the follower can
            // confirm what its log contains. So the leader sends an AppendEntries that starts after
            // the snapshot, and waits for the follower's response.
            SnapshotOutcome::Delivered(last) => peer.probe(last.index.min(end).next()),
            SnapshotOutcome::Failed => peer.probe_later(peer.next, round),
        }
    }

    /// Returns the new start of the log after a snapshot that ends at `snapshot`. The log keeps the newest
    /// entries that the snapshot covers, up to `kept_entries_max` and `kept_bytes_max`.
    fn compaction_point(&self, snapshot: LogIndex) -> LogIndex {
        let limits = &self.options.limits;
        let mut start = snapshot;
        let mut bytes = 0;
        for entry in self.log.back_from(snapshot).take(limits.kept_entries_max) {
            bytes += entry.cost_bytes();
            if bytes > limits.kept_bytes_max {
                break;
            }
            start = start.previous();
        }
        start
    }
}
