//! Runs the loop of `docs/upgrades.md`, with the default interval between two checks.

use std::mem::DropGuard;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use raft_rsm::block_on;
use test_support::{Process, short_or_long};

use super::Supervisor;

const OUTVOTED: &str = "node 3 is outvoted";

/// Each of the user's functions prints a line, and waits until the test has done its work.
const FUNCTIONS: &str = r#"
trap 'echo exit' EXIT
raftctl() { "$RAFTCTL" "$@" >/dev/null; }
upgrade_node() { echo "$1"; read -r done; }
send_typical_commands() { echo send; read -r done; }
"#;

fn loop_of_the_manual() -> &'static str {
    let blocks = include_str!("../../../../docs/upgrades.md").split("```");
    blocks
        .filter_map(|block| block.strip_prefix("sh\n"))
        .find(|it| it.contains("upgrade_node"))
        .unwrap()
}

/// Returns the nodes that the loop has upgraded, and its exit code. The typical command is one that the stricter
/// program ignores.
fn roll_out(cluster: &mut Supervisor, is_strict: bool) -> (Vec<usize>, i32) {
    let mut command = cluster.site.test_dir().command("sh");
    command.args(["-c", &[FUNCTIONS, loop_of_the_manual()].concat()]);
    command
        .env("RAFTCTL", env!("CARGO_BIN_EXE_raftctl"))
        .env("RAFT_CLUSTER", &cluster.site.members);
    let mut shell = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let mut upgraded = Vec::new();
    for line in (0..).map(|number| shell.line(number)).take_while(|line| line != "exit") {
        if let Ok(id) = line.parse() {
            cluster.deploy(id, is_strict, "");
            upgraded.push(id);
        } else if line == "send" {
            block_on(cluster.client.session().propose(&-1)).unwrap();
        } else {
            continue;
        }
        shell.write(b"\n").unwrap();
    }
    (upgraded, shell.wait())
}

fn halts_and_goes_back(cluster: &mut Supervisor) {
    assert_eq!(roll_out(cluster, true), (vec![3], 1));
    assert!(cluster.site.read("check.log").contains(OUTVOTED));
    cluster.deploy(3, false, "");
    cluster.supervise_until("a check without a warning", |it| it.check() == (0, String::new()));
    assert_eq!(roll_out(cluster, false), (vec![3, 2, 1], 0));
}

#[test]
fn loop_halts_at_the_first_differing_node_of_a_quiet_cluster() {
    for _ in 0..short_or_long(1, 20) {
        halts_and_goes_back(&mut Supervisor::with_options(3, ""));
    }
}

#[test]
fn loop_halts_at_the_first_differing_node_of_a_busy_cluster() {
    for _ in 0..short_or_long(1, 20) {
        let mut cluster = Supervisor::with_options(3, "");
        let session = cluster.client.session();
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    block_on(session.propose(&1)).unwrap();
                    thread::sleep(Duration::from_millis(10));
                }
            });
            let _stop = DropGuard::new(&is_over, |flag| flag.store(true, Ordering::Relaxed));
            halts_and_goes_back(&mut cluster);
        });
    }
}
