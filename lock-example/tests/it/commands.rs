//! Tests of `lock-example run`, `append` and `demo` as processes.

use std::process::Command;
#[cfg(unix)]
use std::process::Stdio;
use std::time::Instant;

use test_support::{Process, Ran, TIME_LIMIT, eventually, is_ignored, signal, wait_until};

#[cfg(unix)]
use crate::process::terminal;
use crate::process::{Nodes, PROGRAM, SHORT_TTL, run};

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_returns_exit_code_of_command() {
    let nodes = Nodes::start();
    for code in [0, 1, 7, 255] {
        let ran = nodes.run(&[], &format!("exit {code}"));
        assert_eq!((ran.code, ran.stderr.as_str()), (Some(code), ""));
    }
    assert_eq!(nodes.run(&[], "kill -TERM $$").code, Some(128 + 15));
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn command_gets_lock_name_and_growing_token() {
    let nodes = Nodes::start();
    let tokens: Vec<u64> = (0..3)
        .map(|_| {
            let ran = nodes.run(&[], "echo $LOCK_NAME $LOCK_TOKEN");
            let said = ran.text().trim().to_owned();
            said.strip_prefix("l ").expect("the name").parse().expect("a number")
        })
        .collect();
    assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_never_runs_two_commands_at_once() {
    let nodes = Nodes::start();
    // The directory exists while the script runs, so `mkdir` fails if two scripts run at the same
    // time.
    let script = "mkdir alone && sleep 0.05 && rmdir alone";
    let running: Vec<_> = (0..5).map(|_| nodes.begin(&[], script)).collect();
    for one in running {
        one.end().ok();
    }
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn append_uses_token_of_environment_and_refuses_old_one() {
    let nodes = Nodes::start();
    let ran = nodes.run(&[], &format!("'{PROGRAM}' append log 'my turn' && echo $LOCK_TOKEN")).ok();
    let token: u64 = ran.text().trim().parse().unwrap();
    assert_eq!(nodes.read("log"), format!("{token}\tmy turn\n"));
    let old = (token - 1).to_string();
    let log = nodes.path("log").display().to_string();
    run(&["append", "--token", &old, &log, "too late"])
        .fails(1, &["is old", "nothing was written"]);
    assert_eq!(nodes.read("log"), format!("{token}\tmy turn\n"));
}

/// Repeats a run with a short `--wait` until the store has answered within that time. On a busy
/// machine, a run may end with 125 before it has seen the holder.
fn with_answer(mut run: impl FnMut() -> Ran) -> Ran {
    eventually("an answer within the wait", || Some(run()).filter(|ran| ran.code != Some(125)))
}

#[test]
fn run_exits_124_when_wait_is_over() {
    let nodes = Nodes::start();
    let _holder = nodes.hold("1m");
    let ran = with_answer(|| nodes.run(&["--wait", "300ms"], "touch started"));
    ran.fails(124, &["\"l\"", "--wait"]);
    assert!(!nodes.path("started").exists());
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_with_short_wait_takes_only_a_free_lock() {
    let nodes = Nodes::start();
    let short = ["--wait", "1ms"];
    // An attempt without an answer may leave its entry in the queue, which the next attempt then sees.
    wait_until("the free lock", || nodes.run(&short, "exit 7").code == Some(7));
    let _holder = nodes.hold("1m");
    assert_eq!(with_answer(|| nodes.run(&short, "exit 7")).code, Some(124));
}

#[test]
fn long_timeout_does_not_prolong_the_wait() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let args = ["run", "--cluster", &address, "--name", "l", "--wait", "1ms", "--timeout", "60m"];
    run(&[&args[..], &["--", "true"]].concat()).fails(125, &[&address]);
}

#[test]
fn error_shows_name_of_lock_as_typed() {
    let nodes = Nodes::start();
    let name = r"jobs\ताला-कुंजी";
    let hold = ["run", "--cluster", &nodes.store.members, "--name", name];
    let inner = ["--", PROGRAM];
    let nested = [&hold[..], &inner, &hold, &["--wait", "300ms", "--", "true"]].concat();
    with_answer(|| run(&nested)).fails(124, &[&format!("lock \"{name}\"")]);
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn lock_of_killed_holder_passes_on() {
    let nodes = Nodes::start();
    let mut holder = nodes.hold(SHORT_TTL);
    assert_eq!(holder.write("a line"), "written");
    holder.process.signal("KILL");
    let ran = nodes.run(&[], "echo $LOCK_TOKEN").ok();
    assert!(ran.text().trim().parse::<u64>().unwrap() > holder.token);
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_without_wait_takes_only_a_free_lock() {
    let nodes = Nodes::start();
    assert_eq!(nodes.run(&["--wait", "0s"], "exit 7").code, Some(7));
    let _holder = nodes.hold("1m");
    nodes.run(&["--wait", "0s"], "touch started").fails(124, &["\"l\"", "--wait"]);
    assert!(!nodes.path("started").exists());
}

/// The holder wakes up when its lease has expired and another client has already had the lock. Then
/// the holder tries to write.
#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn fence_refuses_stopped_holder_after_lease_expired() {
    let nodes = Nodes::start();
    let mut holder = nodes.hold(SHORT_TTL);
    assert_eq!(holder.write("the first"), "written");
    holder.process.signal("STOP");
    nodes.run(&[], &format!("'{PROGRAM}' append fenced 'the second'")).ok();
    holder.process.signal("CONT");
    let answer = holder.write("too late");
    assert!(answer.starts_with("refused: ") && answer.contains("is old"), "{answer}");
    let lines = nodes.read("fenced");
    assert!(lines.ends_with("\tthe second\n") && lines.lines().count() == 2, "{lines}");
}

/// Pauses `lock-example run` until another client has held the lock, so that the lease is lost. The
/// command itself keeps running.
fn lose_the_lease(nodes: &Nodes, running: &Process) {
    running.signal("STOP");
    assert_eq!(nodes.run(&[], "exit 0").code, Some(0));
    running.signal("CONT");
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn command_is_terminated_then_killed_on_lost_lease() {
    for (trap, grace) in [("echo told >> told; exit 0", "1h"), ("", "100ms")] {
        let nodes = Nodes::start();
        let script = format!("trap '{trap}' TERM; echo > started; while :; do sleep 0.05; done");
        let running = nodes.begin(&["--ttl", SHORT_TTL, "--grace", grace], &script);
        nodes.wait_for("started");
        lose_the_lease(&nodes, &running);
        let ran = running.end();
        // The shell may print its own message about the child process, so only the start of stderr
        // is checked.
        assert_eq!(ran.code, Some(123), "{ran:?}");
        assert!(ran.stderr.starts_with("error: the lease of lock \"l\" is lost"), "{ran:?}");
        let expected = if trap.is_empty() { "" } else { "told\n" };
        assert_eq!(nodes.read("told"), expected);
    }
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_exits_123_and_names_its_deleted_key() {
    let nodes = Nodes::start();
    let running = nodes.begin(&["--ttl", "10s"], "touch started; exec sleep 600");
    nodes.wait_for("started");
    let key = nodes.with_clerk(async |clerk| {
        let (key, _) = clerk.scan("lock/l/", None, 1).await.unwrap().entries.remove(0);
        clerk.delete(&key, None).await.unwrap();
        key
    });
    running.end().fails(123, &[&key, "was deleted or overwritten", "\"l\" is lost"]);
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_exits_123_if_lease_expired_before_command_end() {
    let nodes = Nodes::start();
    let script = "touch started; while [ ! -e go ]; do sleep 0.05; done; touch done";
    let running = nodes.begin(&["--ttl", SHORT_TTL], script);
    nodes.wait_for("started");
    running.signal("STOP");
    assert_eq!(nodes.run(&[], "exit 0").code, Some(0));
    nodes.touch("go");
    nodes.wait_for("done");
    running.signal("CONT");
    let ran = running.end();
    assert_eq!(ran.code, Some(123), "{ran:?}");
    assert!(ran.stderr.starts_with("error: the lease of lock \"l\" "), "{ran:?}");
}

/// The shell ends at once, but its child process ignores SIGTERM.
#[cfg(unix)]
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /proc")]
fn child_processes_are_killed_on_lost_lease() {
    // A child process that is not killed prints "survived" after two minutes.
    let count = "i=0; while [ $i -lt 2400 ]; do i=$((i + 1)); sleep 0.05; done; echo survived";
    let script = format!("(trap '' TERM; echo > started; {count}) & wait");
    // With `set -m`, the child process has a process group of its own.
    let grouped = format!("set -m; {script}");
    let (stdin, _end) = terminal();
    for (stdin, script) in [(Stdio::null(), &script), (Stdio::null(), &grouped), (stdin, &script)] {
        let nodes = Nodes::start();
        let running = nodes.begin_at(stdin, &["--ttl", SHORT_TTL, "--grace", "500ms"], script);
        nodes.wait_for("started");
        lose_the_lease(&nodes, &running);
        let ran = running.end();
        assert_eq!((ran.code, ran.text()), (Some(123), ""), "{ran:?}");
    }
}

/// A script whose shell waits for a child process. At SIGTERM, the shell ends at once. The child
/// process then waits for the file "go", creates the file "done", and ends.
const SLOW: &str = "echo $$ > shell; (trap 'until [ -e go ]; do sleep 0.05; done; echo > done; exit 0' TERM; \
                    echo > started; while :; do sleep 0.05; done) > /dev/null 2>&1 & wait";

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn child_processes_get_grace_time_on_lost_lease() {
    let nodes = Nodes::start();
    let running = nodes.begin(&["--ttl", SHORT_TTL, "--grace", "1h"], SLOW);
    nodes.wait_for("started");
    lose_the_lease(&nodes, &running);
    let shell: u32 = nodes.read("shell").trim().parse().unwrap();
    wait_until("the shell ends", || !signal("0", shell));
    nodes.touch("go");
    assert_eq!(running.end().code, Some(123));
    assert!(nodes.path("done").exists());
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn lock_is_kept_until_signalled_processes_end() {
    let nodes = Nodes::start();
    let running = nodes.begin(&["--grace", "1h"], SLOW);
    nodes.wait_for("started");
    running.signal("TERM");
    let shell: u32 = nodes.read("shell").trim().parse().unwrap();
    wait_until("the shell ends", || !signal("0", shell));
    let next = nodes.begin(&[], "[ -e done ]");
    wait_until("the next one waits", || nodes.queue_len() == 2);
    nodes.touch("go");
    assert_eq!(running.end().code, Some(128 + 15));
    assert_eq!(next.end().code, Some(0));
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn lock_is_kept_until_background_process_ends() {
    let nodes = Nodes::start();
    let waits = "echo > started; until [ -e go ]; do sleep 0.05; done; echo > done";
    let first = nodes.begin(&["--grace", "1ms"], &format!("({waits}) > /dev/null 2>&1 & exit 3"));
    nodes.wait_for("started");
    let next = nodes.begin(&[], "[ -e done ]");
    wait_until("the next one waits", || nodes.queue_len() == 2);
    nodes.touch("go");
    assert_eq!((first.end().code, next.end().code), (Some(3), Some(0)));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs setsid")]
fn daemon_survives_normal_command_end() {
    let nodes = Nodes::start();
    let waits = "until [ -e go ]; do sleep 0.05; done; echo > done";
    let ran = nodes.run(&[], &format!("setsid sh -c '{waits}' > /dev/null 2>&1 & exit 3"));
    assert_eq!(ran.code, Some(3), "{ran:?}");
    nodes.touch("go");
    nodes.wait_for("done");
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_passes_signals_on_to_command() {
    let nodes = Nodes::start();
    let signals = [("TERM", 9, 15), ("INT", 8, 2), ("QUIT", 9, 3), ("HUP", 9, 1)];
    for (name, code, number) in signals {
        if is_ignored(number) {
            test_support::skip(format!("the tests were started with SIG{name} ignored"));
            continue;
        }
        let script = format!(
            "trap 'exit 9' TERM; trap 'exit 8' INT; echo > {name}; while :; do sleep 0.05; done"
        );
        let running = nodes.begin(&[], &script);
        nodes.wait_for(name);
        running.signal(name);
        assert_eq!(running.end().code, Some(code), "{name}");
    }
}

/// A script that exits with code 5 once the file "go" exists, or with another code after a signal.
/// It sleeps before it exits, so that a signal that was sent earlier has time to arrive.
const WAITS: &str = "trap 'exit 9' TERM; trap 'exit 8' INT; echo > started; \
                     until [ -e go ]; do sleep 0.05; done; sleep 0.3; exit 5";

#[cfg(unix)]
#[test]
fn run_does_not_repeat_signals_of_terminal() {
    for (name, code) in [("INT", 5), ("QUIT", 5), ("TERM", 9)] {
        let nodes = Nodes::start();
        let (stdin, _end) = terminal();
        let running = nodes.begin_at(stdin, &[], WAITS);
        nodes.wait_for("started");
        // The signal goes to `run` alone, so the command receives it only if `run` passes it on.
        running.signal(name);
        if name != "TERM" {
            nodes.touch("go");
        }
        assert_eq!(running.end().code, Some(code), "{name}");
    }
}

/// `nohup` starts a process with SIGHUP ignored. A script starts its background processes with
/// SIGINT and SIGQUIT ignored.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /proc")]
fn run_passes_no_signal_on_that_its_caller_ignores() {
    for signal in ["HUP", "INT", "QUIT"] {
        let nodes = Nodes::start();
        let running = nodes.begin_ignoring(signal, WAITS);
        nodes.wait_for("started");
        running.signal(signal);
        nodes.touch("go");
        assert_eq!(running.end().code, Some(5), "{signal}");
    }
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn user_signals_reach_only_the_command_itself() {
    let nodes = Nodes::start();
    // The signals must reach only the shell itself: SIGUSR1 would end the subshell.
    let script = "trap 'echo 1 >> heard' USR1; trap 'echo 2 >> heard' USR2; \
                  (until [ -e go ]; do sleep 0.02; done; exit 7) & echo > started; \
                  until wait $!; [ -e go ]; do :; done; wait $!";
    let running = nodes.begin(&[], script);
    nodes.wait_for("started");
    for (signal, heard) in [("USR1", "1\n"), ("USR2", "1\n2\n")] {
        running.signal(signal);
        wait_until(signal, || nodes.read("heard") == heard);
    }
    nodes.touch("go");
    assert_eq!(running.end().code, Some(7));
}

/// The first process of a container becomes the parent of all orphaned processes.
#[test]
fn first_process_of_container_reaps_and_ends_with_command() {
    let nodes = Nodes::start();
    let mut container = vec!["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"];
    container.extend_from_slice(test_support::unshare_options());
    let can_isolate = Command::new(container[0]).args(&container[1..]).arg("true").output();
    if !can_isolate.is_ok_and(|ran| ran.status.success()) {
        return test_support::skip("unshare is missing, or may not start a container");
    }
    // The script leaves processes behind: three that end at once, and two that keep running.
    let script = "for i in 1 2 3; do (true &); done; (sleep 1000 &); sleep 1000 & \
                  until ! grep -q '^State:.Z' /proc/[0-9]*/status; do sleep 0.02; done; \
                  echo > started; wait";
    let running = nodes.begin_in(&container, &["--grace", "1h"], script);
    nodes.wait_for("started");
    // The child of `unshare` is the first process of the container.
    let parent = running.id();
    let children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"));
    signal("TERM", children.unwrap().trim());
    assert_eq!(running.end().code, Some(128 + 15));
}

#[test]
fn exit_code_is_kept_if_output_is_closed() {
    let nodes = Nodes::start();
    let run = ["run", "--cluster", &nodes.store.members, "--name", "l", "--"];
    let missing: Vec<_> = run.into_iter().chain(["/no/such/command"]).collect();
    let cases = [
        (&missing[..], 127),
        (&["run", "--ttl", "0"], 2),
        (&["append", "--token", "1", "/no/such/file", "x"], 2),
        (&["--wrong"], 2),
        (&["--help"], 0),
    ];
    for (args, code) in cases {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut program = Command::new(PROGRAM);
        program.args(args).stdout(writer.try_clone().unwrap()).stderr(writer);
        assert_eq!(program.status().unwrap().code(), Some(code), "{args:?}");
    }
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_ends_soon_when_store_is_gone() {
    let mut nodes = Nodes::start();
    let running = nodes.begin(&["--ttl", "60s"], WAITS);
    nodes.wait_for("started");
    nodes.store.kill(1);
    let since = Instant::now();
    nodes.touch("go");
    let ran = running.end();
    assert_eq!(ran.code, Some(5), "{ran:?}");
    assert!(ran.stderr.starts_with("warning: the next holder may have to wait for 60s"), "{ran:?}");
    // A request to the stopped store would end only after 120 s, so `run` must not wait for it.
    assert!(since.elapsed() < TIME_LIMIT / 4, "{:?}", since.elapsed());
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn run_leaves_queue_on_sigterm() {
    let nodes = Nodes::start();
    let holder = nodes.hold("1m");
    // The lease lasts an hour. So the next client gets the lock in time only if this client leaves
    // the queue.
    let waiting = nodes.begin(&["--ttl", "1h"], "touch started");
    wait_until("the client waits", || nodes.queue_len() == 2);
    let behind = nodes.begin(&[], "exit 0");
    wait_until("the next one waits", || nodes.queue_len() == 3);
    waiting.signal("TERM");
    assert_eq!(waiting.end().code, Some(128 + 15));
    holder.process.end().ok();
    assert_eq!(behind.end().code, Some(0));
    assert!(!nodes.path("started").exists());
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn demo_succeeds_as_text() {
    let ran = run(&["demo"]).ok();
    for part in ["worker 5", "killed it", "refused: token"] {
        assert!(ran.text().contains(part), "no {part:?} in {ran:?}");
    }
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn demo_succeeds_as_json() {
    let ran = run(&["demo", "--json"]).ok();
    for line in ran.text().lines() {
        let event: serde_json::Value = serde_json::from_str(line).expect("JSON");
        assert!(event["event"].is_string(), "{line}");
    }
}

#[test]
fn waiting_run_says_that_another_client_holds_the_lock() {
    let nodes = Nodes::start();
    let _holder = nodes.hold("1m");
    let waiting = nodes.begin(&["--wait", "10m"], "true");
    waiting.hears(|line| (line == "waiting for lock \"l\": another client holds it").then_some(()));
}
