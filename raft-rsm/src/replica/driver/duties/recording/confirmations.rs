//! The checksums that a node records for its next replay, and the answers of the voters to them.

use raft_core::{Configuration, EntryId, LogIndex, NodeId};

use crate::replica::checksum::{ChecksumPoint, RESETS_MAX, is_reset};
use crate::replica::driver::duties::divergence::is_majority;
use crate::storage::baseline::Recorded;

/// The node keeps this many of its latest checksums, so that it can answer a voter that lags by some seconds.
const RECENT_MAX: usize = 16;

/// How often the node sends a checksum to a voter that does not answer. A voter that reaches the entry later sends
/// its own checksum, which counts as an answer.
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

    fn agrees(&self, voter: NodeId) -> bool {
        self.answers.contains(&(voter, true))
    }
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

    /// Returns this node's checksum at the index of `told`, if it has one.
    pub(super) fn hear(
        &mut self,
        peer: NodeId,
        told: ChecksumPoint,
        members: &Configuration,
    ) -> Option<ChecksumPoint> {
        let count = self.reached_count();
        let point = self.points[..count].iter_mut().rfind(|it| it.index() == told.index)?;
        if members.is_voter(peer) {
            let agrees = told == point.message();
            point.answers.retain(|(voter, _)| *voter != peer && members.is_voter(*voter));
            point.answers.push((peer, agrees));
            point.recorded.is_confirmed |=
                agrees && is_majority(members, |id| id == self.id || point.agrees(id));
        }
        Some(point.message())
    }

    /// Returns the questions for the latest point and for the resets. `voters` are the other voters.
    pub(super) fn take_questions(&mut self, voters: &[NodeId]) -> Vec<(NodeId, ChecksumPoint)> {
        let mut questions = Vec::new();
        let count = self.reached_count();
        for point in &mut self.points[..count] {
            if point.questions < QUESTIONS_MAX
                && (point.index() == self.reached || is_reset(point.index()))
            {
                point.questions += 1;
                let silent =
                    voters.iter().filter(|id| point.answers.iter().all(|(voter, _)| voter != *id));
                questions.extend(silent.map(|id| (*id, point.message())));
            }
        }
        questions
    }

    /// Returns the latest index at which all of `voters` have agreed with this node.
    pub(super) fn agreed_by_all(&self, voters: &[NodeId]) -> Option<LogIndex> {
        let reached = &self.points[..self.reached_count()];
        reached.iter().rfind(|point| voters.iter().all(|id| point.agrees(*id))).map(Point::index)
    }
}
