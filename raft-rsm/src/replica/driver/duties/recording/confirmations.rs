//! The checksums that a node records for its next replay, and the answers of the voters to them.

use raft_core::{Configuration, EntryId, LogIndex, NodeId};

use crate::replica::checksum::{ChecksumPoint, RESETS_MAX, is_reset};
use crate::replica::driver::duties::divergence::is_majority;
use crate::status::Divergence;
use crate::storage::baseline::Recorded;
use crate::witness;

/// The node keeps this many of its latest checksums, so that it can answer a voter that lags by some seconds.
const RECENT_MAX: usize = 16;

/// How often the node sends the checksum of a reset to a voter that does not answer. A voter that reaches the entry
/// later sends its own checksum, which counts as an answer. The latest checksum has no such limit, because in a quiet
/// log no later one would show a difference.
const QUESTIONS_MAX: u8 = 5;

struct Point {
    recorded: Recorded,
    /// The voters that have answered, and whether each has agreed.
    answers: Vec<(NodeId, bool)>,
    questions: u8,
}

impl Point {
    fn new(recorded: Recorded) -> Point {
        Point { recorded, answers: Vec::new(), questions: 0 }
    }

    fn index(&self) -> LogIndex {
        self.recorded.id.index
    }

    fn message(&self) -> ChecksumPoint {
        ChecksumPoint { index: self.index(), checksum: self.recorded.checksum }
    }

    /// Returns whether `voter` has agreed, or `None` if it has not answered.
    fn answer_of(&self, voter: NodeId) -> Option<bool> {
        self.answers.iter().find_map(|(id, agrees)| (*id == voter).then_some(*agrees))
    }

    fn agrees(&self, voter: NodeId) -> bool {
        self.answer_of(voter) == Some(true)
    }

    fn is_answered_by(&self, voters: &[NodeId]) -> bool {
        voters.iter().all(|id| self.answer_of(*id).is_some())
    }
}

/// The result of comparing this node's checksums with the latest answers of the other voters.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The latest index for which all of them have answered.
    pub(super) compared: LogIndex,
    /// The latest index at which all of them have agreed with this node.
    pub(super) agreed: Option<LogIndex>,
    /// A voter whose latest answer differs from this node's checksum.
    pub(super) differing: Option<Divergence>,
    /// The voters that differ from a majority which agrees with this node.
    pub(super) minority: Vec<NodeId>,
}

pub(super) struct Confirmations {
    id: NodeId,
    /// In the order of the log. The points after `reached` are those of an earlier run.
    points: Vec<Point>,
    reached: LogIndex,
    /// The first index at which this run has differed from the earlier one.
    pub(super) differs_at: Option<LogIndex>,
}

impl Confirmations {
    pub(super) fn new(id: NodeId, earlier: impl Iterator<Item = Recorded>) -> Confirmations {
        Confirmations {
            id,
            points: earlier.map(Point::new).collect(),
            reached: LogIndex::ZERO,
            differs_at: None,
        }
    }

    pub(super) fn recorded(&self) -> impl Iterator<Item = Recorded> {
        self.points.iter().map(|point| point.recorded)
    }

    pub(super) fn add(&mut self, id: EntryId, checksum: u32) {
        let new = Point::new(Recorded { id, checksum, is_confirmed: false });
        self.reached = self.reached.max(id.index);
        match self.points.binary_search_by_key(&id.index, Point::index) {
            Ok(at) if self.points[at].recorded.checksum == checksum => {}
            Ok(at) => {
                self.differs_at.get_or_insert(id.index);
                self.points[at] = new;
            }
            Err(at) => self.points.insert(at, new),
        }
        self.drop_old();
    }

    fn reached_count(&self) -> usize {
        self.points.partition_point(|point| point.index() <= self.reached)
    }

    /// Of the older points, only the resets and the last confirmed one cover entries that no later point covers.
    fn drop_old(&mut self) {
        let Some(at) = self.reached_count().checked_sub(RECENT_MAX) else { return };
        let recent = self.points[at].index();
        let confirmed = self.points.iter().rfind(|it| it.recorded.is_confirmed).map(Point::index);
        self.points.retain(|it| {
            it.index() >= recent || is_reset(it.index()) || Some(it.index()) == confirmed
        });
        if self.points.len() > RESETS_MAX + 2 * RECENT_MAX {
            self.points.remove(0);
        }
    }

    /// Returns the checksum that this run has had at `index`, if the node still knows it.
    pub(super) fn own_at(&self, index: LogIndex) -> Option<ChecksumPoint> {
        self.points[..self.reached_count()]
            .iter()
            .rfind(|it| it.index() == index)
            .map(Point::message)
    }

    /// `peer` is another voter.
    pub(super) fn hear(&mut self, peer: NodeId, told: ChecksumPoint, members: &Configuration) {
        let count = self.reached_count();
        let Some(point) = self.points[..count].iter_mut().rfind(|it| it.index() == told.index)
        else {
            return;
        };
        point.answers.retain(|(voter, _)| *voter != peer);
        point.answers.push((peer, told == point.message()));
        let voters = members.voters().iter().chain(members.outgoing());
        let mut full = voters.filter(|it| !witness::is_witness(it));
        point.recorded.is_confirmed |= full.all(|it| it.id == self.id || point.agrees(it.id));
    }

    /// Returns the questions for the latest point and for the resets. `voters` are the other voters.
    pub(super) fn take_questions(&mut self, voters: &[NodeId]) -> Vec<(NodeId, ChecksumPoint)> {
        let mut questions = Vec::new();
        let count = self.reached_count();
        for point in &mut self.points[..count] {
            let is_open_reset = is_reset(point.index()) && point.questions < QUESTIONS_MAX;
            if is_open_reset || point.index() == self.reached {
                point.questions += u8::from(is_open_reset);
                let silent = voters.iter().filter(|id| point.answer_of(**id).is_none());
                questions.extend(silent.map(|id| (*id, point.message())));
            }
        }
        questions
    }

    /// Drops the answers of the nodes whose state may have changed since they answered.
    pub(super) fn forget(&mut self, has_changed: impl Fn(NodeId) -> bool) {
        for point in &mut self.points {
            point.answers.retain(|(id, _)| !has_changed(*id));
        }
    }

    /// `voters` are the other voters.
    pub(super) fn outcome(&self, voters: &[NodeId], members: &Configuration) -> Outcome {
        let latest_first = || self.points[..self.reached_count()].iter().rev();
        let compared = latest_first().find(|point| point.is_answered_by(voters));
        let agreed = latest_first().find(|point| voters.iter().all(|id| point.agrees(*id)));
        let mut outcome = Outcome {
            compared: compared.map_or_default(Point::index),
            agreed: agreed.map(Point::index),
            ..Outcome::default()
        };
        let has_majority =
            |point: &Point| is_majority(members, |id| id == self.id || point.agrees(id));
        for peer in voters.iter().copied() {
            let answered = latest_first().filter(|point| point.answer_of(peer).is_some());
            // A point at which answers are still missing must not hide the result of an earlier one.
            let recent = answered.take_while(|point| point.index() >= outcome.compared);
            let mut differences = recent.take_while(|point| !point.agrees(peer));
            let divergence = |point: &Point| Divergence { peer, index: point.index() };
            outcome.differing = outcome.differing.or(differences.clone().next().map(divergence));
            outcome.minority.extend(differences.any(has_majority).then_some(peer));
        }
        outcome
    }
}
