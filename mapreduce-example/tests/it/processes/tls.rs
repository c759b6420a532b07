//! Tests of a coordinator, a worker and clients with `--tls`.

use std::process::Command;

use test_support::free_members;

use super::{Folder, PROGRAM, run, start, start_command};

#[test]
fn job_runs_over_tls() {
    let dir = tempfile::tempdir().unwrap();
    let folder = Folder::of_the_book(1, 1);
    let path = |name: &str| dir.path().join(name).display().to_string();
    let certs = ["kv-example", "certs", "--cluster", "1=127.0.0.1:1", "--out", &path("")];
    raft_rsm::block_on(kv_example::cli::run(certs.map(Into::into)));
    let cluster = free_members(1);
    let start_as = |owner, args: &[&str]| {
        start(PROGRAM, &[args, &["--cluster", &cluster, "--tls", &path(owner)]].concat())
    };
    let node = start_as("node1", &["coordinator", "--id", "1", "--init", "--data", &path("data")]);
    assert!(node.becomes_ready());
    let _worker = start_as("write", &["worker"]);

    let submit = [
        "submit",
        "--wait",
        "--job",
        "word-count",
        "--input",
        &folder.pattern(),
        "--output",
        &folder.output(),
    ];
    start_as("read", &submit).end().fails_last(1, &["needs the role write"]);
    run(&["jobs", "--cluster", &cluster]).fails_last(2, &["requires TLS"]);
    let plain = start(PROGRAM, &["worker", "--cluster", &cluster]);
    for (worker, reason) in
        [(start_as("read", &["worker"]), "needs the role write"), (plain, "requires TLS")]
    {
        let line = worker.hears(|line| line.contains(reason).then(|| line.to_owned()));
        assert!(!line.contains("does not answer"), "{line}");
    }
    start_as("write", &submit).end().ok();
    folder.assert_is_done("word-count", &[]);
}

#[test]
fn run_ignores_certificate_in_the_environment() {
    let folder = Folder::of_the_book(1, 1);
    let args =
        ["run", "--job", "word-count", "--input", &folder.pattern(), "--output", &folder.output()];
    start_command(Command::new(PROGRAM).args(args).env("RAFT_TLS", "missing")).end().ok();
}
