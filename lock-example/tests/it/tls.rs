//! Tests of `lock-example run` on a cluster with TLS.

use kv_example::store::Store;
use raft_rsm::transport::Tls;
use raft_rsm::{Begin, NodeId, ServeOptions, block_on};
use test_support::free_members;

use crate::process::run;

#[test]
#[cfg_attr(windows, ignore = "it needs the program echo")]
fn lock_needs_a_certificate_that_may_write() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let certs = ["kv-example", "certs", "--cluster", "1=127.0.0.1:1", "--out", &path("")];
    block_on(kv_example::cli::run(certs.map(Into::into)));
    let list = free_members(1);
    let cluster = list.parse().unwrap();
    let node = ServeOptions::new(&cluster, NodeId(1), path("data"), Begin::Anew)
        .tls(Tls::open(path("node1")).unwrap());
    let node = block_on(node.serve(Store::new(Default::default()))).unwrap();

    let lock = |role| {
        run(&["run", "--cluster", &list, "--name", "a", "--tls", &path(role), "--", "echo", "held"])
    };
    assert_eq!(lock("write").text(), "held\n");
    let refused = lock("read");
    assert!(
        refused.text().is_empty() && refused.stderr.contains("needs the role write"),
        "{refused:?}"
    );

    // The wait ends before the client gives up. On a slow machine, it can end before the first refusal.
    let plain =
        || run(&["run", "--cluster", &list, "--name", "a", "--wait", "500ms", "--", "true"]);
    assert!((0..60).any(|_| plain().stderr.contains("requires TLS")), "{:?}", plain());
    block_on(node.shutdown());
}
