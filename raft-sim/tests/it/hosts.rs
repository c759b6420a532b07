//! Runs hosts with faults, while operators create, move and destroy their groups.

mod checks;
mod damage;
mod evidence;
mod healing;
mod ids;
mod moves;
mod planted;
mod space;
mod traps;
mod turns;

use std::process::Command;
use std::time::Duration;

use raft_sim::disk::Speed;
use raft_sim::hosts::{Setup, World, run_groups, run_seeds};

/// Returns whether `event` happens in a run of `draw`. That depends on the exact order of events, so the run is varied
/// with several numbers of further groups.
fn happens(draw: impl Fn() -> Setup, plant: fn(&World), event: &str) -> bool {
    (1..8).any(|crowd| {
        let mut setup = draw();
        setup.crowd = crowd;
        run_groups(setup, plant).unwrap().contains_key(event)
    })
}

fn speed_up_disks(world: &World) {
    let latency = Duration::from_micros(50)..Duration::from_micros(800);
    for disk in world.disks.values() {
        disk.set_speed(Speed { latency: latency.clone(), factor: 1 });
    }
}

#[test]
fn groups_survive_the_first_seeds() {
    for seed in 0..test_support::quick_or_full(1, 4) {
        run_groups(Setup::draw(seed), |_| ()).unwrap_or_else(|it| panic!("seed {seed}: {it}"));
    }
}

/// In this run, a host with `verify_start` restarts during an overload, just after another host has lost its disk.
#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn overloaded_group_recovers_once_the_operator_ends_a_verification() {
    assert!(happens(|| Setup::draw(17_004_897), |_| (), "verifications that the operator ends"));
}

/// In this run, the target of an abandoned move loses its directory, and then a voter loses its disk.
#[test]
fn lost_voter_returns_despite_a_stalled_move() {
    run_groups(Setup::draw(9_005_904), |_| ()).unwrap();
}

/// In this run, a wiped host receives a snapshot before the leader has added its new replica. The host then
/// crashes, and the snapshot is damaged, so the replica can neither start nor be repaired.
#[test]
fn returning_replica_survives_damage_before_it_is_a_member() {
    run_groups(Setup::draw(12_001_292), |_| ()).unwrap();
}

/// In this run, a disk fills up after a restorer has built a database, but before that database is saved.
#[test]
fn received_database_is_saved_when_the_disk_has_room_again() {
    run_groups(Setup::draw(191), |_| ()).unwrap();
}

/// In this run, an isolated host loses its disk, and a leader hands over to it just after its return.
#[test]
fn wiped_host_succeeds_a_departing_leader_in_time() {
    run_groups(Setup::draw(21_000_068), |_| ()).unwrap();
}

/// In this run, a host loses its disk while it has the only founder of a group. The hosts pass their check before
/// the other founders start. A second host then loses data before the first election.
#[test]
fn hosts_report_a_new_group_that_has_lost_two_founders() {
    let event = "groups that lose their majority during their creation";
    assert!(happens(|| Setup::draw(22_001_496), speed_up_disks, event));
}

/// In this run, the operator drains a host just after the disk of the only target has been full.
#[test]
fn drain_succeeds_just_after_a_full_disk() {
    let draw = || {
        let mut setup = Setup::draw(17_002_376);
        // Checks change the order of events.
        setup.divergence_check_entries = 0;
        setup
    };
    assert!(happens(draw, speed_up_disks, "drains just after a full disk"));
}

/// In this run, the subscriptions take longer after each batch than a client's command may wait.
#[test]
fn burst_of_a_client_fits_between_slow_subscriptions() {
    run_groups(Setup::draw(252_761_611), |_| ()).unwrap();
}

/// In this run, the successor is only a learner in the one group that it shares with another host.
#[test]
fn replaced_machine_does_not_cut_off_a_learner() {
    let counts = run_groups(Setup::draw(585_344_792), |_| ()).unwrap();
    assert!(counts.contains_key("returning machine"));
}

/// This also asserts that each kind of fault and of work occurs, which takes 40 seeds.
#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn groups_survive_faults_and_overlapping_operators() {
    let work = [
        "create",
        "place",
        "drain",
        "destroy",
        "transfer",
        "restore",
        "upgrade",
        "reads",
        "stale reads after a start",
        "answered reads beside departures",
        "departures of sleeping leaders",
        "answered commands",
        "ordered commands answered",
        "ordered queries answered",
        "ordered sessions at a node",
        "failed ordered sessions that work again",
        "commits of databases",
        "stops for damaged rows",
        "snapshots in files",
        "snapshots in the log",
        "starts under repair",
        "logs with freed segments",
        "faults at sleeping leaders",
        "groups that recover during an outage",
        "updates of subscriptions",
        "losses on a second host",
        "drained hosts that are lost",
        "restart after a check",
        "replacement after a probe",
        "loss of a majority",
        "outdated lists",
        "refused host",
        "returning machine",
        "wipe after one of two drains",
        "tombstone of an id that is used again",
        "bit rot on a running host",
        "full hosts that get room again",
    ];
    run_seeds(&work, |seed| run_groups(Setup::draw(seed), |_| ()));
}

#[test]
fn command_prints_the_same_trace_for_the_same_seed() {
    let run = |seeds| {
        Command::new(env!("CARGO_BIN_EXE_raft-sim"))
            .args(["hosts", "--trace", "--seeds", seeds])
            .output()
            .unwrap()
    };
    let [first, second] = ["3..4"; 2].map(|seeds| String::from_utf8(run(seeds).stdout).unwrap());
    let (trace, summary) = first.split_once("1 seeds in").unwrap();
    assert!(trace.contains("the faults end") && second.starts_with(trace));
    assert!(summary.contains(" 0 with a violation"), "{summary}");
    assert_eq!(run("4..3").status.code(), Some(2));
}

#[test]
fn command_draws_the_timeline_of_a_group() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("run.html");
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-sim"));
    command.args(["hosts", "--seeds", "3..4", "--trace", "--group", "2", "--keep", "0", "--html"]);
    let trace = String::from_utf8(command.arg(&file).output().unwrap().stdout).unwrap();
    assert!(trace.contains(" fault 0\n") && !trace.contains(" fault 1\n"));
    let page = std::fs::read_to_string(file).unwrap();
    for part in
        ["--keep 0 --group 2", r#""fault","#, r#""role","#, r#""message","#, r#""arrival","#]
    {
        assert!(page.contains(part), "{part}");
    }
}
