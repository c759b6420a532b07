//! Restarts nodes from old copies of their disks. A copy can have any age, and any other fault can
//! be in effect.
//!
//! The checkers demand safety in every run. The manual promises that a start from an old copy is safe in
//! four cases, so each rollback sets up one of these cases: see [`Start`].

use std::time::Duration;

use futures::FutureExt;
use raft_rsm::Status;
use raft_rsm::raft_core::{Configuration, EntryId, Member, NodeId};

use super::Nemesis;
use super::operator::POLL_INTERVAL;
use crate::checkers::LEADER_WITHIN;
use crate::event::{Crash, Event};
use crate::executor::WORLD;
use crate::random::Random;

const BIRTH_TIME: &str = "/data/birth-time";

/// Why it is safe to start the node from an old copy of its disk.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Start {
    /// The node runs with the option `verify_start`.
    Verified,
    /// The files were copied one by one, so the node verifies its start by itself.
    Copied,
    /// The other members answer the node in time. If they do not, the operator restarts the node with
    /// `verify_start`.
    Answered,
    /// A majority of the voters, not counting this node, has all of this node's entries. So it does not
    /// matter which members answer when the node starts.
    Dispensable,
}

impl Nemesis {
    /// Starts a task that copies and restores disks until the time `until`.
    pub(crate) fn restore_old_copies(&self, mut random: Random, until: Duration) {
        let nemesis = self.clone();
        let lasts = until.saturating_sub(self.cluster.now());
        let task = async move {
            let ids = nemesis.cluster.ids();
            while let Some(id) = ids.get(random.index(ids.len())) {
                let age = random.duration(&(POLL_INTERVAL..POLL_INTERVAL * 2 + lasts / 2));
                let start = *random.choose(&[
                    Start::Verified,
                    Start::Copied,
                    Start::Answered,
                    Start::Dispensable,
                ]);
                if nemesis.copy_and_restore(*id, age, start, until).await.is_none() {
                    return;
                }
            }
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }

    /// Copies the disk of `node`, and rolls it back to this copy after `age`. Returns `None` if the
    /// time `until` has come.
    async fn copy_and_restore(
        &self,
        node: NodeId,
        age: Duration,
        mut start: Start,
        until: Duration,
    ) -> Option<()> {
        let cluster = &self.cluster;
        let status = || match start {
            Start::Dispensable => self.dispensable(node),
            Start::Verified | Start::Copied | Start::Answered => cluster.status(node),
        };
        // The damage in a copy would return without a supervisor.
        let before =
            self.when(until, || status().filter(|_| !cluster.has_damaged_rows(node))).await?;
        let copy = cluster.disk(node).copy();
        self.emit(Event::OldCopy { node, is_restored: false });
        cluster.sleep(age).await;
        // The rollback waits until no other disk is wiped or damaged. In a cluster of three, the loss of data
        // on a second disk would be a loss of the majority.
        let others_are_intact = |own: &Status| {
            self.operator().wiped.is_empty()
                && !cluster.has_damaged_disk()
                && !cluster.replaces_log_of_witness(node, &own.configuration)
        };
        let now = self.when(until, || status().filter(others_are_intact)).await?;
        // The only full voter of a cluster is not rolled back, because that would be a loss of the only state.
        let voter_sets = [now.configuration.voters(), now.configuration.outgoing()];
        if now.incarnation != before.incarnation
            || voter_sets.into_iter().any(|voters| cluster.full_nodes(voters) == [node])
            || self.verifies_start(node)
        {
            return Some(());
        }
        // After a start from the copy, the node may believe that it is the only voter. This can happen if
        // `before` shows it as the only voter. It can also happen if a write was in progress when the disk was
        // copied, because the copy may then hold an earlier configuration than `before`.
        let may_lead_alone =
            votes_alone(&before.configuration, node) || before.durable < before.last.index;
        let is_named = |member: &Member| member.incarnation == Some(before.incarnation);
        cluster.crash(node, Crash::Killed);
        cluster.disk(node).restore(copy);
        if start == Start::Copied {
            // The disk may have been too full for the file.
            let has_times =
                cluster.disk(node).read_file(BIRTH_TIME.as_ref()).is_some_and(|it| !it.is_empty());
            start = if has_times { Start::Copied } else { Start::Verified };
        } else if !before.configuration.member(node).is_some_and(is_named)
            && now.configuration.contains(node)
        {
            // The copy may be from before the node became a member. A node on such a copy refuses to vote
            // unless it runs with `verify_start`.
            start = Start::Verified;
        } else if start == Start::Dispensable
            && (now.configuration != before.configuration || !now.configuration.contains(node))
        {
            start = Start::Answered;
        }
        let kind = match start {
            Start::Verified => "old copy (verified start)",
            Start::Copied => "old copy (of files)",
            Start::Answered | Start::Dispensable => "old copy",
        };
        self.emit_fault(kind, format!("node {node}, from entry {} to {}", now.last, before.last));
        cluster.note_lost_entries(node);
        self.emit(Event::OldCopy { node, is_restored: true });
        match start {
            Start::Verified => self.verify_start(node, true),
            Start::Copied => cluster.disk(node).renew_birth_times(),
            Start::Answered => cluster.watch_old_copy(node, &now.configuration, may_lead_alone),
            Start::Dispensable => {}
        }
        self.start(node);
        // As after a lost disk, the operator changes no members until the node has caught up.
        self.operator().wiped.insert((node, true));
        self.await_recovery(now).await;
        self.operator().wiped.remove(&(node, true));
        Some(())
    }

    /// Waits until the node has regained the entries that it had in the status `before`. A node
    /// that is not a member gets no entries. It keeps the option `verify_start` until it is a
    /// member again.
    async fn await_recovery(&self, before: Status) {
        let cluster = &self.cluster;
        let node = before.id;
        while !self.has_recovered(&before) {
            let is_outside = self.committed().is_some_and(|members| !members.contains(node));
            let is_alone =
                cluster.status(node).is_some_and(|it| votes_alone(&it.configuration, node));
            if cluster.lacks_respondents(node, is_alone)
                || (is_outside && !self.verifies_start(node))
            {
                let was_running = cluster.life(node).is_some();
                cluster.crash(node, Crash::Killed);
                self.verify_start(node, true);
                if was_running {
                    self.start(node);
                }
            }
            if is_outside {
                break;
            }
            cluster.sleep(POLL_INTERVAL).await;
        }
        let nemesis = self.clone();
        let task = async move {
            while !nemesis.has_recovered(&before) {
                nemesis.cluster.sleep(POLL_INTERVAL).await;
            }
            let life = nemesis.cluster.life(node).filter(|_| nemesis.verifies_start(node));
            nemesis.operator().verified_lives.extend(life.map(|life| (node, life)));
            nemesis.verify_start(node, false);
        };
        cluster.executor().spawn(WORLD, "operator", task.boxed());
    }

    /// Suppose that a node has all its entries again, but a member loses its disk before it has verified the node's
    /// start. The node then waits for ever, so the operator restarts it without the option, as its status advises.
    pub(super) fn end_needless_verification(&self) {
        let lives = self.operator().verified_lives.clone();
        for node in self.cluster.running() {
            let reason = self.cluster.status(node).and_then(|it| it.waits_for);
            let Some(reason) = reason.filter(|text| !text.starts_with("its disk")) else {
                continue;
            };
            let has_recovered = lives
                .iter()
                .any(|(id, life)| *id == node && self.cluster.life(node) == Some(*life));
            if has_recovered || (reason.contains(BIRTH_TIME) && !self.verifies_start(node)) {
                self.skip_verification(node);
            }
        }
    }

    /// A suspect sole voter waits for all listed nodes, because its data may be older than their membership. A node
    /// without data gives no status. So if the voter's data is current, the operator deletes its file `birth-time`.
    pub(super) async fn release_sole_voter(self) {
        let cluster = &self.cluster;
        let is_stuck = |own: &Status| {
            votes_alone(&own.configuration, own.id)
                && own.waits_for.as_ref().is_some_and(|it| it.contains(BIRTH_TIME))
                && !self.operator().wiped.contains(&(own.id, true))
                && cluster.ids().into_iter().any(|id| cluster.is_waiting(id))
        };
        let stuck =
            || cluster.running().into_iter().filter_map(|id| cluster.status(id)).find(is_stuck);
        if let Some(own) = self.when(cluster.now() + LEADER_WITHIN, stuck).await {
            self.skip_verification(own.id);
        }
    }

    fn skip_verification(&self, node: NodeId) {
        self.cluster.count("verifications that the operator ends");
        self.cluster.crash(node, Crash::Killed);
        let _ = self.cluster.disk(node).mount().remove(BIRTH_TIME.as_ref());
        self.start(node);
    }

    /// Whether the node has recovered from its rollback. Its disk must again hold the entries that it had in
    /// the status `before`, and the votes that the rollback has erased must no longer matter.
    fn has_recovered(&self, before: &Status) -> bool {
        let Some(own) = self.cluster.status(before.id) else { return false };
        let is_latest = |member: &&Member| {
            self.cluster.status(member.id).is_some_and(|other| other.term <= own.last.term)
        };
        let is_in_latest_term =
            || own.leader.is_some() && own.configuration.members().iter().all(is_latest);
        own.incarnation != before.incarnation
            || (own.lost.is_none()
                && own.durable == own.last.index
                && own.last >= before.last
                && (own.last.term >= before.term || is_in_latest_term()))
    }

    fn verify_start(&self, node: NodeId, verifies: bool) {
        self.cluster.stop_watching(node);
        self.cluster.set_up(node, |setup| setup.options.verify_start = verifies);
    }

    fn verifies_start(&self, node: NodeId) -> bool {
        let mut verifies = false;
        self.cluster.set_up(node, |setup| verifies = setup.options.verify_start);
        verifies
    }

    /// Returns the status of the node if the cluster does not depend on its disk, and `None`
    /// otherwise.
    fn dispensable(&self, node: NodeId) -> Option<Status> {
        self.may_wipe(node)?;
        let own = self.cluster.status(node)?;
        let voters = own.configuration.voters().iter();
        let voters: Vec<_> = voters.filter_map(|voter| self.cluster.status(voter.id)).collect();
        let holds = |voter: &&Status| {
            voter.id != node && EntryId::new(voter.last.term, voter.durable) >= own.last
        };
        let is_calm = |status: &Status| status.lost.is_none() && status.term == own.last.term;
        let is_covered = voters.iter().filter(holds).count() * 2 > voters.len();
        let is_dispensable = is_covered
            && own.durable == own.last.index
            && is_calm(&own)
            && voters.iter().all(is_calm);
        (is_dispensable || !own.configuration.contains(node)).then_some(own)
    }
}

/// Whether the node is the only voter of the old or of the new configuration.
fn votes_alone(configuration: &Configuration, node: NodeId) -> bool {
    [configuration.voters(), configuration.outgoing()]
        .iter()
        .any(|voters| matches!(voters, [sole] if sole.id == node))
}
