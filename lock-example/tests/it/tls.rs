//! Tests of `lock-example run` on a cluster with TLS.

use raft_rsm::block_on;
use test_support::{ProcessCluster, wait_until};

use crate::process::{Nodes, run};

#[test]
#[cfg_attr(windows, ignore = "it needs the program echo")]
fn lock_needs_a_certificate_that_may_write() {
    let store = ProcessCluster::new(1);
    let certs = ["kv-example", "certs", "--cluster", &store.members, "--out", &store.path("certs")];
    assert_eq!(
        block_on(kv_example::cli::run(certs.map(Into::into))),
        std::process::ExitCode::SUCCESS
    );
    let nodes = Nodes::spawn(store, "--tls certs/node1");
    let list = &nodes.store.members;
    let path = |role: &str| nodes.store.path(&format!("certs/{role}"));

    let lock = |role| {
        run(&["run", "--cluster", list, "--name", "a", "--tls", &path(role), "--", "echo", "held"])
    };
    assert_eq!(lock("write").text(), "held\n");
    let refused = lock("read");
    assert!(
        refused.text().is_empty() && refused.stderr.contains("needs the role write"),
        "{refused:?}"
    );

    // The wait ends before the client gives up. On a slow machine, it can end before the first refusal.
    let plain = || run(&["run", "--cluster", list, "--name", "a", "--wait", "500ms", "--", "true"]);
    wait_until("the refusal", || plain().stderr.contains("requires TLS"));
}

#[test]
#[cfg_attr(windows, ignore = "it needs the program echo")]
fn lock_is_held_with_a_key_from_its_own_subcommand() {
    let store = ProcessCluster::new(1);
    let key = store.path("cluster.key");
    run(&["key", &key]).ok();
    let nodes = Nodes::spawn(store, "--tls cluster.key");
    let list = &nodes.store.members;
    let ran = run(&["run", "--cluster", list, "--name", "a", "--tls", &key, "--", "echo", "held"]);
    assert_eq!(ran.ok().text(), "held\n");
}
