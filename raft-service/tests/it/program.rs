//! Tests the program of a state machine, and `raftctl`.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use test_support::{Process, ProcessCluster, assert_contains, eventually};

use crate::processes::{Programs, Run, end, line, ready_line};

fn voters(members: &Value) -> Vec<u64> {
    members["voters"]
        .as_array()
        .unwrap()
        .iter()
        .map(|voter| voter["id"].as_u64().unwrap())
        .collect()
}

#[test]
fn one_command_line_founds_grows_and_shrinks_a_cluster() {
    let mut site = ProcessCluster::with_directories(5);
    site.raftctl("certs --out certs --json").json();
    // A busy machine must not cause an election, which would leave a change of the members in doubt.
    let file = "auto = true\ndata = 'node{id}'\ntls = 'certs/node{id}'\njson = true\nelection-timeout-ms = 3000";
    fs::write(site.path("node.toml"), file).unwrap();
    let pod = |site: &ProcessCluster, ordinal: usize, nodes, line: &str| {
        let mut command = site.service(line);
        command.env("HOSTNAME", format!("kv-{ordinal}")).env("RAFT_CONFIG", "node.toml");
        command.env("RAFT_CLUSTER", site.first_members(nodes));
        command
    };
    (1..=3).for_each(|id| site.spawn(id, &mut pod(&site, id - 1, 3, "node")));
    (1..=3).for_each(|id| assert!(ready_line(site.node(id)).contains(r#""ready":true"#)));
    let plain = [1, 2, 3].map(|id| site.address(id)).join(",");
    let client = |site: &ProcessCluster, line: &str| {
        site.service(&format!("{line} --cluster {plain} --tls certs/write"))
    };
    assert_eq!(client(&site, "propose 5").json(), 5);
    let operator = |site: &ProcessCluster, line: &str| {
        let mut command =
            site.raftctl(&format!("{line} --json --config node.toml --tls certs/operator"));
        command.env("RAFT_CLUSTER", &plain);
        command
    };

    (4..=5).for_each(|id| site.spawn(id, &mut pod(&site, id - 1, 5, "node")));
    let grown = operator(&site, &format!("add --all --cluster {}", site.members)).json();
    assert_eq!(voters(&grown), [1, 2, 3, 4, 5]);
    // The addresses have no names, so the ordinal of the pod would be a guess.
    pod(&site, 4, 5, "leave --tls certs/operator").fails(2, "use --id");
    for _ in 0..2 {
        assert_eq!(
            voters(&pod(&site, 4, 5, "leave --id 5 --json --tls certs/operator").json()),
            [1, 2, 3, 4]
        );
    }
    let problem = "RAFT_TLS: certs/operator has the certificate of the client";
    pod(&site, 0, 3, "node").env("RAFT_TLS", "certs/operator").fails(2, problem);
    site.raftctl(&format!("members --cluster {plain} --timeout 20s")).fails(2, "--tls");
    assert!(site.node(1).logged().contains("certs/node1"));
    operator(&site, "leave").env("HOSTNAME", "laptop").fails(2, "use --id");
    site.kill(5);
    site.kill(1);
    let rows = operator(&site, "status --timeout 20s").json();
    let reachable: Vec<_> = rows.as_array().unwrap().iter().map(|row| &row["reachable"]).collect();
    assert_eq!(reachable[..4], [false, true, true, true]);
    assert_eq!(client(&site, "query Total").json(), 5);
    client(&site, "backup --to denied").fails(1, "operator");
    let copy = operator(&site, "backup --to backup").json();
    assert_eq!(copy["warnings"], json!([]));
    site.kill_all();

    site.lose(1);
    let restore =
        format!("restore --from backup --data node1 --members {} --json", site.first_members(1));
    site.raftctl(&restore).json();
    site.spawn(1, &mut pod(&site, 0, 1, "node"));
    assert_eq!(client(&site, "query Total").json(), 5);
    pod(&site, 0, 1, "leave --id 1 --tls certs/operator").fails(1, "voter");
}

#[test]
fn add_all_waits_for_the_first_member() {
    let mut site = ProcessCluster::with_directories(1);
    let add = Process::start(&mut site.raftctl("add --all --json"));
    add.hears(|line| line.find("waiting for a member"));
    site.launch_ready(&[1], "--auto");
    assert_eq!(voters(&add.end().ok().json()), [1]);
}

#[test]
fn add_all_waits_for_a_new_node_until_its_time_limit() {
    let mut site = ProcessCluster::with_directories(2);
    site.launch_ready(&[1], &format!("--auto --cluster {}", site.first_members(1)));
    let began = Instant::now();
    site.raftctl("add --all --timeout 2s").fails(2, "note: waiting for");
    assert!(began.elapsed() >= Duration::from_secs(2));
}

#[test]
fn add_all_refuses_nodes_of_different_clusters() {
    let mut site = ProcessCluster::with_directories(2);
    site.launch_ready(&[1], &format!("--auto --cluster {}", site.first_members(1)));
    site.launch_ready(&[2], &format!("--init --cluster 2={}", site.address(2)));
    let ran = site.raftctl("add --all --json").fails(2, "restore");
    assert!(["has node 1", "has node 2"].iter().all(|text| ran.stderr.contains(text)));
    let error = ran.stderr.lines().last().unwrap().strip_prefix("error: ");
    assert_eq!(ran.json(), json!({ "error": error, "exit": 2 }));
}

#[test]
fn add_all_waits_for_a_member_that_lost_its_disk() {
    let mut site = ProcessCluster::with_directories(2);
    site.launch(1, "--auto");
    eventually("a node without data in the table", || {
        site.raftctl("status").run().text().find("without data")
    });
    site.launch_ready(&[2], "--auto");
    // A command needs both nodes, so node 1 knows node 2 afterwards.
    site.service("propose 5 --idempotency-key k").json();
    site.wipe(2);
    // Node 1 alone is no majority, so node 2 never returns.
    site.launch(2, "--auto");
    site.node(2).logs(&["waits for"]);
    let add = Process::start(&mut site.raftctl("add --all"));
    add.hears(|line| line.find("node 2 has lost its data"));
    add.signal("KILL");
    assert_eq!(add.end().text(), "");
}

#[test]
fn client_commands_take_and_print_json() {
    let mut site = ProcessCluster::with_directories(1);
    site.launch_ready(&[1], "--auto");
    let client = |line| site.service(&format!("{line} --cluster {}", site.address(1)));
    let output_for = |line, stdin: &[u8]| {
        let process = Process::spawn(client(line).stdin(Stdio::piped()).stdout(Stdio::piped()));
        process.write(stdin).unwrap();
        end(process).text().to_owned()
    };
    let subscriber = Process::start(&mut client("subscribe Total --count 2"));
    assert_eq!(line(&subscriber, 0), "0");
    for _ in 0..2 {
        assert_eq!(client("propose -5 --idempotency-key k").json(), -5);
    }
    assert_eq!(end(subscriber).ok().text(), "0\n-5\n");
    client("propose 6 --idempotency-key k").fails(1, "another command");
    assert_eq!(output_for("propose", "\u{feff}7\n".as_bytes()), "2\n");
    assert_eq!(client("increment").json(), 3);
    assert_eq!(output_for("query -", b"Total\n"), "3\n");
    assert_eq!(output_for("propose", b"\xFF\xFE0\0\r\0\n\0"), "3\n");
    client("propose").fails(2, "the command is missing");
    let refused = client("transfer --to 9").fails(1, "node 9: no suitable voter");
    assert!(refused.stderr.contains("in force are voter 1"));
    client("query Sum").fails(2, "expected `Total`");
    assert_eq!(client(r#"query "Total" --consistency stale"#).json(), 3);
    assert_eq!(site.service("--version").run().text(), "counter 1.2.3\n");
}

#[test]
fn leader_works_again_after_restart_and_stops_at_a_panic() {
    let mut site = ProcessCluster::with_directories(1);
    let mut last = 0;
    for _ in 0..2 {
        site.launch_ready(&[1], "--auto --fence fence");
        let greater = || site.read("fence").parse::<u64>().ok().filter(|number| *number > last);
        last = eventually("a greater fencing number", greater);
    }
    site.kill(1);
    site.node_command(1, "--fence no/folder").fails(2, "the work of the leader has failed");
}

/// Waits for a datagram. A call with a time limit would fail if the process were stopped and continued meanwhile.
#[cfg(target_os = "linux")]
fn receive(socket: &std::os::unix::net::UnixDatagram) -> Vec<u8> {
    socket.set_nonblocking(true).unwrap();
    let mut message = [0; 64];
    let len = eventually("a notification", || socket.recv(&mut message).ok());
    message[..len].to_vec()
}

#[cfg(target_os = "linux")]
#[test]
fn node_notifies_systemd_and_logs_json() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let mut site = ProcessCluster::with_directories(1);
    let path = site.path("notify");
    let sockets = [
        (SocketAddr::from_pathname(&path), path.clone()),
        (SocketAddr::from_abstract_name(&path), format!("@{path}")),
    ];
    for (address, name) in sockets {
        let socket = UnixDatagram::bind_addr(&address.unwrap()).unwrap();
        let mut command = site.node_command(1, "--log-format json");
        site.spawn(1, command.env("RAFT_AUTO", "1").env("NOTIFY_SOCKET", name));
        assert_eq!(receive(&socket), b"READY=1");
        assert_eq!((site.node(1).terminate(), receive(&socket)), (0, b"STOPPING=1".to_vec()));
    }
    let failed = site.node_command(1, "--log-format json --init").run();
    let log = site.node(1).logged() + &failed.stderr;
    let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.iter().any(|line| line["message"] == "stopped"), "{log}");
    assert_eq!(lines.last().unwrap()["level"], "ERROR");
}

#[cfg(target_os = "linux")]
#[test]
fn notification_waits_for_room_in_the_queue_of_systemd() {
    use std::os::unix::net::UnixDatagram;

    let mut site = ProcessCluster::with_directories(1);
    let socket = UnixDatagram::bind(site.path("notify")).unwrap();
    // One sender alone may fill its own buffer before the queue.
    let fill = || {
        let sender = UnixDatagram::unbound().unwrap();
        sender.set_nonblocking(true).unwrap();
        let send = || sender.send_to(b"STATUS=other", site.path("notify")).ok();
        (std::iter::from_fn(send).count() > 0).then_some(sender)
    };
    let _senders: Vec<_> = std::iter::from_fn(fill).collect();
    site.spawn(1, site.node_command(1, "--auto").env("NOTIFY_SOCKET", "notify"));
    ready_line(site.node(1));
    while receive(&socket) != b"READY=1" {}
}

#[test]
fn leave_takes_its_node_from_the_table_of_the_node() {
    let mut site = ProcessCluster::with_directories(3);
    site.launch_ready(&[1, 2, 3], "--auto");
    let file = format!("cluster = '{}'\n[node]\nid = 1", site.members);
    fs::write(site.path("node.toml"), file).unwrap();
    let mut leave = site.raftctl("leave --json --config node.toml");
    assert_eq!(voters(&leave.env_remove("RAFT_CLUSTER").env("HOSTNAME", "db-1").json()), [2, 3]);
    let file = format!("[node]\ncluster = '{}'\nadvertise = '{}'", site.members, site.address(3));
    fs::write(site.path("node.toml"), file).unwrap();
    assert_eq!(voters(&leave.json()), [2]);
}

#[test]
fn dash_is_no_directory() {
    let site = ProcessCluster::with_directories(1);
    for command in ["backup --to -", "certs --out -", "node --auto --id 1 --data -"] {
        site.service(command).fails(2, "write ./-");
    }
    assert!(!site.dir().join("-").exists());
}

#[test]
fn mistakes_are_refused_with_a_remedy() {
    let site = ProcessCluster::with_directories(1);
    let node = |list: &str| site.service(&format!("node --cluster {list} --data node1 --auto"));
    node(site.address(1)).fails(2, "expected ID=HOST:PORT");
    node(&site.first_members(1)).env("HOSTNAME", "kv-7").fails(2, "node 8 is not in the cluster");
    site.raftctl("status --cluster http://a:1").fails(2, "HOST:PORT,HOST:PORT");
    site.raftctl("status --config missing.toml").fails(2, "missing.toml");
    site.raftctl("remove --cluster a:1").env("RAFT_ID", "1").fails(2, "--id <ID>");
    for command in ["status", "members", "backup --to copy"] {
        let line = format!("{command} --cluster {} --timeout 200ms", site.address(1));
        site.raftctl(&line).fails(2, site.address(1));
    }
}

#[test]
fn help_shows_only_subcommands_that_exist() {
    test_support::check_help_of_program(env!("CARGO_BIN_EXE_raftctl"));
    let site = ProcessCluster::with_directories(0);
    for main in ["processes::service_main", "hosts::host_main"] {
        let run = |line: &str| site.own_program(main, line).run().ok().text().to_owned();
        test_support::check_help_pages(&std::env::current_exe().unwrap(), &run);
    }
}

#[test]
fn raftctl_names_itself_in_help_and_completions() {
    let site = ProcessCluster::with_directories(0);
    let output = |line| site.raftctl(line).run().text().to_owned();
    assert!(output("restore --help").contains("raftctl restore --from"));
    assert_contains(&output("restore --help"), &["myservice node --id", "myservice stands for"]);
    for shell in ["completions bash", "completions zsh", "completion fish"] {
        assert_contains(&output(shell), &["raftctl", "accept-loss"]);
    }
}
