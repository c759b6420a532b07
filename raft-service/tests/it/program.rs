//! Tests the program of a state machine, and `raftctl`.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use test_support::{Process, eventually};

use crate::processes::Site;

fn voters(members: &Value) -> Vec<u64> {
    members["voters"]
        .as_array()
        .unwrap()
        .iter()
        .map(|voter| voter["id"].as_u64().unwrap())
        .collect()
}

fn single_node(site: &Site, options: &str) -> Process {
    let line = format!("node --id 1 --cluster {} --data node1 --auto{options}", site.list(1));
    let node = site.start("node1", &mut site.service(&line));
    site.wait_for("node1.out", "ready");
    node
}

#[test]
fn one_command_line_founds_grows_and_shrinks_a_cluster() {
    let site = Site::new(5);
    site.json(&mut site.raftctl(&format!("certs --cluster {} --out certs --json", site.list(5))));
    // A busy machine must not cause an election, which would leave a change of the members in doubt.
    let file = "auto = true\ndata = 'node{id}'\ntls = 'certs/node{id}'\njson = true\nelection-timeout-ms = 3000";
    fs::write(site.path("node.toml"), file).unwrap();
    let pod = |ordinal: usize, nodes, line: &str| {
        let mut command = site.service(line);
        command.env("HOSTNAME", format!("kv-{ordinal}")).env("RAFT_CLUSTER", site.list(nodes));
        command.env("RAFT_CONFIG", "node.toml");
        command
    };
    let start =
        |ordinal, nodes| site.start(&format!("kv-{ordinal}"), &mut pod(ordinal, nodes, "node"));
    let mut nodes: Vec<_> = (0..3).map(|ordinal| start(ordinal, 3)).collect();
    (0..3).for_each(|ordinal| site.wait_for(&format!("kv-{ordinal}.out"), r#""ready":true"#));
    let plain = site.addresses[..3].join(",");
    let client = |line| site.service(&format!("{line} --cluster {plain} --tls certs/write"));
    assert_eq!(site.json(&mut client("propose 5")), 5);
    let operator = |line: &str| {
        let mut command =
            site.raftctl(&format!("{line} --json --config node.toml --tls certs/operator"));
        command.env("RAFT_CLUSTER", &plain);
        command
    };

    nodes.extend((3..5).map(|ordinal| start(ordinal, 5)));
    let grown = site.json(&mut operator(&format!("add --all --cluster {}", site.list(5))));
    assert_eq!(voters(&grown), [1, 2, 3, 4, 5]);
    // The addresses have no names, so the ordinal of the pod would be a guess.
    site.fails(&mut pod(4, 5, "leave --tls certs/operator"), 2, "use --id");
    for _ in 0..2 {
        assert_eq!(
            voters(&site.json(&mut pod(4, 5, "leave --id 5 --json --tls certs/operator"))),
            [1, 2, 3, 4]
        );
    }
    let problem = "RAFT_TLS: certs/operator has the certificate of the client";
    site.fails(pod(0, 3, "node").env("RAFT_TLS", "certs/operator"), 2, problem);
    site.fails(&mut site.raftctl(&format!("members --cluster {plain} --timeout 20s")), 2, "--tls");
    assert!(site.read("kv-0.log").contains("certs/node1"));
    site.fails(operator("leave").env("HOSTNAME", "laptop"), 2, "use --id");
    nodes.truncate(4);
    nodes.remove(0);
    let rows = site.json(&mut operator("status --timeout 20s"));
    let reachable: Vec<_> = rows.as_array().unwrap().iter().map(|row| &row["reachable"]).collect();
    assert_eq!(reachable[..4], [false, true, true, true]);
    assert_eq!(site.json(&mut client("query Total")), 5);
    site.fails(&mut client("backup --to denied"), 1, "operator");
    let copy = site.json(&mut operator("backup --to backup --timeout 20s"));
    assert_eq!(copy["warnings"], json!([]));
    drop(nodes);

    fs::remove_dir_all(site.path("node1")).unwrap();
    let restore = format!("restore --from backup --data node1 --members {} --json", site.list(1));
    site.json(&mut site.raftctl(&restore));
    let _node = start(0, 1);
    assert_eq!(site.json(&mut client("query Total")), 5);
    site.fails(&mut pod(0, 1, "leave --id 1 --tls certs/operator"), 1, "voter");
}

#[test]
fn add_all_waits_for_the_first_member() {
    let site = Site::new(1);
    let line = format!("add --all --cluster {} --json", site.list(1));
    let mut add = site.start("add", &mut site.raftctl(&line));
    site.wait_for("add.log", "waiting for a member");
    let _node = single_node(&site, "");
    assert_eq!(add.wait(), 0, "{}", site.read("add.log"));
    assert_eq!(voters(&serde_json::from_str(&site.read("add.out")).unwrap()), [1]);
}

#[test]
fn add_all_waits_for_a_new_node_until_its_time_limit() {
    let site = Site::new(2);
    let _node = single_node(&site, "");
    let line = format!("add --all --timeout 2s --cluster {}", site.list(2));
    let began = Instant::now();
    site.fails(&mut site.raftctl(&line), 2, "note: waiting for");
    assert!(began.elapsed() >= Duration::from_secs(2));
}

#[test]
fn add_all_refuses_nodes_of_different_clusters() {
    let site = Site::new(2);
    let _first = single_node(&site, "");
    let line = format!("node --id 2 --cluster 2={} --data node2 --init", site.addresses[1]);
    let _second = site.start("node2", &mut site.service(&line));
    site.wait_for("node2.out", "ready");
    let line = format!("add --all --cluster {} --json", site.list(2));
    let (code, stdout, stderr) = site.run(&mut site.raftctl(&line), "");
    assert!(["has node 1", "has node 2", "restore"].iter().all(|text| stderr.contains(text)));
    let error = stderr.lines().last().unwrap().strip_prefix("error: ");
    let printed: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!((code, printed), (2, json!({ "error": error, "exit": 2 })));
}

#[test]
fn add_all_waits_for_a_member_that_lost_its_disk() {
    let site = Site::new(2);
    let line = |command: &str| format!("{command} --cluster {}", site.list(2));
    let start = |id: u64| {
        let line = line(&format!("node --auto --id {id} --data node{id}"));
        site.start(&format!("node{id}"), &mut site.service(&line))
    };
    let _first = start(1);
    eventually("a node without data in the table", || {
        site.run(&mut site.raftctl(&line("status")), "").1.find("without data")
    });
    let second = start(2);
    site.wait_for("node1.out", "ready");
    site.wait_for("node2.out", "ready");
    drop(second);
    fs::remove_dir_all(site.path("node2")).unwrap();
    fs::create_dir(site.path("node2")).unwrap();
    // Node 1 alone is no majority, so node 2 never returns.
    let _second = start(2);
    site.wait_for("node2.log", "waits for");
    let _add = site.start("add", &mut site.raftctl(&line("add --all")));
    site.wait_for("add.log", "node 2 has lost its data");
    assert_eq!(site.read("add.out"), "");
}

#[test]
fn client_commands_take_and_print_json() {
    let site = Site::new(1);
    let _node = single_node(&site, "");
    let client = |line| site.service(&format!("{line} --cluster {}", site.addresses[0]));
    let mut subscriber = site.start("subscriber", &mut client("subscribe Total --count 2"));
    site.wait_for("subscriber.out", "0\n");
    for _ in 0..2 {
        assert_eq!(site.json(&mut client("propose -5 --idempotency-key k")), -5);
    }
    assert_eq!((subscriber.wait(), site.read("subscriber.out")), (0, "0\n-5\n".to_owned()));
    site.fails(&mut client("propose 6 --idempotency-key k"), 1, "another command");
    assert_eq!(site.run(&mut client("propose"), "\u{feff}7\n").1, "2\n");
    assert_eq!(site.json(&mut client("increment")), 3);
    assert_eq!(site.run(&mut client("query -"), "Total\n").1, "3\n");
    site.fails(&mut client("propose"), 2, "the command is missing");
    site.fails(&mut client("transfer --to 9"), 1, "node 9: no suitable voter");
    assert!(site.read("command.log").contains("in force are voter 1"));
    site.fails(&mut client("query Sum"), 2, "expected `Total`");
    assert_eq!(site.json(&mut client(r#"query "Total" --consistency stale"#)), 3);
    assert_eq!(site.run(&mut site.service("--version"), "").1, "counter 1.2.3\n");
}

#[test]
fn leader_works_again_after_restart_and_stops_at_a_panic() {
    let site = Site::new(1);
    let mut last = 0;
    for _ in 0..2 {
        let _node = single_node(&site, " --fence fence");
        let greater = || site.read("fence").parse::<u64>().ok().filter(|number| *number > last);
        last = eventually("a greater fencing number", greater);
    }
    let line = format!("node --id 1 --cluster {} --data node1 --fence no/folder", site.list(1));
    site.fails(&mut site.service(&line), 2, "the work of the leader has failed");
}

#[cfg(target_os = "linux")]
#[test]
fn node_notifies_systemd_and_logs_json() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let site = Site::new(1);
    let path = site.path("notify").display().to_string();
    let line = format!("node --id 1 --cluster {} --data node1 --log-format json", site.list(1));
    let sockets = [
        (SocketAddr::from_pathname(&path), path.clone()),
        (SocketAddr::from_abstract_name(&path), format!("@{path}")),
    ];
    for (address, name) in sockets {
        let socket = UnixDatagram::bind_addr(&address.unwrap()).unwrap();
        socket.set_read_timeout(Some(test_support::TIME_LIMIT)).unwrap();
        let next = || {
            let mut message = [0; 64];
            let len = socket.recv(&mut message).unwrap();
            message[..len].to_vec()
        };
        let mut command = site.service(&line);
        let mut node = site.start("node", command.env("RAFT_AUTO", "1").env("NOTIFY_SOCKET", name));
        assert_eq!(next(), b"READY=1");
        assert_eq!((node.terminate(), next()), (0, b"STOPPING=1".to_vec()));
    }
    let failed = site.run(&mut site.service(&format!("{line} --init")), "").2;
    let log = site.read("node.log") + &failed;
    let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.iter().any(|line| line["message"] == "stopped"), "{log}");
    assert_eq!(lines.last().unwrap()["level"], "ERROR");
}

#[cfg(target_os = "linux")]
#[test]
fn notification_waits_for_room_in_the_queue_of_systemd() {
    use std::os::unix::net::UnixDatagram;

    let site = Site::new(1);
    let socket = UnixDatagram::bind(site.path("notify")).unwrap();
    socket.set_read_timeout(Some(test_support::TIME_LIMIT)).unwrap();
    // One sender alone may fill its own buffer before the queue.
    let fill = || {
        let sender = UnixDatagram::unbound().unwrap();
        sender.set_nonblocking(true).unwrap();
        let send = || sender.send_to(b"STATUS=other", site.path("notify")).ok();
        (std::iter::from_fn(send).count() > 0).then_some(sender)
    };
    let _senders: Vec<_> = std::iter::from_fn(fill).collect();
    let line = format!("node --id 1 --cluster {} --data node1 --auto", site.list(1));
    let _node = site.start("node", site.service(&line).env("NOTIFY_SOCKET", "notify"));
    site.wait_for("node.out", "ready");
    let mut message = [0; 64];
    while !message.starts_with(b"READY=1") {
        socket.recv(&mut message).unwrap();
    }
}

#[test]
fn leave_takes_its_node_from_the_table_of_the_node() {
    let site = Site::new(3);
    let start = |id| {
        let line = format!("node --auto --id {id} --data node{id} --cluster {}", site.list(3));
        site.start(&format!("node{id}"), &mut site.service(&line))
    };
    let _nodes = [1, 2, 3].map(start);
    (1..=3).for_each(|id| site.wait_for(&format!("node{id}.out"), "ready"));
    let file = format!("cluster = '{}'\n[node]\nid = 1", site.list(3));
    fs::write(site.path("node.toml"), file).unwrap();
    let mut leave = site.raftctl("leave --json --config node.toml --timeout 60s");
    assert_eq!(voters(&site.json(leave.env("HOSTNAME", "db-1"))), [2, 3]);
    let file = format!("[node]\ncluster = '{}'\nadvertise = '{}'", site.list(3), site.addresses[2]);
    fs::write(site.path("node.toml"), file).unwrap();
    assert_eq!(voters(&site.json(&mut leave)), [2]);
}

#[test]
fn dash_is_no_directory() {
    let site = Site::new(1);
    for command in ["backup --to -", "certs --out -", "node --auto --id 1 --data -"] {
        let line = format!("{command} --cluster {}", site.list(1));
        site.fails(&mut site.service(&line), 2, "write ./-");
    }
    assert!(!site.path("-").exists());
}

#[test]
fn mistakes_are_refused_with_a_remedy() {
    let site = Site::new(1);
    let node = |list: &str| site.service(&format!("node --cluster {list} --data node1 --auto"));
    site.fails(&mut node(&site.addresses[0]), 2, "expected ID=HOST:PORT");
    site.fails(node(&site.list(1)).env("HOSTNAME", "kv-7"), 2, "node 8 is not in the cluster");
    site.fails(&mut site.raftctl("status --cluster http://a:1"), 2, "HOST:PORT,HOST:PORT");
    site.fails(&mut site.raftctl("status --config missing.toml"), 2, "missing.toml");
    site.fails(site.raftctl("remove --cluster a:1").env("RAFT_ID", "1"), 2, "--id <ID>");
    for command in ["status", "members", "backup --to copy"] {
        let line = format!("{command} --cluster {} --timeout 200ms", site.addresses[0]);
        site.fails(&mut site.raftctl(&line), 2, &site.addresses[0]);
    }
}

#[test]
fn raftctl_names_itself_in_help_and_completions() {
    let site = Site::new(0);
    let output = |line| site.run(&mut site.raftctl(line), "").1;
    assert!(output("restore --help").contains("raftctl restore --from"));
    for shell in ["completions bash", "completions zsh", "completion fish"] {
        let script = output(shell);
        assert!(script.contains("raftctl") && script.contains("accept-loss"), "{script}");
    }
}
