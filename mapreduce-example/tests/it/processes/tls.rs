//! Tests of a coordinator, a worker and clients with `--tls`.

use std::fs;

use test_support::{Process, TestDir};

use super::cluster::Cluster;
use super::{Folder, OWN_JOBS, PROGRAM, run, start_command};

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
    let places = ["--input", &folder.pattern(), "--output", &folder.output()];
    let submit = [&["submit", "--wait", "--job", "word-count"], &places[..]].concat();
    start_as("read", &submit).end().fails_last(1, &["needs the role write"]);
    cluster.run(&["jobs"]).fails_last(2, &["requires TLS"]);
    let plain = Process::start(&mut cluster.command(&["worker"]));
    let reader = start_as("read", &["worker", "--folder", "."]);
    for (worker, reason) in [(reader, "needs the role write"), (plain, "requires TLS")] {
        let line = worker.hears(|line| line.contains(reason).then(|| line.to_owned()));
        assert!(!line.contains("does not answer"), "{line}");
    }
    let mut elsewhere = folder.dir.path().display().to_string();
    elsewhere.pop();
    start_as("write", &["worker"]).end().fails_last(2, &["needs --folder"]);
    let confined = start_as("write", &["worker", "--folder", &elsewhere]);
    let once = [&submit[..], &["--failures", "1"]].concat();
    start_as("write", &once).end().fails_last(1, &["may not use it", "--folder"]);
    drop(confined);
    let _worker = start_as("write", &["worker", "--folder", folder.dir.path().to_str().unwrap()]);
    start_as("write", &submit).end().ok();
    folder.assert_is_done("word-count", &[]);
}

#[test]
fn run_ignores_certificate_in_the_environment() {
    let folder = Folder::of_the_book(1, 1);
    start_command(folder.command(PROGRAM, "word-count", &[]).env("RAFT_TLS", "missing")).end().ok();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /proc")]
fn run_requires_a_private_key_and_deletes_it() {
    let folder = Folder::of_the_book(1, 1);
    let stage = folder.dir.path();
    for name in ["calls", "held"] {
        fs::create_dir(stage.join(name)).unwrap();
    }
    fs::write(stage.join("held/map-0"), "").unwrap();
    let temporary = TestDir::create();
    let mut command = folder.command(OWN_JOBS, "staged", &["--workers", "1", "--arg"]);
    command.arg(format!("stage={}", stage.display())).env("TMPDIR", temporary.path());
    let running = start_command(&mut command);

    let node: u32 = running
        .hears(|line| line.strip_prefix("node 1 of the coordinator is process ")?.parse().ok());
    let line = fs::read_to_string(format!("/proc/{node}/cmdline")).unwrap();
    let list = line.split('\0').skip_while(|word| *word != "--cluster").nth(1).unwrap();
    run(&["jobs", "--cluster", list]).fails_last(2, &["requires TLS"]);
    let private = temporary.path().read_dir().unwrap().next().unwrap().unwrap().path();
    #[cfg(unix)]
    for path in [private.clone(), private.join("cluster.key")] {
        let mode = std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap());
        assert_eq!(mode & 0o77, 0, "{path:?}");
    }
    run(&["jobs", "--cluster", list, "--tls", private.join("cluster.key").to_str().unwrap()]).ok();

    fs::remove_file(stage.join("held/map-0")).unwrap();
    running.end().ok();
    assert!(!private.exists());
}

#[test]
fn run_refuses_a_page_on_a_network_with_its_own_advice() {
    let ran = Folder::of_the_book(1, 1).run("word-count", &["--http", "203.0.113.1:8301"]);
    ran.fails_last(2, &["give --http a loopback address", "--insecure"]);
    assert!(
        !ran.stderr.contains("RAFT_TLS") && !ran.stderr.contains("a free HOST:PORT"),
        "{ran:?}"
    );
}

/// This address is reserved for documentation, so the test opens no port, and the refusal comes from the system.
#[test]
fn insecure_run_tries_to_open_a_page_on_a_network() {
    let options = ["--http", "203.0.113.1:8301", "--insecure"];
    Folder::of_the_book(1, 1).run("word-count", &options).fails_last(2, &["a free HOST:PORT"]);
}
