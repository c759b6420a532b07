//! Turns the members' answers to the last check into the records of the next one.
//!
//! Invariants:
//!
//! - The leader records the majority's checksum even if its own differs. So a faulty leader wins only a tie.
//! - A record is undisputed only if all running voters have answered, and no voter is listed. Suppose that a rollout
//!   has given a wrong program to a majority. The last voter with the previous program then keeps the way back open.

use raft_core::{LogIndex, NodeId, Replication};

use crate::codec::check::{ASPECTS, Aspect, Check, Measured, Point, Record, Standing};
use crate::maps::SmallMap;
use crate::replica::applier::Checked;
use crate::replica::driver::state::State;

/// The latest messages of a member.
#[derive(Copy, Clone, Default)]
pub(super) struct Answers {
    pub(super) measured: [Option<(LogIndex, Measured)>; 2],
    /// The value of [`crate::Options::accept_change`], or 0.
    pub(super) accepts: u64,
}

/// A member that is no witness.
struct Participant {
    id: NodeId,
    is_voter: bool,
    is_silent: bool,
    /// The results that the last check has asked for.
    measured: [Option<Measured>; 2],
    accepts: u64,
}

pub(super) struct Tally<'a> {
    own: &'a Checked,
    last: &'a Check,
    /// The leader comes first, unless it has left the members.
    members: Vec<Participant>,
    state: &'a State,
}

impl<'a> Tally<'a> {
    pub(super) fn new(
        own: &'a Checked,
        answers: &SmallMap<NodeId, Answers>,
        silent: &[NodeId],
        state: &'a State,
    ) -> Tally<'a> {
        let last = &own.check;
        let leader = state.node.id();
        let participant = |id| {
            let answers = answers.get(&id).copied().unwrap_or_default();
            let measured =
                ASPECTS.map(|aspect| match (last.asked[aspect], answers.measured[aspect]) {
                    (LogIndex::ZERO, _) => Some(Measured::Withheld),
                    _ if id == leader => own.own[aspect],
                    (asked, heard) => heard.filter(|(index, _)| *index == asked).map(|(_, it)| it),
                });
            let accepts = if id == leader { own.accepts.unwrap_or(0) } else { answers.accepts };
            let is_voter = state.node.configuration().is_voter(id);
            Participant { id, is_voter, is_silent: silent.contains(&id), measured, accepts }
        };
        let ids = [leader].into_iter().chain(state.other_members());
        let members = ids.filter(|id| state.is_member(*id) && !state.is_witness(*id));
        Tally { own, last, members: members.map(participant).collect(), state }
    }

    fn voters(&self) -> impl Iterator<Item = &Participant> {
        self.members.iter().filter(|it| it.is_voter)
    }

    fn is_listed(&self, id: NodeId) -> bool {
        self.last.outvoted().any(|listed| listed == id)
    }

    /// Returns whether all running voters have answered.
    pub(super) fn is_complete(&self, aspect: Aspect) -> bool {
        self.voters().all(|it| it.is_silent || it.measured[aspect].is_some())
    }

    pub(super) fn has(&self, aspect: Aspect, measured: Measured) -> bool {
        self.members.iter().any(|it| it.measured[aspect] == Some(measured))
    }

    /// Returns the running followers that should send their results again. An outvoted one may have restarted.
    pub(super) fn unanswered(&self) -> Vec<NodeId> {
        let is_awaited = |it: &Participant| match self.last.is_accepting {
            true => it.accepts < self.last.accepted,
            false => it.measured.contains(&None) || self.is_listed(it.id),
        };
        let followers = self.members.iter().filter(|it| it.id != self.state.node.id());
        followers.filter(|it| !it.is_silent && is_awaited(it)).map(|it| it.id).collect()
    }

    pub(super) fn last_acceptance(&self) -> u64 {
        self.members.iter().map(|it| it.accepts).fold(self.last.accepted, u64::max)
    }

    pub(super) fn have_all_accepted(&self) -> bool {
        let mut awaited = self.members.iter().filter(|it| it.is_voter || !it.is_silent);
        awaited.all(|it| it.accepts == self.last.accepted)
    }

    /// Returns the last check with new records. The states count only if they are ready. [`Check::compared`] does not
    /// wait for a large state, because its next hash may be minutes away.
    pub(super) fn record(&self, states_are_ready: bool, is_state_small: bool) -> Check {
        let mut next = self.last.clone();
        let mut undisputed = [None; 2];
        for aspect in ASPECTS {
            let record = &mut next.records[aspect];
            let is_off = |it: &Participant| it.measured[aspect] == Some(Measured::Off);
            record.outvoted.retain(|id| self.members.iter().any(|it| it.id == *id && !is_off(it)));
            if aspect == Aspect::State && !states_are_ready {
                continue;
            }
            let majority = self.majority(aspect);
            let split = self.split(aspect).filter(|_| majority.is_none());
            // Without a majority, only states count: responses with a clock do no harm to the data.
            let chosen = match aspect {
                Aspect::Responses => {
                    next.split = split.or(self.last_split().filter(|_| majority.is_none()));
                    majority
                }
                Aspect::State => majority.or_else(|| split.and(self.first_unlisted(aspect))),
            };
            if let Some(checksum) = chosen.or_else(|| self.last_copy(aspect)) {
                self.enter(record, aspect, checksum);
                undisputed[aspect] =
                    record.latest.filter(|_| majority.is_some() && self.is_complete(aspect));
            }
        }
        let members = self.state.node.configuration();
        if next.split.is_none() && !next.outvoted().any(|id| members.is_voter(id)) {
            for (record, point) in next.records.iter_mut().zip(undisputed) {
                record.undisputed = point.or(record.undisputed);
            }
        }
        let awaited = if is_state_small { &ASPECTS[..] } else { &[Aspect::Responses] };
        if awaited.iter().all(|aspect| self.voters().all(|it| it.measured[*aspect].is_some())) {
            let asked = awaited.iter().map(|aspect| self.last.asked[*aspect]).min();
            next.compared = next.compared.max(asked.unwrap_or_default());
        }
        next
    }

    fn checksums(&self, aspect: Aspect) -> impl Iterator<Item = (NodeId, u32)> {
        self.voters().filter_map(move |it| Some((it.id, it.measured[aspect]?.checksum()?)))
    }

    /// Returns two voters whose checksums differ.
    fn split(&self, aspect: Aspect) -> Option<[NodeId; 2]> {
        let (one, checksum) = self.checksums(aspect).next()?;
        self.checksums(aspect).find(|(_, it)| *it != checksum).map(|(other, _)| [one, other])
    }

    /// A dispute ends when one side leaves.
    fn last_split(&self) -> Option<[NodeId; 2]> {
        self.last.split.filter(|ids| ids.iter().all(|id| self.state.is_member(*id)))
    }

    fn first_unlisted(&self, aspect: Aspect) -> Option<u32> {
        self.checksums(aspect).find(|(id, _)| !self.is_listed(*id)).map(|(_, checksum)| checksum)
    }

    /// Returns the checksum of an outvoted leader, if the only other full voter has dropped its state, and waits for a
    /// snapshot. That voter may have won a tie with damaged data. An unlisted learner may have the winning state.
    fn last_copy(&self, aspect: Aspect) -> Option<u32> {
        let is_outvoted = self.own.standing[aspect] != Standing::Agrees;
        let (leader, checksum) = self.checksums(aspect).next().filter(|_| is_outvoted)?;
        let other = self.voters().find(|it| it.id != leader && self.voters().count() == 2)?;
        let peer = self.state.node.status().peers.into_iter().find(|it| it.id == other.id)?;
        let is_empty = peer.replication == Replication::Snapshot && peer.next == LogIndex(1);
        let has_no_rival = self.members.iter().all(|it| it.is_voter || self.is_listed(it.id));
        (is_empty && has_no_rival).then_some(checksum)
    }

    /// A witness has no results. It stands in for a full voter that is down, but it decides no dispute.
    fn majority(&self, aspect: Aspect) -> Option<u32> {
        let has_opponent =
            |id| self.is_listed(id) && self.voters().any(|it| !self.is_listed(it.id));
        let is_peaceful = self.is_complete(aspect)
            && self.split(aspect).or(self.last_split()).is_none()
            && !self.checksums(aspect).any(|(id, _)| has_opponent(id));
        self.checksums(aspect).map(|(_, checksum)| checksum).find(|checksum| {
            self.state.is_majority(|id| match self.state.is_witness(id) {
                true => is_peaceful,
                false => self.checksums(aspect).any(|it| it == (id, *checksum)),
            })
        })
    }

    fn enter(&self, record: &mut Record, aspect: Aspect, checksum: u32) {
        record.latest = Some(Point { index: self.last.asked[aspect], checksum });
        let differs = |it: &&Participant| match it.measured[aspect].and_then(Measured::checksum) {
            Some(own) => own != checksum,
            // A record does not wait for learners. A refuted voter is left out, as it would dispute all later records.
            None if !it.is_voter && it.measured[aspect] == Some(Measured::Refuted) => true,
            None => record.outvoted.contains(&it.id),
        };
        record.outvoted = self.members.iter().filter(differs).map(|it| it.id).collect();
        record.outvoted.sort_unstable();
    }

    /// Returns whether `next` outvotes a node, or lets one return.
    pub(super) fn changes_verdict(&self, next: &Check) -> bool {
        let changes = |aspect: Aspect| {
            let [last, next] = [self.last, next].map(|it| &it.records[aspect]);
            // After a rollback, the same nodes are a majority with other results.
            let own = self.own.own[aspect].and_then(Measured::checksum);
            let returns = self.own.standing[aspect] != Standing::Agrees
                && next.latest != last.latest
                && next.latest.map(|it| it.checksum) == own;
            returns || next.outvoted != last.outvoted
        };
        next.split.is_some() != self.last.split.is_some() || ASPECTS.into_iter().any(changes)
    }

    /// Returns whether `next` covers a command or a state that the last check does not.
    pub(super) fn covers_more(&self, next: &Check) -> bool {
        let index = |point: Option<Point>| point.map_or_default(|it| it.index);
        let responses = |check: &Check| {
            let Record { latest, undisputed, .. } = check.records[Aspect::Responses];
            [index(latest), index(undisputed), check.compared]
        };
        let mut pairs = responses(self.last).into_iter().zip(responses(next));
        pairs.any(|(last, next)| last < next.min(self.own.last_command))
            || next.records[Aspect::State] != self.last.records[Aspect::State]
    }
}
