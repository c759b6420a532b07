//! The recipe "Join through one member".

use test_support::{ProcessCluster, wait_until};

use super::code_of;
use crate::processes::{ELECTION_TIMEOUT, Programs, Run, ready_line};

/// Returns a command of the page, with the addresses of `site`. It gets no other list of nodes.
fn command_of_page(site: &ProcessCluster, number: usize) -> std::process::Command {
    let lines = code_of("Join through one member", "sh")
        .replace("myservice ", "")
        .replace("/var/lib/db", "node4")
        .replace("10.0.0.2:7101", site.address(2))
        .replace("10.0.0.4:7101", site.address(4));
    let mut command = site.service(lines.lines().nth(number).unwrap());
    command.env_remove("RAFT_CLUSTER").envs([ELECTION_TIMEOUT]);
    command
}

fn launch_new_node(site: &mut ProcessCluster) {
    site.kill(4);
    site.spawn(4, &mut command_of_page(site, 0));
}

/// Sends a command line to node 4, once that node is ready.
fn ask_new_node(site: &mut ProcessCluster, line: &str) -> serde_json::Value {
    ready_line(site.node(4));
    site.service(&format!("{line} --cluster {}", site.address(4))).json()
}

fn joined_while_led_by(leader: usize) -> ProcessCluster {
    let mut site = ProcessCluster::with_directories(4);
    let list = format!("--cluster {}", site.first_members(3));
    site.launch_ready(&[1, 2, 3], &format!("--auto {list}"));
    site.service(&format!("propose 5 --idempotency-key k {list}")).json();
    let transfer = format!("transfer --to {leader} {list}");
    wait_until("the node leads", || site.service(&transfer).run().code == Some(0));
    launch_new_node(&mut site);
    site.node(4).logs(&["waits for a "]);
    command_of_page(&site, 1).run().ok();
    assert_eq!(ask_new_node(&mut site, "query Total"), 5);
    site
}

#[test]
fn node_joins_through_a_follower_and_outlives_it() {
    let mut site = joined_while_led_by(1);
    site.kill(2);
    launch_new_node(&mut site);
    // With node 2 down, a majority needs node 4.
    assert_eq!(ask_new_node(&mut site, "propose 1 --idempotency-key down"), 6);

    ask_new_node(&mut site, "remove --id 2 --json");
    site.kill(3);
    launch_new_node(&mut site);
    assert_eq!(ask_new_node(&mut site, "propose 1 --idempotency-key removed"), 7);
}

#[test]
fn node_without_its_disk_waits_for_the_listed_member() {
    let mut site = joined_while_led_by(2);
    site.terminate(2);
    site.wipe(4);
    launch_new_node(&mut site);
    site.node(4).logs(&["waits for a node with data", "node 2 does not answer"]);
    site.launch(2, &format!("--auto --cluster {}", site.first_members(3)));
    assert_eq!(ask_new_node(&mut site, "query Total"), 5);
}
