//! Runs the default swarm, with random settings and all kinds of faults, and expects no violation.
//! The tests also check that each kind of fault and each important event really occurred.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raft_sim::faults::Faults;
use raft_sim::plan::Bounds;
use raft_sim::registers::{self, ReadsAndWrites};
use raft_sim::{Subject, Summary, cli};

/// The names of the kinds of faults in the report.
const KINDS: [&str; 60] = [
    "damaged engine",
    "full disk at a first start",
    "overload",
    "changed machine",
    "slow leader",
    "slow link",
    "catch-up on a slow link",
    "foreign node",
    "second founding",
    "copied cluster",
    "clone",
    "wrong removal",
    "old program",
    "old copy (verified start)",
    "backup (refused)",
    "automatic start",
    "crash during founding",
    "wipe during founding",
    "backup",
    "backup (over the network)",
    "restore",
    "restore (accepted loss)",
    "restore (cut backup)",
    "restore (repeated)",
    "deleted directory",
    "replaced directory",
    "restart from a bookmark",
    "program without the database",
    "bit rot (harmless)",
    "bit rot (refused)",
    "bit rot (repaired)",
    "old copy",
    "bad network",
    "bridge",
    "closed connection",
    "failing disk",
    "flapping link",
    "full disk",
    "isolated node",
    "kill",
    "kill of all",
    "membership change",
    "one-way link",
    "pause",
    "power loss",
    "power loss of all",
    "rolling restart",
    "slow disk",
    "split",
    "stuck disk",
    "transfer",
    "wiped disk",
    "snapshot after long work",
    "departure by demotion",
    "departure by removal",
    "departure by shutdown",
    "departure by transfer",
    "outage beside a witness",
    "refused snapshots",
    "work beside an impaired voter",
];

pub(crate) fn subject() -> Subject<ReadsAndWrites> {
    Subject { machine: registers::factory(), workload: Arc::new(ReadsAndWrites::default) }
}

/// Runs the seeds, and asserts that none has a violation.
fn passes(seeds: Range<u64>, duration: Duration) -> Summary {
    let count = seeds.end - seeds.start;
    let bounds = Bounds { duration, ..Bounds::default() };
    let summary = subject().run_all(seeds, &bounds, 4, 3, &|_, _| ()).unwrap();
    for bad in &summary.violations {
        let replay = cli::replay("cargo run --release -p raft-sim --", bad.seed, &bounds);
        println!("{}: {}\nreplay: {replay} --trace", bad.violation.checker, bad.violation.problem);
    }
    assert!(summary.violations.is_empty());
    assert_eq!(summary.seeds, count);
    summary
}

/// Also asserts that each kind of fault and each important event occurs. The limits count over all seeds,
/// because a rare event can be missing from a few dozen seeds by chance.
#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn swarm_of_seeds_0_to_399_has_no_violation() {
    // A shorter run ends before a slow machine has worked long enough for a snapshot.
    let summary = passes(0..400, Bounds::default().duration);
    let count = summary.seeds;
    let sizes: Vec<usize> = summary.cluster_sizes.keys().copied().collect();
    assert_eq!(sizes, [1, 2, 3, 4, 5, 6, 7]);
    let counts = &summary.counts;
    for kind in KINDS {
        let happened = counts.faults.get(kind).copied().unwrap_or(0);
        // These faults happen at most once in a run, and only in about one run of fifteen.
        let least = match kind {
            "catch-up on a slow link" => 12,
            _ if kind.starts_with("departure") => 8,
            _ => 20,
        };
        assert!(happened >= least, "{kind}: {happened}");
    }
    assert_eq!(counts.faults.len(), KINDS.len(), "{:?}", counts.faults);
    // Each of these events must occur often.
    for (name, happened) in [
        ("elections won", counts.elections_won),
        ("candidacies", counts.candidacies),
        ("starts", counts.starts),
        ("kills", counts.kills),
        ("power losses", counts.power_losses),
        ("pauses", counts.pauses),
        ("applied commands", counts.applied),
        ("snapshots stored", counts.snapshots_stored),
        ("restores", counts.restores),
        ("packets", counts.network.packets_in),
        ("lost packets", counts.network.lost),
        ("closed connections", counts.network.disconnects),
        ("operations", counts.operations),
        ("answers", counts.calls_answered),
        ("maybes", counts.calls_maybe),
        ("refusals", counts.calls_refused),
    ] {
        assert!(happened >= count / 4, "{name}: {happened}");
    }
    assert!(counts.membership.refused >= 4, "{:?}", counts.membership);
    for outcome in
        ["answered", "answered by name", "answered in a session", "refused", "with unknown outcome"]
    {
        let happened = counts.workload.get(&format!("forwarded commands {outcome}")).copied();
        assert!(happened >= Some(20), "forwarded commands {outcome}: {happened:?}");
    }
    for kind in ["subscriptions on nodes", "subscriptions on clients", "answers to subscriptions"] {
        let happened = counts.workload.get(kind).copied();
        assert!(happened >= Some(count / 4), "{kind}: {happened:?}");
    }
    for kind in [
        "starts with Begin::Anew",
        "starts with Begin::Join",
        "starts that wait for room",
        "hand-over by priority",
        "work of a leader",
        "answered reads beside departures",
        "entries applied early",
        "crashes after an early apply",
        "runs without reports of disconnections",
        "runs with databases that only save",
        "runs with databases that commit",
        "queries from read views",
        "queries in read scopes",
        "trials of migrations",
        "commits that a database asks for",
        "commits on a full disk",
        "unreadable images",
        "states from restorers",
        "databases from restorers",
        "runs with rows",
        "damaged engines at a start",
        "failed scans of rows",
        "stops for damaged rows",
        "engines that are whole again",
        "outvoted nodes",
        "refused replays",
        "returns to the previous machine",
        "ordered sessions at a node",
        "ordered sessions with a full table",
        "ordered sessions with large commands",
        "ordered queries answered",
        "ordered commands with dropped futures",
        "ordered commands refused alone",
        "ordered commands with unknown outcome",
        "failed ordered sessions that work again",
    ] {
        let happened = counts.workload.get(kind).copied();
        assert!(happened >= Some(20), "{kind}: {happened:?}");
    }
    let of_engines = counts.workload.keys().filter(|kind| kind.starts_with("engines that"));
    assert_eq!(of_engines.count(), 9, "{:?}", counts.workload);
    for kind in ["images that damage has ended", "looks at nodes that the sum of rows has outvoted"]
    {
        assert!(counts.workload.contains_key(kind), "{kind}");
    }
    let inline = counts.workload["commands applied inline"];
    assert!((counts.applied / 10..counts.applied * 9 / 10).contains(&inline), "inline: {inline}");
    assert!(counts.workload["slow inline commands"] >= count);
    let overlaps = counts.workload.get("overlapping read rounds").copied();
    assert!(overlaps >= Some(count / 4), "overlapping read rounds: {overlaps:?}");
    let reads = |kind: &str| counts.reads.get(kind).copied().unwrap_or(0);
    for kind in [
        "linearizable by a leader",
        "linearizable by another node",
        "lease by a leader",
        "stale by a leader",
        "stale by another node",
    ] {
        assert!(reads(kind) >= count, "{kind}: {}", reads(kind));
    }
    // A follower redirects a lease read to the leader. So a read is counted as "lease by another
    // node" only if the leader loses its role while it answers.
    let [leader, other] = ["lease by a leader", "lease by another node"].map(reads);
    assert!(other * 10 < leader, "lease by another node: {other}, by a leader: {leader}");
    for (name, happened) in [
        ("stops", counts.stops),
        ("failed writes", counts.writes_failed),
        ("snapshots installed", counts.snapshots_installed),
        ("duplicated packets", counts.network.duplicated),
        ("overtaken packets", counts.network.reordered),
        ("writes torn by a loss of power", counts.disks.unsynced_torn),
        ("writes lost by a loss of power", counts.disks.unsynced_lost),
        ("failed syncs", counts.disks.failed_syncs),
        ("reused snapshots", counts.disks.reused_snapshots),
        ("reused segments", counts.disks.reused_segments),
        ("works on stuck disks", counts.disks.stuck_works),
        ("works on full disks", counts.disks.full),
        ("shutdowns", counts.shutdowns),
        ("changes of membership", counts.membership.done),
        ("joint configurations entered", counts.membership.joint_entered),
        ("joint configurations left", counts.membership.joint_left),
        ("wiped disks", counts.membership.wiped),
        ("nodes readmitted", counts.membership.readmitted),
        ("transfers", counts.transfers.done),
        ("hand-overs by sick disks", counts.transfers.by_sick_disks),
    ] {
        assert!(happened >= 20, "{name}: {happened}");
    }
}

#[test]
fn swarm_of_seeds_320_to_329_has_no_violation() {
    let summary = passes(320..test_support::quick_or_full(322, 330), Duration::from_secs(15));
    assert!(summary.counts.workload.keys().any(|it| it.starts_with("ordered commands")));
}

#[test]
fn failed_packing_of_an_idle_node_fails_no_later_command() {
    passes(101_000_937..101_000_938, Bounds::default().duration);
}

#[test]
fn power_failures_after_two_starts_are_no_damage() {
    passes(93_000_533..93_000_534, Bounds::default().duration);
}

#[test]
fn late_founder_with_a_full_disk_goes_on_once_it_has_room() {
    passes(95_001_161..95_001_162, Bounds::default().duration);
}

#[test]
fn leader_forgets_a_full_witness_of_an_earlier_term() {
    passes(97_000_961..97_000_962, Bounds::default().duration);
}

#[test]
fn nodes_find_damaged_rows_and_are_rebuilt() {
    let faults = Faults::parse("bit-rot").unwrap();
    let bounds = Bounds { nodes: Some(3), operations: Some(20), faults, ..Bounds::default() };
    let mut missing =
        vec!["failed scans of rows", "damaged engines at a start", "engines that are whole again"];
    // These seeds draw rows.
    let has_seen_all = [0, 1, 4, 6, 12, 13].into_iter().any(|seed| {
        let report = subject().run(seed, &bounds, None).unwrap();
        missing.retain(|kind| !report.counts.workload.contains_key(*kind));
        missing.is_empty()
    });
    assert!(has_seen_all, "{missing:?}");
}

/// Another program fills the disk for a moment, while a leader with a database writes a snapshot for its
/// followers. The leader must not wait for more space than the disk had before.
#[test]
fn snapshot_is_repeated_soon_after_a_briefly_full_disk() {
    subject().run(9_112_586, &Bounds::default(), None).unwrap();
}

#[test]
fn operator_ends_a_verification_that_awaits_a_wiped_voter() {
    subject().run(15_002_798, &Bounds::default(), None).unwrap();
}

/// The settings of these runs let a snapshot outlast `request_timeout`, and their leaders depart.
#[test]
fn departure_is_not_blamed_for_a_slow_snapshot() {
    for &seed in &[17_003_017, 24_570_460][..test_support::quick_or_full(1, 2)] {
        subject().run(seed, &Bounds::default(), None).unwrap();
    }
}

#[test]
fn node_that_joined_another_cluster_awaits_no_readmission() {
    subject().run(849_819_847, &Bounds::default(), None).unwrap();
}

#[test]
fn leader_with_a_slow_disk_may_hold_many_configurations() {
    subject().run(252_758_360, &Bounds::default(), None).unwrap();
}

#[test]
fn overloaded_queries_end_within_a_short_request_timeout() {
    subject().run(252_759_961, &Bounds::default(), None).unwrap();
}
