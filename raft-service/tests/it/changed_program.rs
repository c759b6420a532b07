//! A rollout of a stricter `apply`, under load, and under a supervisor that restarts each process that ends.

#[cfg(unix)]
mod manual;

use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use raft_rsm::host::GroupId;
use raft_rsm::{Client, Cluster, NodeId, block_on};
use raft_service::Service;
use test_cluster::connect_options;
use test_support::{ProcessCluster, eventually, wait_until};

use crate::hosts::{Hosts, host_program, new_hosts};
use crate::processes::{Counter, Programs, Query, Run, STRICT, exit_after, start};

/// The first record after a changed command may be one of the responses, or of the state. Both refusals have this text.
const REFUSAL: &str = "than the first run did";

struct Supervised {
    command: Command,
    /// The last line of each run of `command` that has ended by itself.
    errors: Vec<String>,
}

struct Supervisor {
    nodes: Vec<Supervised>,
    site: ProcessCluster,
    client: Client<Counter>,
    /// The options of all nodes.
    options: &'static str,
    witness: Option<usize>,
}

impl Supervisor {
    fn new(count: usize) -> Supervisor {
        Supervisor::with_options(count, " --divergence-check-entries 16")
    }

    fn with_options(count: usize, options: &'static str) -> Supervisor {
        Supervisor::with_roles(count, options, None)
    }

    fn with_witness() -> Supervisor {
        Supervisor::with_roles(3, " --divergence-check-entries 16", Some(3))
    }

    fn with_roles(count: usize, options: &'static str, witness: Option<usize>) -> Supervisor {
        let site = ProcessCluster::with_directories(count);
        let client = connect_options(site.members.parse::<Cluster>().unwrap()).connect();
        let mut supervisor = Supervisor { nodes: Vec::new(), site, client, options, witness };
        (1..=count).for_each(|id| supervisor.deploy(id, false, ""));
        supervisor.wait_until_safe();
        supervisor
    }

    /// Kills the node if it runs, and starts the chosen program.
    fn deploy(&mut self, id: usize, is_strict: bool, options: &str) {
        self.site.kill(id);
        if id <= self.nodes.len() {
            self.nodes.remove(id - 1);
        }
        // Node 3 must not lead, because a stricter leader gives wrong responses until it is outvoted.
        let timeout_ms = if id == 3 { 3000 } else { 500 };
        let role = if self.witness == Some(id) { " --witness" } else { "" };
        let mut command = self.site.node_command(id, &format!(
            "--auto --heartbeat-ms 100 --election-timeout-ms {timeout_ms} --priority {}{}{role}{options}",
            u8::from(id != 3),
            self.options,
        ));
        command.envs(is_strict.then_some((STRICT, "1")));
        self.site.spawn(id, &mut command);
        self.nodes.insert(id - 1, Supervised { command, errors: Vec::new() });
    }

    fn supervise_until(&mut self, goal: &str, is_reached: impl Fn(&Supervisor) -> bool) {
        wait_until(goal, || {
            for (id, node) in (1..).zip(&mut self.nodes) {
                if !self.site.node(id).runs() {
                    let log = self.site.node(id).logged();
                    assert_eq!(self.site.node(id).wait(), 2, "{log}");
                    node.errors.extend(log.lines().last().map(str::to_owned));
                    self.site.spawn(id, &mut node.command);
                }
            }
            is_reached(self)
        });
    }

    /// Returns the exit code and the stderr of `status --check`.
    fn check(&self) -> (i32, String) {
        let ran = self.site.raftctl("status --check").run();
        (ran.code.unwrap(), ran.stderr)
    }

    fn wait_until_safe(&mut self) {
        self.supervise_until("a check that passes", |it| it.check().0 == 0);
    }

    /// Waits until the node has recorded enough for the stricter program's trial to end with `code`.
    fn wait_for_trial(&mut self, id: usize, code: i32) {
        let line = format!("inspect --data node{id} --try-restore --json");
        self.supervise_until("a trial that notices the change", |it| {
            let ran = it.site.service(&line).env(STRICT, "1").run();
            ran.code == Some(code) && ran.text().contains(REFUSAL) && ran.stderr.contains(REFUSAL)
        });
    }

    /// Gives the nodes the stricter program in turn, like an operator who ignores all errors.
    fn roll_out_in_vain(&mut self, ids: &[usize]) {
        ids.iter().for_each(|id| self.wait_for_trial(*id, 2));
        for id in ids {
            self.deploy(*id, true, "");
            self.supervise_until("two refusals", |it| it.nodes[id - 1].errors.len() >= 2);
            for error in &self.nodes[id - 1].errors {
                assert!(error.contains(REFUSAL) && !error.contains("empty"), "{error}");
            }
            // Without a leader, the check may wait for its whole timeout.
            assert_ne!(self.site.raftctl("status --check --timeout 5").run().code, Some(0));
        }
    }

    fn wait_for_total(&mut self, total: i64) {
        let witness = self.witness;
        for id in (1..=self.nodes.len()).filter(|id| witness != Some(*id)) {
            let id = NodeId(id as u64);
            self.supervise_until("the total on each node", |it| {
                block_on(it.client.query_at(id, &Query::Total)) == Ok(total)
            });
        }
    }

    /// Runs `rollout` under load, and returns to the previous program. The function that `rollout` gets sends a
    /// command which the stricter program would ignore.
    fn survives(mut self, rollout: impl FnOnce(&mut Supervisor, &dyn Fn())) {
        let session = self.client.session();
        let (commands, received) = channel();
        let load = thread::spawn(move || {
            let mut total = 0;
            loop {
                let add = match received.recv_timeout(Duration::from_millis(20)) {
                    Ok(add) => add,
                    Err(RecvTimeoutError::Timeout) => 1,
                    Err(RecvTimeoutError::Disconnected) => return total,
                };
                total += add;
                assert_eq!(block_on(session.propose(&add)), Ok(total));
            }
        });
        rollout(&mut self, &|| commands.send(-1000).unwrap());
        (1..=3).for_each(|id| self.deploy(id, false, ""));
        self.wait_until_safe();
        drop(commands);
        self.wait_for_total(load.join().unwrap());
        assert!(self.nodes.iter().all(|node| node.errors.is_empty()));
    }
}

#[test]
fn stricter_program_cannot_undo_an_earlier_command() {
    Supervisor::new(3).survives(|cluster, subtract| {
        subtract();
        cluster.roll_out_in_vain(&[3, 2, 1]);
    });
}

#[test]
fn outvoted_node_stays_out_until_the_previous_program() {
    Supervisor::new(3).survives(|cluster, subtract| {
        cluster.deploy(3, true, "");
        cluster.wait_until_safe();
        subtract();
        cluster.supervise_until("the finding", |it| {
            let (code, stderr) = it.check();
            code == 1 && stderr.contains("node 3 is outvoted")
        });
        assert!(cluster.nodes[2].errors.is_empty());
    });
}

#[test]
fn difference_beside_a_witness_fails_the_check_and_stops_no_node() {
    let mut cluster = Supervisor::with_witness();
    cluster.deploy(2, true, "");
    cluster.wait_until_safe();
    block_on(cluster.client.session().propose(&-1)).unwrap();
    cluster.supervise_until("the finding", |it| {
        block_on(it.client.session().propose(&1)).unwrap();
        let (code, stderr) = it.check();
        code == 1 && stderr.contains("have different responses")
    });
    assert!(cluster.nodes.iter().all(|node| node.errors.is_empty()));
}

#[test]
fn printed_value_accepts_one_change_on_all_nodes() {
    accepts_one_change(Supervisor::new(2));
}

#[test]
fn printed_value_accepts_one_change_beside_a_witness() {
    accepts_one_change(Supervisor::with_witness());
}

fn accepts_one_change(mut cluster: Supervisor) {
    assert_eq!(block_on(cluster.client.session().propose(&-1)), Ok(-1));
    cluster.roll_out_in_vain(&[2, 1]);
    let (_, rest) = cluster.nodes[0].errors[0].split_once("RAFT_ACCEPT_CHANGE=").unwrap();
    let option = format!(" --accept-change {}", rest.split(' ').next().unwrap());
    (1..=cluster.nodes.len()).for_each(|id| cluster.deploy(id, true, &option));
    cluster.wait_for_total(0);
    cluster.wait_until_safe();
}

#[test]
fn single_node_refuses_a_replay_that_differs() {
    let mut cluster = Supervisor::new(1);
    assert_eq!(block_on(cluster.client.session().propose(&-1)), Ok(-1));
    cluster.wait_for_trial(1, 2);
    // This value has expired.
    cluster.deploy(1, true, " --accept-change 1");
    cluster.supervise_until("a refusal", |it| {
        it.nodes[0].errors.iter().any(|it| it.contains(REFUSAL))
    });
    cluster.deploy(1, false, "");
    cluster.wait_for_total(-1);
}

#[test]
fn restore_removes_a_baseline_that_was_left_behind() {
    let mut site = Supervisor::new(1).site;
    let left = site.dir().join("emptied/.baseline");
    std::fs::create_dir(site.path("emptied")).unwrap();
    eventually("a baseline", || std::fs::copy(site.path("node1/.baseline"), &left).ok());
    site.kill(1);
    // The backup gets no shapes, which would replace the file.
    std::fs::remove_file(site.path("node1/.baseline")).unwrap();
    site.raftctl("backup --data node1 --to copy --json").json();
    site.raftctl(&format!("restore --from copy --data emptied --members {} --json", site.members))
        .json();
    assert!(!left.exists());
}

#[test]
fn only_raftctl_restores_the_backup_of_another_service() {
    let mut site = Supervisor::new(1).site;
    site.kill(1);
    std::fs::write(site.path("node1/service"), "inventory\nchecksum fddcbe40\n").unwrap();
    site.raftctl("backup --data node1 --to copy --json").json();
    let restore = format!("restore --from copy --data new --members {} --json", site.members);
    let refusal = site.service(&restore).run();
    assert_eq!(refusal.code, Some(2));
    assert!(["inventory", "counter"].iter().all(|it| refusal.stderr.contains(it)));
    assert!(!site.dir().join("new").exists());
    site.raftctl(&restore).json();
}

#[test]
fn outvoted_replica_fails_the_check_of_hosts() {
    let mut hosts = new_hosts(3);
    let deploy = |hosts: &mut ProcessCluster, id, is_strict: bool| {
        let mut command =
            host_program(hosts, "changed_program::host_main", &format!("host --id {id}"));
        command.envs(is_strict.then_some((STRICT, "1")));
        start(hosts, id, command);
    };
    (1..=3).for_each(|id| deploy(&mut hosts, id, id == 3));
    hosts.json("group create 1 --machine counter --on 1,2,3");
    let session = hosts.client().group::<Counter>(GroupId(1)).session();
    for _ in 0..8 {
        block_on(session.propose(&-1)).unwrap();
    }
    for is_strict in [true, false] {
        hosts.node(3).logs(&["this replica is outvoted"]);
        wait_until("a check that fails", || hosts.own("hosts --check").run().code == Some(1));
        deploy(&mut hosts, 3, is_strict);
    }
    wait_until("a check that passes", || hosts.own("hosts --check").run().code == Some(0));
}

#[test]
#[ignore = "other tests run it as a process"]
fn host_main() {
    let service = Service::host(|host| {
        host.machine(|_| Counter(0)).options(|_, options| options.divergence_check_entries = 4)
    });
    exit_after(service);
}
