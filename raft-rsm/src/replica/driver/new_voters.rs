//! Refuses a new voter whose program is too old for the version in force.
//!
//! Such a node stores and acknowledges entries, but stops when it has to apply them. As a voter, it
//! could cost the cluster its majority. So the leader asks each new voter for its version while the
//! node catches up as a learner, and holds the change until all have answered.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::{LogIndex, NodeId};

use super::Driver;
use crate::error::MembershipError;
use crate::versions;

/// The leader repeats its question after this time.
const ASK_AGAIN: Duration = Duration::from_millis(250);

/// An answer counts for this long, because the node may restart with another program.
const ANSWER_LASTS: Duration = Duration::from_secs(2);

/// A node that has acknowledged entries must tell its version within this time. Release 0.1.0 never
/// tells one, and other old programs may stop before they can answer.
const TOLD_WITHIN: Duration = Duration::from_secs(2);

/// The leader's knowledge of the programs of the voters that a change adds.
#[derive(Debug, Default)]
pub(super) struct NewVoters {
    programs: BTreeMap<NodeId, Program>,
    /// When the leader asks next. `None` while no node is catching up.
    ask_at: Option<Duration>,
}

#[derive(Copy, Clone, Debug)]
enum Program {
    /// The node has acknowledged no entry. Perhaps it has not been started yet.
    Unheard,
    /// The node had acknowledged an entry at this time, but has told no version.
    Silent(Duration),
    /// The node has told this version at this time.
    Told(u32, Duration),
}

impl NewVoters {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.ask_at
    }

    /// Records the version that a node has told, if the leader has asked it as a new voter.
    pub(super) fn hear(&mut self, from: NodeId, version: u32, now: Duration) {
        if let Some(program) = self.programs.get_mut(&from) {
            *program = Program::Told(version.max(versions::FIRST), now);
        }
    }

    /// Returns whether all new voters have recently told at least the version `in_force`, or why one
    /// of them is refused.
    fn judge(&self, in_force: u32, now: Duration) -> Result<bool, String> {
        let mut all = true;
        for (id, program) in self.programs.iter().filter(|_| in_force > versions::UNKNOWN) {
            let finding = match *program {
                Program::Told(version, _) if version < in_force => {
                    format!("offers only version {version}")
                }
                Program::Silent(since) if now.saturating_sub(since) >= TOLD_WITHIN => {
                    "does not tell its version: it has stopped, or its program is too old".into()
                }
                Program::Told(_, at) => {
                    all &= now.saturating_sub(at) < ANSWER_LASTS;
                    continue;
                }
                Program::Unheard | Program::Silent(_) => {
                    all = false;
                    continue;
                }
            };
            return Err(format!(
                "version {in_force} of the state machine is in force, but node {id} {finding}; \
                 start node {id} with a newer program or a higher `version_max`, and add it again"
            ));
        }
        Ok(all)
    }
}

impl Driver {
    /// Asks the new voters for their versions. Lets the change go on, or refuses it.
    pub(super) fn check_new_voters(&mut self) {
        let Some(mut voters) = self.operations.new_voters.take() else { return };
        let (now, in_force) = (self.now, self.versions.in_force);
        let joining: Vec<NodeId> = self.node.joining_voters().collect();
        if joining.is_empty() {
            voters.ask_at = None;
        } else if voters.ask_at.is_none_or(|at| at <= now) {
            voters.ask_at = Some(now.saturating_add(ASK_AGAIN));
            for peer in self.node.status().peers.iter().filter(|peer| joining.contains(&peer.id)) {
                let program = voters.programs.entry(peer.id).or_insert(Program::Unheard);
                if matches!(program, Program::Unheard) && peer.matched > LogIndex::ZERO {
                    *program = Program::Silent(now);
                }
                self.ask_for_version(peer.id);
            }
        }
        // Before an entry of its own term is applied, a leader does not know which version is in
        // force.
        let knows = self.clock.runs_in(self.node.term()) && !self.versions.may_change_soon(now);
        match voters.judge(in_force, now) {
            Err(problem) if self.node.cancel_change() => {
                return self.end_change(Err(MembershipError::Invalid { problem }));
            }
            verdict => self.node.hold_change(joining.is_empty() || !knows || verdict != Ok(true)),
        }
        self.operations.new_voters = Some(voters);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn judge(program: Program, in_force: u32, seconds: u32) -> Result<bool, String> {
        let voters = NewVoters { programs: [(NodeId(4), program)].into(), ask_at: None };
        voters.judge(in_force, seconds * SECOND)
    }

    #[test]
    fn silent_program_joins_only_while_no_version_is_in_force() {
        let silent = Program::Silent(SECOND);
        assert_eq!(judge(silent, 0, 9), Ok(true));
        assert_eq!(judge(silent, 1, 2), Ok(false));
        assert!(judge(silent, 1, 3).unwrap_err().contains("node 4 does not tell its version"));
    }

    #[test]
    fn leader_waits_for_a_node_that_is_down() {
        assert_eq!(judge(Program::Unheard, 2, 59), Ok(false));
        assert_eq!(judge(Program::Told(2, SECOND), 2, 2), Ok(true));
        assert_eq!(judge(Program::Told(2, SECOND), 2, 59), Ok(false));
    }
}
