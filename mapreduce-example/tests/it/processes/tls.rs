//! Tests of a coordinator, a worker and clients with `--tls`.

use test_support::Process;

use super::cluster::Cluster;
use super::{Folder, PROGRAM, start_command};

#[test]
fn job_runs_over_tls() {
    let mut cluster = Cluster::new(PROGRAM, 1);
    let folder = Folder::of_the_book(1, 1);
    cluster.run(&["certs", "--out", "certs"]).ok();
    let certificate = cluster.path("certs/node1");
    cluster.restart_with(1, &["--init", "--tls", &certificate]);
    let start_as = |owner: &str, args: &[&str]| {
        Process::start(cluster.command(args).args(["--tls", &format!("certs/{owner}")]))
    };
    let _worker = start_as("write", &["worker"]);

    let places = ["--input", &folder.pattern(), "--output", &folder.output()];
    let submit = [&["submit", "--wait", "--job", "word-count"], &places[..]].concat();
    start_as("read", &submit).end().fails_last(1, &["needs the role write"]);
    cluster.run(&["jobs"]).fails_last(2, &["requires TLS"]);
    let plain = Process::start(&mut cluster.command(&["worker"]));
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
    start_command(folder.command(PROGRAM, "word-count", &[]).env("RAFT_TLS", "missing")).end().ok();
}
