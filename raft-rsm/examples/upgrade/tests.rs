//! Upgrades three processes while clients of both releases use them.

use std::env;
use std::fmt::Debug;
use std::fs;
use std::mem::DropGuard;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use raft_rsm::testing::shape_of;
use raft_rsm::{Client, ClientError, ConnectOptions, Status};
use test_support::{ProcessCluster, TIME_LIMIT, eventually, wait_until};

use super::*;

/// The test binary runs a node if this variable contains the arguments, one a line.
const ARGUMENTS: &str = "UPGRADE_ARGUMENTS";

/// This is not a test of its own: the processes of the other test run their nodes here.
#[test]
fn node_process() {
    if let Ok(arguments) = env::var(ARGUMENTS) {
        let arguments: Vec<String> = arguments.lines().map(str::to_owned).collect();
        let ended = run(&arguments);
        eprintln!("a node of release {} has stopped: {ended:?}", arguments[0]);
        std::process::exit(1);
    }
}

fn start(nodes: &mut ProcessCluster, release: &str, id: usize, begin: &str) {
    let dir = nodes.data(id);
    let arguments =
        [release, &id.to_string(), &nodes.members, dir.to_str().unwrap(), begin].join("\n");
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "tests::node_process", "--nocapture"]);
    nodes.spawn(id, command.env(ARGUMENTS, arguments));
}

/// Kills a node, and starts it again with another release of the program.
fn replace(nodes: &mut ProcessCluster, release: &str, id: usize) {
    assert!(nodes.node(id).runs(), "node {id} has stopped by itself");
    nodes.kill(id);
    start(nodes, release, id, "again");
}

fn client<M: StateMachine>(nodes: &ProcessCluster) -> Client<M> {
    let cluster: Cluster = nodes.members.parse().unwrap();
    ConnectOptions::new(&cluster).deadline(TIME_LIMIT).call_timeout(TIME_LIMIT).connect()
}

/// The progress of the clients, which the test waits for.
#[derive(Default)]
struct Progress {
    acknowledged: AtomicU64,
    ends: AtomicBool,
}

impl Progress {
    /// Waits until the clients have got some more responses.
    fn advance(&self) {
        let before = self.acknowledged.load(Ordering::Relaxed);
        wait_until("responses", || self.acknowledged.load(Ordering::Relaxed) >= before + 30);
    }
}

/// Adds jobs one after another until the test ends. Returns the names of the jobs whose addition
/// was acknowledged, and those of unknown outcome. `may_fail` must expect each error.
fn load<M: StateMachine<Response: Debug>>(
    client: &Client<M>,
    progress: &Progress,
    command: impl Fn(u64) -> (String, M::Command),
    may_fail: impl Fn(&ClientError) -> bool,
) -> [Vec<String>; 2] {
    let session = client.session();
    let [mut added, mut unknown] = [Vec::new(), Vec::new()];
    for number in 0.. {
        if progress.ends.load(Ordering::Relaxed) {
            break;
        }
        let (name, command) = command(number);
        match block_on(session.propose(&command)) {
            Ok(_) => {
                added.push(name);
                progress.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => {
                assert!(may_fail(&error), "{error:?}");
                unknown.extend(error.may_take_effect().then_some(name));
            }
        }
        // The pause keeps the number of jobs small, because each query returns all of them.
        thread::sleep(Duration::from_millis(2));
    }
    [added, unknown]
}

fn is_not_admitted(error: &ClientError) -> bool {
    matches!(error, ClientError::NotAdmitted { reason } if reason.contains("version 2"))
}

#[test]
fn cluster_is_upgraded_under_load_of_old_and_new_clients() {
    let nodes = &mut ProcessCluster::new(3);
    let old = client::<v1::Queue>(nodes);
    let new = client::<v2::Queue>(nodes);
    let status = |id: usize| block_on(new.status(NodeId(id as u64))).ok();
    let jobs_at = |id: usize| block_on(new.query_at(NodeId(id as u64), &())).ok();
    (1..=3).for_each(|id| start(nodes, "1", id, "anew"));
    for id in 1..=3 {
        // A node that was killed before it has created its data could not start again.
        eventually("a started node", || status(id));
    }
    let leader = || (1..=3).filter_map(status).find_map(|status| status.leader);
    let serves = |id| {
        eventually("an entry on the restarted node", || {
            let first = jobs_at(id)?.len();
            status(id).filter(|status| status.applied.0 > 0 && first > 0)
        })
    };
    let session = new.session();
    block_on(session.propose(&v2::Command::Add { name: "first".to_owned(), priority: 0 })).unwrap();
    let error = block_on(new.propose(&v2::Command::Cancel { id: 1 })).unwrap_err().to_string();
    assert!(
        error.ends_with("of version 2 of the state machine: the node has version 1"),
        "{error}"
    );

    let progress = Progress::default();
    let (mut added, [high, unknown]) = thread::scope(|scope| {
        let ends = DropGuard::new(&progress.ends, |flag| flag.store(true, Ordering::Relaxed));
        let plain = scope.spawn(|| {
            let add = |number| {
                let name = format!("old {number}");
                (name.clone(), v1::Command::Add { name })
            };
            load(&old, &progress, add, |_| false)
        });
        let grown = scope.spawn(|| {
            let add = |number| {
                let name = format!("new {number}");
                (name.clone(), v2::Command::Add { name, priority: 0 })
            };
            load(&new, &progress, add, |_| false)
        });
        // These commands need release 2 of the program. They are refused until all nodes have it.
        // If the first node that got the command was killed, the refusal of the next one does not
        // tell what the first one did.
        let high = scope.spawn(|| {
            let add = |number| {
                let name = format!("high {number}");
                (name.clone(), v2::Command::Add { name, priority: 9 })
            };
            let refused = |error: &ClientError| {
                let is_refused = matches!(error, ClientError::Refused { .. });
                is_refused || is_not_admitted(error) || error.may_take_effect()
            };
            load(&new, &progress, add, refused)
        });

        // Release 2 comes to two nodes, the leader among them, and is taken back.
        let first = usize::try_from(eventually("a leader", leader).0).unwrap();
        for release in ["2", "1"] {
            for id in [first, first % 3 + 1] {
                replace(nodes, release, id);
                let status = serves(id);
                assert_eq!(status.version_known, release.parse::<u32>().unwrap());
                assert!(status.version <= 1, "{status:?}");
                progress.advance();
            }
        }
        // Then all nodes get release 2, which is put in force by itself.
        (1..=3).for_each(|id| {
            replace(nodes, "2", id);
            serves(id);
            progress.advance();
        });
        for id in 1..=3 {
            eventually("version 2", || status(id).filter(|status| status.version == 2));
        }
        assert_eq!(block_on(session.propose(&v2::Command::Cancel { id: u64::MAX })), Ok(None));
        eventually("a job with a priority", || {
            jobs_at(1).filter(|jobs| jobs.iter().any(|job| job.priority == 9))
        });
        progress.advance();
        drop(ends);
        let added = [plain.join().unwrap(), grown.join().unwrap()].concat().concat();
        (added, high.join().unwrap())
    });
    assert!(!added.is_empty() && !high.is_empty(), "{} {}", added.len(), high.len());

    // Each acknowledged job is there once, on each node. Clients of both releases see it.
    let jobs = block_on(new.query(&())).unwrap();
    let mut names: Vec<String> = jobs.iter().map(|job| job.name.clone()).collect();
    names.retain(|name| !unknown.contains(name));
    assert!(jobs[..high.len()].iter().all(|job| job.priority == 9));
    added.extend(high);
    added.push("first".to_owned());
    names.sort_unstable();
    added.sort_unstable();
    assert_eq!(names, added);
    let seen = block_on(old.query(&())).unwrap();
    let pairs = seen.iter().zip(&jobs);
    assert!(pairs.clone().all(|(old, new)| (old.id, &old.name) == (new.id, &new.name)));
    assert_eq!(pairs.count(), jobs.len());
    for id in 1..=3 {
        wait_until("equal replicas", || jobs_at(id).as_ref() == Some(&jobs));
        let Status { running, diverged, .. } = status(id).unwrap();
        assert_eq!((running, diverged), (true, None), "node {id}");
        assert!(nodes.node(id).runs(), "node {id} runs");
    }

    // A node with release 1 cannot read the log any more, and stops.
    replace(nodes, "1", 1);
    nodes.node(1).wait();
    start(nodes, "2", 1, "again");
    serves(1);
}

/// Fails after any edit of a stored type. Check the difference against `docs/upgrades.md`, and then update the file.
#[test]
fn types_of_both_releases_keep_their_shapes() {
    assert_eq!(shape_of::<(v1::Command, v1::Queue)>(), include_str!("v1.shape"));
    assert_eq!(shape_of::<(v2::Command, v2::Queue)>(), include_str!("v2.shape"));
}

#[test]
fn manual_shows_second_release() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("../docs/upgrades.md")).unwrap();
    let program = fs::read_to_string(root.join("examples/upgrade/v2.rs")).unwrap();
    let (_, block) = page.split_once("```rust\n").unwrap();
    let (block, _) = block.split_once("```").unwrap();
    assert!(block.contains("enum Command") && block.contains("fn since"), "{block}");
    for line in block.lines().filter(|line| !line.starts_with("use ") && !line.starts_with("//")) {
        assert!(program.contains(line), "v2.rs lacks this line of the page: {line}");
    }
}
