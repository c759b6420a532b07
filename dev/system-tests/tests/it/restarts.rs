//! Nodes that start on the wrong data: old copies, copies of running nodes, and survivors beside a
//! second founding. Also the ordinary starts that must not be taken for these.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use raft_rsm::raft_core::Member;
use raft_rsm::storage::StorageError;
use raft_rsm::{
    Begin, Cluster, MembershipChange, NodeId, Raft, Role, ServeError, ServeOptions, block_on,
};
use test_cluster::{Command, Counter};
use test_support::{eventually, free_address};

use crate::logs::{has_line, record_logs};

type Node = Raft<Counter>;

/// Three node ids that no other test uses, so that they identify the lines of the log.
struct Stand {
    ids: [NodeId; 3],
    cluster: Cluster,
    dir: tempfile::TempDir,
}

impl Stand {
    fn new() -> Stand {
        static NEXT: AtomicU64 = AtomicU64::new(7001);
        record_logs();
        let first = NEXT.fetch_add(10, Ordering::Relaxed);
        let ids = [0, 1, 2].map(|place| NodeId(first + place));
        Stand { ids, cluster: free_addresses(&ids), dir: tempfile::tempdir().unwrap() }
    }

    fn path(&self, set: &str, place: usize) -> PathBuf {
        self.dir.path().join(format!("{set}-{place}"))
    }

    fn options(&self, cluster: &Cluster, set: &str, place: usize, begin: Begin) -> ServeOptions {
        ServeOptions::new(cluster, self.ids[place], self.path(set, place), begin)
    }

    fn start_in(&self, cluster: &Cluster, set: &str, place: usize, begin: Begin) -> Node {
        serve(self.options(cluster, set, place, begin)).unwrap()
    }

    fn start(&self, place: usize, begin: Begin) -> Node {
        self.start_in(&self.cluster, "data", place, begin)
    }

    /// Starts a cluster. Waits until each node has one command, and the configuration has its
    /// incarnation.
    fn found(&self) -> [Node; 3] {
        let nodes = [0, 1, 2].map(|place| self.start(place, Begin::Anew));
        eventually("all incarnations", || {
            let voters = nodes[0].status().configuration;
            voters.voters().iter().all(|voter| voter.incarnation.is_some()).then_some(())
        });
        assert_eq!(write(&nodes), 1);
        nodes.iter().for_each(|node| assert_eq!(read(node), 1));
        nodes
    }

    fn copy(&self, place: usize) {
        copy_dir(&self.path("data", place), &self.path("copy", place));
    }

    fn member(&self, place: usize) -> Member {
        Member::new(self.ids[place], self.cluster.address(self.ids[place]).unwrap())
    }

    fn wait_for_line(&self, place: usize, text: &str) {
        let node = format!("node={} ", self.ids[place]);
        eventually(text, || has_line(&[text, &node]).then_some(()));
    }

    fn assert_no_alarm(&self) {
        for id in self.ids {
            assert!(!has_line(&["another cluster", &format!("node={id} ")]));
        }
    }
}

fn free_addresses(ids: &[NodeId]) -> Cluster {
    let list = ids.iter().map(|id| format!("{id}={}", free_address()));
    list.collect::<Vec<_>>().join(",").parse().unwrap()
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.file_type().unwrap().is_dir() {
            true => copy_dir(&entry.path(), &to.join(entry.file_name())),
            false => drop(std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

fn serve(options: ServeOptions) -> Result<Node, ServeError> {
    block_on(options.serve(Counter::default()))
}

fn stop<'n>(nodes: impl IntoIterator<Item = &'n Node>) {
    nodes.into_iter().for_each(|node| block_on(node.shutdown()));
}

/// Increments the counter exactly once.
fn write(nodes: &[Node]) -> u64 {
    static NAMES: AtomicU64 = AtomicU64::new(0);
    let name = NAMES.fetch_add(1, Ordering::Relaxed).to_le_bytes();
    let propose = |node: &Node| block_on(node.propose_once(&name, Command::Inc)).ok();
    eventually("a write", || nodes.iter().find_map(propose))
}

fn read(node: &Node) -> u64 {
    eventually("a read", || block_on(node.query(())).ok())
}

fn change(nodes: &[Node], change: &MembershipChange) {
    let ask = |node: &Node| block_on(node.change_membership(change.clone())).ok();
    eventually("a change of members", || nodes.iter().find_map(ask));
}

#[test]
fn survivor_does_not_follow_a_second_founding() {
    let stand = Stand::new();
    stop(&stand.found());
    let second = [0, 1].map(|place| stand.start_in(&stand.cluster, "new", place, Begin::Anew));
    (0..3).for_each(|_| _ = write(&second));
    let survivor = stand.start(2, Begin::Again);
    let before = survivor.status().last;
    eventually("refused packets", || {
        (survivor.status().refused.packets_senseless > 2).then_some(())
    });
    (0..3).for_each(|place| stand.wait_for_line(place, "another cluster"));
    assert_eq!((survivor.status().leader, survivor.status().last), (None, before));
    assert_eq!(write(&second), 4);

    stop(&second);
    let first = stand.start(0, Begin::Again);
    assert_eq!(read(&survivor), 1);
    stop([&first, &survivor]);
}

#[test]
fn copy_of_a_running_node_is_refused_and_named() {
    let stand = Stand::new();
    stop(&stand.found());
    stand.copy(0);
    let original = stand.start(0, Begin::Again);
    let elsewhere = free_addresses(&stand.ids);
    let refused = serve(stand.options(&elsewhere, "copy", 0, Begin::Again)).unwrap_err();
    assert!(matches!(refused, ServeError::Copied { .. }), "{refused}");
    assert!(refused.to_string().contains(&stand.member(0).address), "{refused}");
    stand.wait_for_line(0, elsewhere.address(stand.ids[0]).unwrap());
    assert!(refused.to_string().contains("stop it there first"), "{refused}");
    stop([&original]);
    let others = [1, 2].map(|place| stand.start(place, Begin::Again));
    let address = elsewhere.address(stand.ids[0]).unwrap();
    let moved = serve(stand.options(&stand.cluster, "copy", 0, Begin::Again).listen(address));
    let moved = moved.unwrap();
    assert_eq!(read(&moved), 1);
    stop(others.iter().chain([&moved]));
}

/// The copies look like a cluster that has moved. Node 2 of the copy never runs, so the others keep
/// dialling it.
#[test]
fn moved_cluster_stays_apart_from_its_returning_original() {
    let stand = Stand::new();
    stop(&stand.found());
    (0..2).for_each(|place| stand.copy(place));
    let elsewhere = free_addresses(&stand.ids);
    let moved = [0, 1].map(|place| stand.start_in(&elsewhere, "copy", place, Begin::Again));
    assert_eq!(write(&moved), 2);

    let dials = |node: &Node| node.metrics().transport.unwrap().failed_dials;
    let last = stand.start(2, Begin::Again);
    for node in &moved {
        let before = dials(node);
        eventually("more dials", || (dials(node) >= before + 2).then_some(()));
    }
    assert_eq!(last.status().leader, None);

    let originals = [stand.start(0, Begin::Again), stand.start(1, Begin::Again), last];
    assert_eq!(read(&originals[2]), 1);
    let client = raft_rsm::connect::<Counter>(&elsewhere);
    (3..6).for_each(|count| assert_eq!(block_on(client.propose(&Command::Inc)), Ok(count)));
    assert_eq!(read(&originals[2]), 1);
    stop(originals.iter().chain(&moved));
}

#[test]
fn old_copy_of_a_sole_voter_does_not_lead_alone() {
    let stand = Stand::new();
    let alone = format!("{}={}", stand.ids[0], stand.member(0).address).parse().unwrap();
    let first = [stand.start_in(&alone, "data", 0, Begin::Anew)];
    write(&first);
    stop(&first);
    stand.copy(0);
    let first = [stand.start_in(&alone, "data", 0, Begin::Again)];
    let others = [1, 2].map(|place| stand.start(place, Begin::Join));
    (1..3).for_each(|place| change(&first, &MembershipChange::AddVoter(stand.member(place))));
    stop(&first);
    assert_eq!(write(&others), 2);
    let old = stand.start_in(&stand.cluster, "copy", 0, Begin::Again);
    assert_eq!(read(&old), 2);
    stop(others.iter().chain([&old]));
}

/// Starts node 0 on a copy from the time when it was the only voter, with only itself in its list.
/// The other nodes run.
fn start_copy_with_old_list(stand: &Stand, verify_start: bool) -> (Node, [Node; 2]) {
    let list: Cluster = format!("{}={}", stand.ids[0], stand.member(0).address).parse().unwrap();
    let first = [stand.start_in(&list, "data", 0, Begin::Anew)];
    assert_eq!(write(&first), 1);
    stop(&first);
    stand.copy(0);
    let first = [stand.start_in(&list, "data", 0, Begin::Again)];
    let others = [1, 2].map(|place| stand.start(place, Begin::Join));
    (1..3).for_each(|place| change(&first, &MembershipChange::AddVoter(stand.member(place))));
    stop(&first);
    assert_eq!(write(&others), 2);
    let options = stand.options(&list, "copy", 0, Begin::Again);
    (serve(options.options(|options| options.verify_start = verify_start)).unwrap(), others)
}

#[test]
fn sole_voter_that_has_led_on_an_old_copy_stays_out() {
    let stand = Stand::new();
    let (old, others) = start_copy_with_old_list(&stand, false);
    eventually("the reason", || old.status().waits_for.filter(|text| text.contains("an old copy")));
    assert_eq!(write(&others), 3);
    let status = old.status();
    assert_eq!((status.leader, status.configuration.voters().len()), (None, 1));

    let remedy = "empty its directory, and start it with a list of all members";
    assert!(status.waits_for.unwrap().contains(remedy));
    stop([&old]);
    let dir = stand.path("copy", 0);
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::create_dir(&dir).unwrap();
    let emptied = serve(ServeOptions::auto(&stand.cluster, stand.ids[0], dir)).unwrap();
    assert_eq!(read(&emptied), 3);
    stop(others.iter().chain([&emptied]));
}

#[test]
fn verified_sole_voter_waits_for_nodes_that_dial_it() {
    let stand = Stand::new();
    let (old, others) = start_copy_with_old_list(&stand, true);
    assert_eq!(read(&old), 2);
    stop(others.iter().chain([&old]));
}

#[test]
fn snapshot_of_another_cluster_is_refused() {
    let stand = Stand::new();
    let list: Cluster = format!("{}={}", stand.ids[0], stand.member(0).address).parse().unwrap();
    let other = [stand.start_in(&list, "other", 0, Begin::Anew)];
    write(&other);
    let covered = block_on(other[0].snapshot()).unwrap();
    stop(&other);
    // A snapshot beyond the end of the log could have come from a leader, so the log must reach it.
    let own = [stand.start_in(&list, "data", 0, Begin::Anew)];
    let count = (0..covered.index.0).fold(0, |_, _| write(&own));
    stop(&own);
    let snapshots = |set| stand.path(set, 0).join("snapshots");
    std::fs::remove_dir_all(snapshots("data")).unwrap();
    copy_dir(&snapshots("other"), &snapshots("data"));
    let error = serve(stand.options(&list, "data", 0, Begin::Again)).unwrap_err();
    let ServeError::Storage(StorageError::Refused { path, problem }) = error else {
        panic!("{error}")
    };
    assert!(problem.contains("from another cluster than the log; move it away"), "{problem}");
    std::fs::remove_file(path).unwrap();
    let node = stand.start_in(&list, "data", 0, Begin::Again);
    assert_eq!(read(&node), count);
    stop([&node]);
}

#[test]
fn verified_old_copy_waits_for_the_only_holder_of_a_write() {
    let stand = Stand::new();
    stop(&stand.found());
    stand.copy(0);
    let two = [0, 1].map(|place| stand.start(place, Begin::Again));
    assert_eq!(write(&two), 2);
    stop(&two);
    let lagging = stand.start(2, Begin::Again);
    let options = stand.options(&stand.cluster, "copy", 0, Begin::Again);
    let old = serve(options.options(|options| options.verify_start = true)).unwrap();
    stand.wait_for_line(0, "to verify its start");
    eventually("the reason", || old.status().waits_for.filter(|text| text.contains("to verify")));
    eventually("an election", || (lagging.status().role == Role::PreCandidate).then_some(()));
    eventually("its requests", || (old.metrics().transport?.frames_in > 9).then_some(()));
    assert_eq!(lagging.status().leader, None);
    let holder = stand.start(1, Begin::Again);
    assert_eq!(read(&old), 2);
    assert_eq!(old.status().waits_for, None);
    stop([&old, &lagging, &holder]);
}

/// The list of the last node has only addresses of nodes that are gone.
#[test]
fn follower_accepts_leader_that_joined_in_its_absence() {
    let stand = Stand::new();
    let [first, second, absent] = stand.found();
    stop([&absent]);
    let mut nodes = vec![first, second];
    let ids = [3, 4].map(|place| NodeId(stand.ids[0].0 + place));
    let more = free_addresses(&ids);
    let all: Cluster = format!("{},{more}", stand.cluster).parse().unwrap();
    for (id, address) in more.addresses() {
        let dir = stand.dir.path().join(id.to_string());
        nodes.push(serve(ServeOptions::new(&all, id, dir, Begin::Join)).unwrap());
        change(&nodes, &MembershipChange::AddVoter(Member::new(id, address)));
    }
    (0..2).for_each(|place| change(&nodes, &MembershipChange::Remove(stand.ids[place])));
    stop(&nodes[..2]);
    assert_eq!(write(&nodes[2..]), 2);
    let returned = stand.start(2, Begin::Again);
    assert_eq!(read(&returned), 2);
    stand.assert_no_alarm();
    stop(nodes.iter().chain([&returned]));
}
