//! Backups over the network. `tls/backup.rs` tests the role.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovery};
use raft_rsm::transport::{CallError, TcpConnector, TcpLimits};
use raft_rsm::{
    BackupError, Begin, Client, ClientOptions, Cluster, NodeId, Raft, ServeOptions, StateMachine,
    block_on, with_causes,
};
use test_cluster::{Command, Counter};

use crate::fakes::FnConnector;

const ONE: NodeId = NodeId(1);

/// The kind of a backup request, and the first byte of the bodies that begin a backup and read a chunk.
const BEGIN: [u8; 2] = [18, 0];
const READ: [u8; 2] = [18, 1];

fn alone() -> Cluster {
    "1=127.0.0.1:0".parse().unwrap()
}

fn serve<M: StateMachine>(dir: PathBuf, begin: Begin, machine: M) -> Raft<M> {
    let options = ServeOptions::new(&alone(), ONE, dir, begin)
        .storage(|storage| (storage.segment_bytes, storage.preallocate_bytes) = (4000, 0))
        .options(|options| {
            options.snapshot_chunk_bytes = 1000;
            options.core.limits.kept_entries_max = 0;
        });
    block_on(options.serve(machine)).unwrap()
}

/// Returns a client whose requests pass through `change`. With `None`, it lets a request fail.
fn client_of<M: StateMachine>(
    raft: &Raft<M>,
    change: impl Fn(Bytes) -> Option<Bytes> + Send + Sync + 'static,
) -> Client<M> {
    let nodes = format!("1={}", raft.local_address().unwrap()).parse().unwrap();
    let runtime = Arc::new(ThreadRuntime::new());
    let mut options = ClientOptions::default();
    options.backoff_max = Duration::from_millis(1);
    let tcp = TcpConnector::new(nodes, None, TcpLimits::default(), runtime.clone());
    let connector = FnConnector::forwarding(tcp, move |to, request| {
        let lost = CallError::MaybeSent { to, reason: "the connection was closed".to_owned() };
        change(request).ok_or(lost)
    });
    Client::new(Arc::new(connector), runtime, options)
}

/// A sole voter with the count 2, a snapshot and several files of the log.
struct Node(Raft<Counter>, tempfile::TempDir);

impl Node {
    fn start() -> Node {
        let dir = tempfile::tempdir().unwrap();
        let node = Node(serve(dir.path().join("data"), Begin::Anew, Counter::default()), dir);
        node.write();
        block_on(node.0.snapshot()).unwrap();
        node.write();
        node
    }

    fn write(&self) {
        for command in
            [Command::Pad(vec![7; 9000].into()), Command::Pad(vec![8; 9000].into()), Command::Inc]
        {
            block_on(self.0.forwarding().propose(command)).unwrap();
        }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.1.path().join(name)
    }

    fn back_up(&self, client: &Client<Counter>) -> Result<Inspection, String> {
        let to = self.at("backup");
        block_on(client.back_up(ONE, &to, |_, _| ())).map_err(|error| with_causes(&error))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        block_on(self.0.shutdown());
    }
}

#[test]
fn backup_has_the_state_of_its_start_and_can_be_restored() {
    let node = Node::start();
    let calls = AtomicU64::new(0);
    let client = client_of(&node.0, move |request| {
        (request[1..].starts_with(&BEGIN) || calls.fetch_add(1, Relaxed) % 7 != 3)
            .then_some(request)
    });
    let to = node.at("backup");
    let mut reports = Vec::new();
    let progress = |done, total| {
        if done == 0 {
            // The node removes the files that it has begun to send.
            std::thread::scope(|scope| {
                scope.spawn(|| (node.write(), block_on(node.0.snapshot()).unwrap()));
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
    assert!(node.back_up(&client).unwrap_err().contains("choose a new directory"));

    let restored = node.at("restored");
    let runtime = Arc::new(ThreadRuntime::new());
    Inspection::back_up(&to, &restored).unwrap();
    let recovery = block_on(Recovery::open(&restored, Arc::new(StdFileSystem), runtime)).unwrap();
    block_on(recovery.begin_cluster_as(ONE, &alone())).unwrap();
    let raft = serve(restored, Begin::Again, Counter::default());
    assert_eq!(block_on(raft.forwarding().propose(Command::Inc)), Ok(3));
    block_on(raft.shutdown());
}

#[test]
fn failed_backup_is_no_backup_and_is_replaced() {
    let node = Node::start();
    // The node does not know the backup with the id 0, as after a restart.
    let forgets = client_of(&node.0, |request| match request[1..].starts_with(&READ) {
        true => Some(vec![1, 18, 1, 0, 0, 0, 1].into()),
        false => Some(request),
    });
    assert!(node.back_up(&forgets).unwrap_err().contains("begin the backup again"));
    let error = Inspection::of(&node.at("backup")).unwrap_err().to_string();
    assert!(error.contains("the copy is incomplete"), "{error}");
    node.back_up(&client_of(&node.0, Some)).unwrap();
}

#[test]
fn node_limits_its_backups_and_their_chunks() {
    let node = Node::start();
    let client = client_of(&node.0, Some);
    let call = |body: Vec<u8>| {
        let request = [&[1, 18], &*body].concat().into();
        block_on(client.connector().call(ONE, request, Duration::from_secs(60))).unwrap()
    };
    let begin = |_| postcard::from_bytes::<u64>(&call(vec![0])[2..]).unwrap();
    let ids = [0; 4].map(begin);
    assert!(node.back_up(&client).unwrap_err().contains("too many backups"));
    for (chunk, text) in [
        ((0_u64, 0_u64, 1001_u64), "too long"),
        ((99, 0, 1), "no such chunk"),
        ((0, u64::MAX, 1), "no such chunk"),
    ] {
        let answer = call(postcard::to_allocvec(&(1_u8, ids[0], chunk)).unwrap());
        assert!(String::from_utf8_lossy(&answer).contains(text), "{answer:?}");
    }
    call(postcard::to_allocvec(&(2_u8, ids[0])).unwrap());
    node.back_up(&client).unwrap();
}

#[test]
fn released_node_and_other_storage_refuse_with_a_remedy() {
    let node = Node::start();
    let released = client_of(&node.0, |_| Some(vec![1, 77].into()));
    assert!(node.back_up(&released).unwrap_err().contains("upgrade the node"));

    let in_memory = test_cluster::MemoryCluster::new(1, Arc::new(ThreadRuntime::new()));
    let error = block_on(in_memory.client().back_up(ONE, &node.at("backup"), |_, _| ()));
    let Err(BackupError::Node { source, .. }) = error else { panic!("{error:?}") };
    assert!(source.to_string().contains("no data directory"), "{source}");
    assert!(!node.at("backup").exists());
}

#[test]
fn state_in_a_database_is_backed_up_through_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let options = ServeOptions::new(&alone(), ONE, dir.path().join("data"), Begin::Anew)
        .options(|options| options.snapshot_log_bytes = 100);
    let raft = block_on(options.serve(crate::storage_backup::Tokens::with_database())).unwrap();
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
