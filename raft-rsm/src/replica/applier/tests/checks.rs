//! Tests how the applier handles checks. The system tests `changed_programs` cover whole clusters.

use super::*;
use crate::codec::check::{Aspect, Check, Point};
use crate::replica::program_check::Expected;
use crate::subscription::Position;

fn check(index: u64) -> Check {
    Check { asked: [LogIndex(index), LogIndex::ZERO], ..Check::default() }
}

fn apply_check(index: u64, time: u64) -> Work {
    let bytes = Draft::check(&check(index)).stamp(seconds(time));
    work([Entry::command(id(index), bytes)].into_iter().collect())
}

/// Otherwise each lone command would run all subscriptions three times.
#[test]
fn check_runs_the_subscriptions_only_after_a_deadline() {
    let mut applier = applier();
    applier.machine = Box::new(Times { due: Some(seconds(9)), ..Times::default() });
    let seen = Some(Position { index: LogIndex(1), digest: Some(0) });
    let poll = Work::Query(Query { seen, ..query(Some(Duration::MAX), Duration::MAX) });
    let steps = [
        apply(1, &[(7, 1)]),
        apply_check(2, 2),
        poll,
        apply_check(3, 3),
        apply(4, &[(8, 4)]),
        apply_check(5, 9),
    ];
    let questions = steps.map(|step| {
        carry_out(&mut applier, [step]);
        machine(&applier).questions.get()
    });
    assert_eq!(questions, [0, 0, 0, 0, 1, 2]);
}

/// A record is undisputed although a learner differs. That learner's snapshot may be wrong under any program.
#[test]
fn replay_of_a_listed_replica_stays_outvoted_and_is_not_refused() {
    let replay = |outvoted: &[NodeId]| {
        let mut last = check(3);
        let record = &mut last.records[Aspect::Responses];
        record.latest = Some(Point { index: LogIndex(2), checksum: 0 });
        record.undisputed = record.latest;
        record.outvoted = outvoted.to_vec();
        let mut applier = applier();
        let last_check = Some(Box::new((id(3), last)));
        applier.expect(Some(NodeId(1)), Expected { last_check, accepts: 0, accepted: 0 });
        let result = applier.carry_out([apply(1, &[(7, 1)]), apply_check(2, 2)]);
        result.map(|()| applier.checks.is_outvoted)
    };
    assert_matches!(replay(&[]), Err(StopReason::Unreadable { .. }));
    assert_matches!(replay(&[NodeId(1)]), Ok(true));
}
