//! Tests of `ServeOptions`, which starts a replica with options and a runtime that the caller
//! chooses.

use std::assert_matches;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;

use raft_rsm::runtime::{Runtime, ThreadRuntime};
use raft_rsm::storage::FileStorageOptions;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::{
    Admission, Begin, Cluster, ClusterId, Context, Identity, Incarnation, NodeId, ProposeError,
    Raft, ServeError, ServeOptions, StartError, StateMachine, block_on,
};
use test_cluster::{Command, Counter, Kind, Site, connect_options, patient, snapshots_of};

use crate::fakes::{Hooked, Identifying};

/// Returns a cluster of one node with a free port.
fn alone() -> Cluster {
    test_support::free_members(1).parse().expect("a cluster")
}

fn stopped() -> Site<Counter> {
    Site::stopped(Kind::Files, 1, |_| Counter::default())
}

fn serve(options: ServeOptions) -> Result<Raft<Counter>, ServeError> {
    block_on(options.serve(Counter::default()))
}

#[test]
fn served_replica_uses_changed_options() {
    let cluster = alone();
    let dir = tempfile::tempdir().expect("a directory");
    let options = |begin| {
        ServeOptions::new(&cluster, NodeId(1), dir.path(), begin)
            .runtime(Arc::new(ThreadRuntime::new()))
    };
    let contradiction = options(Begin::Anew).heartbeat_interval(Duration::from_secs(5));
    let refused = serve(contradiction).expect_err("the interval is longer than the timeout");
    assert_matches!(refused, ServeError::Start(StartError::Restore(_)));

    let large = options(Begin::Again).limits(|limits| limits.frame_bytes_max = 1024);
    let refused = serve(large).expect_err("no packet fits into a frame");
    assert_matches!(refused, ServeError::Start(StartError::Options(_)));

    // `election_timeout` also raises `write_stall_max`. Otherwise the node would refuse to start
    // with such a long election timeout.
    let slow = options(Begin::Again).election_timeout(Duration::from_mins(1));
    let raft = serve(slow.options(|options| options.requests_pending_max = 0)).expect("served");
    assert_eq!(block_on(raft.propose(Command::Inc)), Err(ProposeError::Busy));
    block_on(raft.shutdown());
}

#[test]
fn start_with_wrong_begin_names_the_right_one() {
    let mut site = stopped();
    let refused = site.try_begin(1, Begin::Again).expect_err("there is no data").to_string();
    assert!(refused.contains("Begin::Anew") && refused.contains("Begin::Join"), "{refused}");
    site.begin(1, Begin::Anew);
    site.stop(1);
    for begin in [Begin::Anew, Begin::Join] {
        let refused = site.try_begin(1, begin).expect_err("there is data").to_string();
        assert!(refused.contains("Begin::Again"), "{refused}");
    }
}

#[test]
fn failed_first_start_can_be_repeated() {
    let mut site = stopped();
    let taken = TcpListener::bind(site.address(1)).expect("free");
    let refused = site.try_begin(1, Begin::Anew).expect_err("the port is taken");
    assert_matches!(refused, ServeError::Bind(_));
    drop(taken);
    site.begin(1, Begin::Anew);
}

#[test]
fn start_waits_for_a_port_that_is_being_released() {
    let mut site = stopped();
    let port = Mutex::new(Some(TcpListener::bind(site.address(1)).expect("free")));
    let threads = Arc::new(ThreadRuntime::new());
    // The first sleep releases the port.
    let runtime = Hooked::new(threads.clone()).with_sleep(move |duration| {
        *port.lock().expect("not poisoned") = None;
        threads.sleep(duration)
    });
    site.serve(1, site.begin_options(1, Begin::Anew).runtime(Arc::new(runtime))).expect("served");
}

/// For the command `true`, the admission waits twice at the barrier.
struct BlockingAdmission(Arc<Barrier>);

impl StateMachine for BlockingAdmission {
    type Command = bool;
    type Response = ();
    type Query = ();
    type Answer = ();

    fn admission(&self) -> Admission<bool> {
        let barrier = Arc::clone(&self.0);
        Arc::new(move |blocks| {
            if *blocks {
                barrier.wait();
                barrier.wait();
            }
            Ok(())
        })
    }

    fn apply(&mut self, _: &Context, _: bool) {}

    fn query(&self, (): ()) {}

    snapshots_of!(());
}

#[test]
fn blocked_admission_stops_neither_node_nor_other_clients() {
    let cluster = alone();
    let dir = tempfile::tempdir().expect("a directory");
    let barrier = Arc::new(Barrier::new(2));
    let options = patient(ServeOptions::new(&cluster, NodeId(1), dir.path(), Begin::Anew));
    let raft = block_on(options.serve(BlockingAdmission(Arc::clone(&barrier)))).expect("served");
    let clients = connect_options(&cluster);
    let propose = move |blocks| block_on(clients.connect::<BlockingAdmission>().propose(&blocks));
    assert_eq!(propose(false), Ok(()));
    let propose_elsewhere = propose.clone();
    let blocked = std::thread::spawn(move || propose_elsewhere(true));
    barrier.wait();
    assert_eq!(propose(false), Ok(()));
    barrier.wait();
    assert_eq!(blocked.join().unwrap(), Ok(()));
    block_on(raft.shutdown());
}

#[test]
fn node_can_join_while_the_others_start() {
    let cluster = alone();
    let dir = tempfile::tempdir().expect("a directory");
    let options = FileStorageOptions::new(dir.path(), None, NodeId(3));
    // The first attempt to reach the other node fails, because that node is still starting.
    let is_starting = AtomicBool::new(true);
    let others = Identifying::new(move |_| {
        if is_starting.swap(false, Ordering::Relaxed) {
            return Err("connection refused");
        }
        Ok(Identity { cluster: ClusterId(7), node: NodeId(1), incarnation: Incarnation(1) })
    });
    let fs = Arc::new(StdFileSystem);
    let runtime = Arc::new(ThreadRuntime::new());
    let storage = block_on(Begin::Join.storage(&cluster, options, &others, fs, runtime));
    assert_eq!(storage.expect("joined").identity().cluster, ClusterId(7));
}

#[test]
fn start_on_data_of_another_format_reports_the_format() {
    let mut site = stopped();
    site.begin(1, Begin::Anew);
    site.stop(1);
    let segments = std::fs::read_dir(site.path("1/log")).expect("the log");
    for segment in segments {
        let segment = segment.expect("a segment").path();
        let mut bytes = std::fs::read(&segment).expect("readable");
        // The format version, after the eight bytes of the magic number.
        bytes[8] = 99;
        std::fs::write(&segment, bytes).expect("writable");
    }
    let refused = site.try_begin(1, Begin::Again).expect_err("the format is unknown").to_string();
    assert!(refused.contains("format") && !refused.contains("Begin::"), "{refused}");
}

#[test]
fn replica_served_on_tokio_survives_a_restart() {
    let site = stopped();
    let tokio = tokio::runtime::Runtime::new().expect("a runtime");
    for (n, begin) in (1..).zip([Begin::Anew, Begin::Again]) {
        let options = site.begin_options(1, begin).tokio(tokio.handle().clone());
        let raft = tokio.block_on(options.serve(Counter::default())).expect("served");
        let client = site.connect_options().connect::<Counter>();
        assert_eq!(tokio.block_on(client.propose(&Command::Inc)), Ok(n));
        tokio.block_on(raft.shutdown());
    }
}
