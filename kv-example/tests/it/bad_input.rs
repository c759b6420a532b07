//! Tests that wrong input gets an error of one line, and that no data is overwritten.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use test_support::{Process, Ran, free_members};

use crate::process::{Cluster, run, start_cluster};

/// Returns every file below a directory, with its content.
pub(crate) fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), fs::read(&path).unwrap());
        }
    }
    found
}

fn node(id: &str, members: &str, data: &Path, init: bool) -> Ran {
    let mut args = vec!["node", "--id", id, "--cluster", members, "--data", data.to_str().unwrap()];
    if init {
        args.push("--init");
    }
    run(&args)
}

/// Returns a cluster whose only node has run and is stopped.
fn stopped() -> Cluster {
    let mut cluster = start_cluster(1, &[]);
    for number in 0..20 {
        cluster.run(&["put", &format!("key{number}"), &"value".repeat(100)]).ok();
    }
    cluster.kill(1);
    cluster
}

#[test]
fn invalid_cluster_text_is_refused_by_every_command() {
    let many_lines = "1=a:1,\n2=b";
    for members in
        ["", "1", "1=localhost", "x=a:1", "1=a:1,1=b:2", "1=a:70000", "0=a:1", many_lines]
    {
        let expected = "expected ID=HOST:PORT";
        run(&["get", "--cluster", members, "k"]).fails(2, &[expected]);
        run(&["status", "--cluster", members]).fails(2, &[expected]);
        let data = ["--data", "nowhere"];
        run(&["node", "--id", "1", "--cluster", members, data[0], data[1]]).fails(2, &[expected]);
    }
    assert!(!Path::new("nowhere").exists());
}

#[test]
fn node_id_outside_cluster_text_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    node("9", &free_members(2), &data, true).fails(2, &["node 9", "nodes 1, 2", "--listen"]);
    assert!(!data.exists());
}

#[test]
fn invalid_address_is_refused_without_new_files() {
    let dir = tempfile::tempdir().unwrap();
    let members = free_members(1);
    let data = dir.path().join("data").display().to_string();
    let args = ["node", "--id", "1", "--cluster", &members, "--data", &data, "--init"];
    for option in ["--listen", "--advertise"] {
        for address in ["here", ":7101", "here:port", "he re:7101"] {
            let ran = run(&[&args[..], &[option, address]].concat());
            ran.fails(2, &["expected HOST:PORT"]);
        }
    }
    assert!(!Path::new(&data).exists());
}

#[test]
fn wildcard_address_is_refused_as_member_address() {
    let dir = tempfile::tempdir().unwrap();
    let members = free_members(1);
    let data = dir.path().join("data").display().to_string();
    let node = ["node", "--id", "2", "--cluster", &members, "--data", &data];
    for address in ["0.0.0.0:7101", "[::]:7101", "[::ffff:0.0.0.0]:7101", "0:7101"] {
        let add = ["add", "--cluster", &members, "--id", "2", "--address", address];
        run(&add).fails(2, &["--address", "every address"]);
        let ran = run(&[&node[..], &["--listen", "127.0.0.1:1", "--advertise", address]].concat());
        ran.fails(2, &["--advertise", "every address"]);
        for begin in ["--join", "--rejoin"] {
            let ran = run(&[&node[..], &["--listen", address, begin]].concat());
            ran.fails(2, &[address, "--advertise"]);
        }
    }
    // This address is usable, so the node passes the check of its address. It then fails because no
    // node of the cluster answers.
    let listen = ["--listen", "0.0.0.0:0", "--advertise", "127.0.0.1:7101", "--join", "--insecure"];
    run(&[&node[..], &listen].concat()).fails(2, &["none of the nodes answers"]);
    assert!(!Path::new(&data).exists());
}

#[test]
fn port_in_use_is_reported_without_new_files() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let members = format!("1={address}");
    let data = dir.path().join("data");
    node("1", &members, &data, true).fails(2, &[&address, "in use"]);
    assert!(!data.exists(), "the data directory was created");
}

#[test]
fn init_is_needed_only_for_new_directory() {
    let members = free_members(1);
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    node("1", &members, &data, false).fails(2, &[data.to_str().unwrap(), "--init"]);
    assert!(!data.exists());
    fs::create_dir(&data).unwrap();
    node("1", &members, &data, false).fails(2, &[data.to_str().unwrap(), "--init"]);
    fs::write(data.join("diary"), "dear diary").unwrap();
    node("1", &members, &data, true).fails(2, &[data.to_str().unwrap(), "diary"]);
    node("1", &members, &data, false).fails(2, &[data.to_str().unwrap()]);
    assert_eq!(fs::read(data.join("diary")).unwrap(), b"dear diary");

    let cluster = stopped();
    let data = cluster.data(1);
    let before = files(&cluster.data(1));
    node("1", &cluster.members, &data, true).fails(2, &[data.to_str().unwrap(), "already"]);
    assert!(files(&data) == before);
}

#[test]
fn directory_of_another_node_is_refused() {
    let cluster = stopped();
    let data = cluster.data(1);
    let before = files(&cluster.data(1));
    let path = data.to_str().unwrap();
    let other_node = free_members(1).replacen("1=", "2=", 1);
    node("2", &other_node, &data, false).fails(2, &[path]);
    assert!(files(&data) == before);
}

#[test]
fn directory_of_another_cluster_is_refused() {
    let other = stopped();
    let mut cluster = start_cluster(3, &[]);
    cluster.kill(1);
    let before = files(&other.data(1));
    node("1", &cluster.members, &other.data(1), false)
        .fails(2, &["belongs to cluster", "check the path"]);
    assert!(files(&other.data(1)) == before);
}

#[test]
fn directory_of_newer_format_is_refused() {
    let cluster = stopped();
    let identity = cluster.data(1).join("identity");
    let text = fs::read_to_string(&identity).unwrap();
    fs::write(&identity, text.replace("format 1", "format 9")).unwrap();
    let before = files(&cluster.data(1));
    let ran = node("1", &cluster.members, &cluster.data(1), false);
    ran.fails(2, &[identity.to_str().unwrap(), "format"]);
    assert!(files(&cluster.data(1)) == before);
}

#[test]
fn damaged_file_is_reported_with_position() {
    let cluster = stopped();
    let log = cluster.data(1).join("log");
    let (path, mut content) = files(&log).into_iter().max_by_key(|(_, c)| c.len()).unwrap();
    // Damage the first value. It is far from the end of the file, so the node cannot mistake the
    // damage for an incomplete last write.
    let at = content.windows(10).position(|window| window == b"valuevalue").unwrap();
    content[at] ^= 1;
    fs::write(&path, content).unwrap();
    let before = files(&cluster.data(1));
    let ran = node("1", &cluster.members, &cluster.data(1), false);
    ran.fails(2, &[path.to_str().unwrap(), "damaged at byte"]);
    assert!(files(&cluster.data(1)) == before);
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn node_stops_on_disk_failure_without_data_loss() {
    let mut cluster = stopped();
    let args = cluster.node_args(1, &[]);
    // A limit on the file size simulates a failing disk: a write that would exceed it fails.
    let script = "trap '' XFSZ; ulimit -f 600; exec \"$0\" \"$@\"";
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_kv-example")]).args(&args).env("RUST_LOG", "off");
    let node = std::thread::spawn(move || Ran::of(&mut shell));
    let value = "x".repeat(50_000);
    // A put also fails while the node starts, or if the machine is busy.
    let mut acknowledged = Vec::new();
    for number in (0..).take_while(|_| !node.is_finished()) {
        let key = format!("large{number}");
        let ran = cluster.run(&["put", &key, &value, "--version", "0", "--timeout", "1"]);
        acknowledged.extend((ran.code == Some(0)).then_some(key));
        assert!(number < 100, "the disk was never full");
    }
    let ran = node.join().unwrap();
    ran.fails(2, &["has stopped", "storage failed", cluster.data(1).to_str().unwrap()]);
    cluster.restart(1);
    for key in acknowledged {
        cluster.run(&["get", &key]).ok();
    }
    assert_eq!(cluster.run(&["scan", "key"]).ok().text().lines().count(), 20);
}

#[test]
fn invalid_options_and_files_are_refused() {
    let members = free_members(1);
    let missing = run(&["import", "--cluster", &members, "no-such-file"]);
    missing.fails(2, &["no-such-file"]);
    run(&["import", "--cluster", &members, "."]).fails(2, &[]);
    run(&["import", "--cluster", &members, "x", "--window", "0"]).fails(2, &["--window"]);
    run(&["get", "--cluster", &members, "k", "--timeout", "never"]).fails(2, &["--timeout"]);
    let node = ["node", "--id", "1", "--cluster", &members, "--data", "nowhere", "--init"];
    for (option, value) in [
        ("--value-bytes-max", "999999999999"),
        ("--key-bytes-max", "0"),
        ("--history-bytes", "1000"),
        ("--snapshot-log-bytes", "0"),
        ("--election-timeout-ms", "0"),
        ("--heartbeat-ms", "soon"),
    ] {
        let args: Vec<_> = node.iter().copied().chain([option, value]).collect();
        assert_eq!(run(&args).code, Some(2), "{option} {value}");
    }
    let short = ["--election-timeout-ms", "199", "--heartbeat-ms", "100"];
    for contradiction in [&short[..], &["--heartbeat-ms", "251"]] {
        let ran = run(&[&node[..], contradiction].concat());
        ran.fails(2, &["--election-timeout-ms", "--heartbeat-ms"]);
    }
    assert!(!Path::new("nowhere").exists());
}

#[test]
#[cfg_attr(windows, ignore = "it needs /dev/stdin")]
fn import_reads_a_pipe_only_up_to_a_too_long_line() {
    let cluster = start_cluster(1, &[]);
    let import = |file: &str, text: &[u8]| {
        let mut command = cluster.command(&["import", file]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let import = Process::spawn(&mut command);
        (import.write(text).is_ok(), import.end())
    };
    let long = [b"short\n".to_vec(), vec![b'x'; 2 * kv_example::text::LINE_BYTES_MAX]].concat();
    for file in ["-", "/dev/stdin"] {
        let (is_read, ran) = import(file, &long);
        ran.fails(2, &["line 2 has more than"]);
        assert!(!is_read, "the import has read all of {file}");
        import(file, file.as_bytes()).1.ok();
        assert_eq!(cluster.run(&["export"]).ok().text(), file);
    }
}
