//! Hosts of many groups that refuse to start.

use std::fs;

use raft_rsm::{NodeId, block_on};
use test_support::{ProcessCluster, eventually};

use crate::hosts::{Hosts, new_hosts, running_hosts};
use crate::processes::Run;

fn create_group(hosts: &ProcessCluster, on: &str) {
    hosts.json(&format!("group create 1 --machine lengths --on {on}"));
    block_on(hosts.group(1).session().propose(&"abc".to_owned())).unwrap();
}

#[track_caller]
fn refuses(hosts: &ProcessCluster, options: &str, remedy: &str) -> String {
    hosts.own(&format!("host {options}")).fails(2, remedy).stderr
}

fn wait_for_data_on(hosts: &ProcessCluster, host: u64) {
    let group = hosts.group(1);
    let length = || block_on(group.query_at(NodeId(host), &())).ok();
    eventually("the data", || length().filter(|length| *length == 3));
}

#[test]
fn host_starts_with_the_options_that_errors_name() {
    let mut hosts = new_hosts(1);
    let error = hosts.own("host --id 1").env_remove("RAFT_CLUSTER_ID").run().stderr;
    let suggested = error.split_once("a random one, such as ").unwrap().1.trim();
    let own = format!(" --cluster-id {suggested}");
    fs::remove_dir(hosts.path("node1")).unwrap();
    refuses(&hosts, &format!("--id 1{own}"), "check --data, or create it");
    fs::create_dir(hosts.path("node1")).unwrap();
    hosts.start_host(1, &own);
    create_group(&hosts, "1");

    refuses(&hosts, &format!("--id 1{own}"), "stop that node first");
    hosts.kill(1);
    refuses(&hosts, &format!("--id 1{own} --auto"), "leave it out");
    refuses(&hosts, &format!("--id 1{own} --data absent"), "check --data");
    refuses(&hosts, &format!("--id 1{own} --data ."), "but no shared log; check the path");
    refuses(&hosts, "--id 1", "the given cluster id");
    let without_host = format!("--id 1{own} --cluster 2={}", hosts.address(1));
    refuses(&hosts, &without_host, "add it as 1=HOST:PORT");
    hosts.start_host(1, &own);
    wait_for_data_on(&hosts, 1);
}

#[test]
fn host_with_unusable_data_gets_its_groups_again() {
    let mut hosts = running_hosts(3);
    create_group(&hosts, "1,2,3");
    hosts.kill(3);
    let returns = |hosts: &mut ProcessCluster| {
        hosts.wipe(3);
        hosts.start_host(3, "");
        wait_for_data_on(hosts, 3);
    };

    let remedy = "start it with an empty directory, and it gets its replicas back";
    fs::remove_dir_all(hosts.path("node3/shared/log")).unwrap();
    refuses(&hosts, "--id 3", remedy);
    fs::create_dir(hosts.path("node3/shared/log")).unwrap();
    refuses(&hosts, "--id 3", remedy);
    fs::write(hosts.path("node3/shared/identity"), "damaged").unwrap();
    refuses(&hosts, "--id 3", remedy);
    fs::remove_file(hosts.path("node3/shared/identity")).unwrap();
    refuses(&hosts, "--id 3", remedy);
    hosts.rename("node3/shared", "node3/other");
    refuses(&hosts, "--id 3", "or give the host an empty directory");
    returns(&mut hosts);

    hosts.wipe(3);
    hosts.start_host(3, "--cluster-id 00000000000000bb");
    hosts.kill(3);
    // The error must name the whole directory, and not its folder `shared`.
    let error = refuses(&hosts, "--id 3", "node3: it belongs to cluster 00000000000000bb");
    assert!(error.contains("otherwise empty this one"));
    returns(&mut hosts);
}
