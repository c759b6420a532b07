//! Tests of the commands `inspect`, `backup` and `restore`.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
#[cfg(unix)]
use test_support::Ran;
use test_support::{Process, wait_until};

use crate::process::{Cluster, NO_ELECTION, PROGRAM, led_by_first, restore, run, start_cluster};

#[test]
fn backups_under_load_have_all_earlier_writes() {
    let mut cluster = start_cluster(1, &["--snapshot-log-bytes", "100000"]);
    let data = cluster.data(1).display().to_string();
    let text = cluster.path("text");
    let backups = ["first", "second", "third", "fourth"].map(|name| cluster.path(name));
    fs::write(&text, format!("{}\n", "word ".repeat(50)).repeat(10_000)).unwrap();
    let members = cluster.members.clone();
    std::thread::scope(|scope| {
        scope.spawn(|| run(&["import", "--cluster", &members, &text]).ok());
        for backup in &backups {
            cluster.run(&["put", "key", backup]).ok();
            run(&["backup", "--data", &data, "--to", backup]).ok();
        }
    });
    run(&["backup", "--data", &data, "--to", &backups[0]]).fails(2, &["choose a new directory"]);
    for backup in &backups {
        cluster.lose(1);
        run(&["node", "--id", "1", "--cluster", &members, "--data", backup])
            .fails(2, &["a backup"]);
        restore(backup, &data, "2=localhost:1,3=localhost:2")
            .fails(2, &["not among --members", "--id"]);
        restore(backup, &data, &members).ok();
        cluster.restart(1);
        assert_eq!(cluster.run(&["get", "key"]).ok().text().trim_end(), backup);
    }
}

#[test]
fn inspect_shows_files_and_entries_of_running_node() {
    let cluster = start_cluster(1, &[]);
    cluster.run(&["put", "key", "first"]).ok();
    cluster.run(&["snapshot"]).ok();
    cluster.run(&["put", "key", "two\nlines"]).ok();
    let data = cluster.data(1).display().to_string();
    let inspect = |flags: &[&str]| run(&[&["inspect", "--data", &data], flags].concat());
    let found: Value = serde_json::from_str(inspect(&["--json"]).ok().text()).unwrap();
    let status = cluster.status().swap_remove(0);
    assert_eq!(found["snapshot"]["last"]["index"], status["snapshot"]["index"]);
    assert_eq!(found["incarnation"], status["incarnation"]);
    assert_eq!((&found["log"]["vote"], &found["damage"]), (&1.into(), &Value::Null));
    assert!(inspect(&[]).ok().text().contains("check    intact"));
    assert!(inspect(&["--try-restore"]).ok().text().contains("trial restore has succeeded"));

    assert_eq!(inspect(&["--entries", "2..3", "--json"]).ok().text().lines().count(), 2);
    assert!(inspect(&["--entries", "2.."]).ok().text().contains("two.lines"));
    inspect(&["--entries", "999.."]).fails(1, &["it has entries 1 to"]);
    inspect(&["--entries", "3..2"]).fails(2, &["ascending"]);
    run(&["inspect", "--data", cluster.dir().to_str().unwrap()])
        .fails(2, &["not a data directory"]);
}

#[test]
fn restore_refuses_backup_whose_end_is_missing() {
    let cluster = start_cluster(1, &[]);
    cluster.run(&["put", "key", "value"]).ok();
    let data = cluster.data(1).display().to_string();
    let backup = cluster.path("backup");
    run(&["backup", "--data", &data, "--to", &backup]).ok();
    let restore_to = |to| restore(&backup, &cluster.path(to), "1=localhost:1");
    // Simulate a backup from an object store, which keeps no empty directories.
    fs::remove_dir(cluster.path("backup/snapshots")).unwrap();
    restore_to("whole").ok();
    let log = cluster.path("backup/log/00000000000000000001.log");
    let bytes = fs::read(&log).unwrap();
    fs::write(&log, &bytes[..bytes.len() - 1]).unwrap();
    restore_to("cut").fails(2, &[&log, "damaged"]);
    assert!(!cluster.dir().join("cut").exists());
}

#[test]
fn node_refuses_interrupted_restore_until_it_is_repeated() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "key", "value"]).ok();
    let dir = cluster.data(1);
    let members = cluster.members.clone();
    let data = dir.display().to_string();
    let backup = format!("{}-backup", dir.display());
    run(&["backup", "--data", &data, "--to", &backup]).ok();
    let restore_it = || restore(&backup, &data, &members);
    restore_it().fails(2, &["stop all nodes of the old cluster and empty their data directories"]);
    cluster.lose(1);
    // The restore ends during the download, and then before its recovery.
    for has_copied in [false, true] {
        let interrupted = raft_rsm::storage::Restore::begin(&dir).unwrap();
        if has_copied {
            interrupted.copy(backup.as_ref()).unwrap();
        } else {
            drop(interrupted);
        }
        for mode in [&[][..], &["--auto"], &["--init"], &["--join"], &["--rejoin"]] {
            cluster
                .refused_start(1, mode)
                .fails(2, &[&data, "the copy is incomplete", "run it again"]);
        }
        run(&["inspect", "--data", &data]).fails(2, &["the copy is incomplete"]);
    }
    let restored = restore_it().ok();
    assert!(restored.stderr.contains("add --all"), "{restored:?}");
    assert_eq!(restored.text().lines().count(), 1, "{restored:?}");
    cluster.restart(1);
    assert_eq!(cluster.run(&["get", "key"]).ok().text().trim_end(), "value");
}

#[test]
fn backup_to_url_is_restored_or_names_the_feature() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "key", "in the snapshot"]).ok();
    cluster.run(&["snapshot"]).ok();
    cluster.run(&["put", "other", "in the log"]).ok();
    let data = cluster.data(1).display().to_string();
    let members = cluster.members.clone();
    let url = format!("file://{data}-backup");
    let backup = || run(&["backup", "--data", &data, "--to", &url]);
    if !cfg!(feature = "cloud") {
        let both = [backup(), restore(&url, &data, &members)];
        return both.iter().for_each(|ran| ran.fails(2, &["--features raft-service/cloud"]));
    }
    let new = format!("{data}-new");
    restore(&url, &new, &members).fails(2, &[&url, "no complete backup"]);
    assert!(!fs::exists(new).unwrap(), "a failed download leaves no directory");
    assert!(backup().ok().text().contains(&format!("{url}/log/")));
    backup().fails(2, &["choose a new place"]);
    let checked = run(&["inspect", "--data", &url, "--try-restore"]).ok();
    assert!(checked.text().contains(&format!("{url}/log/")), "{checked:?}");
    assert!(run(&["inspect", "--data", &url, "--entries", ".."]).ok().text().contains("other"));
    run(&["backup", "--data", &url, "--to", &format!("{data}-copy")]).ok();
    let snapshot = cluster.status()[0]["snapshot"]["index"].to_string();
    let until = |index| {
        run(&["restore", "--from", &url, "--data", &data, "--members", &members, "--until", index])
    };
    cluster.lose(1);
    until("1").fails(2, &["reaches back only", &snapshot]);
    until(&snapshot).ok();
    cluster.restart(1);
    assert_eq!(cluster.run(&["scan", ""]).ok().text().lines().count(), 1);
    cluster.lose(1);
    restore(&url, &data, &members).ok();
    cluster.restart(1);
    assert_eq!(cluster.run(&["scan", ""]).ok().text().lines().count(), 2);
}

#[cfg(feature = "cloud")]
#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn backup_to_url_aborts_its_upload_at_a_signal() {
    use std::io::{BufRead, BufReader, Write};

    let cluster = start_cluster(1, &[]);
    let text = cluster.dir().join("text");
    fs::write(&text, format!("{}\n", "x".repeat(1_000_000)).repeat(6)).unwrap();
    cluster.run(&["import", text.to_str().unwrap()]).ok();
    for name in ["INT", "TERM"] {
        let store = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        store.set_nonblocking(true).unwrap();
        let mut backup = Command::new(PROGRAM);
        backup.args(["backup", "--to", "s3://bucket/place", "--data"]).arg(cluster.data(1));
        let endpoint = format!("http://{}", store.local_addr().unwrap());
        backup.env_clear().env("AWS_ENDPOINT", &endpoint).env("AWS_METADATA_ENDPOINT", &endpoint);
        backup.envs([("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]);
        let mut backup = Process::start(backup.env("AWS_ALLOW_HTTP", "true"));
        let mut streams = Vec::new();
        let mut is_aborted = false;
        let mut listed = String::new();
        test_support::eventually("the end of the backup", || {
            let Ok((mut stream, _)) = store.accept() else { return (!backup.runs()).then_some(()) };
            stream.set_nonblocking(false).unwrap();
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            is_aborted |= head.starts_with("DELETE") && head.contains("uploadId=7");
            if head.contains("partNumber") {
                backup.signal(name);
            } else {
                if let Some(claim) = head.strip_prefix("PUT /bucket/") {
                    let key = claim.split(' ').next().unwrap();
                    let rest = "<Size>0</Size><LastModified>2026-01-01T00:00:00Z</LastModified>";
                    listed = format!("<Contents><Key>{key}</Key>{rest}</Contents>");
                }
                // The same body serves as the list. The signal may have closed the connection.
                let body = format!("<Result><UploadId>7</UploadId>{listed}</Result>");
                let head =
                    format!("ETag: 1\r\nConnection: close\r\nContent-Length: {}", body.len());
                let _ = write!(stream, "HTTP/1.1 200 OK\r\n{head}\r\n\r\n{body}");
            }
            streams.push(stream);
            None
        });
        let ran = backup.end();
        assert_eq!((ran.code, is_aborted), (Some(2), true), "{ran:?}");
        assert!(ran.stderr.contains(&format!("SIG{name} stopped the upload")), "{ran:?}");
    }
}

/// Makes a backup of a node, and returns its warnings.
fn warnings(cluster: &Cluster, id: usize) -> String {
    back_up(&cluster.data(id), tempfile::tempdir_in(cluster.dir()).unwrap().path())
}

fn back_up(data: &Path, to: &Path) -> String {
    let to = to.to_str().unwrap();
    let ran = run(&["backup", "--data", data.to_str().unwrap(), "--to", to, "--json"]).ok();
    let summary = ran.json();
    assert_eq!(
        summary["warnings"].as_array().unwrap().len(),
        ran.stderr.lines().count(),
        "{ran:?}"
    );
    ran.stderr
}

#[test]
fn backup_fails_unless_a_leader_confirms_it() {
    let mut cluster = start_cluster(3, &[]);
    cluster.run(&["put", "key", "first"]).ok();
    for id in 1..=3 {
        wait_until("a current backup", || warnings(&cluster, id).is_empty());
    }
    let data = cluster.data(3).display().to_string();
    let outdated =
        |to: &Path| run(&["backup", "--data", &data, "--to", to.to_str().unwrap(), "--json"]);
    cluster.kill(3);
    cluster.run(&["put", "key", "second"]).ok();
    let kept = cluster.dir().join("kept");
    let ran = outdated(&kept);
    assert!(ran.code == Some(1) && ran.stderr.contains("is outdated"), "{ran:?}");
    let summary: Value = serde_json::from_slice(&ran.stdout).unwrap();
    assert_eq!(summary["exit"], 1);
    run(&["inspect", "--data", kept.to_str().unwrap()]).ok();
    cluster.remove(3);
    wait_until("a warning", || {
        outdated(tempfile::tempdir_in(cluster.dir()).unwrap().path())
            .stderr
            .contains("not a member")
    });
    (1..=2).for_each(|id| cluster.kill(id));
    let ran = run(&[
        "backup",
        "--data",
        cluster.data(1).to_str().unwrap(),
        "--to",
        &cluster.path("last"),
    ]);
    assert!(
        ran.code == Some(1) && ran.stderr.contains("no leader of its cluster answers"),
        "{ran:?}"
    );
    run(&["inspect", "--data", &cluster.path("last")]).ok();
}

/// An earlier backup stands for the directory of a leader whose disk is stuck.
#[test]
fn outdated_backup_of_the_leader_names_another_node() {
    let cluster = led_by_first(3, NO_ELECTION, &[]);
    let leader = 1;
    let stuck = cluster.dir().join("stuck");
    back_up(&cluster.data(leader), &stuck);
    cluster.run(&["put", "key", "value"]).ok();
    wait_until("the warning names a follower", || {
        let text = back_up(&stuck, tempfile::tempdir_in(cluster.dir()).unwrap().path());
        text.contains("is outdated") && !text.contains(&format!("node {leader} "))
    });
}

#[test]
fn restore_ends_watches_and_takes_any_id() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "key", "kept"]).ok();
    let backup = cluster.path("backup");
    let members = cluster.members.clone();
    let data = |id| cluster.data(id).display().to_string();
    let old = data(1);
    let new = data(7);
    let renamed = members.replacen("1=", "7=", 1);
    run(&["backup", "--data", &old, "--to", &backup]).ok();
    cluster.run(&["put", "key", "undone"]).ok();
    // The watcher notices the restore only after its timeout.
    let watcher = Process::start(&mut cluster.command(&["watch", "--from", "1", "--timeout", "3"]));
    assert!(watcher.line(1).ends_with("undone"));

    cluster.lose(1);
    restore(&backup, &old, &members).ok();
    cluster.restart(1);
    let ran = watcher.end();
    assert!(ran.code == Some(1) && ran.stderr.contains("read the keys again"), "{ran:?}");

    cluster.lose(1);
    restore(&backup, &new, &renamed).ok();
    cluster.members = renamed;
    cluster.restart(7);
    assert_eq!(cluster.run(&["get", "key"]).ok().text(), "kept\n");
    cluster.run(&["watch", "--from", "5"]).fails(1, &["read the keys again"]);
}

#[cfg(unix)]
#[test]
fn keys_and_tokens_are_private_but_certificates_are_not() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let script = "umask 022; \"$0\" certs --cluster 1=localhost:1 --out . && \"$0\" certs --out . --revoke read \
                  && \"$0\" token --file tokens --role read";
    Ran::of(Command::new("sh").args(["-c", script, PROGRAM]).current_dir(&dir)).ok();
    let mode = |name| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
    let private = ["authority.json", "node1/tls.key", "write/tls.key", "tokens"];
    assert_eq!(private.map(mode), [0o600; 4]);
    let public = ["ca.crt", "node1/ca.crt", "node1/tls.crt", "node1/ca.crl"];
    assert_eq!(public.map(mode), [0o644; 4]);
}
