use super::*;
use crate::replica::checksum::ANEW_EACH_ENTRIES;

fn mark(index: u64, checksum: u32) -> ChecksumPoint {
    ChecksumPoint { index: LogIndex(index), checksum }
}

fn voters(count: u64) -> Configuration {
    Configuration::new((1..=count).map(NodeId), [])
}

/// Node 1, which compares the checksums of its state with those of the other members of `configuration`.
struct One {
    comparison: Comparison,
    configuration: Configuration,
}

impl One {
    fn of(configuration: Configuration) -> One {
        One { comparison: Comparison::new(NodeId(1)), configuration }
    }

    fn reaches(&mut self, index: u64, checksum: u32) -> Vec<Finding> {
        self.comparison.reached(mark(index, checksum), &self.configuration)
    }

    fn hears(&mut self, peer: u64, index: u64, checksum: u32) -> Vec<Finding> {
        self.hears_and_answers(peer, index, checksum).0
    }

    fn hears_and_answers(
        &mut self,
        peer: u64,
        index: u64,
        checksum: u32,
    ) -> (Vec<Finding>, Option<ChecksumPoint>) {
        let told = mark(index, checksum);
        let Heard { findings, answer } =
            self.comparison.hear(NodeId(peer), told, &self.configuration);
        (findings, answer)
    }

    fn found(&self) -> Option<(u64, u64)> {
        self.comparison.found().map(|found| (found.peer.0, found.index.0))
    }

    fn kept(&self) -> usize {
        let heard: usize = self.comparison.heard.values().map(BTreeMap::len).sum();
        self.comparison.own.len() + heard
    }
}

fn differs(peer: u64, index: u64) -> Finding {
    Finding::Differs { peer: NodeId(peer), index: LogIndex(index) }
}

fn split(index: u64) -> Finding {
    Finding::Split { index: LogIndex(index) }
}

fn outvoted(index: u64, agreed: Option<u64>, own: u32, majority: u32) -> Finding {
    Finding::Outvoted { index: LogIndex(index), agreed: agreed.map(LogIndex), own, majority }
}

#[test]
fn equal_replicas_find_no_divergence() {
    let mut one = One::of(voters(3));
    for n in 1..100 {
        assert_eq!(one.hears(2, n * 10, 7), []);
        assert_eq!(one.reaches(n * 10, 7), []);
        assert_eq!(one.hears_and_answers(3, n * 10, 7), (vec![], None));
    }
    assert_eq!(one.found(), None);
}

#[test]
fn outvoted_replica_reports_the_last_agreement() {
    let mut one = One::of(voters(3));
    one.reaches(10, 1);
    one.hears(2, 10, 1);
    assert_eq!(one.reaches(20, 2), []);
    assert_eq!(one.hears(2, 20, 9), [differs(2, 20)]);
    assert_eq!(one.hears(3, 20, 9), [outvoted(20, Some(10), 2, 9)]);
}

#[test]
fn replica_that_never_agreed_reports_no_agreement() {
    let mut one = One::of(voters(3));
    one.hears(2, 20, 9);
    one.hears(3, 20, 9);
    assert_eq!(one.reaches(20, 2), [outvoted(20, None, 2, 9)]);
}

#[test]
fn majority_reports_a_diverged_member_once() {
    let mut one = One::of(voters(3));
    one.reaches(10, 1);
    assert_eq!(one.hears(2, 10, 1), []);
    assert_eq!(one.hears(3, 10, 5), [differs(3, 10)]);
    assert_eq!(one.found(), Some((3, 10)));
    // Member 3 still differs at the next index. This is no news, so it is not reported again.
    one.reaches(20, 2);
    one.hears(2, 20, 2);
    assert_eq!(one.hears(3, 20, 6), []);
    assert_eq!(one.found(), Some((3, 10)));
    // Member 3 has restarted with an empty disk, and its new state agrees.
    one.reaches(30, 3);
    assert_eq!(one.hears(3, 30, 3), []);
    assert_eq!(one.found(), None);
}

#[test]
fn agreement_after_a_new_checksum_ends_no_divergence() {
    let mut two = One::of(voters(2));
    two.reaches(ANEW_EACH_ENTRIES, 1);
    two.hears(2, ANEW_EACH_ENTRIES, 9);
    two.reaches(ANEW_EACH_ENTRIES + 10, 5);
    two.hears(2, ANEW_EACH_ENTRIES + 10, 5);
    assert_eq!(two.found(), Some((2, ANEW_EACH_ENTRIES)));
}

#[test]
fn majority_is_counted_among_all_voters() {
    let mut one = One::of(voters(5));
    one.reaches(10, 1);
    assert_eq!(one.hears(2, 10, 9), [differs(2, 10)]);
    assert_eq!(one.hears(3, 10, 9), [differs(3, 10)]);
    assert_eq!(one.hears(4, 10, 9), [outvoted(10, None, 1, 9)]);
}

#[test]
fn split_is_reported_once_when_all_voters_have_sent_marks() {
    let mut two = One::of(voters(2));
    two.reaches(10, 1);
    assert_eq!(two.hears(2, 10, 9), [differs(2, 10), split(10)]);
    two.reaches(20, 2);
    assert_eq!(two.hears(2, 20, 8), [], "it is said once");
    assert_eq!(two.found(), Some((2, 10)));

    let mut four = One::of(voters(4));
    four.reaches(10, 1);
    assert_eq!(four.hears(2, 10, 1), []);
    assert_eq!(four.hears(3, 10, 9), [differs(3, 10)]);
    assert_eq!(four.hears(4, 10, 9), [differs(4, 10), split(10)]);

    let mut three = One::of(voters(3));
    three.reaches(10, 1);
    assert_eq!(three.hears(2, 10, 2), [differs(2, 10)]);
    assert_eq!(three.hears(3, 10, 3), [differs(3, 10), split(10)]);
}

#[test]
fn learner_is_compared_but_has_no_vote() {
    let with_learners = Configuration::new([2, 3, 4].map(NodeId), [1, 5].map(NodeId));
    let mut learner = One::of(with_learners);
    learner.reaches(10, 1);
    assert_eq!(learner.hears(5, 10, 1), []);
    assert_eq!(learner.hears(2, 10, 9), [differs(2, 10)]);
    assert_eq!(learner.hears(3, 10, 9), [outvoted(10, None, 1, 9)]);

    let mut voter = One::of(Configuration::new([1, 2, 3].map(NodeId), [4, 5].map(NodeId)));
    voter.reaches(10, 1);
    voter.hears(4, 10, 9);
    voter.hears(5, 10, 9);
    assert_eq!(voter.hears(3, 10, 1), []);
    assert_eq!(voter.found(), Some((4, 10)));
}

#[test]
fn a_joint_configuration_needs_a_majority_of_each_set() {
    let joint = Configuration::joint([1, 2, 3].map(NodeId), [3, 4, 5].map(NodeId), []);
    let mut one = One::of(joint);
    one.reaches(10, 1);
    one.hears(2, 10, 9);
    assert_eq!(one.hears(3, 10, 9), [differs(3, 10)]);
    assert_eq!(one.hears(4, 10, 9), [outvoted(10, None, 1, 9)]);
}

#[test]
fn removed_replica_compares_nothing() {
    let mut one = One::of(Configuration::new([2, 3, 4].map(NodeId), []));
    one.reaches(10, 1);
    one.hears(2, 10, 9);
    assert_eq!(one.hears(3, 10, 9), []);
}

#[test]
fn marks_from_members_ahead_are_compared_later() {
    let mut one = One::of(voters(3));
    // Member 2 is far ahead, and sends more checksums than this node keeps. This node keeps those
    // with the lowest indexes, because it reaches these indexes first.
    for n in 1..=100 {
        assert_eq!(one.hears_and_answers(2, n * 10, 9), (vec![], None));
    }
    assert_eq!(one.reaches(10, 9), []);
    assert_eq!(one.reaches(20, 2), [differs(2, 20)]);
}

#[test]
fn marks_at_different_indexes_are_not_compared() {
    let mut one = One::of(voters(2));
    one.hears(2, 15, 9);
    one.reaches(20, 1);
    one.hears(2, 25, 8);
    assert_eq!(one.hears(2, 15, 9), []);
    assert_eq!(one.reaches(40, 2), []);
    assert_eq!((one.found(), one.kept()), (None, 2));
}

#[test]
fn late_and_repeated_marks_change_nothing() {
    let mut one = One::of(voters(2));
    for n in 1..=20 {
        one.reaches(n * 10, 1);
    }
    // This node no longer keeps its own checksum of index 10.
    assert_eq!(one.hears_and_answers(2, 10, 9), (vec![], None));
    // This node still keeps its own checksum of index 150. The node compares it with member 2's checksum on
    // the first delivery, but not when member 2 repeats that checksum.
    let news = (vec![differs(2, 150), split(150)], Some(mark(150, 1)));
    assert_eq!(one.hears_and_answers(2, 150, 9), news);
    assert_eq!(one.hears_and_answers(2, 150, 9), (vec![], None));
    assert_eq!(one.found(), Some((2, 150)));
}

/// Two nodes with different states exchange checksums. One packet from node 1 must be enough for
/// both nodes to notice the divergence, but they must not answer each other for ever.
#[test]
fn one_delivered_packet_reveals_divergence_to_both() {
    let mut pair = [1, 2].map(|id| Comparison::new(NodeId(id)));
    let configuration = voters(2);
    for (comparison, checksum) in pair.iter_mut().zip(1..) {
        for n in 1..=20 {
            comparison.reached(mark(n * 10, checksum), &configuration);
        }
    }
    let [one, two] = &mut pair;
    let answer = two.hear(NodeId(1), mark(200, 1), &configuration).answer;
    let again = one.hear(NodeId(2), answer.expect("it differs"), &configuration).answer;
    let end = two.hear(NodeId(1), again.expect("news to this one"), &configuration).answer;
    assert_eq!(end, None);
    assert!(one.found().is_some() && two.found().is_some());
}

#[test]
fn restored_replica_forgets_its_earlier_marks() {
    let mut one = One::of(voters(3));
    one.reaches(10, 1);
    assert_eq!(one.hears(2, 10, 9), [differs(2, 10)]);
    one.hears(2, 50, 9);
    one.comparison.restored(LogIndex(30));
    assert_eq!(one.found(), None);
    // These checksums arrive late. Their indexes are within the restored snapshot, for which this
    // node has no checksums to compare.
    for index in [10, 20, 30] {
        assert_eq!(one.hears_and_answers(3, index, 9), (vec![], None));
    }
    assert_eq!(one.kept(), 1);
    assert_eq!(one.reaches(50, 9), []);
}

#[test]
fn comparison_forgets_removed_members() {
    let mut one = One::of(voters(3));
    one.reaches(10, 1);
    one.hears(2, 10, 1);
    one.hears(3, 10, 9);
    one.configuration = voters(2);
    one.reaches(20, 1);
    assert_eq!((one.found(), one.kept()), (None, 3));
}

#[test]
fn comparison_bounds_its_memory() {
    let mut one = One::of(voters(3));
    for n in 1..=1000u64 {
        one.reaches(n, 1);
        for far in 0..20 {
            one.hears(2, n.saturating_sub(10) + far, 1);
            one.hears(3, u64::MAX - far, 1);
        }
        assert!(one.kept() <= 5 * POINTS_MAX, "{}", one.kept());
    }
    // Checksums at indexes that this node never reaches do not displace checksums that it can
    // compare.
    one.hears(3, 1001, 9);
    assert_eq!(one.reaches(1001, 1), [differs(3, 1001)]);
}

impl One {
    /// Nodes 1 to 3 have outvoted nodes 4 and 5 at index 10.
    fn with_two_outvoted() -> One {
        let mut one = One::of(voters(5));
        one.reaches(10, 7);
        for (peer, checksum) in [(4, 8), (5, 8), (2, 7), (3, 7)] {
            assert_eq!(one.outvoted(), [0; 0]);
            one.hears(peer, 10, checksum);
        }
        assert_eq!(one.outvoted(), [4, 5]);
        one
    }

    fn outvoted(&self) -> Vec<u64> {
        self.comparison.outvoted().map(|(peer, _)| peer.0).collect()
    }
}

#[test]
fn outvoted_members_do_not_count_for_a_majority() {
    let mut one = One::with_two_outvoted();
    for peer in 3..=5 {
        one.hears(peer, 20, 8);
    }
    assert_eq!(one.reaches(20, 7), [Finding::Differs { peer: NodeId(3), index: LogIndex(20) }]);
}

#[test]
fn outvoted_member_returns_only_by_a_covering_checksum() {
    let mut one = One::with_two_outvoted();
    for count in 0..100 {
        one.reaches(ANEW_EACH_ENTRIES + count, 1);
    }
    one.hears(4, ANEW_EACH_ENTRIES + 99, 1);
    assert_eq!(one.outvoted(), [4, 5]);
    one.hears(4, ANEW_EACH_ENTRIES, 1);
    assert_eq!(one.outvoted(), [5]);
    one.hears(5, 10, 7);
    assert_eq!((one.outvoted(), one.found()), (vec![], None));
}

#[test]
fn removed_member_is_no_longer_outvoted() {
    let mut one = One::with_two_outvoted();
    one.comparison.follow(&voters(4));
    assert_eq!(one.outvoted(), [4]);
}
