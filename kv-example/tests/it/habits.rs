//! Tests the habits that the program shares with `raft-service`: variables, stdin, units and JSON.

use std::fs::{self, File};

use serde_json::{Value, json};
use test_support::Ran;

use crate::process::start_cluster;

#[test]
fn put_without_value_reads_stdin_unless_it_is_empty() {
    let cluster = start_cluster(1, &["--value-bytes-max", "1KiB"]);
    let file = cluster.dir().join("stdin");
    let put = |value: &[&str], stdin: &[u8]| {
        fs::write(&file, stdin).unwrap();
        let mut command = cluster.command(&["put", "k"]);
        Ran::from(command.args(value).stdin(File::open(&file).unwrap()).output().unwrap())
    };
    put(&["-"], b"unused").ok();
    assert_eq!(cluster.run(&["get", "k"]).ok().stdout, b"-\n");
    put(&[], b"\xff\0\n").ok();
    put(&[], b"").fails(2, &["value is missing"]);
    put(&[], &[0; 1025]).fails(1, &["1024"]);
    assert_eq!(cluster.run(&["get", "k"]).ok().stdout, b"\xff\0\n\n");
    assert_eq!(cluster.run(&["get", "k", "--raw"]).ok().stdout, b"\xff\0\n");
    put(&[], &vec![0; 17 << 20]).fails(2, &["no node accepts"]);
}

#[test]
fn commands_print_json_for_a_plain_list() {
    let cluster = start_cluster(1, &[]);
    let json = |line: &str| -> Value {
        let mut command = cluster.command(&line.split(' ').collect::<Vec<_>>());
        Ran::of(command.arg("--json").env("RAFT_CLUSTER", cluster.address(1))).ok().json()
    };
    assert_eq!(json("put k v --timeout 1m"), json!({ "key": "k", "version": 1 }));
    assert_eq!(json("txn --put k=w")["revision"], json("get k")["modified"]);
    assert_eq!(json("delete k"), json!({ "key": "k", "version": 2 }));
    let granted = json("lease grant --ttl 2m");
    assert_eq!(granted["ttl_seconds"], 120.0);
    assert_eq!(json(&format!("lease keep-alive {}", granted["lease"])), granted);
    assert_eq!(json(&format!("lease revoke {}", granted["lease"]))["lease"], granted["lease"]);
    fs::write(cluster.dir().join("text"), "a\nb\n").unwrap();
    assert_eq!(json("import text")["written"], 2);
    assert_eq!(json("export"), json!({ "text_base64": "YQpiCg==", "lines": 2 }));
    assert_eq!(
        json("bench --clients 1 --keys 1 --seconds 100ms --values 1KiB")["value_bytes"],
        1024
    );
    assert!(json("token --file tokens --role read")["token"].as_str().unwrap().starts_with("kv_"));
}
