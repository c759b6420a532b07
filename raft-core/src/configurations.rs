//! All configurations in the log. The node needs the earlier ones too: when the entry that contains the
//! latest configuration is removed from the log, the previous configuration is in force again (§6).

use alloc::vec::Vec;

use crate::{Configuration, Entries, Incarnation, LogIndex, Member, NodeId, Payload, SnapshotMeta};

/// The configuration in force where the log starts, and each later one with the index of its entry.
///
/// A node uses the latest configuration in its log, whether it is committed or not (§6).
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Configurations {
    /// The id and the incarnation of this node. An incarnation identifies one data directory: a
    /// node that has lost its disk starts with a new one.
    own: (NodeId, Incarnation),
    start: Configuration,
    /// The configurations in the log after its start, each with the index of its entry, in
    /// ascending order.
    entries: Vec<(LogIndex, Configuration)>,
    /// Cached results of `is_known`, `is_settled` and `has_vote`. They are cached because the node needs them
    /// for each message and each call of `Node::drain`. The method `changed` updates them.
    known: bool,
    settled: bool,
    votes: bool,
}

impl Configurations {
    pub(crate) fn new(
        own: (NodeId, Incarnation),
        start: Configuration,
        entries: Vec<(LogIndex, Configuration)>,
    ) -> Configurations {
        let mut configurations =
            Configurations { own, start, entries, known: false, settled: false, votes: false };
        configurations.changed();
        configurations
    }

    fn changed(&mut self) {
        let (id, incarnation) = self.own;
        let named = self.start.member(id).and_then(|member| member.incarnation);
        self.known = named == Some(incarnation);
        let latest = self.latest();
        self.settled = !latest.is_joint()
            && latest.names_all_incarnations()
            && latest.without_learning_voters().is_none();
        self.votes = self.has_vote_in(self.latest());
    }

    /// Writes this node's incarnation into the configuration at the start of the log, if that
    /// configuration names none for this node. The caller must make sure that the node was given
    /// this configuration when it was set up. A configuration that came from another node may refer
    /// to a former incarnation of this node, which has lost its disk.
    pub(crate) fn take_first(&mut self) {
        self.start = self.with_own(&self.start);
        self.changed();
    }

    /// Whether `member` is this node with its current incarnation. `member` must come from one of
    /// these configurations.
    pub(crate) fn is_own(&self, member: &Member) -> bool {
        let (id, incarnation) = self.own;
        member.is(id, incarnation) && (member.incarnation.is_some() || self.is_known())
    }

    /// Whether the configuration at the start of the log names this node's current incarnation. If so, a
    /// later configuration that lists this node's id without an incarnation also refers to this node.
    pub(crate) fn is_known(&self) -> bool {
        self.known
    }

    /// Whether the latest configuration needs no follow-up. A leader must append another configuration if the
    /// latest one is joint, lacks the incarnation of a member, or has a learner that is to replace a voter
    /// with the same id.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled
    }

    /// Whether this node is a voter in the latest configuration.
    pub(crate) fn has_vote(&self) -> bool {
        self.votes
    }

    /// Whether this node is a voter in `configuration`. `configuration` must come from this node's
    /// log. In any other configuration, a voter with this node's id but without an incarnation may
    /// be an earlier incarnation of this node.
    pub(crate) fn has_vote_in(&self, configuration: &Configuration) -> bool {
        let mut voters = configuration.voters().iter().chain(configuration.outgoing());
        voters.any(|voter| self.is_own(voter))
    }

    fn with_own(&self, configuration: &Configuration) -> Configuration {
        let (own, incarnation) = self.own;
        configuration.with_incarnations(|id| (id == own).then_some(incarnation))
    }

    pub(crate) fn latest(&self) -> &Configuration {
        self.entries.last().map_or(&self.start, |(_, configuration)| configuration)
    }

    /// Returns the index of the latest configuration entry in the log. If there is none, returns
    /// [`LogIndex::ZERO`]: the configuration at the start of the log is then in force, and it is
    /// always committed.
    pub(crate) fn latest_index(&self) -> LogIndex {
        self.entries.last().map_or(LogIndex::ZERO, |(index, _)| *index)
    }

    /// Returns the configuration in force at `index`: the latest one whose entry is not after
    /// `index`.
    pub(crate) fn at(&self, index: LogIndex) -> &Configuration {
        let after = self.entries.partition_point(|(at, _)| *at <= index);
        after.checked_sub(1).map_or(&self.start, |last| &self.entries[last].1)
    }

    /// Replaces all configurations by the one in a received snapshot. First fills in that configuration's
    /// missing parts: see [`Configurations::complete`].
    pub(crate) fn replace(&mut self, snapshot: &mut SnapshotMeta) {
        self.complete(snapshot);
        self.start = snapshot.configuration.clone();
        self.entries.clear();
        self.changed();
    }

    /// Fills in what the configuration of a received snapshot may lack: the whole list of members, or the
    /// incarnation of this node.
    ///
    /// A configuration without voters comes from a node that did not know the members yet. The
    /// snapshot is then older than the first change of membership, so the configuration at the
    /// start of this node's log is still in force. If this node knows that it is a member, it fills
    /// in its own incarnation, which the sender might not have known.
    fn complete(&self, snapshot: &mut SnapshotMeta) {
        if snapshot.configuration.voters().is_empty() {
            snapshot.configuration = self.start.clone();
        } else if self.is_known() {
            snapshot.configuration = self.with_own(&snapshot.configuration);
        }
    }

    /// Whether `snapshot` names the members that are in force at its last entry, which must be in the log.
    pub(crate) fn agree_with_snapshot(&self, snapshot: &SnapshotMeta) -> bool {
        let index = snapshot.last.index;
        let pair = [self.at(index), &snapshot.configuration];
        // A node that has joined knows no members before the first configuration entry.
        let may_be_unknown = self.entries.first().is_none_or(|(first, _)| *first > index);
        if may_be_unknown && pair.iter().any(|it| it.voters().is_empty()) {
            return true;
        }
        // A compaction may have added this node's incarnation since the driver got the configuration.
        let [own, named] = pair;
        have_same_members(own, named) || have_same_members(own, &self.with_own(named))
    }

    /// Whether `entries`, which have no gap, contain exactly the configurations that are recorded for their
    /// indexes. Nothing is recorded up to `start`, the last compacted entry.
    pub(crate) fn agree_with(&self, entries: &Entries, start: LogIndex) -> bool {
        let Some((first, last)) = entries.first().zip(entries.last()) else { return true };
        let range = first.id.index..=last.id.index;
        let mut recorded = self.entries.iter().filter(|(index, _)| range.contains(index));
        let mut kept = entries.iter().filter(|entry| entry.id.index > start);
        let all_are_recorded = entries.is_plain()
            || kept.all(|entry| match &entry.payload {
                Payload::Configuration(found) => recorded.next().is_some_and(|(index, own)| {
                    *index == entry.id.index && have_same_members(own, found)
                }),
                Payload::Empty | Payload::Command(_) => true,
            });
        all_are_recorded && recorded.next().is_none()
    }

    /// Returns the configuration in force at `index`, and all later ones.
    pub(crate) fn since(&self, index: LogIndex) -> impl Iterator<Item = &Configuration> {
        let later = self.entries.iter().filter(move |(at, _)| *at > index);
        core::iter::once(self.at(index)).chain(later.map(|(_, configuration)| configuration))
    }

    pub(crate) fn push(&mut self, index: LogIndex, configuration: Configuration) {
        debug_assert!(index > self.latest_index(), "the log grows at its end");
        self.entries.push((index, configuration));
        self.changed();
    }

    /// Removes the configurations at `first` and after it, because their entries were removed from
    /// the log.
    pub(crate) fn truncate(&mut self, first: LogIndex) {
        let kept = self.entries.partition_point(|(at, _)| *at < first);
        if kept < self.entries.len() {
            self.entries.truncate(kept);
            self.changed();
        }
    }

    /// Removes the configurations up to `index`, because the log now starts after that index. The
    /// last one of them becomes the configuration at the start of the log.
    pub(crate) fn compact(&mut self, index: LogIndex) {
        let gone = self.entries.partition_point(|(at, _)| *at <= index);
        let last = self.entries.drain(..gone).next_back();
        if let Some((_, configuration)) = last {
            self.start = match self.is_known() {
                true => self.with_own(&configuration),
                false => configuration,
            };
            self.changed();
        }
    }
}

/// Whether both configurations give the same nodes the same roles. An unknown incarnation matches any other,
/// because each node adds its own incarnation to its copy.
fn have_same_members(a: &Configuration, b: &Configuration) -> bool {
    let is_same = |(a, b): (&Member, &Member)| {
        a.id == b.id && a.incarnation.zip(b.incarnation).is_none_or(|(a, b)| a == b)
    };
    let are_same = |a: &[Member], b: &[Member]| a.len() == b.len() && a.iter().zip(b).all(is_same);
    are_same(a.voters(), b.voters())
        && are_same(a.outgoing(), b.outgoing())
        && are_same(a.learners(), b.learners())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    fn of(count: u64) -> Configuration {
        Configuration::new((1..=count).map(NodeId), [])
    }

    #[test]
    fn configuration_at_index_survives_truncate_and_compact() {
        let own = (NodeId(1), Incarnation(0));
        let mut all = Configurations::new(own, of(1), alloc::vec![(LogIndex(3), of(2))]);
        all.push(LogIndex(7), of(3));
        let at = |all: &Configurations, index| all.at(LogIndex(index)).voters().len();
        assert_eq!([0, 2, 3, 6, 7, 99].map(|index| at(&all, index)), [1, 1, 2, 2, 3, 3]);
        all.truncate(LogIndex(8));
        assert_eq!(all.latest(), &of(3));
        all.truncate(LogIndex(7));
        assert_eq!((all.latest(), all.latest_index()), (&of(2), LogIndex(3)));
        all.compact(LogIndex(2));
        assert_eq!(at(&all, 2), 1);
        all.compact(LogIndex(3));
        assert_eq!((at(&all, 3), all.latest_index()), (2, LogIndex::ZERO));
    }

    #[test]
    fn only_first_configuration_adopts_own_incarnation() {
        let unnamed =
            || Configuration::of_members([1, 2].map(|id| Member::new(NodeId(id), "")), [], []);
        let own = (NodeId(1), Incarnation(7));
        let means = |all: &Configurations| all.latest().voters().iter().any(|v| all.is_own(v));
        let mut received = Configurations::new(own, unnamed(), Vec::new());
        assert!(!means(&received));
        received.push(LogIndex(1), unnamed());
        assert!(!means(&received));
        let mut first = Configurations::new(own, unnamed(), Vec::new());
        first.take_first();
        assert!(means(&first));
        // The next configuration contains the node without an incarnation. The node stays a member:
        // only a configuration that names another incarnation would end its membership.
        first.push(LogIndex(1), unnamed());
        assert!(means(&first));
        first.compact(LogIndex(1));
        assert!(means(&first));
        let mut snapshot = SnapshotMeta::new(crate::EntryId::ZERO, unnamed());
        first.complete(&mut snapshot);
        assert_eq!(snapshot.configuration.voters()[0].incarnation, Some(Incarnation(7)));
        first.push(LogIndex(2), of(2));
        assert!(!means(&first));
    }
}
