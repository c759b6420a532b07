//! Backups over the network. `tls/backup.rs` tests the role.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovery};
use raft_rsm::transport::{CallError, TcpConnector};
use raft_rsm::{
    BackupError, Begin, Client, Cluster, NodeId, Raft, ServeOptions, StateMachine, block_on,
    with_causes,
};
use test_cluster::{Command, Counter, Kind, Site, patient, patient_client, patient_limits};
use test_support::TIME_LIMIT;

use crate::fakes::FnConnector;

const ONE: NodeId = NodeId(1);

/// The kind of a backup request, and the first byte of the bodies that begin a backup and read a chunk.
const BEGIN: [u8; 2] = [18, 0];
const READ: [u8; 2] = [18, 1];

fn alone() -> Cluster {
    "1=127.0.0.1:0".parse().unwrap()
}

/// Returns a client whose requests pass through `change`. With `None`, it lets a request fail.
fn client_of<M: StateMachine>(
    raft: &Raft<M>,
    change: impl Fn(Bytes) -> Option<Bytes> + Send + Sync + 'static,
) -> Client<M> {
    let nodes = format!("1={}", raft.local_address().unwrap()).parse().unwrap();
    let runtime = Arc::new(ThreadRuntime::new());
    let mut options = patient_client();
    options.backoff_max = Duration::from_millis(1);
    let tcp = TcpConnector::new(nodes, None, patient_limits(), runtime.clone());
    let connector = FnConnector::forwarding(tcp, move |to, request| {
        let lost = CallError::MaybeSent { to, reason: "the connection was closed".to_owned() };
        change(request).ok_or(lost)
    });
    Client::new(Arc::new(connector), runtime, options)
}

/// Returns a sole voter with the count 2, a snapshot and several files of the log.
fn started() -> Site<Counter> {
    let mut site = Site::stopped(Kind::Files, 1, |_| Counter::default());
    site.set_serve_options(|_, options| {
        options.storage(|storage| (storage.segment_bytes, storage.preallocate_bytes) = (4000, 0))
    });
    site.set_options(|options| {
        options.snapshot_chunk_bytes = 1000;
        options.core.limits.kept_entries_max = 0;
    });
    site.begin(1, Begin::Anew);
    write(&site);
    block_on(site.leader().snapshot()).unwrap();
    write(&site);
    site
}

fn write(site: &Site<Counter>) {
    for command in
        [Command::Pad(vec![7; 9000].into()), Command::Pad(vec![8; 9000].into()), Command::Inc]
    {
        block_on(site.leader().propose(command)).unwrap();
    }
}

fn back_up(site: &Site<Counter>, client: &Client<Counter>) -> Result<Inspection, String> {
    let to = site.path("backup");
    block_on(client.back_up(ONE, &to, |_, _| ())).map_err(|error| with_causes(&error))
}

#[test]
fn backup_has_the_state_of_its_start_and_can_be_restored() {
    let mut site = started();
    let calls = AtomicU64::new(0);
    let client = client_of(site.leader(), move |request| {
        (request[1..].starts_with(&BEGIN) || calls.fetch_add(1, Relaxed) % 7 != 3)
            .then_some(request)
    });
    let to = site.path("backup");
    let mut reports = Vec::new();
    let progress = |done, total| {
        if done == 0 {
            // The node removes the files that it has begun to send.
            std::thread::scope(|scope| {
                scope.spawn(|| (write(&site), block_on(site.leader().snapshot()).unwrap()));
            });
        }
        reports.push((done, total));
    };
    let backup = block_on(client.back_up(ONE, &to, progress)).unwrap();
    let bytes: u64 = backup.segments.iter().chain(&backup.snapshot).map(|file| file.bytes).sum();
    assert!(reports.is_sorted() && reports.len() > 20, "{reports:?}");
    assert_eq!((reports[0], reports[reports.len() - 1]), ((0, bytes), (bytes, bytes)));
    assert!(backup.has_file_list && backup.is_member() && backup.damage.is_none());
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(to.metadata().unwrap().permissions().mode() & 0o077, 0);
    }
    assert!(back_up(&site, &client).unwrap_err().contains("choose a new directory"));

    site.wipe(1);
    let restored = site.path(1);
    let runtime = Arc::new(ThreadRuntime::new());
    Inspection::back_up(&to, &restored).unwrap();
    let recovery = block_on(Recovery::open(&restored, Arc::new(StdFileSystem), runtime)).unwrap();
    block_on(recovery.begin_cluster_as(ONE, site.list())).unwrap();
    site.begin(1, Begin::Again);
    assert_eq!(site.propose_at(1, &Command::Inc), 3);
}

#[test]
fn backup_without_a_leader_is_kept_but_fails() {
    for kind in [Kind::Files, Kind::OwnStorage] {
        let mut site = Site::<Counter>::new(kind, 3);
        site.stop_together(&[2, 3]);
        site.wait_for(&[1], |status| status.leader.is_none());
        let error = back_up(&site, &site.client).unwrap_err();
        assert!(error.contains("no leader answers"), "{error}");
        assert!(Inspection::of(&site.path("backup")).unwrap().damage.is_none());
    }
}

#[test]
fn failed_backup_is_no_backup_and_is_replaced() {
    let site = started();
    // The node does not know the backup with the id 0, as after a restart. The first read precedes the copy.
    let reads = AtomicU64::new(0);
    let forgets = client_of(site.leader(), move |request| {
        let is_forgotten = request[1..].starts_with(&READ) && reads.fetch_add(1, Relaxed) > 0;
        Some(if is_forgotten { vec![1, 18, 1, 0, 0, 0, 1].into() } else { request })
    });
    assert!(back_up(&site, &forgets).unwrap_err().contains("begin the backup again"));
    let error = Inspection::of(&site.path("backup")).unwrap_err().to_string();
    assert!(error.contains("the copy is incomplete"), "{error}");
    back_up(&site, &client_of(site.leader(), Some)).unwrap();
}

#[test]
fn node_limits_its_backups_and_their_chunks() {
    let site = started();
    let client = client_of(site.leader(), Some);
    let call = |body: Vec<u8>| {
        let request = [&[1, 18], &*body].concat().into();
        block_on(client.connector().call(ONE, request, TIME_LIMIT)).unwrap()
    };
    let begin = |_| postcard::from_bytes::<u64>(&call(vec![0])[2..]).unwrap();
    let ids = [0; 4].map(begin);
    assert!(back_up(&site, &client).unwrap_err().contains("too many backups"));
    for (chunk, text) in [
        ((0_u64, 0_u64, 1001_u64), "too long"),
        ((99, 0, 1), "no such chunk"),
        ((0, u64::MAX, 1), "no such chunk"),
    ] {
        let answer = call(postcard::to_allocvec(&(1_u8, ids[0], chunk)).unwrap());
        assert!(String::from_utf8_lossy(&answer).contains(text), "{answer:?}");
    }
    call(postcard::to_allocvec(&(2_u8, ids[0])).unwrap());
    back_up(&site, &client).unwrap();
}

#[test]
fn storage_without_a_directory_refuses_with_a_remedy() {
    let site = started();
    let in_memory = test_cluster::MemoryCluster::new(1, Arc::new(ThreadRuntime::new()));
    let error = block_on(in_memory.client().back_up(ONE, &site.path("backup"), |_, _| ()));
    let Err(BackupError::Node { source, .. }) = error else { panic!("{error:?}") };
    assert!(source.to_string().contains("no data directory"), "{source}");
    assert!(!site.path("backup").exists());
}

#[test]
fn state_in_a_database_is_backed_up_through_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let options = ServeOptions::new(&alone(), ONE, dir.path().join("data"), Begin::Anew)
        .options(|options| options.snapshot_log_bytes = 100);
    let raft =
        block_on(patient(options).serve(crate::storage_backup::Tokens::with_database())).unwrap();
    let is_in_database = |attempt: u64| {
        block_on(raft.forwarding().propose(())).unwrap();
        let local =
            Inspection::back_up(&dir.path().join("data"), &dir.path().join(attempt.to_string()));
        local.is_err_and(|error| error.to_string().contains("own database"))
    };
    assert!((0..1000).any(is_in_database));
    let to = dir.path().join("backup");
    let backup = block_on(client_of(&raft, Some).back_up(ONE, &to, |_, _| ())).unwrap();
    assert!(backup.snapshot.is_some());
    block_on(raft.shutdown());
}
