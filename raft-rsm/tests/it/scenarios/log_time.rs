//! Log time: the time that the leader writes to the log. It advances without client commands, is
//! the same on all nodes, survives changes of leader, and stands still without a leader.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use raft_rsm::raft_core::{LogIndex, NodeId};
use raft_rsm::{Context, SnapshotView, StateMachine};
use raft_sim::NodeSetup;
use raft_sim::event::Crash;
use test_support::short_or_long;

use super::harness::{Harness, MS, SECOND, run, unchanged};

/// Alarms that go off at a given log time.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Alarms {
    set: BTreeMap<(Duration, u64), ()>,
    /// The alarms that went off, each with its number, its due time, and the index and log time at
    /// which it went off.
    gone_off: Vec<(u64, Duration, LogIndex, Duration)>,
}

impl StateMachine for Alarms {
    /// The number of the alarm, and the delay until it goes off.
    type Command = (u64, Duration);
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, context: &Context, (number, after): (u64, Duration)) {
        self.set.insert((context.time + after, number), ());
    }

    fn advance(&mut self, context: &Context) {
        while let Some(((at, number), ())) = self.set.first_key_value()
            && *at <= context.time
        {
            self.gone_off.push((*number, *at, context.index, context.time));
            self.set.pop_first();
        }
    }

    fn due(&self) -> Option<Duration> {
        self.set.first_key_value().map(|((at, _), ())| *at)
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(self)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(self, image)
    }
}

/// Clocks that differ by up to 10 %, and frequent snapshots.
fn set_up(seed: u64, setup: &mut NodeSetup) {
    super::pauses::set_up(seed, setup);
    setup.options.snapshot_log_bytes = 2000;
    setup.options.core.limits.kept_bytes_max = 500;
}

async fn set(harness: &Harness<Alarms>, number: u64, after: Duration) {
    loop {
        let leader = harness.one_leader().await;
        let proposal = harness.propose(leader, (number, after));
        harness.sleep(MS * 300).await;
        if proposal.is_done() {
            return;
        }
        // The loop proposes the alarm again, to the next leader. If both proposals succeed, the
        // alarm goes off twice on each node.
    }
}

fn gone_off(harness: &Harness<Alarms>, id: NodeId) -> Vec<(u64, Duration, LogIndex, Duration)> {
    harness.cluster.inspect(id, |alarms: &Alarms| alarms.gone_off.clone()).unwrap_or_default()
}

#[test]
fn leader_writes_log_time_only_for_due_timeouts() {
    run(3, 0..5, Alarms::default, set_up, |harness| async move {
        set(&harness, 1, 2 * SECOND).await;
        set(&harness, 2, 20 * SECOND).await;
        harness.sleep(40 * SECOND).await;
        for id in harness.ids() {
            let gone_off = gone_off(&harness, id);
            assert_eq!(gone_off.iter().map(|(number, ..)| *number).collect::<Vec<_>>(), [1, 2]);
            // The alarms must go off at most 200 ms after their due time.
            for (_, at, _, time) in gone_off {
                assert!(time >= at && time - at < 200 * MS, "due at {at:?}, gone off at {time:?}");
            }
        }
        let told = harness.cluster.told();
        let marks = told.iter().filter(|told| told.command.is_none()).count();
        // A mark is a tick entry, which only advances the log time. The leader writes a mark when
        // an alarm is due. Before that, it writes a mark whenever a quarter of the remaining time
        // has passed, but at most one per second. After six marks, about 4 s are left of a wait of
        // 20 s. From then on, it writes one mark per second.
        // The commands cause up to four checks, which look like marks here.
        assert!((12..=18).contains(&marks), "{marks} marks");
        harness.sleep(short_or_long(100, 1000) * SECOND).await;
        assert_eq!(
            harness.cluster.told().len(),
            told.len(),
            "the leader writes a mark although no alarm is set"
        );
    });
}

#[test]
fn slow_machine_with_a_deadline_recovers_from_a_burst() {
    fn slow(_: u64, setup: &mut NodeSetup) {
        setup.apply_time = 200 * MS..201 * MS;
        setup.options.core.limits.applying_entries_max = 1;
    }
    run(3, 0..1, Alarms::default, slow, |harness| async move {
        let leader = harness.one_leader().await;
        // The machine falls behind by 16 s, which is more than the interval between tick entries.
        for number in 0..80 {
            harness.propose(leader, (number, 3600 * SECOND));
            harness.sleep(MS).await;
        }
        harness.sleep(25 * SECOND).await;
        let proposal = harness.propose(leader, (80, SECOND));
        harness.sleep(SECOND).await;
        assert!(proposal.is_done(), "the machine has not caught up");
    });
}

#[test]
fn log_time_expires_timeouts_at_same_entry_on_all_nodes() {
    run(5, 0..10, Alarms::default, set_up, |harness| async move {
        for round in 0..15 {
            let after = harness.draw(|random| random.duration(&(MS * 100..SECOND * 5)));
            set(&harness, round, after).await;
            let leader = harness.one_leader().await;
            harness.crash(leader);
            let pause = harness.draw(|random| random.duration(&(MS * 10..SECOND)));
            harness.sleep(pause).await;
            harness.start(leader);
        }
        harness.sleep(20 * SECOND).await;
        let first = gone_off(&harness, NodeId(1));
        assert!(first.len() >= 15, "{first:?}");
        for id in harness.ids() {
            assert_eq!(gone_off(&harness, id), first, "node {id}");
        }
        assert_eq!(harness.cluster.told_differently(), None);
    });
}

#[test]
fn log_time_stands_still_without_leader() {
    run(3, 0..10, Alarms::default, set_up, |harness| async move {
        set(&harness, 1, 4 * SECOND).await;
        let set_at = harness.now();
        // Without connections, no node can lead.
        harness.cut_all(&harness.ids());
        harness.sleep(60 * SECOND).await;
        for id in harness.ids() {
            assert_eq!(gone_off(&harness, id), [], "node {id}");
        }
        let led_for = MS * 500 + SECOND;
        harness.connect_all();
        let connected_at = harness.now();
        while gone_off(&harness, harness.ids()[0]).is_empty() {
            harness.sleep(10 * MS).await;
            assert!(harness.now() - connected_at < 10 * SECOND, "the alarm does not go off");
        }
        // The log time stood still while no node led. The old leader wrote its last entry soon
        // after the alarm was set. So most of the alarm's delay was still left when the nodes were
        // connected again.
        let waited = harness.now() - connected_at;
        assert!(waited + led_for > 3 * SECOND, "set at {set_at:?}, gone off {waited:?} after");
    });
}

#[test]
fn log_time_skips_outage_after_quiet_time() {
    run(3, 0..5, Alarms::default, unchanged, |harness| async move {
        let leader = harness.one_leader().await;
        let mut alarms = Stopwatches::default();
        alarms.set(&harness, leader, 30 * SECOND);
        harness.sleep(4 * SECOND).await;
        harness.cut_all(&harness.ids());
        harness.sleep(60 * SECOND).await;
        harness.connect_all();
        harness.sleep(40 * SECOND).await;
        let late = alarms.lateness(&harness)[&0];
        assert!((59 * SECOND..63 * SECOND).contains(&late), "late by {late:?}");
    });
}

/// The virtual times before which the alarms must not go off, by the numbers of the alarms.
#[derive(Default)]
struct Stopwatches(Vec<Duration>);

impl Stopwatches {
    fn set(&mut self, harness: &Harness<Alarms>, at: NodeId, after: Duration) {
        harness.propose(at, (self.0.len() as u64, after));
        self.0.push(harness.now() + after);
    }

    /// Returns by how much each alarm went off late. Fails if an alarm went off early.
    fn lateness(&self, harness: &Harness<Alarms>) -> BTreeMap<u64, Duration> {
        let told = harness.cluster.told();
        let all = harness.ids().into_iter().flat_map(|id| gone_off(harness, id));
        all.map(|(number, _, index, _)| {
            let at = told.iter().find(|told| told.context.index == index).unwrap().at;
            let due = self.0[usize::try_from(number).unwrap()];
            assert!(at >= due, "alarm {number} is due at {due:?}, but went off at {at:?}");
            (number, at - due)
        })
        .collect()
    }
}

#[derive(Copy, Clone, Debug)]
enum Change {
    Transfer,
    /// The leader is killed, and starts again shortly before the next change.
    Kill,
    KillAll,
}

/// Waits until a node leads, and adds the wait to `leaderless`.
async fn next_leader(harness: &Harness<Alarms>, leaderless: &mut Duration) -> NodeId {
    loop {
        if let Some(leader) = harness.cluster.leader() {
            return leader;
        }
        harness.sleep(MS).await;
        *leaderless += MS;
    }
}

/// Sets an alarm of 12 s, and changes the leader until the alarm goes off. Each leader leads for
/// `tenure`. In odd seeds, it gets another alarm at the moment of its election.
///
/// The first alarm may be late by the time without a leader, by `loss_first`, and by `loss_each` for
/// each change. No alarm may be early.
fn change_leaders(nodes: usize, change: Change, loss_first: Duration, loss_each: Duration) {
    let tenures = [300 * MS, SECOND, 2500 * MS];
    for (seed, tenure) in (0..short_or_long(3, 6)).zip(tenures.into_iter().cycle()) {
        run(nodes, seed..seed + 1, Alarms::default, unchanged, |harness| async move {
            let mut leader = harness.one_leader().await;
            let mut alarms = Stopwatches::default();
            alarms.set(&harness, leader, 12 * SECOND);
            let mut late_max = loss_first;
            let mut down = Vec::new();
            let late = loop {
                harness.sleep(tenure - 150 * MS).await;
                down.drain(..).for_each(|id| harness.start(id));
                harness.sleep(150 * MS).await;
                if let Some(late) = alarms.lateness(&harness).remove(&0) {
                    break late;
                }
                let late = harness.now().saturating_sub(alarms.0[0]);
                if late > late_max {
                    break late;
                }
                match change {
                    Change::Transfer => {
                        let replica = harness.cluster.replica(leader).unwrap();
                        replica.transfer_leadership(Some(harness.after(leader, 1))).await.unwrap();
                    }
                    Change::Kill => {
                        harness.cluster.crash(leader, Crash::Killed);
                        down.push(leader);
                    }
                    Change::KillAll => {
                        harness.crash_all(&harness.ids());
                        harness.cluster.start_all();
                    }
                }
                leader = next_leader(&harness, &mut late_max).await;
                late_max += loss_each;
                if seed % 2 == 1 {
                    alarms.set(
                        &harness,
                        leader,
                        harness.draw(|random| random.duration(&(MS..SECOND))),
                    );
                }
            };
            assert!(late <= late_max, "{change:?} each {tenure:?}: late by {late:?}");
        });
    }
}

#[test]
fn deadline_is_on_time_despite_frequent_transfers() {
    change_leaders(3, Change::Transfer, 100 * MS, 5 * MS);
}

#[test]
fn deadline_is_on_time_despite_frequent_kills() {
    change_leaders(3, Change::Kill, 100 * MS, 10 * MS);
}

#[test]
fn deadline_passes_despite_frequent_restarts_of_all_nodes() {
    change_leaders(1, Change::KillAll, 3 * SECOND, 250 * MS);
    change_leaders(3, Change::KillAll, 3 * SECOND, 250 * MS);
}
