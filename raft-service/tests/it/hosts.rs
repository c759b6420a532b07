//! Tests hosts as processes, with `raftctl` and over HTTP.

mod evidence;

use std::mem::DropGuard;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use raft_rsm::host::{GroupId, HostClient};
use raft_rsm::{Cluster, Context, StateMachine, block_on};
use raft_service::Service;
use serde_json::{Value, json};
use test_cluster::{connect_options, snapshots_of};
use test_support::{Browser, ProcessCluster, Ran, eventually, wait_until};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use crate::http::client::Client;
use crate::processes::{ELECTION_TIMEOUT, Programs, Run, exit_after, ready_line, start};

/// The replicas of this group cannot start. JavaScript's numbers cannot hold its id.
const BROKEN: u64 = (1 << 60) + 1;

/// While this file exists, the replicas of the second machine do not start.
const BLOCKS_START: &str = "blocks-start";

/// Adds up the lengths of its commands.
pub(crate) struct Lengths<const NAME: usize>(usize);

impl<const NAME: usize> StateMachine for Lengths<NAME> {
    type Command = String;
    type Response = ();
    type Query = ();
    type Answer = usize;

    fn service_name() -> Option<&'static str> {
        Some(["lengths", "<b>other"][NAME])
    }

    fn apply(&mut self, _: &Context, text: String) {
        self.0 += text.len();
    }

    fn query(&self, (): ()) -> usize {
        self.0
    }

    snapshots_of!(self.0);
}

#[test]
#[ignore = "other tests run it as a process"]
fn host_main() {
    let other = |group| {
        assert_ne!(group, GroupId(BROKEN), "a planned panic");
        eventually("the permission", || fs::metadata(BLOCKS_START).err());
        Lengths::<1>(0)
    };
    exit_after(Service::host(move |host| host.machine(|_| Lengths::<0>(0)).machine(other)));
}

/// Returns hosts with a configuration file, and starts none of them.
pub(crate) fn new_hosts(count: usize) -> ProcessCluster {
    let hosts = ProcessCluster::with_directories(count);
    let file = format!("cluster = '{}'\ndata = 'node{{id}}'\ngroups-max = 600", hosts.members);
    fs::write(hosts.path("hosts.toml"), file).unwrap();
    hosts
}

pub(crate) fn running_hosts(count: usize) -> ProcessCluster {
    let mut hosts = new_hosts(count);
    start_all(&mut hosts, "");
    hosts
}

/// Returns the command that runs the ignored test `main` with the configuration of the hosts.
pub(crate) fn host_program(hosts: &ProcessCluster, main: &str, line: &str) -> Command {
    let mut command = hosts.own_program(main, line);
    command.env("RAFT_CONFIG", "hosts.toml").env("RAFT_CLUSTER_ID", "00000000000000aa");
    command.env_remove("RAFT_CLUSTER").envs([ELECTION_TIMEOUT]);
    command
}

pub(crate) fn start_all(hosts: &mut ProcessCluster, options: &str) -> Vec<Client> {
    (1..=hosts.members.split(',').count()).map(|id| hosts.start_host(id, options)).collect()
}

/// The steps with the result of [`new_hosts`].
pub(crate) trait Hosts {
    /// Returns a command line of the hosts' own program.
    fn own(&self, line: &str) -> Command;

    /// Returns a command line of `raftctl`.
    fn operator(&self, line: &str) -> Command;

    /// Kills a host if it runs, and starts it. Returns a client of its HTTP port.
    fn start_host(&mut self, id: usize, options: &str) -> Client;

    fn client(&self) -> HostClient;

    fn group(&self, id: u64) -> raft_rsm::Client<Lengths<0>> {
        self.client().group(GroupId(id))
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        self.operator(&format!("{line} --json")).json()
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, text: &str) -> Ran {
        self.operator(line).fails(code, text)
    }

    #[track_caller]
    fn shows(&self, line: &str, text: &str) {
        wait_until(text, || self.json(line).to_string().contains(text));
    }
}

impl Hosts for ProcessCluster {
    fn own(&self, line: &str) -> Command {
        host_program(self, "hosts::host_main", line)
    }

    fn operator(&self, line: &str) -> Command {
        let mut command = self.raftctl(&format!("{line} --config hosts.toml"));
        command.env_remove("RAFT_CLUSTER");
        command
    }

    fn start_host(&mut self, id: usize, options: &str) -> Client {
        let command = self.own(&format!("host --id {id} --json --http 127.0.0.1:0 {options}"));
        let ready: Value = start(self, id, command).parse().unwrap();
        Client::new(ready["http"].as_str().unwrap().parse().unwrap())
    }

    fn client(&self) -> HostClient {
        connect_options(self.members.parse::<Cluster>().unwrap()).connect_hosts()
    }
}

#[test]
fn host_heals_a_lost_disk_and_raftctl_drains_a_dead_one() {
    let mut hosts = new_hosts(4);
    let fourth = start_all(&mut hosts, "").remove(3);
    assert_eq!(
        hosts.json("group create 1-4 --machine lengths --on 1,2,3"),
        json!({ "created": 4 })
    );
    block_on(hosts.group(1).session().propose(&"abc".to_owned())).unwrap();
    hosts.fails("group place 4 --on 4", 1, "--force");
    hosts.json("group place 4 --on 2,3,4");
    let without_third = format!("group destroy 1 --yes --cluster {}", hosts.first_members(2));
    hosts.fails(&without_third, 1, "host 3");

    fs::remove_dir_all(hosts.path("node1/shared")).unwrap();
    assert_eq!(hosts.node(1).wait(), 2);
    let first = hosts.start_host(1, "");
    wait_until("healthy hosts", || hosts.own("hosts --check").run().code == Some(0));
    assert_eq!(first.get("/v1/status").json(200)["replicas"], 3);
    assert_eq!(hosts.json("group repair"), json!({ "repaired": 0 }));

    hosts.kill(2);
    hosts.shows("group show 1", "host 2 is a voter, but gives no status");
    hosts.fails("drain 1", 2, "drain it too with `drain 1,2`");
    let drained = hosts.fails("drain 2 --json", 0, "host 2 does not answer");
    assert_eq!(drained.json(), json!({ "moved": 4 }));
    assert_eq!(hosts.json("group list --host 2"), json!([]));
    assert_eq!(hosts.json("group show 1")["voters"], json!([1, 3, 4]));
    assert_eq!(block_on(hosts.group(1).query(&())).unwrap(), 3);

    hosts.kill(1);
    hosts.kill(3);
    wait_until("no readiness", || fourth.get("/readyz").status == 503);
    hosts.shows("hosts", "it knows no leader");
    hosts.shows("hosts", r#""outage":true"#);
    hosts.shows("hosts", "host 3 gives no status, and is a voter of 4 groups");
    hosts.shows("hosts", "; start it, because");
    hosts.shows("hosts", r#""kind":"no-majority""#);
}

#[test]
fn hosts_without_a_majority_name_the_remedy_that_works() {
    let mut hosts = running_hosts(3);
    hosts.json("group create 1 --machine lengths --on 1,2,3");
    block_on(hosts.group(1).session().propose(&"abc".to_owned())).unwrap();
    let on_third = || block_on(hosts.group(1).query_at(raft_rsm::NodeId(3), &())).ok();
    eventually("the command", || on_third().filter(|length| *length == 3));
    (1..=2).for_each(|id| hosts.wipe(id));
    let wiped = [1, 2].map(|id| hosts.start_host(id, ""));
    hosts.shows("hosts", "host 2 waits for its lost replicas, 1 in all; groups without a leader");
    hosts.shows("group list --attention", "host 1 has no replica");
    hosts.fails("hosts --check", 1, "attention");
    wiped[0].get("/readyz").refused(503, "waiting");
    hosts.shows("group show 1", "lost for ever: save the group with `group backup 1`");

    hosts.fails("group backup 1 --to backup", 1, "the files are kept");
    hosts.json("group restore 2 --from backup");
    hosts.json("group destroy 1 --yes");
    wait_until("readiness", || wiped.iter().all(|it| it.get("/readyz").status == 200));
    assert_eq!(block_on(hosts.group(2).query(&())).unwrap(), 3);
}

/// Appends a letter to one group after the other, until `is_over` is set. Returns the answered commands of each.
fn write_to_all(client: &HostClient, count: u64, writer: u64, is_over: &AtomicBool) -> Vec<usize> {
    let groups = Vec::from_iter((1..=count).map(|id| client.group::<Lengths<0>>(GroupId(id))));
    let mut answered = vec![0; groups.len()];
    let order = (0..groups.len()).cycle().skip(usize::try_from(writer * count / 4).unwrap());
    for (number, at) in order.enumerate().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let name = format!("{writer} {number}");
        block_on(groups[at].propose_once(name.as_bytes(), &"x".to_owned())).unwrap();
        answered[at] += 1;
    }
    answered
}

#[test]
fn hosts_are_wiped_in_turn_under_load_and_lose_nothing() {
    let mut hosts = new_hosts(3);
    let count = if test_support::is_long() { 10_000 } else { 20 };
    let options = "--groups-max 10000";
    start_all(&mut hosts, options);
    for first in (1..=count).step_by(1000) {
        let last = count.min(first + 999);
        hosts.json(&format!("group create {first}-{last} --machine lengths --on 1,2,3"));
    }
    let client = &hosts.client();
    let is_over = &AtomicBool::new(false);
    let answered = thread::scope(|scope| {
        let writers =
            [0, 1, 2, 3].map(|it| scope.spawn(move || write_to_all(client, count, it, is_over)));
        let ends_load = DropGuard::new(is_over, |flag| flag.store(true, Ordering::Relaxed));
        for id in 1..=3 {
            hosts.wipe(id);
            let http = hosts.start_host(id, options);
            // The time limit applies to each step of the progress.
            let mut replicas = json!(null);
            while http.get("/readyz").status != 200 {
                replicas = eventually("progress", || {
                    let status = http.get("/v1/status").json(200);
                    let now = json!([status["replicas"], status["missing"], status["ready"]]);
                    (now != replicas || status["ready"] == true).then_some(now)
                });
            }
        }
        drop(ends_load);
        writers.map(|writer| writer.join().unwrap())
    });
    for (at, id) in (1..=count).enumerate() {
        let length = block_on(client.group::<Lengths<0>>(GroupId(id)).query(&())).unwrap();
        assert_eq!(
            length,
            answered.iter().map(|of_writer| of_writer[at]).sum::<usize>(),
            "group {id}"
        );
    }
    println!("{} commands", answered.iter().flatten().sum::<usize>());
}

#[test]
fn two_commands_bring_all_groups_to_new_hosts() {
    let mut hosts = new_hosts(2);
    let count = if test_support::is_long() { 1000 } else { 6 };
    start_all(&mut hosts, "--groups-max 2000");
    hosts.json(&format!("group create 1-{count} --machine lengths --on 1,2"));
    hosts.json("group create 0 --machine <b>other --on 2");
    for id in 1..=count {
        block_on(hosts.group(id).session().propose(&"x".repeat(id.try_into().unwrap()))).unwrap();
    }
    hosts.json("group create 5000 --machine lengths --on 1");
    hosts.json("group destroy 5000 --yes");
    assert_eq!(hosts.json("group backup --all --to all"), json!({ "backed_up": count + 1 }));
    hosts.fails("group backup 1-2 --to all", 2, "choose a new directory");
    assert_eq!(hosts.json("inspect --data all/0")["group"]["machine"], "<b>other");
    hosts.kill_all();

    assert_eq!(hosts.json("inspect --data node2")["groups"][0]["voters"], json!([2]));
    assert_eq!(hosts.json("inspect --data node2 --group 0 --entries 1")["kind"], "configuration");
    hosts.fails("inspect --data node1 --group 0", 1, "no replica of group 0");
    hosts.fails("backup --data node2 --group 0-1 --to stopped", 1, "no leader of group 1");
    assert_eq!(hosts.json("backup --data node2 --group 0 --to one")["group"]["id"], 0);

    (1..=2).for_each(|id| hosts.wipe(id));
    start_all(&mut hosts, "--groups-max 2000");
    hosts.fails("group restore --all --from all", 1, "with a new --cluster-id");
    (1..=2).for_each(|id| hosts.wipe(id));
    start_all(&mut hosts, "--groups-max 2000 --cluster-id 00000000000000bb");
    hosts.json("group restore 0-0 --from stopped");
    let from = if cfg!(all(unix, feature = "cloud")) {
        format!("file://{}/all", hosts.dir().display())
    } else {
        "all".to_owned()
    };
    assert_eq!(hosts.json(&format!("inspect --data {from}"))["complete"], true);
    assert_eq!(
        hosts.json(&format!("group restore --all --from {from}")),
        json!({ "restored": count + 1 })
    );
    for id in 1..=count {
        assert_eq!(block_on(hosts.group(id).query(&())).unwrap() as u64, id);
    }
    hosts.fails("group create 5000 --machine lengths --on 2", 1, "was destroyed");
    assert_eq!(hosts.json("group show 0")["voters"], json!([2]));
    assert_eq!(hosts.json("group show 1")["voters"], json!([1, 2]));
}

#[test]
fn restore_of_all_groups_connects_before_it_downloads() {
    let ran = new_hosts(1).operator("group restore --all --from memory:///none").run();
    assert!(ran.code == Some(2) && !ran.stderr.contains("memory:"), "{ran:?}");
}

#[test]
#[cfg(all(unix, feature = "cloud"))]
fn errors_about_a_downloaded_backup_name_its_url() {
    let hosts = running_hosts(1);
    hosts.json("group create 7 --machine lengths --on 1");
    hosts.json("group backup --all --to all");
    let url = format!("file://{}/all", hosts.dir().display());
    let for_one_backup = [
        "restore --data new --members 1=localhost:1 --from",
        "backup --to new --data",
        "group restore 8 --from",
    ];
    for command in for_one_backup {
        hosts.fails(
            &format!("{command} {url}"),
            2,
            &format!("{url}: it holds the backups of several"),
        );
    }
    fs::write(hosts.dir().join("all/7/identity"), "damaged").unwrap();
    let on_one = for_one_backup.map(|command| format!("{command} {url}/7"));
    let others = [format!("inspect --data {url}"), format!("group restore --all --from {url}")];
    for line in on_one.iter().chain(&others) {
        let ran = hosts.operator(line).run();
        assert!(ran.code != Some(0) && ran.stderr.contains(&format!("{url}/7")), "{line}: {ran:?}");
    }
}

#[test]
fn stopped_host_is_read_on_a_file_system_without_locks() {
    let without_locks = || {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-o", "/dev/null", "-e", "inject=flock:error=ENOLCK"]);
        strace.arg(env!("CARGO_BIN_EXE_raftctl"));
        strace
    };
    if !without_locks().arg("--help").output().is_ok_and(|it| it.status.success()) {
        return test_support::skip("strace does not work");
    }
    let mut hosts = running_hosts(1);
    hosts.kill_all();
    let ran = Ran::of(without_locks().args(["inspect", "--data"]).arg(hosts.data(1))).ok();
    assert!(ran.text().contains("host 1 of cluster"), "{ran:?}");
    assert!(ran.stderr.contains("warning: the file system has no locks"), "{ran:?}");
}

#[test]
fn raftctl_restores_a_destroyed_group_from_its_backup() {
    let hosts = running_hosts(2);
    hosts.json("group create 1 --machine lengths --on 1");
    let session = hosts.group(1).session();
    (0..3).for_each(|_| block_on(session.propose(&"x".repeat(400_000))).unwrap());
    assert_eq!(hosts.json("group backup 1 --to backup")["warnings"], json!([]));
    hosts.fails("group destroy 1", 2, "--yes");
    hosts.fails("group destroy 1-2 --yes", 1, "destroyed 1 of 2 groups");
    hosts.json("group destroy 1 --yes");
    let restore = |id, from| format!("group restore {id} --from {from} --machine lengths --on 2,1");
    hosts.fails(&restore(1, "backup"), 1, "was destroyed");
    hosts.fails(&restore(2, "absent"), 1, "cannot read the backup");
    hosts.json(&restore(2, "backup"));
    hosts.fails(&restore(2, "backup"), 1, "exists already");
    assert_eq!(hosts.json("group show 2")["voters"], json!([1, 2]));
    assert_eq!(block_on(hosts.group(2).query(&())).unwrap(), 1_200_000);
    assert!(!hosts.data(2).join("groups/backup-for-2").exists());
}

#[test]
fn host_has_the_same_metrics_with_any_number_of_groups() {
    let mut hosts = new_hosts(1);
    let http = hosts.start_host(1, "--groups-max 261");
    let names = || {
        let text = http.get("/metrics").text();
        let lines = text.lines().filter(|it| !it.starts_with('#') && !it.starts_with("raft_http"));
        Vec::from_iter(lines.map(|line| line.rsplit_once(' ').unwrap().0.to_owned()))
    };
    let without_groups = names();
    hosts.json("group create 1-260 --machine lengths --on 1");
    hosts.fails(&format!("group create {BROKEN} --machine <b>other --on 1"), 2, "no leader");
    hosts.fails("group create 0 --machine lengths --on 1", 1, "--groups-max");
    let are_idle = |it: &Value| it["asleep"] == 260 && it["groups_with_leader"] == 260;
    eventually("sleeping leaders", || Some(hosts.json("hosts")).filter(are_idle));
    hosts.shows("hosts", "has panicked");
    assert_eq!(names(), without_groups);
    let manual = include_str!("../../../docs/operating-hosts.md");
    for name in names().iter().filter(|name| name.starts_with("raft_host")) {
        assert!(manual.contains(&format!("`{name}`")), "{name}");
    }
    assert_eq!(hosts.json("group list").as_array().unwrap().len(), 261);
    assert_eq!(hosts.json("group list --attention")[0]["group"], BROKEN);
    let group = |id: u64, status| {
        let answer = || Some(http.get(&format!("/v1/groups/{id}"))).filter(|it| it.status != 503);
        eventually("an answer", answer).json(status)
    };
    let replica = group(7, 200)["replicas"][0].take();
    assert_eq!((&replica["leader"], &replica["asleep"]), (&json!(1), &json!(true)));
    assert_eq!(group(0, 404)["error"]["code"], "no-group");
    http.get("/v1/groups/x").refused(400, "bad-group");
    wait_until("readiness", || http.get("/readyz").status == 200);
    let metrics = http.get("/metrics").text();
    assert!(metrics.contains("\nraft_host_replicas_with_problem 1\n"), "{metrics}");
    assert!(!metrics.contains("groups/7"), "{metrics}");
    let mut events = http.with("accept", "text/event-stream").get("/v1/status");
    let state = [events.event(), events.event()][1].take().unwrap().data["state"].take();
    assert_eq!(state["hosts"][0]["attention"][0]["group"], BROKEN.to_string());
    if cfg!(unix) {
        hosts.terminate(1);
    }
}

#[test]
fn page_of_a_host_shows_a_group_that_needs_attention() {
    let Some(browser) = Browser::start() else { return };
    let mut hosts = new_hosts(2);
    let http = hosts.start_host(1, "");
    hosts.fails(&format!("group create 1,{BROKEN} --machine <b>other --on 1"), 2, "created 1 of 2");
    browser.open(&format!("http://{}/", http.address));
    browser.shows("#host-2", "unreachable");
    browser.shows("#groups .big", "1");
    browser.shows("#attention", "has panicked");
    browser.evaluate("document.querySelector('#attention a').click()");
    browser.shows("#found", &format!("Group {BROKEN}: machine <b>other"));
}

#[test]
fn host_with_tls_checks_roles_and_tokens() {
    let mut hosts = new_hosts(1);
    hosts.json("certs --out certs");
    let token = hosts.json("token --file tokens --role read")["token"].take();
    let mut http = hosts.start_host(1, "--tls certs/node{id} --http-tokens tokens");
    hosts.fails("hosts", 2, "--tls");
    hosts.fails("group create 1 --machine lengths --on 1 --tls certs/write", 1, "operator");
    hosts.json("group create 1 --machine lengths --on 1 --tls certs/operator");
    hosts.json("group backup 1 --to backup --tls certs/operator");
    hosts.fails(
        "group restore 2 --from backup --machine lengths --on 1 --tls certs/write",
        1,
        "operator",
    );
    assert_eq!(hosts.json("hosts --tls certs/read")["replicas"], 1);

    http.get("/healthz").json(200);
    http.get("/metrics").refused(403, "tls-required");
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(hosts.path("certs/ca.crt")).unwrap()).unwrap();
    #[allow(deprecated, reason = "the node uses ring too")]
    let tls = ClientConfig::builder_with_provider(crypto::ring::default_provider().into());
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    http.tls = Some(Arc::new(tls.with_no_client_auth()));
    assert_eq!(http.get("/").status, 200);
    let reader = http.with("authorization", &format!("Bearer {}", token.as_str().unwrap()));
    for path in ["/metrics", "/v1/status", "/v1/version", "/v1/groups/1"] {
        http.get(path).refused(401, "unauthenticated");
        wait_until(path, || reader.get(path).status == 200);
    }
}

#[test]
fn commands_for_hosts_and_for_nodes_point_to_each_other() {
    let mut hosts = new_hosts(2);
    hosts.start_host(1, "");
    let host = hosts.first_members(1);
    let node = format!("2={}", hosts.address(2));
    hosts.launch_ready(&[2], &format!("--auto --cluster {node}"));
    for line in ["status", "members", "backup --to copy", "backup --to copy --data node1"] {
        hosts.fails(&format!("{line} --cluster {host}"), 2, "`hosts`, `group`");
    }
    hosts.fails("inspect --data node1/shared", 2, "`hosts`, `group`");
    hosts.fails("inspect --data node1", 2, "`hosts`, `group`");
    hosts.fails(&format!("hosts --cluster {node}"), 2, "`raftctl status`");
    hosts.kill(2);
    let on_host_data = format!("node --id 2 --auto --cluster {node} --data node1");
    hosts.service(&on_host_data).fails(2, "host of many groups");
    hosts.own("host --id 2").fails(2, "group restore");
    hosts.service("hosts").fails(2, "unrecognized subcommand");
}

#[test]
fn wrong_options_for_hosts_get_advice() {
    let mut hosts = new_hosts(2);
    hosts.own("host --id 1 --auto").fails(2, "does not take --auto");
    hosts.own("host --id 1 --witness").fails(2, "does not take --witness");
    hosts.own("host --id 3").fails(2, "add it as 3=HOST:PORT");
    hosts.own("host --id 1").env_remove("RAFT_CLUSTER_ID").fails(2, "a random one");
    hosts.start_host(1, "--verify-start");
    hosts.fails("group create 1 --machine length --on 1", 1, "it has: <b>other, lengths");
    hosts.fails("group restore 1 --from backup --machine lengths --on 1,1", 2, "named twice");
    let http = hosts.start_host(2, "--cluster-id 00000000000000bb");
    hosts.shows("hosts", "host 2 is refused by host 1");
    hosts.shows("hosts", r#""kind":"foreign-node""#);
    wait_until("no readiness", || http.get("/readyz").text().contains("refuses it"));
    hosts.fails("group create 1 --machine lengths --on 1,2", 2, "cluster 00000000000000");
}

#[test]
fn host_takes_the_value_that_accepts_a_change() {
    let mut hosts = new_hosts(1);
    hosts.start_host(1, "--accept-change 1");
    hosts.json("group create 1 --machine lengths --on 1");
    hosts.kill(1);
    hosts.spawn(1, hosts.own("host --id 1").env("RAFT_ACCEPT_CHANGE", "1"));
    ready_line(hosts.node(1));
    hosts.json("group create 2 --machine lengths --on 1");
}
