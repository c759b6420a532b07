use super::*;
use crate::plan::Bounds;

type Plant = fn(&AnyCluster, NodeId);

fn run(seed: u64, kind: Kind, plant: Plant) -> Result<BTreeMap<String, u64>, String> {
    run_on(3, seed, kind, plant)
}

fn run_on(
    nodes: usize,
    seed: u64,
    kind: Kind,
    plant: Plant,
) -> Result<BTreeMap<String, u64>, String> {
    let bounds = Bounds { nodes: Some(nodes), ..Bounds::default() };
    let plan = Plan::draw(seed, &bounds).unwrap();
    let guard = Guard::default();
    let rollout = Rollout { kind, random: Random::new(seed), plant };
    let result = rollout.run(&plan, &bounds.faults, &guard, None);
    result.map(|_| guard.counts()).map_err(|failure| format!("seed {seed}, rollout {failure}"))
}

/// Runs seeds until the changed program has been kept out, and the previous one has returned.
fn assert_kept_out_and_returns(kind: Kind, names: &[&str]) {
    let names = || names.iter().chain(&["returns to the previous machine"]);
    let mut all = (0..50).map(|seed| run(seed, kind, |_, _| ()).unwrap());
    assert!(all.any(|counts| names().all(|name| counts.contains_key(*name))));
}

fn switch_checks_off(cluster: &AnyCluster, id: NodeId) {
    cluster.set_up(id, |setup| setup.options.divergence_check_entries = 0);
}

#[test]
fn outvoted_node_stays_out_until_previous_machine_returns() {
    assert_kept_out_and_returns(Kind::Outvoted, &["outvoted nodes", "changed leaders"]);
}

#[test]
fn changed_replay_is_refused_on_one_node_and_on_all() {
    assert_kept_out_and_returns(Kind::ReplayOfOne, &["refused replays"]);
    assert_kept_out_and_returns(Kind::ReplayOfAll, &["refused replays"]);
}

#[test]
fn changed_replay_of_a_single_voter_is_refused() {
    let mut all = (0..50).map(|seed| run_on(1, seed, Kind::ReplayOfAll, |_, _| ()).unwrap());
    let names = ["changed programs of a single voter", "refused replays"];
    assert!(all.any(|counts| names.iter().all(|name| counts.contains_key(*name))));
}

#[test]
fn careless_clients_get_right_results() {
    let names = ["refusals of clients with other types", "repetitions in another order"];
    assert_counted(Kind::ReplayOfOne, &names);
}

#[test]
fn checker_reports_a_changed_replay_that_serves() {
    let problem = (0..50).find_map(|seed| run(seed, Kind::ReplayOfAll, switch_checks_off).err());
    assert!(problem.unwrap().contains("with the state of a changed machine"));
}

/// Runs seeds until each of these events has been counted.
fn assert_counted(kind: Kind, names: &[&str]) {
    let mut missing = names.to_vec();
    assert!((0..100).any(|seed| {
        let counts = run(seed, kind, |_, _| ()).unwrap();
        missing.retain(|name| !counts.contains_key(*name));
        missing.is_empty()
    }));
}

#[test]
fn previous_machine_returns_after_a_wrong_majority() {
    let names = [
        "wrong majorities",
        "restarts of old nodes during a rollout",
        "unfinished rollouts that were taken back",
    ];
    assert_counted(Kind::Unfinished, &names);
}

#[test]
fn accepted_change_is_finished_or_taken_back() {
    assert_counted(Kind::Accepted, &["accepted changes", "accepted changes that were taken back"]);
}

#[test]
fn checker_reports_a_minority_that_is_not_listed() {
    let problem = (0..50).find_map(|seed| run(seed, Kind::Unfinished, switch_checks_off).err());
    assert!(problem.unwrap().contains("does not list"));
}

#[test]
fn checker_reports_a_change_that_is_not_accepted() {
    let forget_value: Plant =
        |cluster, id| cluster.set_up(id, |setup| setup.options.accept_change = None);
    let mut problems = (0..50).filter_map(|seed| run(seed, Kind::Accepted, forget_value).err());
    assert!(problems.any(|it| it.contains("has stopped")));
}
