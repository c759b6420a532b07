//! Tests the output and the exit codes of `mapreduce-swarm`, a program that searches for errors in
//! simulated clusters.

use std::process::Command;

use test_support::{Ran, quick_or_full, short_or_long};

fn swarm(arguments: &[&str]) -> Ran {
    Command::new(env!("CARGO_BIN_EXE_mapreduce-swarm")).args(arguments).output().unwrap().into()
}

#[test]
fn swarm_exits_with_0_without_violations() {
    let ran = swarm(&["--seeds", "0..3", "--seconds", "5", "--jobs", "1"]).ok();
    let told = ran.text();
    assert!(told.starts_with("3 seeds") && told.ends_with("no violation\n"), "{told}");
}

#[test]
fn swarm_run_is_deterministic() {
    let digest = || {
        // Seed 3 has a much shorter run than seed 7.
        let ran = swarm(&["--seed", quick_or_full("3", "7"), "--seconds", short_or_long("1", "5")]);
        ran.text()
            .lines()
            .find(|line| line.contains("digest"))
            .map(str::to_owned)
            .expect("a digest")
    };
    std::thread::scope(|scope| {
        let other = scope.spawn(digest);
        assert_eq!(digest(), other.join().unwrap());
    });
}
