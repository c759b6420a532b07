//! Tests of the output and the exit code of each command.

use std::fs;

use serde_json::{Value, json};
use test_support::{Process, Ran, assert_contains, wait_until};

use crate::process::{Cluster, run, start_cluster};

#[test]
fn commands_write_read_list_and_delete_keys() {
    let cluster = start_cluster(1, &[]);
    let print = |args: &[&str]| cluster.run(args).ok().text().to_owned();
    assert_eq!(print(&["put", "a", "one"]), "1\n");
    assert_eq!(print(&["put", "a", "two"]), "2\n");
    assert_eq!(print(&["put", "a", "three", "--version", "2"]), "3\n");
    assert_eq!(print(&["put", "b", "tab\tand\nline", "--version", "0"]), "1\n");
    assert_eq!(print(&["put", "--", "c", "-5"]), "1\n");
    assert_eq!(print(&["get", "a"]), "three\n");
    assert_eq!(print(&["get", "c"]), "-5\n");
    let json = |args: &[&str]| serde_json::from_str::<Value>(&print(args)).unwrap();
    let entry = json(&["get", "a", "--json"]);
    assert_eq!((&entry["key"], &entry["version"]), (&json!("a"), &json!(3)));
    assert_eq!((&entry["value"], &entry["value_base64"]), (&json!("three"), &json!("dGhyZWU=")));
    assert!(entry["created"].as_u64() < entry["modified"].as_u64(), "{entry}");
    assert_eq!(print(&["scan"]), "a\t3\tthree\nb\t1\ttab\\tand\\nline\nc\t1\t-5\n");
    assert_eq!(print(&["scan", "--limit", "1"]), "a\t3\tthree\n");
    assert_eq!(json(&["scan", "c", "--json"]), json(&["get", "c", "--json"]));
    assert_eq!(print(&["scan", "x"]), "");
    assert_eq!(print(&["delete", "a", "--version", "3"]), "3\n");
    assert_eq!(print(&["delete", "b"]), "1\n");

    cluster.run(&["put", "c", "x", "--version", "0"]).fails(1, &["\"c\"", "version 1, not 0"]);
    cluster.run(&["put", "a", "x", "--version", "3"]).fails(1, &["no key \"a\""]);
    cluster.run(&["get", "a"]).fails(1, &["no key \"a\""]);
    cluster.run(&["delete", "a"]).fails(1, &["no key \"a\""]);
    cluster.run(&["delete", "c", "--version", "7"]).fails(1, &["\"c\" has version 1"]);
}

#[test]
fn version_of_deleted_value_matches_no_later_one() {
    let cluster = start_cluster(1, &[]);
    let print = |args: &[&str]| cluster.run(args).ok().text().to_owned();
    assert_eq!(print(&["put", "k", "mine"]), "1\n");
    print(&["delete", "k"]);
    assert_eq!(print(&["put", "k", "theirs"]), "2\n");
    cluster.run(&["put", "k", "late", "--version", "1"]).fails(1, &["version 2"]);
    cluster.run(&["txn", "--if", "k=1", "--put", "k=late"]).fails(1, &["version 2"]);
    cluster.run(&["delete", "k", "--version", "1"]).fails(1, &["version 2"]);
}

#[test]
fn txn_writes_all_keys_or_none() {
    let cluster = start_cluster(1, &[]);
    let print = |args: &[&str]| cluster.run(args).ok().text().to_owned();
    print(&["put", "old", "a=b"]);
    let made =
        print(&["txn", "--if", "old=1", "--if", "new=0", "--put", "new=a=b", "--delete", "old"]);
    assert!(made.trim_end().parse::<u64>().is_ok(), "{made}");
    assert_eq!(print(&["scan"]), "new\t1\ta=b\n");
    let again = cluster.run(&["txn", "--if", "old=1", "--delete", "new"]);
    again.fails(1, &["no key \"old\"", "nothing was written"]);
    let other = cluster.run(&["txn", "--if", "new=7", "--delete", "new"]);
    other.fails(1, &["\"new\" has version 1", "nothing was written"]);
    cluster.run(&["txn", "--put", "k=1", "--delete", "k"]).fails(2, &["\"k\" is written twice"]);
    cluster.run(&["txn", "--put", "k"]).fails(2, &["KEY=VALUE"]);
    cluster.run(&["txn", "--put", "k=v", "--lease", "7"]).fails(1, &["no such lease"]);
    assert_eq!(print(&["scan"]), "new\t1\ta=b\n");
}

#[test]
fn lease_end_deletes_keys_and_watch_reports_it() {
    let cluster = start_cluster(1, &[]);
    let print = |args: &[&str]| cluster.run(args).ok().text().to_owned();
    let lease = print(&["lease", "grant", "--ttl", "600"]);
    let lease = lease.trim_end();
    assert_eq!(print(&["put", "worker/1", "alive", "--lease", lease]), "1\n");
    assert_eq!(print(&["lease", "keep-alive", lease]), "600\n");
    assert_contains(&print(&["lease", "show", lease]), &["ttl   600 s", "key   worker/1"]);
    assert_contains(&print(&["lease", "show", lease, "--json"]), &["\"keys\":[\"worker/1\"]"]);
    print(&["lease", "revoke", lease]);
    cluster.run(&["get", "worker/1"]).fails(1, &["no key"]);
    for action in ["show", "keep-alive"] {
        cluster.run(&["lease", action, lease]).fails(1, &[lease, "no such lease"]);
    }
    cluster.run(&["put", "k", "v", "--lease", lease]).fails(1, &["no lease", lease]);
    cluster.run(&["lease", "grant", "--ttl", "0"]).fails(2, &["seconds"]);
    // On a busy machine, the lease may end before the put.
    wait_until("a put within its lease", || {
        let brief = print(&["lease", "grant", "--ttl", "1"]);
        let put = cluster.run(&["put", "worker/2", "dying", "--lease", brief.trim_end()]);
        put.code == Some(0) && put.text() == "2\n"
    });
    // The command returns after the fourth event, the deletion of `worker/2` at the end of its
    // lease. The lease must end although there are no more writes.
    let watched = print(&["watch", "--prefix", "worker/", "--from", "1", "--count", "4"]);
    let lines: Vec<Vec<&str>> =
        watched.lines().map(|line| line.split('\t').skip(1).collect()).collect();
    let expected = [
        vec!["put", "worker/1", "1", "alive"],
        vec!["delete", "worker/1", "1"],
        vec!["put", "worker/2", "2", "dying"],
        vec!["delete", "worker/2", "2"],
    ];
    assert_eq!(lines, expected, "{watched}");
    let json = print(&["watch", "--from", "1", "--count", "1", "--json"]);
    assert_contains(&json, &["\"deleted\":false", "\"lease\":"]);
}

#[test]
fn watch_survives_outage_longer_than_timeout() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "a", "before"]).ok();
    let watch = ["watch", "--from", "1", "--timeout", "3", "--count", "2"];
    let mut watch = Process::start(&mut cluster.command(&watch));
    assert!(watch.line(0).ends_with("\tput\ta\t1\tbefore"));
    cluster.kill(1);
    // The watch prints a note when it has waited for its whole timeout. The test restarts the node
    // only after this note, so the outage is longer than the timeout.
    assert!(watch.hears(|line| Some(line.starts_with("note: "))));
    cluster.restart(1);
    cluster.run(&["put", "a", "after"]).ok();
    assert!(watch.line(1).ends_with("\tput\ta\t2\tafter"));
    assert_eq!(watch.wait(), 0);
}

#[test]
fn watch_of_lost_history_exits_1() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "a", "v"]).ok();
    cluster.run(&["snapshot"]).ok();
    cluster.restart(1);
    cluster.run(&["watch", "--from", "1"]).fails(1, &["forgotten"]);
}

#[test]
fn export_returns_imported_bytes() {
    let cluster = start_cluster(1, &[]);
    let path = &cluster.path("text");
    cluster.run(&["export"]).fails(1, &["no text"]);
    let long: Vec<u8> = (0..300).flat_map(|line| format!("line {line}\n").into_bytes()).collect();
    let texts: [&[u8]; 9] = [
        b"a\nb\n",
        &long,
        b"a\nb",
        b"",
        b"\n",
        b"\n\n\nx\n\n",
        b"dos\r\n\r\nlines\r\n",
        b"\xff\xfe\x00\n\x80",
        b"a\nb",
    ];
    for text in texts {
        fs::write(path, text).unwrap();
        cluster.run(&["import", path, "--window", "7"]).ok();
        assert!(cluster.run(&["export"]).ok().stdout == text, "{}", text.escape_ascii());
    }
    let ran = cluster.run(&["import", path]).ok();
    assert!(ran.text().contains("0 written, 2 were there already"), "{ran:?}");
    assert_eq!(cluster.run(&["scan", "0"]).ok().text().lines().count(), 2);
}

#[test]
fn export_refuses_missing_lines_and_partial_import() {
    let cluster = start_cluster(1, &["--value-bytes-max", "100", "--quota-bytes", "2000"]);
    let path = &cluster.path("text");
    fs::write(path, "line\n".repeat(20)).unwrap();
    cluster.run(&["import", path]).fails(1, &[path, "store is full"]);
    cluster.run(&["export"]).fails(1, &["import of 20 lines", "run it again"]);
    fs::write(path, "one\ntwo\nthree\n").unwrap();
    cluster.run(&["import", path]).ok();
    cluster.run(&["delete", "0000000002"]).ok();
    cluster.run(&["export"]).fails(1, &["line 2 of 3", "0000000002"]);
    fs::write(path, format!("one\n{}\n", "x".repeat(101))).unwrap();
    cluster.run(&["import", path]).fails(1, &[path, "line 2", "101 bytes", "100"]);
    fs::write(path, format!("one\n{}\n", "x".repeat(100))).unwrap();
    cluster.run(&["import", path]).ok();
    assert_eq!(cluster.run(&["export"]).ok().stdout, fs::read(path).unwrap());
}

fn import(cluster: &Cluster, text: &str) -> Ran {
    fs::write(cluster.path("text"), text).unwrap();
    cluster.run(&["import", "text", "--window", "1"])
}

#[test]
fn refused_import_keeps_the_earlier_text() {
    let cluster = start_cluster(1, &["--value-bytes-max", "1000", "--quota-bytes", "1500"]);
    let is_refused = |text: &str, reason: &str| {
        import(&cluster, text).fails(1, &[reason]);
        assert_eq!(cluster.run(&["export"]).ok().text(), "earlier\n");
    };
    import(&cluster, "earlier\n").ok();
    is_refused(&"x".repeat(1001), "line 1");
    is_refused(&format!("a\n{}\nb\n", "x".repeat(1001)), "line 2");
    is_refused(&"a\n".repeat(20), "store is full");
    assert_eq!(cluster.run(&["scan"]).ok().text().lines().count(), 2, "lines are left over");
    cluster.run(&["put", "0000000003", "mine"]).ok();
    is_refused("a\nb\nc\n", "no import wrote");
    cluster.run(&["put", "large", &"x".repeat(1000)]).ok();
    is_refused("a\n", "store is full");
}

#[test]
fn import_replaces_a_text_that_has_filled_the_quota() {
    let cluster = start_cluster(1, &["--quota-bytes", "2000"]);
    for (large, small) in
        [("a\n".repeat(20), "b\n"), ("a".repeat(3000), "b\nc\n"), ("a".repeat(3000), "")]
    {
        import(&cluster, &large).fails(1, &["store is full"]);
        import(&cluster, small).ok();
        assert_eq!(cluster.run(&["export"]).ok().text(), small);
    }
}

#[test]
fn refused_import_gives_up_the_keys_of_its_lines() {
    let cluster = start_cluster(1, &["--value-bytes-max", "100", "--quota-bytes", "2000"]);
    import(&cluster, &"a\n".repeat(30)).fails(1, &["store is full"]);
    assert_eq!(cluster.run(&["scan", "0"]).ok().text(), "");
    cluster.run(&["put", "0000000025", "mine"]).ok();
    import(&cluster, &"x".repeat(101)).fails(1, &["101 bytes"]);
    import(&cluster, &"b\n".repeat(20)).fails(1, &["store is full"]);
    import(&cluster, "c\n").ok();
    assert!(cluster.run(&["get", "0000000025"]).ok().text().contains("mine"));
}

#[test]
fn import_without_room_for_a_second_copy_keeps_the_new_text_and_fails() {
    let cluster = start_cluster(1, &["--quota-bytes", "2000"]);
    for (text, code) in [("a\n", 0), (&"b\n".repeat(5), 1), ("c\n", 0)] {
        let ran = import(&cluster, text);
        assert_eq!((ran.code, ran.stderr.contains("import~")), (Some(code), code == 1), "{ran:?}");
        assert_eq!(cluster.run(&["export"]).ok().text(), text);
        assert_eq!(cluster.run(&["scan"]).ok().text().lines().count(), text.lines().count() + 1);
    }
}

#[test]
fn import_compares_more_keys_than_one_page_has() {
    let cluster = start_cluster(1, &["--quota-bytes", "60000"]);
    import(&cluster, &"a\n".repeat(400)).fails(1, &["store is full"]);
    import(&cluster, &"a\n".repeat(270)).ok();
    // Without the manifest, all lines count as the user's keys.
    cluster.run(&["delete", "import"]).ok();
    import(&cluster, &("a\n".repeat(256) + "b\n")).fails(1, &["0000000257", "no import wrote"]);
    assert_eq!(cluster.run(&["get", "import"]).code, Some(1));
}

#[test]
fn import_accepts_keys_that_already_hold_its_lines() {
    let cluster = start_cluster(1, &[]);
    cluster.run(&["put", "0000000002", "two"]).ok();
    import(&cluster, "one\ntwo\n").ok();
}

#[test]
fn import_does_not_overwrite_other_keys() {
    let cluster = start_cluster(1, &[]);
    let path = &cluster.path("text");
    fs::write(path, "one\ntwo\n").unwrap();
    cluster.run(&["put", "0000000002", "mine"]).ok();
    cluster.run(&["import", path]).fails(1, &[path, "0000000002", "no import wrote"]);
    assert_eq!(cluster.run(&["get", "0000000002"]).ok().text(), "mine\n");
    import(&cluster, "one\n").ok();
    for key in ["import~", "import~0000000001"] {
        cluster.run(&["put", key, "mine"]).ok();
        import(&cluster, "two\n").fails(1, &[&format!("key {key} holds")]);
        assert_eq!(cluster.run(&["get", key]).ok().text(), "mine\n");
        cluster.run(&["delete", key]).ok();
    }
    cluster.run(&["put", "import", "mine"]).ok();
    cluster.run(&["import", path]).fails(1, &[path, "key import", "no import wrote"]);
}

#[test]
fn configured_limits_are_enforced() {
    let cluster = start_cluster(1, &["--key-bytes-max", "4", "--value-bytes-max", "6"]);
    cluster.run(&["put", "four", "sixsix"]).ok();
    cluster.run(&["put", "five5", "v"]).fails(1, &["five5", "key has 5 bytes, the limit is 4"]);
    cluster.run(&["put", "k", "seven77"]).fails(1, &["value has 7 bytes, the limit is 6"]);
    cluster.run(&["get", "k"]).fails(1, &["no key"]);
    cluster.run(&["delete", "five5"]).fails(1, &["key has 5 bytes"]);
}

#[test]
fn status_lists_reachable_and_unreachable_nodes() {
    let mut cluster = start_cluster(3, &[]);
    let leader = cluster.leader();
    cluster.wait_until_applied();
    let gone = leader % 3 + 1;
    cluster.kill(gone);
    let status = cluster.status();
    assert_eq!(status.len(), 3);
    for (id, node) in (1..).zip(&status) {
        assert_eq!(node["id"], id);
        assert_eq!(node["reachable"], id != gone, "{node}");
        if id != gone {
            assert!(node["term"].as_u64().unwrap() >= 1, "{node}");
            assert!(node["log_bytes"].as_u64().unwrap() > 0, "{node}");
            for part in ["term", "index"] {
                assert!(node["last"][part].as_u64().unwrap() >= 1, "{node}");
            }
            for name in ["role", "leader", "commit", "applied", "snapshot"] {
                assert!(node.get(name).is_some(), "no {name} in {node}");
            }
        }
    }
    let table = cluster.run(&["status"]).ok();
    assert_eq!(table.text().lines().count(), 4, "{table:?}");
    assert!(table.text().lines().next().unwrap().ends_with("refused"), "{table:?}");
    // Both tables show the last log entry of each node that answers. If nodes are lost, an operator
    // can see from this which of the others has the newest log.
    for command in ["status", "members"] {
        let table = cluster.run(&[command]).ok();
        assert_eq!(table.text().matches(", index ").count(), 2, "{table:?}");
    }
    let member = cluster.member(leader);
    assert!(member["last"]["term"].as_u64() >= Some(1), "{member}");
    for id in 1..=3 {
        cluster.kill(id);
    }
    cluster.run(&["status"]).fails(2, &["no node", &cluster.members]);
}

#[test]
fn commands_exit_2_without_majority() {
    let mut cluster = start_cluster(3, &[]);
    let leader = cluster.leader();
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.kill(id);
    }
    // One node of three is no majority.
    cluster.run(&["get", "k", "--timeout", "0.5"]).fails(2, &["\"k\""]);
    cluster.run(&["put", "k", "v", "--version", "0", "--timeout", "0.5"]).fails(2, &["\"k\""]);
    cluster.kill(leader);
    cluster.run(&["get", "k", "--timeout", "0.5"]).fails(2, &["\"k\"", "cannot reach"]);
}

#[test]
fn help_succeeds_for_every_command() {
    let help = |args: &[&str]| run(args).ok().text().to_owned();
    let text = help(&["--help"]);
    for command in [
        "demo", "node", "put", "get", "delete", "scan", "import", "export", "status", "members",
        "add", "remove", "transfer", "snapshot", "recover",
    ] {
        assert_contains(&text, &[command]);
        assert!(help(&[command, "--help"]).contains("Usage: kv-example"), "{command}");
    }
    assert!(help(&["--version"]).starts_with("kv-example "));
    let nothing: Ran = run(&[]);
    assert_eq!(nothing.code, Some(2));
    assert_eq!(run(&["frobnicate"]).code, Some(2));
    assert_eq!(run(&["get", "--cluster", "1=a:1"]).code, Some(2));
}
