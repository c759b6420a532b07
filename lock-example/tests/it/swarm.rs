//! Tests of the program `lock-swarm`: its output and its exit codes.

use std::process::Command;

use test_support::Ran;

fn swarm(arguments: &[&str]) -> Ran {
    Command::new(env!("CARGO_BIN_EXE_lock-swarm")).args(arguments).output().unwrap().into()
}

#[test]
fn swarm_exits_0_without_violation() {
    let ran = swarm(&["--seeds", "0..3", "--seconds", "5", "--jobs", "1"]).ok();
    let told = ran.text();
    assert!(told.starts_with("3 seeds") && told.ends_with("no violation\n"), "{told}");
}

#[test]
fn swarm_repeats_seed_exactly() {
    let digest = || {
        let ran = swarm(&["--seed", "7", "--seconds", "5"]);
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
