mod mixed_costs;
mod snapshots;

use std::time::Duration;

use raft_rsm::MembershipChange;

use super::*;
use crate::Simulation;
use crate::event::Crash;
use crate::executor::Costs;
use crate::overload::{Outcome, Path, check_recovery};
use crate::plan::Bounds;

const SECOND: Duration = Duration::from_secs(1);
const START: Duration = Duration::ZERO;
/// The machine completes ten calls in a second.
const COST: Duration = Duration::from_millis(100);
const COSTS: Costs = Costs {
    command: COST,
    query: COST,
    stalled_calls: 0,
    stall_ends_at: START,
    ends_at: None,
    replay: None,
    stated_max: Duration::ZERO,
};
const PATHS: [Path; 3] = [Path::Client, Path::Local, Path::Forwarded];

/// Sets the costs of the state machine, and runs `story` a second after the nodes have elected a leader.
async fn with_leader(cluster: Cluster<Tally>, costs: Costs, story: impl Future<Output = ()>) {
    cluster.executor().set_costs(Some(costs));
    cluster.wait_for_leader().await;
    cluster.sleep(SECOND).await;
    story.await;
}

/// Runs `story` on three nodes with the default options, which have a leader and have applied no command.
fn scenario<F: Future<Output = ()> + Send + 'static>(
    story: impl FnOnce(Cluster<Tally>, Load) -> F,
) -> Report {
    let story = |cluster: Cluster<Tally>| {
        let story = story(cluster.clone(), load_on(&cluster)).boxed();
        with_leader(cluster, COSTS, story)
    };
    Simulation::new(1).nodes(3).machine(Tally::default).scenario(|_| (), story).unwrap()
}

fn assert_works_at_capacity(path: Path) {
    for factor in [2, 10] {
        let report = scenario(|cluster, load| async move {
            load.during(&[path], COST / factor, cluster.sleep(24 * SECOND)).await;
            let answered = load.commands(Outcome::Answered, cluster.now() - 10 * SECOND);
            assert!((90..=101).contains(&answered), "{answered} answers at load {factor}");
            assert!(load.commands(Outcome::Refused, START) > 0);
            load.check_history().await.unwrap();
            assert_eq!(load.commands(Outcome::InDoubt, START), 0, "at load {factor}");
        });
        assert_eq!(report.counts.elections_won, 1);
    }
}

#[test]
fn overload_by_a_client_keeps_goodput_and_leader() {
    assert_works_at_capacity(Path::Client);
}

#[test]
fn overload_by_local_commands_keeps_goodput_and_leader() {
    assert_works_at_capacity(Path::Local);
}

#[test]
fn overload_by_forwarding_keeps_goodput_and_leader() {
    assert_works_at_capacity(Path::Forwarded);
}

#[test]
fn burst_that_fits_into_the_deadline_succeeds() {
    scenario(|_, load| async move {
        for path in PATHS {
            load.send(path, 60);
            load.drain().await;
            assert_eq!(load.count(|it| it.outcome != Outcome::Answered), 0, "{path:?}");
        }
    });
}

#[test]
fn burst_before_the_pace_is_known_leaves_no_doubt() {
    for path in PATHS {
        scenario(|_, load| async move {
            load.send(path, 200);
            load.check_history().await.unwrap();
            assert_eq!(load.commands(Outcome::InDoubt, START), 0, "{path:?}");
            let answered = load.commands(Outcome::Answered, START);
            assert!(answered >= 80, "{path:?}: {answered}");
        });
    }
}

#[test]
fn new_leader_under_overload_works_at_capacity() {
    scenario(|cluster, load| async move {
        let story = async {
            cluster.sleep(3 * SECOND).await;
            cluster.crash(cluster.leader().unwrap(), Crash::Killed);
            cluster.wait_for_leader().await;
            let since = cluster.now();
            cluster.sleep(12 * SECOND).await;
            since
        };
        let since = load.during(&PATHS, COST / 4, story).await;
        let answered = load.commands(Outcome::Answered, since);
        assert!(answered >= 108, "{answered}");
        load.check_history().await.unwrap();
        assert_eq!(load.count(|it| it.began_at > since && it.outcome == Outcome::InDoubt), 0);
    });
}

#[test]
fn forwarded_burst_leaves_no_doubt_across_a_transfer() {
    scenario(|cluster, load| async move {
        load.send(Path::Forwarded, 200);
        cluster.sleep(5 * SECOND).await;
        let leader = cluster.replica(cluster.leader().unwrap()).unwrap();
        leader.transfer_leadership(None).await.unwrap();
        load.check_history().await.unwrap();
        assert_eq!(load.commands(Outcome::InDoubt, START), 0);
    });
}

#[test]
fn cluster_is_normal_ten_seconds_after_a_stall() {
    for path in [Path::Named, Path::Forwarded] {
        scenario(|cluster, load| async move {
            let story = async {
                cluster.sleep(2 * SECOND).await;
                let stall_ends_at = cluster.now() + 10 * SECOND;
                cluster.executor().set_costs(Some(Costs {
                    stalled_calls: 3,
                    stall_ends_at,
                    ..COSTS
                }));
                cluster.sleep(20 * SECOND).await;
                check_recovery(&load).await
            };
            assert_eq!(load.during(&[path], COST * 2, story).await, Ok(()), "{path:?}");
        });
    }
}

#[test]
fn light_callers_get_through_beside_a_greedy_client() {
    scenario(|cluster, load| async move {
        let client = cluster.client(1, ClientOptions::default());
        // The simulated transport does not show its connections, so the leader knows the writer by its session.
        let session = client.session();
        let story = async {
            cluster.sleep(2 * SECOND).await;
            session.propose(&u64::MAX).await.unwrap();
            for number in 1..5 {
                let since = cluster.now();
                let (written, read) =
                    join(session.propose(&(u64::MAX - number)), client.query(&())).await;
                written.and(read).unwrap();
                assert!(cluster.now() - since < SECOND, "{:?}", cluster.now() - since);
            }
        };
        load.during(&[Path::Client], COST / 10, story).await;
    });
}

#[test]
fn members_change_beside_a_greedy_client() {
    scenario(|cluster, load| async move {
        let operator = cluster.client(1, ClientOptions::default());
        let story = async {
            cluster.sleep(2 * SECOND).await;
            let follower =
                cluster.ids().into_iter().find(|id| Some(*id) != cluster.leader()).unwrap();
            let change = MembershipChange::Remove(follower);
            let changed = operator.change_membership(&change, 2 * SECOND).await.unwrap();
            assert_eq!(changed.voters().len(), 2);
        };
        load.during(&[Path::Client], COST / 10, story).await;
    });
}

#[test]
fn slow_queries_do_not_starve_commands() {
    scenario(|cluster, load| async move {
        let writer = load.during(&[Path::Client], COST * 5, cluster.sleep(8 * SECOND));
        load.during(&[Path::Query], COST / 10, writer).await;
        assert!(load.answered_queries(START) >= 56, "{}", load.answered_queries(START));
        let answered = load.commands(Outcome::Answered, START);
        assert!(answered >= 14, "{answered}");
    });
}

#[test]
fn forwarded_commands_beside_slow_queries_leave_no_doubt() {
    scenario(|cluster, load| async move {
        cluster.executor().set_costs(Some(Costs { query: 8 * COST, ..COSTS }));
        let writer = load.during(&[Path::Forwarded], COST / 2, cluster.sleep(20 * SECOND));
        load.during(&[Path::Query], COST, writer).await;
        assert!(load.commands(Outcome::Answered, START) >= 20);
        assert_eq!(load.commands(Outcome::InDoubt, START), 0);
    });
}

#[test]
fn commands_and_queries_make_progress_within_a_short_request_timeout() {
    for seed in [16_000_427, 16_001_106, 358_699_879, 186_525_724, 412_332_124] {
        run_seed(seed, |_| ()).unwrap();
    }
}

#[test]
fn commands_in_batches_of_one_get_their_share_beside_queries() {
    let story = |cluster: Cluster<Tally>| async move {
        let cost = COST * 2 / 5;
        cluster.executor().set_costs(Some(Costs { command: cost, query: cost, ..COSTS }));
        cluster.wait_for_leader().await;
        let load = load_on(&cluster);
        load.during(&[Path::Local, Path::Query], cost / 4, cluster.sleep(6 * SECOND)).await;
        let answered = load.commands(Outcome::Answered, cluster.now() - 4 * SECOND);
        assert!(cost * answered >= SECOND, "{answered}");
    };
    let simulation = Simulation::new(1).nodes(1).machine(Tally::default);
    simulation.scenario(|setup| setup.options.core.limits.applying_entries_max = 1, story).unwrap();
}

#[test]
fn status_shows_overload_only_while_it_lasts() {
    scenario(|cluster, load| async move {
        let overload = || cluster.leader_status().unwrap().overload;
        load.during(&[Path::Client], COST * 2, cluster.sleep(SECOND)).await;
        assert_eq!(overload(), None);
        load.during(&[Path::Client], COST / 2, cluster.sleep(2 * SECOND)).await;
        assert_eq!(overload(), None, "it may still be a burst");
        load.during(&[Path::Client], COST / 2, cluster.sleep(6 * SECOND)).await;
        assert!(overload().unwrap().command_time.unwrap().abs_diff(COST) < COST / 10);
        load.drain().await;
        cluster.sleep(6 * SECOND).await;
        assert_eq!(overload(), None);
    });
}

#[test]
fn held_command_takes_effect_after_its_future_is_dropped() {
    scenario(|cluster, _| async move {
        let leader = cluster.leader().unwrap();
        (0..30)
            .for_each(|command| assert_eq!(cluster.propose(leader, command).now_or_never(), None));
        assert_eq!(cluster.propose(leader, 30).await, Ok(31));
    });
}

/// If inline calls were free, such a leader would leave its followers far behind.
#[test]
fn inline_machine_is_no_faster_than_its_costs() {
    let story = |cluster: Cluster<Tally>| async move {
        let load = load_on(&cluster);
        cluster.executor().set_costs(Some(COSTS));
        cluster.sleep(SECOND).await;
        load.during(&[Path::Local], COST / 10, cluster.sleep(2 * SECOND)).await;
        let answered = load.commands(Outcome::Answered, START);
        assert!((18..=22).contains(&answered), "{answered}");
    };
    let set_up = |setup: &mut NodeSetup| setup.options.apply_inline_max = SECOND / 1000;
    let report =
        Simulation::new(1).nodes(1).machine(Tally::default).scenario(set_up, story).unwrap();
    assert!(report.counts.workload.contains_key("commands applied inline"));
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn cluster_with_an_inline_leader_recovers_from_overload() {
    run_seed(13_000_440, |_| ()).unwrap();
}

fn run_seed(seed: u64, plant: fn(&Executor)) -> Result<Report, Failure> {
    let bounds = Bounds::default();
    run(&Plan::draw(seed, &bounds).unwrap(), &bounds.faults, None, plant)
}

#[test]
fn drawn_overload_passes_and_repeats_exactly() {
    for seed in test_support::seeds(1..11) {
        assert_eq!(run_seed(seed, |_| ()).unwrap().digest, run_seed(seed, |_| ()).unwrap().digest);
    }
}

#[test]
fn checker_reports_leader_that_ignores_the_pace() {
    let failure = (8..20).find_map(|seed| run_seed(seed, Executor::hide_costs).err()).unwrap();
    assert!(failure.to_string().contains("no progress"), "{failure}");
}
