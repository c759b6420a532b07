//! Sends this node's checksums to the leader. On the leader, decides when a check is written. `checks/tally.rs` decides
//! what it records, and `applier/checks.rs` has the rules.
//!
//! Invariant: only a command or a changed verdict causes checks. The check that records the results of the last
//! command is measured too, but those results are no news. So an idle cluster writes nothing.

mod budget;
mod tally;

use std::time::Duration;

use raft_core::{LogIndex, NodeId, Term};

pub(crate) use self::budget::CheckBudget;
use self::tally::{Answers, Tally};
use super::NEVER;
use crate::codec::check::{ASPECTS, Aspect, Check, Measured};
use crate::codec::payload::Draft;
use crate::codec::peer_message::{Measurement, PeerMessage};
use crate::maps::SmallMap;
use crate::replica::applier::Checked;
use crate::replica::driver::state::State;
use crate::replica::program_check::{Acceptance, GO_BACK, UNREPEATABLE};
use crate::status::{Divergence, Status};
use crate::versions::LIBRARY_WITH_CHECKS;

/// The time between two checks while commands arrive, and between two questions to a member.
const CHECK_EACH: Duration = Duration::from_secs(1);

/// How long the leader waits for the checksums of a running voter, after it has its own.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The shortest pause after a hash of the state, and after the core has refused a check.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// In a planned check, this stands for the index that the check will get.
const NEXT: LogIndex = LogIndex(u64::MAX);

/// How soon the commands after the last check get the next one.
#[derive(Copy, Clone, Default, PartialEq, PartialOrd)]
enum Demand {
    /// There are no such commands, or the host's budget is used up.
    #[default]
    Never,
    Soon,
    Now,
}

/// The part of [`Checks`] that each pass publishes. It is kept outside their box, because on a host with many groups,
/// each look into that box misses the processor's cache.
#[derive(Copy, Clone, Default)]
pub(super) struct Outline {
    /// `None` if all applied commands were compared.
    pub(super) compared: Option<LogIndex>,
    pub(super) is_accepting: bool,
    pub(super) has_dispute: bool,
}

/// All times are on the runtime's clock.
#[derive(Default)]
pub(super) struct Checks {
    /// The latest report of the applier.
    checked: Checked,
    /// When each of this node's results has arrived.
    measured_at: [Duration; 2],
    /// The term whose leader has each of these results, or term 0, which has no leader.
    told_in: [Term; 2],
    /// The earliest time for the next hash of the state.
    state_due_at: Duration,
    /// The pauses that the last two hashes have asked for.
    pauses: [Duration; 2],
    /// The check that has ended the rollout of an accepted change, if this process has seen that rollout.
    accepted_at: LogIndex,
    /// The last term in which this node has written checks. The following fields belong to it.
    led_in: Term,
    answers: SmallMap<NodeId, Answers>,
    demand: Demand,
    /// The check that this leader has proposed and not applied yet.
    proposed: Option<LogIndex>,
    has_plans: bool,
    /// When the leader tries again after the core has refused a check.
    retry_at: Duration,
    has_questions: bool,
    ask_at: Duration,
}

/// Events.
impl Checks {
    pub(super) fn take_report(&mut self, checked: Checked, state: &mut State) {
        let node = state.node.id();
        let before = &self.checked;
        match (before.is_outvoted, checked.is_outvoted) {
            (false, true) => tracing::error!(
                %node, index = %checked.check.last_recorded(),
                "this replica is outvoted, and answers nothing until its results agree with those of the majority; \
                 {GO_BACK}; {UNREPEATABLE}; otherwise see docs/upgrade-checks.md"
            ),
            (true, false) => tracing::info!(%node, "this replica is no longer outvoted"),
            (false, false) | (true, true) => {}
        }
        if let (None, Some([one, other])) = (before.check.split, checked.check.split) {
            tracing::warn!(%node, %one, %other, "two voters give other responses, and no majority agrees; {GO_BACK}; {UNREPEATABLE}");
        }
        for aspect in ASPECTS {
            let result = |it: &Checked| (it.check.asked[aspect], it.own[aspect], it.accepts);
            if result(before) != result(&checked) {
                self.measured_at[aspect] = state.now;
                self.told_in[aspect] = Term(0);
                self.ask_at = state.after(CHECK_EACH);
            }
        }
        if before.check.is_accepting && !checked.check.is_accepting {
            self.accepted_at = checked.check.index();
        }
        self.proposed.take_if(|index| *index <= checked.check.index());
        if checked.last_command < checked.check.index() {
            self.demand = Demand::Never;
        }
        state.is_outvoted = checked.is_outvoted;
        self.checked = checked;
        self.raise_demand(state);
        // Until the next run has decided, a shutdown must wait.
        self.has_plans = state.leads();
    }

    pub(super) fn state_hashed(&mut self, pause: Duration, state: &State) {
        self.pauses = [self.pauses[1], pause];
        let budget = state.check_budget.as_ref();
        let begins_at = budget.map_or(state.now, |it| it.reserve_pause(self.pause(), state.now));
        self.state_due_at = begins_at.saturating_add(self.pause().max(PAUSE_MIN));
    }

    /// Returns whether the duty must run.
    pub(super) fn applied(&mut self, last_command: LogIndex, state: &State) -> bool {
        std::mem::replace(&mut self.checked.last_command, last_command) != last_command
            && self.raise_demand(state)
    }

    pub(super) fn take_measurement(&mut self, from: NodeId, new: Measurement) {
        let mut answers = self.answers.get(&from).copied().unwrap_or_default();
        let known = &mut answers.measured[new.aspect];
        if known.is_none_or(|(index, _)| index <= new.index) {
            *known = Some((new.index, new.measured));
            self.answers.insert(from, answers);
        }
    }

    pub(super) fn take_acceptance(&mut self, from: NodeId, value: u32) {
        self.answers.insert(from, Answers { accepts: value.into(), ..Answers::default() });
    }

    pub(super) fn tell_again(&mut self) {
        self.told_in = Default::default();
    }

    /// The member may restart with another program.
    pub(super) fn disconnected(&mut self, peer: NodeId) {
        self.answers.remove(&peer);
    }
}

/// Results.
impl Checks {
    /// Returns the end of an accepted change, once the voters have compared their results after it.
    pub(super) fn finished_change(&self) -> LogIndex {
        let is_compared = self.checked.check.compared >= self.accepted_at;
        if is_compared { self.accepted_at } else { LogIndex::ZERO }
    }

    /// Returns whether this leader has a check under way, or will write one without a further command.
    pub(super) fn is_busy(&self) -> bool {
        let Checked { check, own, .. } = &self.checked;
        let is_hashing =
            check.asked[Aspect::State] > LogIndex::ZERO && own[Aspect::State].is_none();
        self.proposed.is_some() || self.has_plans || self.demand > Demand::Never || is_hashing
    }

    pub(super) fn outline(&self) -> Outline {
        let Checked { check, accepts, last_command, is_outvoted, .. } = &self.checked;
        Outline {
            compared: Some(check.compared).filter(|it| it < last_command),
            is_accepting: check.is_accepting || accepts.is_some(),
            has_dispute: *is_outvoted || check.split.is_some() || check.outvoted().next().is_some(),
        }
    }

    pub(super) fn publish_dispute(&self, status: &mut Status, state: &State) {
        let check = &self.checked.check;
        let own = status.id;
        let others = check.outvoted().filter(|id| *id != own);
        status.outvoted.extend(others.chain(state.is_outvoted.then_some(own)));
        status.outvoted.sort_unstable();
        status.outvoted.dedup();
        let is_on_other_side = |id: &NodeId| status.outvoted.contains(id) != state.is_outvoted;
        let members = state.other_members().into_iter().filter(|id| !state.is_witness(*id));
        let split = check.split.into_iter().flatten().filter(|id| *id != own);
        let index = status.diverged.map_or(check.index(), |it| it.index);
        let peer = members.filter(is_on_other_side).chain(split).next();
        status.diverged = peer.map(|peer| Divergence { peer, index });
    }
}

impl Checks {
    /// `may_write` tells whether this node leads, and may add a check to its log. If it `hurries`, it is about to stop.
    pub(super) fn run(
        &mut self,
        silent: &[NodeId],
        may_write: bool,
        hurries: bool,
        state: &mut State,
    ) -> Duration {
        self.has_plans = false;
        self.has_questions = false;
        if !state.leads() {
            self.answers = SmallMap::default();
            self.tell_leader(state);
        }
        if !may_write {
            return NEVER;
        }
        if std::mem::replace(&mut self.led_in, state.node.term()) != self.led_in {
            self.proposed = None;
            self.demand = Demand::Never;
            self.ask_at = state.after(CHECK_EACH);
            self.raise_demand(state);
        }
        if self.proposed.is_some() {
            return NEVER;
        }
        let tally = Tally::new(&self.checked, &self.answers, silent, state);
        let acceptance = self.plan_acceptance(&tally, state);
        let (mut next, due_at) = acceptance.unwrap_or_else(|| self.plan(&tally, hurries, state));
        let due_at = due_at.max(self.retry_at);
        let unanswered = tally.unanswered();
        if due_at > state.now {
            self.has_plans = due_at != NEVER && !self.checked.check.is_accepting;
            self.ask(unanswered, state);
            return due_at;
        }
        next.asked =
            next.asked.map(|at| if at == NEXT { state.node.last().index.next() } else { at });
        self.proposed = state.propose(Draft::check(&next)).ok().map(|id| id.index);
        if self.proposed.is_some() {
            return NEVER;
        }
        self.retry_at = state.after(PAUSE_MIN);
        self.ask(unanswered, state);
        self.retry_at
    }

    fn tell_leader(&mut self, state: &mut State) {
        let Some(leader) = state.node.leader() else { return };
        let Checked { check, own, accepts, .. } = &self.checked;
        for aspect in ASPECTS {
            let index = check.asked[aspect];
            let message = match (accepts.and_then(|it| it.try_into().ok()), own[aspect]) {
                (Some(value), _) if aspect == Aspect::Responses => PeerMessage::Accepts(value),
                (None, Some(measured)) if index > LogIndex::ZERO => {
                    PeerMessage::Checksum(Measurement { aspect, index, measured })
                }
                (Some(_) | None, _) => continue,
            };
            let term = state.node.term();
            if state.in_force.library >= LIBRARY_WITH_CHECKS
                && std::mem::replace(&mut self.told_in[aspect], term) != term
            {
                state.send(leader, message);
            }
        }
    }

    /// Asks these members again, because a message may be lost.
    fn ask(&mut self, unanswered: Vec<NodeId>, state: &mut State) {
        self.has_questions = !unanswered.is_empty();
        if self.has_questions && self.ask_at <= state.now {
            self.ask_at = state.after(CHECK_EACH);
            unanswered.into_iter().for_each(|id| state.send(id, PeerMessage::ChecksumQuestion));
        }
    }

    /// A sleeping group does not wake up for this, because a member may stay outvoted for long.
    pub(super) fn next_question_at(&self) -> Duration {
        if self.has_questions { self.ask_at } else { NEVER }
    }

    /// Returns whether the demand has risen.
    fn raise_demand(&mut self, state: &State) -> bool {
        let covered = self.proposed.unwrap_or(self.checked.check.index());
        let entries = self.checked.last_command.0.saturating_sub(covered.0);
        if entries == 0 || self.led_in != state.node.term() {
            return false;
        }
        let before = self.demand;
        let has_budget = || state.check_budget.as_ref().is_none_or(|it| it.grant_check(state.now));
        if entries >= state.options.divergence_check_entries {
            self.demand = Demand::Now;
        } else if before == Demand::Never && has_budget() {
            self.demand = Demand::Soon;
        }
        self.demand > before
    }

    /// The lower of the last two values counts, because a thread may have been interrupted.
    fn pause(&self) -> Duration {
        self.pauses[0].min(self.pauses[1])
    }

    /// Returns the check that begins or ends the rollout of an accepted change, and when it is due.
    fn plan_acceptance(&self, tally: &Tally<'_>, state: &State) -> Option<(Check, Duration)> {
        let last = &self.checked.check;
        let accepted = tally.last_acceptance();
        if accepted > last.accepted {
            let asked = [NEXT, LogIndex::ZERO];
            return Some((
                Check { asked, accepted, is_accepting: true, ..Check::default() },
                Duration::ZERO,
            ));
        }
        last.is_accepting.then(|| {
            let date = state.date.latest().unwrap_or_default();
            let expires_at = state.after(Acceptance::expiry_of(accepted).saturating_sub(date));
            let next = Check { asked: [NEXT; 2], accepted, begins_anew: true, ..Check::default() };
            (next, if tally.have_all_accepted() { Duration::ZERO } else { expires_at })
        })
    }

    /// Returns the next check, and when it is due.
    fn plan(&self, tally: &Tally<'_>, hurries: bool, state: &State) -> (Check, Duration) {
        let Checked { check: last, last_command, own, .. } = &self.checked;
        let wait_ends_at = self.measured_at.map(|at| at.saturating_add(WAIT_MAX));
        let [responses_at, state_at] = ASPECTS.map(|aspect| match own[aspect] {
            _ if tally.is_complete(aspect) => Duration::ZERO,
            Some(_) => wait_ends_at[aspect],
            None => NEVER,
        });
        let is_state_small = self.pause() <= CHECK_EACH;
        let mut next = tally.record(state_at <= state.now, is_state_small);
        next.begins_anew = tally.has(Aspect::Responses, Measured::Missed);
        let lacks_state =
            *last_command > last.asked[Aspect::State] || tally.has(Aspect::State, Measured::Missed);
        let hash_at = match (lacks_state, hurries) {
            (true, false) => self.state_due_at.max(state_at),
            (true, true) if is_state_small => state_at,
            (true, true) | (false, _) => NEVER,
        };
        next.asked[Aspect::Responses] = NEXT;
        if hash_at <= state.now {
            next.asked[Aspect::State] = NEXT;
        }
        let due_at = match self.demand {
            _ if next.begins_anew || tally.changes_verdict(&next) => Duration::ZERO,
            Demand::Soon if !hurries && last.index() > LogIndex::ZERO => {
                self.measured_at[Aspect::Responses].saturating_add(CHECK_EACH)
            }
            Demand::Soon | Demand::Now => Duration::ZERO,
            // A record would measure the new commands too, so a busy group could go on without a budget.
            Demand::Never if *last_command > last.index() => NEVER,
            Demand::Never if tally.covers_more(&next) => Duration::ZERO,
            Demand::Never if state_at > state.now => state_at,
            Demand::Never => hash_at,
        };
        // One check should record both aspects.
        let with_state =
            last.asks_for_state().then_some(state_at.min(wait_ends_at[Aspect::Responses]));
        (next, due_at.max(responses_at).max(with_state.unwrap_or_default()))
    }
}
