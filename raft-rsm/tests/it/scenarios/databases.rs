//! Tests when a node with a database saves its state, compacts its log, and writes whole snapshots.

use std::future::Future;
use std::io;

use raft_rsm::raft_core::NodeId;
use raft_rsm::{Context, SnapshotView, StateMachine, Status};
use raft_sim::NodeSetup;
use raft_sim::disk::Speed;

use super::harness::{Harness, MS, SECOND, run};

const COMMAND_BYTES: usize = 2000;
const LOG_BYTES: u64 = 20_000;
const IMAGE_BYTES: usize = 1_000_000;
const STUB_BYTES: u64 = 1;

/// Counts commands. Its image is much larger than the log between two saves.
#[derive(Default)]
struct Tally {
    count: u64,
    /// The count at the last save.
    saved: u64,
}

impl StateMachine for Tally {
    type Command = String;
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn version() -> u32 {
        2
    }

    fn apply(&mut self, _: &Context, _: String) {
        self.count += 1;
    }

    fn query(&self, (): ()) -> u64 {
        self.count
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let mut image = vec![0; IMAGE_BYTES];
        image[..8].copy_from_slice(&self.saved.to_le_bytes());
        Box::new(move |to: &mut dyn io::Write| to.write_all(&image))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut count = [0; 8];
        image.read_exact(&mut count)?;
        self.count = u64::from_le_bytes(count);
        Ok(())
    }

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        Some(Vec::new())
    }

    fn save_with_bookmark(&mut self, _: &[u8]) -> io::Result<()> {
        self.saved = self.count;
        Ok(())
    }
}

fn tally<F: Future<Output = ()> + Send + 'static>(
    version_max: u32,
    scenario: impl Fn(Harness<Tally>) -> F,
) {
    let set_up = |_, setup: &mut NodeSetup| {
        setup.segment_bytes = LOG_BYTES;
        setup.preallocate_bytes = 0;
        setup.options.snapshot_log_bytes = LOG_BYTES;
        setup.options.core.limits.kept_entries_max = 2;
        setup.options.version_max = version_max;
    };
    run(3, 0..2, Tally::default, set_up, scenario);
}

impl Harness<Tally> {
    fn status(&self, id: NodeId) -> Status {
        self.cluster.status(id).unwrap()
    }

    /// Proposes commands, and checks after each one that the leader keeps saving. Returns the size
    /// of the largest snapshot that the leader has had meanwhile.
    async fn write(&self, leader: NodeId, commands: usize) -> u64 {
        let mut largest = 0;
        for _ in 0..commands {
            let command = format!("{:COMMAND_BYTES$}", self.fresh());
            self.cluster.propose(leader, command).await.unwrap();
            self.sleep(MS * 20).await;
            let unsaved = self.cluster.inspect(leader, |tally| tally.count - tally.saved).unwrap();
            assert!(unsaved * COMMAND_BYTES as u64 <= 2 * LOG_BYTES, "{unsaved} are not saved");
            largest = largest.max(self.status(leader).snapshot_bytes);
        }
        largest
    }

    /// Stops a follower, and lets the leader compact the entries that this follower needs. Returns
    /// the leader and the follower.
    async fn leave_behind(&self) -> (NodeId, NodeId) {
        let leader = self.one_leader().await;
        let follower = self.after(leader, 1);
        self.sleep(SECOND * 2).await;
        self.crash(follower);
        assert_eq!(self.write(leader, 50).await, STUB_BYTES);
        (leader, follower)
    }

    fn limit_room(&self, id: NodeId, bytes: usize) {
        let disk = self.cluster.disk(id);
        disk.set_capacity_bytes(Some(disk.used_bytes() + bytes as u64));
    }
}

#[test]
fn dead_follower_causes_no_whole_snapshot() {
    tally(u32::MAX, |harness| async move {
        let (leader, follower) = harness.leave_behind().await;
        // The leader probes a follower again whenever the connection to it fails.
        for _ in 0..5 {
            harness.cut(follower);
            harness.start(follower);
            assert_eq!(harness.write(leader, 20).await, STUB_BYTES);
            harness.connect(follower);
            harness.crash(follower);
            assert_eq!(harness.write(leader, 20).await, STUB_BYTES);
        }
        harness.start(follower);
        harness.sleep(SECOND * 2).await;
        assert_eq!(harness.status(follower).applied, harness.status(leader).applied);
    });
}

#[test]
fn member_that_never_starts_causes_no_whole_snapshot() {
    tally(u32::MAX, |harness| async move {
        harness.crash(NodeId(3));
        let leader = harness.one_leader().await;
        assert_eq!(harness.write(leader, 50).await, STUB_BYTES);
        assert_eq!(harness.status(leader).version, 2);
    });
}

#[test]
fn saves_go_on_while_a_whole_snapshot_exists() {
    tally(u32::MAX, |harness| async move {
        let leader = harness.one_leader().await;
        harness.write(leader, 5).await;
        let last = harness.cluster.replica(leader).unwrap().snapshot().await.unwrap();
        harness.write(leader, 100).await;
        assert_eq!(harness.status(leader).snapshot, Some(last));
        harness.crash(leader);
        harness.start(leader);
        harness.sleep(SECOND * 2).await;
        assert_eq!(harness.cluster.inspect(leader, |tally| tally.count), Some(105));
    });
}

/// The durability checker reports a save that is ahead of the log. The leader saves with stubs at
/// first, and without them while the requested snapshot exists.
#[test]
fn leader_with_a_slow_disk_saves_only_durable_entries() {
    tally(u32::MAX, |harness| async move {
        let leader = harness.one_leader().await;
        harness.cluster.disk(leader).set_speed(Speed { latency: MS * 50..MS * 60, factor: 1 });
        let saved = || harness.cluster.inspect(leader, |tally| tally.saved).unwrap();
        for _ in 0..2 {
            let before = saved();
            for _ in 0..40 {
                let command = format!("{:COMMAND_BYTES$}", harness.fresh());
                harness.cluster.propose(leader, command).await.unwrap();
            }
            assert!(saved() >= before + 20, "{} after {before}", saved());
            harness.cluster.replica(leader).unwrap().snapshot().await.unwrap();
        }
    });
}

#[test]
fn leader_compacts_while_a_snapshot_does_not_fit() {
    tally(u32::MAX, |harness| async move {
        let (leader, follower) = harness.leave_behind().await;
        harness.limit_room(leader, IMAGE_BYTES / 2);
        harness.start(follower);
        assert_eq!(harness.write(leader, IMAGE_BYTES / COMMAND_BYTES).await, STUB_BYTES);
        assert_eq!(harness.cluster.disk(leader).counters().full, 0, "the database needs room too");
        harness.cluster.disk(leader).set_capacity_bytes(None);
        harness.sleep(SECOND * 5).await;
        assert_eq!(harness.status(follower).applied, harness.status(leader).applied);
    });
}

#[test]
fn whole_snapshot_goes_before_the_log_fills_the_disk() {
    tally(u32::MAX, |harness| async move {
        let leader = harness.one_leader().await;
        harness.write(leader, 5).await;
        harness.cluster.replica(leader).unwrap().snapshot().await.unwrap();
        harness.limit_room(leader, IMAGE_BYTES / 4);
        harness.write(leader, IMAGE_BYTES / COMMAND_BYTES / 2).await;
        assert_eq!(harness.status(leader).snapshot_bytes, STUB_BYTES);
    });
}

#[test]
fn snapshots_stay_whole_until_the_new_version_is_in_force() {
    tally(1, |harness| async move {
        let leader = harness.one_leader().await;
        harness.write(leader, 50).await;
        let restart_all = async |version_max| {
            for id in harness.ids() {
                harness.crash(id);
                harness.cluster.set_up(id, |setup| setup.options.version_max = version_max);
                harness.start(id);
            }
            // The leader always keeps a whole snapshot for a minute.
            harness.sleep(SECOND * 70).await;
        };
        let has_stub = |id| harness.status(id).snapshot_bytes == STUB_BYTES;
        restart_all(1).await;
        assert!(!harness.ids().into_iter().any(has_stub));
        restart_all(u32::MAX).await;
        assert!(harness.ids().into_iter().all(has_stub));
    });
}

#[test]
fn node_that_starts_with_a_stub_keeps_storing_stubs() {
    tally(u32::MAX, |harness| async move {
        harness.crash(NodeId(3));
        harness.write(harness.one_leader().await, 50).await;
        harness.crash_all(&harness.ids());
        harness.others(&[NodeId(3)]).into_iter().for_each(|id| harness.start(id));
        assert_eq!(harness.write(harness.one_leader().await, 50).await, STUB_BYTES);
    });
}
