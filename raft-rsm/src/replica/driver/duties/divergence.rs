//! Compares the replicas' states at regular log indexes: see `Options::divergence_check_entries`.
//!
//! At each such index, a replica sends a checksum of its state once to each other replica. A replica that receives
//! another checksum than its own answers with its own. A lost checksum is not sent again, because the next one shows
//! the same divergence. After a restart, a replica compares all entries that it applies again.
//!
//! Invariant: an outvoted node stays out until its state agrees again. Suppose that a supervisor restarted it, and
//! that it then served. The rollout of a wrong program would go on, and outvote the last correct node. So the node
//! notes in its baseline that it was outvoted. The other members remember it too, and tell the node, because a host
//! keeps no baseline.
//!
//! While `State::is_outvoted` is set, the node applies entries. But it answers no query, does no work of a leader,
//! stores no state, and sends no checksum.

mod comparison;

use std::time::Duration;

use raft_core::{LogIndex, NodeId};

pub(super) use self::comparison::is_majority;
use self::comparison::{Comparison, Finding, Heard};
use super::NEVER;
use crate::codec::peer_message::PeerMessage;
use crate::error::StopReason;
use crate::replica::checksum::{ANEW_EACH_ENTRIES, ChecksumPoint, covers};
use crate::replica::driver::Stored;
use crate::replica::driver::state::State;
use crate::replica::program_check::UNREPEATABLE;
use crate::status::Status;
use crate::storage::baseline::Outvoted;

/// How often a restarted node asks a member for its checksums. The pause doubles each time. A member that is down
/// asks by itself when it starts.
const QUESTIONS_MAX: u32 = 6;

/// How long a node that still differs after a restart waits before it stops again, beyond one election timeout.
/// The majority may have been wrong, and may since have returned to this node's program. The time counts only while
/// the node knows a leader, because it asks the members only then.
const NEW_MAJORITY_WAIT: Duration = Duration::from_secs(2);

/// The time between two reminders to an outvoted member. A member that agrees again says so in its answer.
const REMIND_EACH: Duration = Duration::from_secs(5);

pub(super) struct DivergenceCheck {
    comparison: Comparison,
    /// The last entry of the state that the node had stored when it started.
    started_at: LogIndex,
    /// No divergence up to this index concerns the present state. That state has come from a leader's snapshot, or
    /// has a baseline which says so.
    trusted_until: LogIndex,
    /// Set while this node is outvoted.
    outvoted: Option<Outvoted>,
    /// When this node stops, unless a majority agrees with it.
    stop_at: Option<Duration>,
    /// The members that have not compared their checksums with this node since its start.
    unanswered: Vec<NodeId>,
    /// Whether the node has told these members of its start. That message must precede its checksums.
    has_announced: bool,
    questions: u32,
    ask_at: Duration,
    remind_at: Duration,
    pub(super) deadline: Duration,
}

impl DivergenceCheck {
    /// Creates the check of a node that had no checksum before its start.
    pub(super) fn new(id: NodeId) -> Box<DivergenceCheck> {
        Box::new(DivergenceCheck {
            comparison: Comparison::new(id),
            started_at: LogIndex::ZERO,
            trusted_until: LogIndex::ZERO,
            outvoted: None,
            stop_at: None,
            unanswered: Vec::new(),
            has_announced: false,
            questions: 0,
            ask_at: Duration::ZERO,
            remind_at: Duration::ZERO,
            deadline: NEVER,
        })
    }

    /// Returns `None` if the node has nothing to compare yet.
    pub(super) fn at_start(stored: &Stored, state: &mut State) -> Option<Box<DivergenceCheck>> {
        let outvoted = stored.check.as_ref().and_then(|it| it.baseline.outvoted);
        // A node with a baseline exchanges checksums from its first entry on, unless this start has switched the
        // check off. The members must forget its earlier answers in both cases: see `recording.rs`.
        let first_point = match stored.check {
            Some(_) => 1,
            None => state.options.divergence_check_entries.min(ANEW_EACH_ENTRIES),
        };
        let started_at = stored.state_index();
        let last = state.node.last().index.max(started_at);
        let had_checksum = (1..=last.0).contains(&first_point);
        if !had_checksum && outvoted.is_none() {
            return None;
        }
        let mut check = DivergenceCheck::new(state.node.id());
        check.started_at = started_at;
        check.unanswered = state.other_members();
        check.set_outvoted(outvoted, state);
        match outvoted {
            // The node will not compute this checksum again.
            Some(Outvoted { index, own: Some(checksum), .. }) if index <= started_at => {
                check
                    .comparison
                    .reached(ChecksumPoint { index, checksum }, state.node.configuration());
            }
            Some(outvoted) => check.outvoted = Some(Outvoted { own: None, ..outvoted }),
            None if stored.check.as_ref().is_some_and(|it| it.was_found) => {
                check.trusted_until = started_at
            }
            None => {}
        }
        check.comparison.last = started_at;
        Some(check)
    }

    pub(super) fn outvoted(&self) -> Option<Outvoted> {
        self.outvoted
    }

    /// Returns whether the node must take no part in elections. If it does not know that the disputed entries are
    /// committed, it needs a leader before it can agree again, and the other voters may need its vote for that.
    pub(super) fn abstains(&self, state: &State) -> bool {
        self.outvoted.is_some_and(|it| it.index <= state.node.commit())
    }

    /// Returns the outvoted members, each with the index of the disputed checksum.
    pub(super) fn outvoted_peers(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        self.comparison.outvoted().map(|(peer, majority)| (peer, majority.index))
    }

    pub(super) fn publish(&self, status: &mut Status) {
        status.outvoted.clear();
        // Each pass gets here, so the usual case skips the searches below.
        if self.outvoted.is_none() && self.comparison.all_agree() {
            status.diverged = None;
            return;
        }
        status.diverged = self.comparison.found();
        let peers = self.outvoted_peers().map(|(peer, _)| peer);
        for id in peers.chain(self.outvoted.map(|_| status.id)) {
            status.outvoted.insert(status.outvoted.partition_point(|other| *other < id), id);
        }
    }

    pub(super) fn run(&mut self, state: &mut State) -> Result<(), StopReason> {
        self.comparison.follow(state.node.configuration());
        self.judge_own_state(state)?;
        let ask_at = self.ask(state);
        let remind_at = self.remind(state);
        self.deadline = ask_at.min(remind_at).min(self.stop_at.unwrap_or(NEVER));
        Ok(())
    }

    /// Lets an outvoted node return or stop, once it has applied the disputed entries.
    fn judge_own_state(&mut self, state: &mut State) -> Result<(), StopReason> {
        let Some(outvoted) = self.outvoted.filter(|it| it.index <= state.applied) else {
            return Ok(());
        };
        let Outvoted { index, own, majority, .. } = outvoted;
        let agrees = match own {
            // The members may have only a later checksum of the disputed entries.
            Some(_) => self.comparison.own_from(index).any(|own| {
                let majority = self.comparison.majority(own, state.node.configuration());
                covers(own.index, index) && majority == Some(own.checksum)
            }),
            // The node has applied the entries again, but its options give it no checksum at this index. Only the
            // next comparison can tell.
            None => index > self.started_at,
        };
        if agrees {
            self.return_to_cluster(state);
            return Ok(());
        }
        if state.node.leader().is_none() {
            self.stop_at = None;
            return Ok(());
        }
        let wait = NEW_MAJORITY_WAIT.saturating_add(state.election_timeout());
        // A leader cannot wait, because it would answer commands from its wrong state.
        if state.leads() || *self.stop_at.get_or_insert(state.after(wait)) <= state.now {
            return Err(StopReason::Diverged {
                index,
                agreed: None,
                own: own.unwrap_or(0),
                majority,
            });
        }
        Ok(())
    }

    fn set_outvoted(&mut self, outvoted: Option<Outvoted>, state: &mut State) {
        if let Some(Outvoted { index, .. }) = outvoted.filter(|_| !state.is_outvoted) {
            tracing::warn!(node = %state.node.id(), %index, "this replica was outvoted, and stays out until its state agrees with that of the majority");
        }
        self.outvoted = outvoted;
        self.comparison.has_vote = outvoted.is_none();
        self.stop_at = None;
        state.is_outvoted = outvoted.is_some();
    }

    fn return_to_cluster(&mut self, state: &mut State) {
        tracing::info!(node = %state.node.id(), "this replica agrees with the majority again");
        let agreed_at = self.outvoted.map_or_default(|it| it.index);
        self.trusted_until = self.trusted_until.max(agreed_at);
        self.set_outvoted(None, state);
        // The members answer with a reminder, and so learn of the return.
        self.unanswered = state.other_members();
        self.questions = 0;
        self.ask_at = state.now;
    }

    /// Asks the members to compare afresh. A node without a leader is probably cut off, and saves its attempts.
    fn ask(&mut self, state: &mut State) -> Duration {
        self.unanswered.retain(|peer| state.is_member(*peer));
        let is_done = self.unanswered.is_empty() || self.questions == QUESTIONS_MAX;
        if is_done || state.checks_replay() || state.node.leader().is_none() {
            return NEVER;
        }
        if self.ask_at <= state.now {
            self.announce(state);
            self.ask_at = state.after(state.election_timeout().saturating_mul(1 << self.questions));
            self.questions += 1;
        }
        self.ask_at
    }

    fn announce(&mut self, state: &mut State) {
        self.has_announced = true;
        let first = self.outvoted.map_or(self.started_at.next(), |it| it.index);
        for peer in &self.unanswered {
            state.send(*peer, PeerMessage::Restarted(first));
            self.send_checksums(*peer, first, state);
        }
    }

    fn remind(&mut self, state: &mut State) -> Duration {
        if self.outvoted_peers().next().is_none() {
            return NEVER;
        }
        if self.remind_at <= state.now {
            for (peer, majority) in self.comparison.outvoted() {
                state.send(peer, PeerMessage::Outvoted(majority));
            }
            self.remind_at = state.after(REMIND_EACH);
        }
        self.remind_at
    }

    fn send_checksums(&self, peer: NodeId, first: LogIndex, state: &mut State) {
        if !state.is_unchecked() {
            self.comparison
                .covering(first)
                .for_each(|own| state.send(peer, PeerMessage::Checksum(own)));
        }
    }

    /// Sends a new checksum of this node to the other members, and compares it with theirs.
    pub(super) fn take_own(
        &mut self,
        own: ChecksumPoint,
        state: &mut State,
    ) -> Result<(), StopReason> {
        if let Some(outvoted) = self.outvoted.as_mut().filter(|it| it.index == own.index) {
            outvoted.own = Some(own.checksum);
            if own.checksum == outvoted.majority {
                self.return_to_cluster(state);
            }
        }
        if !state.is_unchecked() {
            if !self.has_announced {
                self.announce(state);
            }
            state.broadcast(PeerMessage::Checksum(own));
        }
        let findings = self.comparison.reached(own, state.node.configuration());
        self.report(findings, state)
    }

    /// Compares the checksum of the member `peer` with that of this node.
    pub(super) fn take_of_peer(
        &mut self,
        peer: NodeId,
        told: ChecksumPoint,
        state: &mut State,
    ) -> Result<(), StopReason> {
        let is_disputed =
            self.outvoted_peers().any(|(id, at)| id == peer && covers(told.index, at));
        let Heard { findings, answer } =
            self.comparison.hear(peer, told, state.node.configuration());
        if let Some(own) = answer.filter(|_| !state.is_unchecked()) {
            state.send(peer, PeerMessage::Checksum(own));
            // The member may have forgotten the checksum that the reminders name, and may reach no other voter.
            if is_disputed && self.outvoted_peers().any(|(id, _)| id == peer) {
                state.send(peer, PeerMessage::Outvoted(own));
            }
        }
        self.report(findings, state)
    }

    pub(super) fn peer_restarted(&mut self, peer: NodeId, first: LogIndex, state: &mut State) {
        self.comparison.forget(peer);
        self.comparison.follow(state.node.configuration());
        if let Some((_, majority)) = self.comparison.outvoted().find(|(id, _)| *id == peer) {
            state.send(peer, PeerMessage::Outvoted(majority));
        }
        self.send_checksums(peer, first, state);
        state.send(peer, PeerMessage::Compared);
    }

    pub(super) fn peer_compared(&mut self, peer: NodeId) {
        self.unanswered.retain(|id| *id != peer);
    }

    /// `peer` says that this node was outvoted, perhaps before its start.
    pub(super) fn take_reminder(
        &mut self,
        peer: NodeId,
        majority: ChecksumPoint,
        state: &mut State,
    ) -> Result<(), StopReason> {
        let index = majority.index;
        if index <= self.trusted_until {
            state.send(peer, PeerMessage::Checksum(majority));
            return Ok(());
        }
        let own = self.comparison.own_from(index).next().filter(|own| own.index == index);
        let is_stored = index <= self.started_at;
        let outvoted = outvoted_by(majority, own.map(|own| own.checksum), state);
        if own.map_or(is_stored, |own| own != majority) {
            let agreed = self.comparison.agreed.filter(|agreed| *agreed < index);
            return Err(self.stop(outvoted, agreed, state));
        }
        if index <= self.comparison.last.max(state.applied) {
            self.send_checksums(peer, index, state);
        } else if self.outvoted.is_none() {
            self.set_outvoted(Some(outvoted), state);
        }
        Ok(())
    }

    /// The applier has restored the snapshot up to `last`.
    pub(super) fn restored(&mut self, last: LogIndex, state: &mut State) {
        if last <= self.started_at {
            return;
        }
        self.comparison.restored(last);
        self.trusted_until = self.trusted_until.max(last);
        if self.outvoted.is_some_and(|it| it.index <= last) {
            self.return_to_cluster(state);
        }
    }

    /// Logs the findings. Returns an error if the node must stop.
    fn report(&mut self, findings: Vec<Finding>, state: &mut State) -> Result<(), StopReason> {
        let node = state.node.id();
        for finding in findings {
            match finding {
                Finding::Differs { peer, index } => {
                    tracing::warn!(%node, %peer, %index, "another replica has diverged from this one");
                }
                Finding::Split { index } => {
                    tracing::error!(%node, %index, "the replicas have diverged, and no majority agrees; {UNREPEATABLE}; otherwise see docs/troubleshooting.md");
                }
                Finding::Outvoted { index, agreed, own, majority } => {
                    let outvoted =
                        outvoted_by(ChecksumPoint { index, checksum: majority }, Some(own), state);
                    return Err(self.stop(outvoted, agreed, state));
                }
            }
        }
        Ok(())
    }

    fn stop(
        &mut self,
        outvoted: Outvoted,
        agreed: Option<LogIndex>,
        state: &mut State,
    ) -> StopReason {
        self.outvoted.get_or_insert(outvoted);
        state.is_outvoted = true;
        let Outvoted { index, own, majority, .. } = outvoted;
        StopReason::Diverged { index, agreed, own: own.unwrap_or(0), majority }
    }
}

fn outvoted_by(majority: ChecksumPoint, own: Option<u32>, state: &State) -> Outvoted {
    let ChecksumPoint { index, checksum } = majority;
    let is_committed = index <= state.node.commit();
    Outvoted { index, own, majority: checksum, last: state.node.last(), is_committed }
}

#[cfg(test)]
mod tests;
