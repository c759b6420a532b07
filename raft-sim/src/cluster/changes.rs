//! Reports the changes in the status of a node as events.

use std::sync::Arc;

use raft_rsm::Status;
use raft_rsm::raft_core::{EntryId, LogIndex, NodeId, Role, Term};

use super::{AnyCluster, AnyReplica};
use crate::checkers::SUSPECTED_CHANGE;
use crate::event::Event;
use crate::executor::ProcessId;
use crate::observed::real_refusal;

/// The part of a node's status that was last reported to the listener.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seen {
    role: Option<(Role, Term, Option<NodeId>)>,
    commit: LogIndex,
    applied: LogIndex,
    last: EntryId,
    log_bytes: u64,
    transferring: Option<NodeId>,
    suspects_change: bool,
}

impl Seen {
    pub(crate) fn of(status: &Status) -> Seen {
        Seen {
            role: Some((status.role, status.term, status.leader)),
            commit: status.commit,
            applied: status.applied,
            last: status.last,
            log_bytes: status.log_bytes,
            transferring: status.transferring,
            suspects_change: !status.outvoted.is_empty() || status.diverged.is_some(),
        }
    }

    /// Emits an event for each way in which `status` differs from the earlier status in `self`.
    pub(crate) fn changes(self, status: &Status, mut emit: impl FnMut(Event)) {
        let node = status.id;
        let now = Seen::of(status);
        if now.suspects_change && !self.suspects_change {
            let Status { outvoted, diverged, .. } = status;
            let what = format!(
                "node {node} reports the outvoted nodes {outvoted:?}, and the difference {diverged:?}"
            );
            emit(Event::Fault { kind: SUSPECTED_CHANGE, what });
            emit(Event::FaultEnded { kind: SUSPECTED_CHANGE });
        }
        if self.role != now.role {
            let old = self.role.map(|(role, term, _)| (role, term));
            let changed = match status.role {
                Role::Leader | Role::Candidate => old != Some((status.role, status.term)),
                Role::Follower | Role::PreCandidate => {
                    old.map(|(role, _)| role) != Some(status.role)
                }
            };
            emit(Event::Role {
                node,
                role: status.role,
                term: status.term,
                leader: status.leader,
                last: status.last,
                changed,
            });
        }
        // If the node compacts its log while no new entries arrive, only `log_bytes` changes. That change
        // must be reported too, or the checkers would keep the old size of the log.
        if (self.commit, self.applied, self.last) != (now.commit, now.applied, now.last)
            || now.log_bytes < self.log_bytes
        {
            emit(Event::Progress {
                node,
                commit: now.commit,
                applied: now.applied,
                last: now.last,
                log_bytes: status.log_bytes,
                tail_bytes: status.tail_bytes,
                image_bytes: status.snapshot_bytes,
            });
        }
    }
}

impl AnyCluster {
    /// Reports what changed in a node's status since the last call. Returns the node's handle, and
    /// whether the node is running. Returns `None` if the node has not finished its start.
    pub(super) fn look(&self, id: NodeId, process: ProcessId) -> Option<(Arc<AnyReplica>, bool)> {
        let mut nodes = self.nodes();
        let life = nodes.get(&id)?.life.as_ref().filter(|life| life.process == process)?;
        let replica = Arc::clone(&life.ready.as_ref()?.replica);
        let mut status = replica.status();
        let has_lost_row = |id: &NodeId| nodes.get(id).is_some_and(|it| it.rot.has_lost_row);
        if status.outvoted.contains(&id) && has_lost_row(&id) {
            self.count("looks at nodes that the sum of rows has outvoted");
        }
        // Of two full voters, the leader wins, even if it has lost a row.
        let voters = status.configuration.voters().iter().map(|it| &it.id);
        let mut full = voters.filter(|id| !status.witnesses().contains(id));
        let is_tie = full.clone().count() == 2 && full.any(has_lost_row);
        let may_differ = |id| is_tie || self.founded_again().contains(&id) || has_lost_row(&id);
        status.outvoted.retain(|id| !may_differ(*id));
        status.diverged.take_if(|it| may_differ(id) || may_differ(it.peer));
        let life = nodes.get_mut(&id)?.life.as_mut()?;
        let now = Seen::of(&status);
        let before = std::mem::replace(&mut life.seen, now);
        let was_asked = life.is_to_hand_over;
        let is_configured = life.configuration != status.configuration;
        if is_configured {
            life.configuration = status.configuration.clone();
        }
        drop(nodes);
        self.saw_version(&status);
        if let Some(refusal) = real_refusal(&status) {
            self.shared.real_refusal.get_or_init(|| refusal);
        }
        before.changes(&status, |event| self.emit(event));
        if is_configured {
            self.emit_configuration(id, &status);
        }
        if let Some(to) = now.transferring.filter(|_| before.transferring.is_none()) {
            self.emit_transfer(&status, to, was_asked);
        }
        Some((replica, status.running))
    }

    /// Describes the first snapshot that a node has refused without an injected fault.
    pub(crate) fn real_refusal(&self) -> Option<String> {
        self.shared.real_refusal.get().cloned()
    }

    fn emit_configuration(&self, node: NodeId, status: &Status) {
        self.emit(Event::Configured {
            node,
            incarnation: status.incarnation,
            configuration: status.configuration.clone(),
            leads: (status.role == Role::Leader).then_some(status.term),
        });
    }
}
