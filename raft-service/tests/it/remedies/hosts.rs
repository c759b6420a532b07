//! Hosts of many groups that refuse to start.

use std::fs;

use raft_rsm::{NodeId, block_on};
use test_support::eventually;

use crate::hosts::Hosts;

impl Hosts {
    fn create_group(&self, on: &str) {
        self.json(&format!("group create 1 --machine lengths --on {on}"));
        block_on(self.group(1).session().propose(&"abc".to_owned())).unwrap();
    }

    #[track_caller]
    fn refuses(&self, options: &str, remedy: &str) {
        self.site.fails(&mut self.own(&format!("host {options}")), 2, remedy);
    }

    fn wait_for_data_on(&self, host: u64) {
        let group = self.group(1);
        let length = || block_on(group.query_at(NodeId(host), &())).ok();
        eventually("the data", || length().filter(|length| *length == 3));
    }
}

#[test]
fn host_starts_with_the_options_that_errors_name() {
    let hosts = Hosts::new(1);
    let site = &hosts.site;
    let (_, _, error) = site.run(hosts.own("host --id 1").env_remove("RAFT_CLUSTER_ID"), "");
    let suggested = error.split_once("a random one, such as ").unwrap().1.trim();
    let own = format!(" --cluster-id {suggested}");
    fs::remove_dir(site.path("node1")).unwrap();
    hosts.refuses(&format!("--id 1{own}"), "check --data, or create it");
    fs::create_dir(site.path("node1")).unwrap();
    let first = hosts.start(1, &own);
    hosts.create_group("1");

    hosts.refuses(&format!("--id 1{own}"), "stop that node first");
    drop(first);
    hosts.refuses(&format!("--id 1{own} --auto"), "leave it out");
    hosts.refuses(&format!("--id 1{own} --data absent"), "check --data");
    hosts.refuses(&format!("--id 1{own} --data ."), "but no shared log; check the path");
    hosts.refuses("--id 1", "the pinned cluster id");
    let without_host = format!("--id 1{own} --cluster 2={}", site.addresses[0]);
    hosts.refuses(&without_host, "add it as 1=HOST:PORT");
    let _host = hosts.start(1, &own);
    hosts.wait_for_data_on(1);
}

#[test]
fn host_with_unusable_data_gets_its_groups_again() {
    let hosts = Hosts::new(3);
    let site = &hosts.site;
    let [_first, _second, third] = [1, 2, 3].map(|id| hosts.start(id, ""));
    hosts.create_group("1,2,3");
    drop(third);
    let returns = || {
        site.empty("node3");
        let _host = hosts.start(3, "");
        hosts.wait_for_data_on(3);
    };

    let remedy = "start it with an empty directory, and it gets its replicas back";
    fs::remove_dir_all(site.path("node3/shared/log")).unwrap();
    hosts.refuses("--id 3", remedy);
    fs::create_dir(site.path("node3/shared/log")).unwrap();
    hosts.refuses("--id 3", remedy);
    fs::write(site.path("node3/shared/identity"), "damaged").unwrap();
    hosts.refuses("--id 3", remedy);
    fs::remove_file(site.path("node3/shared/identity")).unwrap();
    hosts.refuses("--id 3", remedy);
    fs::rename(site.path("node3/shared"), site.path("node3/other")).unwrap();
    hosts.refuses("--id 3", "or give the host an empty directory");
    returns();

    site.empty("node3");
    drop(hosts.start(3, " --cluster-id 00000000000000bb"));
    // The error must name the whole directory, and not its folder `shared`.
    hosts.refuses("--id 3", "node3: it belongs to cluster 00000000000000bb");
    assert!(site.read("command.log").contains("otherwise empty this one"));
    returns();
}
