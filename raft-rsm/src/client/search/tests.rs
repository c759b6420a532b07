use super::*;

fn search(after_maybe: AfterMaybe) -> Search {
    let options = ClientOptions::default();
    let ClientOptions { deadline, call_timeout, .. } = options;
    let plan =
        Plan { required: RequiredNode::Leader, after_maybe, deadline, call_timeout, class: None };
    Search::new(plan, &options, NodeId(1), [1, 2, 3].map(NodeId).into())
}

fn next(search: &mut Search, outcome: Outcome, seconds: u64) -> Result<Step, ClientError> {
    search.next(outcome, Duration::from_secs(seconds), &mut LeaderCache::default())
}

fn retry(obstacle: Obstacle) -> Outcome {
    Outcome::Retry(obstacle, Cause::Other.because(format!("{obstacle:?}")))
}

fn lost() -> Outcome {
    Outcome::Maybe { reason: Cause::Unreachable.because("lost"), is_answer: false }
}

fn refused() -> ClientError {
    Cause::Other.because("no").refused()
}

/// Tries all sequences of four failed calls.
#[test]
fn failure_is_in_doubt_exactly_if_a_call_was_lost() {
    let failures: [fn() -> Outcome; 8] = [
        lost,
        || Outcome::Elsewhere(NodeId(2)),
        || Outcome::Incompatible(refused()),
        || Outcome::Fatal(refused()),
        || retry(Obstacle::Unreachable),
        || retry(Obstacle::Denied),
        || retry(Obstacle::NoLeader),
        || retry(Obstacle::Busy),
    ];
    for sequence in 0..failures.len().pow(4) {
        let mut search = search(AfterMaybe::SendAgain);
        let mut was_lost = false;
        let error = (0..4).find_map(|call| {
            let outcome = failures[sequence / failures.len().pow(call) % failures.len()]();
            was_lost |= matches!(outcome, Outcome::Maybe { .. });
            next(&mut search, outcome, call.into()).err()
        });
        let error = error.unwrap_or_else(|| search.time_out(None));
        let is_in_doubt = matches!(search.end(Err(error)), Err(ClientError::Maybe { .. }));
        assert_eq!(is_in_doubt, was_lost, "sequence {sequence:o}");
    }
}

#[test]
fn lost_call_is_repeated_only_if_the_plan_allows_it() {
    assert!(next(&mut search(AfterMaybe::GiveUp), lost(), 0).is_err());
    let mut search = search(AfterMaybe::SendAgain);
    assert_eq!(next(&mut search, lost(), 0), Ok(Step::Call));
    assert_eq!(search.node(), NodeId(2));
    assert!(search.end(Ok(Bytes::new())).unwrap().resent);
}

#[test]
fn error_at_deadline_names_node_of_another_cluster() {
    let mut search = search(AfterMaybe::GiveUp);
    next(&mut search, retry(Obstacle::OtherCluster), 0).unwrap();
    next(&mut search, retry(Obstacle::Unreachable), 0).unwrap();
    assert!(search.time_out(None).to_string().contains("OtherCluster"));
}

#[test]
fn unknown_leader_is_called_once_its_address_is_known() {
    for (has_address, called) in [(true, 7), (false, 2)] {
        let mut search = search(AfterMaybe::GiveUp);
        let leader = NodeId(7);
        assert_eq!(
            next(&mut search, Outcome::Elsewhere(leader), 0),
            Ok(Step::LearnAddress(leader))
        );
        assert_eq!(search.learned(leader, has_address, search.nodes.clone()), Ok(Step::Call));
        assert_eq!(search.node(), NodeId(called));
    }
}

#[test]
fn denials_end_the_search_only_if_they_last() {
    let mut search = search(AfterMaybe::GiveUp);
    let ends = [0, 0, 0, 2, 3].map(|at| next(&mut search, retry(Obstacle::Denied), at).is_err());
    assert_eq!(ends, [false, false, false, false, true]);
}

#[test]
fn query_is_busy_although_another_call_was_lost() {
    let mut search = search(AfterMaybe::AskAgain);
    next(&mut search, Outcome::Retry(Obstacle::Busy, cluster_is_busy()), 0).unwrap();
    next(&mut search, lost(), 0).unwrap();
    let timed_out = search.time_out(None);
    let error = search.end(Err(timed_out)).unwrap_err();
    assert!(error.is_busy() && !error.may_take_effect(), "{error}");
}
