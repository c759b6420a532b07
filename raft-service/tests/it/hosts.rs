//! Tests hosts as processes, with `raftctl` and over HTTP.

mod evidence;

use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use raft_rsm::host::{GroupId, HostClient};
use raft_rsm::{Cluster, ConnectOptions, Context, SnapshotView, StateMachine, block_on};
use raft_service::Service;
use serde_json::{Value, json};
use test_support::{Browser, Process, TIME_LIMIT, eventually};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use crate::http::client::Client;
use crate::processes::{LINE, Site, exit_after};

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

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

#[test]
#[ignore = "other tests run it as a process"]
fn host_main() {
    let Ok(line) = std::env::var(LINE) else { return };
    let other = |group| {
        assert_ne!(group, GroupId(BROKEN), "a planned panic");
        eventually("the permission", || fs::metadata(BLOCKS_START).err());
        Lengths::<1>(0)
    };
    exit_after(Service::host(move |host| host.machine(|_| Lengths::<0>(0)).machine(other)), &line);
}

pub(crate) struct Hosts {
    pub(crate) site: Site,
    list: String,
}

impl Hosts {
    pub(crate) fn new(count: usize) -> Hosts {
        let site = Site::new(count);
        let list = site.list(count);
        let file =
            format!("cluster = '{list}'\ndata = 'node{{id}}'\ngroups-max = 600\ntimeout = 120");
        fs::write(site.path("hosts.toml"), file).unwrap();
        Hosts { site, list }
    }

    pub(crate) fn own(&self, line: &str) -> Command {
        let mut command = self.site.program("hosts::host_main", line);
        command.env("RAFT_CONFIG", "hosts.toml").env("RAFT_CLUSTER_ID", "00000000000000aa");
        command
    }

    pub(crate) fn start(&self, id: u64, options: &str) -> (Process, Client) {
        let line = format!("host --id {id} --json --http 127.0.0.1:0{options}");
        let process = self.site.start(&format!("host{id}"), &mut self.own(&line));
        let ready: Value =
            eventually("a host", || self.site.read(&format!("host{id}.out")).parse().ok());
        let address = ready["http"].as_str().unwrap_or_else(|| panic!("{ready}"));
        (process, Client::new(address.parse().unwrap()))
    }

    pub(crate) fn json(&self, line: &str) -> Value {
        self.site.json(&mut self.site.raftctl(&format!("{line} --config hosts.toml --json")))
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, text: &str) {
        self.site.fails(&mut self.site.raftctl(&format!("{line} --config hosts.toml")), code, text);
    }

    #[track_caller]
    fn shows(&self, line: &str, text: &str) {
        eventually(text, || self.json(line).to_string().contains(text).then_some(()));
    }

    pub(crate) fn client(&self) -> HostClient {
        let options = ConnectOptions::new(self.list.parse::<Cluster>().unwrap());
        options.deadline(TIME_LIMIT).connect_hosts()
    }

    pub(crate) fn group(&self, id: u64) -> raft_rsm::Client<Lengths<0>> {
        self.client().group(GroupId(id))
    }
}

#[test]
fn host_heals_a_lost_disk_and_raftctl_drains_a_dead_one() {
    let hosts = Hosts::new(4);
    let [mut first, second, third, fourth] = [1, 2, 3, 4].map(|id| hosts.start(id, ""));
    assert_eq!(
        hosts.json("group create 1-4 --machine lengths --on 1,2,3"),
        json!({ "created": 4 })
    );
    block_on(hosts.group(1).session().propose(&"abc".to_owned())).unwrap();
    hosts.fails("group place 4 --on 4", 1, "--force");
    hosts.json("group place 4 --on 2,3,4");
    hosts.fails(&format!("group destroy 1 --yes --cluster {}", hosts.site.list(2)), 1, "host 3");

    fs::remove_dir_all(hosts.site.path("node1/shared")).unwrap();
    assert_eq!(first.0.wait(), 2);
    let first = hosts.start(1, "");
    let succeeds = |line| (hosts.site.run(&mut hosts.own(line), "").0 == 0).then_some(());
    eventually("healthy hosts", || succeeds("hosts --check"));
    assert_eq!(first.1.get("/v1/status").json(200)["replicas"], 3);
    assert_eq!(hosts.json("group repair"), json!({ "repaired": 0 }));

    drop(second);
    hosts.shows("group show 1", "host 2 is a voter, but gives no status");
    hosts.fails("drain 1", 2, "drain it too with `drain 1,2`");
    let (code, moved, warning) =
        hosts.site.run(&mut hosts.site.raftctl("drain 2 --json --config hosts.toml"), "");
    assert_eq!((code, serde_json::from_str::<Value>(&moved).unwrap()), (0, json!({ "moved": 4 })));
    assert!(warning.contains("host 2 does not answer"), "{warning}");
    assert_eq!(hosts.json("group list --host 2"), json!([]));
    assert_eq!(hosts.json("group show 1")["voters"], json!([1, 3, 4]));
    assert_eq!(block_on(hosts.group(1).query(&())).unwrap(), 3);

    drop((first, third));
    eventually("no readiness", || (fourth.1.get("/readyz").status == 503).then_some(()));
    hosts.shows("hosts", "it knows no leader");
    hosts.shows("hosts", r#""outage":true"#);
    hosts.shows("hosts", "host 3 gives no status, and is a voter of 4 groups");
    hosts.shows("hosts", "; start it, because");
    hosts.shows("hosts", r#""kind":"no-majority""#);
}

#[test]
fn hosts_without_a_majority_name_the_remedy_that_works() {
    let hosts = Hosts::new(3);
    let [first, second, _third] = [1, 2, 3].map(|id| hosts.start(id, ""));
    hosts.json("group create 1 --machine lengths --on 1,2,3");
    block_on(hosts.group(1).session().propose(&"abc".to_owned())).unwrap();
    let on_third = || block_on(hosts.group(1).query_at(raft_rsm::NodeId(3), &())).ok();
    eventually("the command", || on_third().filter(|length| *length == 3));
    drop((first, second));
    let wiped = [1, 2].map(|id| {
        hosts.site.empty(&format!("node{id}"));
        hosts.start(id, "")
    });
    hosts.shows("hosts", "host 2 waits for its lost replicas, 1 in all; groups without a leader");
    hosts.shows("group list --attention", "host 1 has no replica");
    hosts.fails("hosts --check", 1, "attention");
    wiped[0].1.get("/readyz").refused(503, "waiting");
    hosts.shows("group show 1", "lost for ever: save the group with `group backup 1`");

    hosts.json("group backup 1 --to backup");
    hosts.json("group restore 2 --from backup");
    hosts.json("group destroy 1 --yes");
    eventually("readiness", || {
        wiped.iter().all(|it| it.1.get("/readyz").status == 200).then_some(())
    });
    assert_eq!(block_on(hosts.group(2).query(&())).unwrap(), 3);
}

/// Appends a letter to one group after the other, until `is_over` is set. Returns the answered commands of each.
fn write_to_all(client: &HostClient, count: u64, writer: u64, is_over: &AtomicBool) -> Vec<usize> {
    let groups = Vec::from_iter((1..=count).map(|id| client.group::<Lengths<0>>(GroupId(id))));
    let mut answered = vec![0; groups.len()];
    let order = (0..groups.len()).cycle().skip(usize::try_from(writer * count / 4).unwrap());
    for (number, at) in order.enumerate().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let name = format!("{writer} {number}");
        eventually("an answer", || {
            block_on(groups[at].propose_once(name.as_bytes(), &"x".to_owned())).ok()
        });
        answered[at] += 1;
    }
    answered
}

#[test]
fn hosts_are_wiped_in_turn_under_load_and_lose_nothing() {
    let hosts = Hosts::new(3);
    let count = if test_support::is_long() { 10_000 } else { 20 };
    let start = |id| hosts.start(id, " --groups-max 10000");
    let mut running = [1, 2, 3].map(|id| Some(start(id)));
    for first in (1..=count).step_by(1000) {
        let last = count.min(first + 999);
        hosts.json(&format!("group create {first}-{last} --machine lengths --on 1,2,3"));
    }
    let client = &hosts.client();
    let is_over = &AtomicBool::new(false);
    let answered = thread::scope(|scope| {
        let writers =
            [0, 1, 2, 3].map(|it| scope.spawn(move || write_to_all(client, count, it, is_over)));
        let replace_all = catch_unwind(AssertUnwindSafe(|| {
            for (id, host) in (1..).zip(&mut running) {
                drop(host.take());
                hosts.site.empty(&format!("node{id}"));
                let (_, http) = host.insert(start(id));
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
        }));
        is_over.store(true, Ordering::Relaxed);
        replace_all.unwrap();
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
    let hosts = Hosts::new(2);
    let site = &hosts.site;
    let count = if test_support::is_long() { 1000 } else { 6 };
    let start_all =
        |options: &str| [1, 2].map(|id| hosts.start(id, &format!(" --groups-max 2000{options}")));
    let running = start_all("");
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
    drop(running);

    assert_eq!(hosts.json("inspect --data node2")["groups"][0]["voters"], json!([2]));
    assert_eq!(hosts.json("inspect --data node2 --group 0 --entries 1")["kind"], "configuration");
    hosts.fails("inspect --data node1 --group 0", 1, "no replica of group 0");
    assert_eq!(hosts.json("backup --data node2 --group 0-1 --to stopped")["backed_up"], 2);
    assert_eq!(hosts.json("backup --data node2 --group 1 --to one")["group"]["id"], 1);

    let empty_all = || ["node1", "node2"].map(|name| site.empty(name));
    empty_all();
    let running = start_all("");
    hosts.fails("group restore --all --from all", 1, "with a new --cluster-id");
    drop(running);
    empty_all();
    let _running = start_all(" --cluster-id 00000000000000bb");
    hosts.json("group restore 0-0 --from stopped");
    assert_eq!(hosts.json("group restore --all --from all"), json!({ "restored": count + 1 }));
    for id in 1..=count {
        assert_eq!(block_on(hosts.group(id).query(&())).unwrap() as u64, id);
    }
    hosts.fails("group create 5000 --machine lengths --on 2", 1, "was destroyed");
    assert_eq!(hosts.json("group show 0")["voters"], json!([2]));
    assert_eq!(hosts.json("group show 1")["voters"], json!([1, 2]));
}

#[test]
fn raftctl_restores_a_destroyed_group_from_its_backup() {
    let hosts = Hosts::new(2);
    let _running = [1, 2].map(|id| hosts.start(id, ""));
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
    assert!(!hosts.site.path("node2/groups/backup-for-2").exists());
}

#[test]
fn host_has_the_same_metrics_with_any_number_of_groups() {
    let hosts = Hosts::new(1);
    let (mut process, http) = hosts.start(1, " --groups-max 261");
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
    http.get("/readyz").json(200);
    let metrics = http.get("/metrics").text();
    assert!(metrics.contains("\nraft_host_replicas_with_problem 1\n"), "{metrics}");
    assert!(!metrics.contains("groups/7"), "{metrics}");
    let mut events = http.with("accept", "text/event-stream").get("/v1/status");
    let state = [events.event(), events.event()][1].take().unwrap().data["state"].take();
    assert_eq!(state["hosts"][0]["attention"][0]["group"], BROKEN.to_string());
    if cfg!(unix) {
        assert_eq!(process.terminate(), 0);
    }
}

#[test]
fn page_of_a_host_shows_a_group_that_needs_attention() {
    let Some(browser) = Browser::start() else { return };
    let hosts = Hosts::new(2);
    let (_process, http) = hosts.start(1, "");
    hosts.fails(&format!("group create 1,{BROKEN} --machine <b>other --on 1"), 2, "created 1 of 2");
    browser.open(&format!("http://{}/", http.address));
    browser.shows("#host-2", "unreachable");
    browser.shows("#groups .big", "1");
    browser.shows("#attention", "has panicked");
    browser.evaluate("document.querySelector('#attention a').click()");
    browser.shows("#group", &format!("Group {BROKEN}: machine <b>other"));
}

#[test]
fn host_with_tls_checks_roles_and_tokens() {
    let hosts = Hosts::new(1);
    hosts.json("certs --out certs");
    let token = hosts.json("token --file tokens --role read")["token"].take();
    let (_process, mut http) = hosts.start(1, " --tls certs/node{id} --http-tokens tokens");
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
    roots.add(CertificateDer::from_pem_file(hosts.site.path("certs/ca.crt")).unwrap()).unwrap();
    #[allow(deprecated, reason = "the node uses ring too")]
    let tls = ClientConfig::builder_with_provider(crypto::ring::default_provider().into());
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    http.tls = Some(Arc::new(tls.with_no_client_auth()));
    assert_eq!(http.get("/").status, 200);
    let reader = http.with("authorization", &format!("Bearer {}", token.as_str().unwrap()));
    for path in ["/metrics", "/v1/status", "/v1/version", "/v1/groups/1"] {
        http.get(path).refused(401, "unauthenticated");
        eventually(path, || (reader.get(path).status == 200).then_some(()));
    }
}

#[test]
fn commands_for_hosts_and_for_nodes_point_to_each_other() {
    let hosts = Hosts::new(2);
    let site = &hosts.site;
    let _host = hosts.start(1, "");
    let host = site.list(1);
    let node = format!("2={}", site.addresses[1]);
    let run_node =
        |data| site.service(&format!("node --id 2 --auto --cluster {node} --data {data}"));
    let process = site.start("node", &mut run_node("node2"));
    site.wait_for("node.out", "ready");
    for line in ["status", "members", "backup --to copy", "backup --to copy --data node1"] {
        hosts.fails(&format!("{line} --cluster {host}"), 2, "`hosts`, `group`");
    }
    hosts.fails("inspect --data node1/shared", 2, "`hosts`, `group`");
    hosts.fails("inspect --data node1", 2, "`hosts`, `group`");
    hosts.fails(&format!("hosts --cluster {node}"), 2, "`raftctl status`");
    drop(process);
    site.fails(&mut run_node("node1"), 2, "host of many groups");
    site.fails(&mut hosts.own("host --id 2"), 2, "group restore");
    site.fails(&mut site.service("hosts"), 2, "unrecognized subcommand");
}

#[test]
fn wrong_options_for_hosts_get_advice() {
    let hosts = Hosts::new(2);
    hosts.site.fails(&mut hosts.own("host --id 1 --auto"), 2, "does not take --auto");
    hosts.site.fails(
        &mut hosts.own("host --id 1 --accept-change 1"),
        2,
        "does not take --accept-change",
    );
    hosts.site.fails(&mut hosts.own("host --id 3"), 2, "add it as 3=HOST:PORT");
    hosts.site.fails(hosts.own("host --id 1").env_remove("RAFT_CLUSTER_ID"), 2, "a random one");
    let _first = hosts.start(1, " --verify-start");
    hosts.fails("group create 1 --machine length --on 1", 1, "it has: <b>other, lengths");
    hosts.fails("group restore 1 --from backup --machine lengths --on 1,1", 2, "named twice");
    let (_foreign, http) = hosts.start(2, " --cluster-id 00000000000000bb");
    hosts.shows("hosts", "host 2 is refused by host 1");
    hosts.shows("hosts", r#""kind":"foreign-node""#);
    eventually("no readiness", || http.get("/readyz").text().contains("refuses it").then_some(()));
    hosts.fails("group create 1 --machine lengths --on 1,2", 2, "cluster 00000000000000");
}

#[test]
fn host_ignores_the_variable_that_accepts_a_change() {
    let hosts = Hosts::new(1);
    let _host = hosts.site.start("host", hosts.own("host --id 1").env("RAFT_ACCEPT_CHANGE", "1"));
    hosts.site.wait_for("host.out", "ready");
    hosts.json("group create 1 --machine lengths --on 1");
}

#[test]
fn host_refuses_the_option_that_accepts_a_change() {
    let hosts = Hosts::new(1);
    let line = "host --id 1 --config hosts.toml --cluster-id 00000000000000aa";
    let accepting = || hosts.site.program("hosts::accepting_host_main", line);
    let create = "group create 1 --machine lengths --on 1";
    let empty = hosts.site.start("host", &mut accepting());
    hosts.site.wait_for("host.out", "ready");
    hosts.fails(create, 1, "does not take `accept_change`");
    drop(empty);
    let host = hosts.start(1, "");
    hosts.json(create);
    drop(host);
    hosts.site.fails(&mut accepting(), 2, "does not take `accept_change`");
}

#[test]
#[ignore = "other tests run it as a process"]
fn accepting_host_main() {
    let Ok(line) = std::env::var(LINE) else { return };
    let service = Service::host(|host| {
        host.machine(|_| Lengths::<0>(0)).options(|_, options| options.accept_change = Some(1))
    });
    exit_after(service, &line);
}
