//! Simulates upgrades and downgrades: at each start of a node, the operator may install another
//! version of its program.
//!
//! The program is really the same at each start. But with the option `version_max`, a node behaves
//! like an older program: it offers only an earlier version of the state machine, and stops when a
//! later one is in force.

use std::sync::atomic::Ordering;

use raft_rsm::raft_core::{LogIndex, NodeId, Role};
use raft_rsm::{Status, StopReason};

use super::{AnyCluster, Node};
use crate::event::Crash;
use crate::expected_errors::is_version_too_old;
use crate::random::Random;

/// The versions of the state machine that a node has run.
#[derive(Debug, Default)]
pub(super) struct Versions {
    /// The greatest version that the node has offered since its first start.
    offered: u32,
    /// The version that the running node offers.
    now: u32,
    /// Whether the node was outside the configuration when a state machine version came into force. The
    /// cluster did not wait for this node, so the node may be too old when it becomes a member.
    was_outside: bool,
    /// For a joining node: the last index of the leader's log when the leader first listed the node as a
    /// member. Entries up to this index may predate the node's membership, so they can put in force a state
    /// machine version that the node does not support. Reset to `None` once the leader has applied this
    /// index.
    joins_at: Option<LogIndex>,
    /// Whether the configuration in the leader's latest status contains the node.
    is_listed: bool,
    /// An outdated version that the node will offer at its next start, although a later version is already in
    /// force. This simulates an operator's mistake.
    mistaken: Option<u32>,
    /// Whether the migrations of the running program fail their trial.
    has_faulty_migration: bool,
}

impl AnyCluster {
    /// Gives all nodes the newest program. A node that holds a version back is killed, and must be
    /// started again.
    pub(crate) fn install_newest(&self) {
        let mut older = Vec::new();
        for (id, node) in self.nodes().iter_mut() {
            let limit = std::mem::replace(&mut node.setup.options.version_max, u32::MAX);
            older.extend((limit < u32::MAX).then_some(*id));
        }
        older.into_iter().for_each(|id| self.crash(id, Crash::Killed));
    }

    /// Restarts a node with a program that is too old for the version in force. Returns how many
    /// times the node has now been started.
    pub(crate) fn restart_with_version(&self, id: NodeId, version: u32) -> u64 {
        self.crash(id, Crash::Killed);
        if let Some(node) = self.nodes().get_mut(&id) {
            node.versions.mistaken = Some(version);
            node.versions.was_outside = true;
        }
        self.start(id);
        self.lives(id)
    }

    pub(super) fn has_faulty_migration(&self, id: NodeId) -> bool {
        self.nodes().get(&id).is_some_and(|node| node.versions.has_faulty_migration)
    }

    /// Returns how many times a node was started, whether it runs or not.
    pub(crate) fn lives(&self, id: NodeId) -> u64 {
        self.nodes().get(&id).map_or(0, |node| node.lives)
    }

    /// Records the version that a node reports as being in force.
    pub(super) fn saw_version(&self, status: &Status) {
        let is_new =
            self.shared.in_force.fetch_max(status.version, Ordering::Relaxed) < status.version;
        if is_new {
            self.shared.first_version.get_or_init(|| status.version);
        }
        if !is_new && status.role != Role::Leader {
            return;
        }
        for (id, Node { versions, .. }) in self.nodes().iter_mut() {
            let is_listed = status.configuration.contains(*id);
            if is_listed && !versions.is_listed && !status.configuration.is_voter(*id) {
                versions.joins_at = Some(status.last.index);
            }
            versions.was_outside |= is_new && (!is_listed || versions.joins_at.is_some());
            versions.joins_at.take_if(|index| *index <= status.applied);
            versions.is_listed = is_listed;
        }
    }

    pub(super) fn is_expected_version_stop(&self, id: NodeId, reason: &StopReason) -> bool {
        let newest = self.program().version();
        let mut nodes = self.nodes();
        let founders = nodes.values().filter(|it| !it.setup.is_spare).map(|it| it.versions.offered);
        let founders = Vec::from_iter(founders);
        let Some(node) = nodes.get_mut(&id) else { return false };
        // A new cluster begins with the version of a majority, and does not wait long for the other founders.
        let is_newer = |version: &&u32| **version > node.versions.now.max(1);
        node.versions.was_outside |= founders.iter().filter(is_newer).count() * 2 > founders.len()
            && self.shared.first_version.get().is_none_or(|it| is_newer(&it));
        node.is_expected_version_stop(reason, newest)
    }
}

impl Node {
    /// Chooses the program for the next start of the node. `in_force` is the greatest version that
    /// any node has reported as being in force. A program that lacks this version can no longer
    /// start.
    ///
    /// If the node's options do not set `version_max`, the node always runs the newest program.
    /// Otherwise `is_faulty` gives it migrations that fail their trial.
    pub(super) fn install(
        &mut self,
        random: &mut Random,
        in_force: u32,
        newest: u32,
        is_faulty: bool,
    ) {
        let limit = &mut self.setup.options.version_max;
        if let Some(version) = self.versions.mistaken.take() {
            *limit = version;
        } else if *limit < u32::MAX {
            let before = (*limit).min(newest);
            let drawn = match random.index(4) {
                _ if self.lives <= 1 => before,
                0 | 1 => before,
                // Without the option, the library's version rises too.
                2 if in_force == newest => u32::MAX,
                2 => newest,
                _ => u32::try_from(random.index(newest as usize + 1)).unwrap_or(newest),
            };
            *limit = drawn.max(in_force);
        }
        // Only the operator of an upgrade installs another program later.
        let is_upgrading = *limit < u32::MAX && in_force < newest;
        self.versions.has_faulty_migration = is_upgrading && is_faulty;
        self.versions.now = newest.min(*limit);
        self.versions.offered = self.versions.offered.max(self.versions.now);
    }

    /// Returns whether the node has stopped for an expected reason: its program is too old. That happens if
    /// the node was downgraded just as the newer version came into force, or if it joined with an older
    /// program. After such a stop, this method gives the node the newest program.
    fn is_expected_version_stop(&mut self, reason: &StopReason, newest: u32) -> bool {
        let Versions { offered, now, was_outside, .. } = self.versions;
        let lacks_version = matches!(
            reason,
            StopReason::Unreadable { problem } if is_version_too_old(problem, now)
        );
        let is_too_late = lacks_version && (now < offered || was_outside);
        if is_too_late {
            self.setup.options.version_max = newest;
        }
        is_too_late
    }
}
