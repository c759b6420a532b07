//! Tests of `lock-example run` at a terminal with an interactive shell.

use std::io::{Read, Write};
use std::sync::{Arc, Mutex};

use pty_process::blocking::{Command, Pty, open};
use test_support::{is_ignored, wait_until};

use crate::process::{DEFAULTS, Nodes, PROGRAM, SHORT_TTL};

/// The keys that interrupt and suspend the command in the foreground.
const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";

/// An interactive shell with its own pseudo-terminal. It runs in the directory of the test.
struct Terminal {
    keyboard: Arc<Pty>,
    screen: Arc<Mutex<String>>,
    shell: std::process::Child,
}

impl Terminal {
    fn open(nodes: &Nodes) -> Terminal {
        let (pty, terminal) = open().expect("a terminal");
        let shell = Command::new("sh").arg("-i").current_dir(nodes.path(""));
        let shell = shell.envs(DEFAULTS).env_remove("ENV").spawn(terminal).expect("a shell");
        let keyboard = Arc::new(pty);
        let screen = Arc::new(Mutex::new(String::new()));
        let output = Arc::clone(&keyboard);
        let shown = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = (&*output).read(&mut bytes) {
                shown.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..count]));
            }
        });
        Terminal { keyboard, screen, shell }
    }

    /// Returns everything that the terminal has shown so far.
    fn screen(&self) -> String {
        self.screen.lock().unwrap().clone()
    }

    fn press(&self, keys: &str) {
        (&*self.keyboard).write_all(keys.as_bytes()).expect("the terminal is open");
    }

    /// Types a command line.
    fn enter(&self, line: &str) {
        self.press(&format!("{line}\n"));
    }

    /// Types a command line, in which `{run}` stands for `lock-example run` with these options and
    /// this script.
    fn enter_run(&self, nodes: &Nodes, options: &str, line: &str, script: &str) {
        std::fs::write(nodes.path("script"), script).unwrap();
        let cluster = &nodes.store.members;
        let run = format!("'{PROGRAM}' run --cluster {cluster} --name l {options} -- sh script");
        self.enter(&line.replace("{run}", &run));
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /proc")]
fn command_can_ask_at_terminal_despite_redirection() {
    for line in ["{run}", "echo data | {run}", "{run} < /dev/null 2>&1 | cat > log"] {
        let nodes = Nodes::start();
        let terminal = Terminal::open(&nodes);
        let asks = "touch started; read answer < /dev/tty; echo $answer > heard";
        terminal.enter_run(&nodes, "", line, asks);
        nodes.wait_for("started");
        terminal.enter("yes");
        wait_until(line, || nodes.read("heard") == "yes\n");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /proc")]
fn keys_reach_command_once_at_terminal() {
    if is_ignored(2) {
        return test_support::skip("the tests were started with SIGINT ignored");
    }
    let nodes = Nodes::start();
    let terminal = Terminal::open(&nodes);
    // The script blocks in `wait`, so each Ctrl-C runs the trap at once.
    let counts = "trap 'echo x >> keys' INT; sleep 1000 & echo > started; \
                  until [ -e go ]; do wait; done; kill $!; exit 7";
    terminal.enter_run(&nodes, "", "{run} < /dev/null; echo $? > code", counts);
    nodes.wait_for("started");
    for keys in ["x\n", "x\nx\n"] {
        terminal.press(CTRL_C);
        wait_until("the key", || nodes.read("keys") == keys);
    }
    nodes.touch("go");
    terminal.press(CTRL_C);
    wait_until("the exit code", || nodes.read("code") == "7\n");
    assert_eq!(nodes.read("keys"), "x\nx\nx\n");
}

#[cfg(target_os = "linux")]
#[test]
fn ctrl_c_reaches_command_in_its_own_process_group() {
    if is_ignored(2) {
        return test_support::skip("the tests were started with SIGINT ignored");
    }
    let nodes = Nodes::start();
    let terminal = Terminal::open(&nodes);
    let waits = "exec timeout 600 sh -c 'touch started; while :; do sleep 0.02; done'";
    terminal.enter_run(&nodes, "", "{run}", waits);
    nodes.wait_for("started");
    terminal.press(CTRL_C);
    wait_until("the lock is free", || nodes.queue_len() == 0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /proc")]
fn suspended_command_resumes_while_lease_lives() {
    for line in ["{run}", "{run} < /dev/null", "echo data | {run} | cat"] {
        let nodes = Nodes::start();
        let terminal = Terminal::open(&nodes);
        let works = "until [ -e go ]; do echo x >> work; sleep 0.02; done; touch done";
        terminal.enter_run(&nodes, "--ttl 60s", line, works);
        nodes.wait_for("work");
        terminal.press(CTRL_Z);
        // The shell reads the next line only when the command has stopped.
        terminal.enter("cp work before; sleep 0.2; cmp work before && touch idle");
        nodes.wait_for("idle");
        nodes.touch("go");
        terminal.enter("fg");
        nodes.wait_for("done");
    }
}

/// Some programs stop themselves: a shell with `suspend`, and `ssh` at the keys `~^Z`.
#[test]
fn shell_notices_command_that_stops_itself() {
    let nodes = Nodes::start();
    let terminal = Terminal::open(&nodes);
    let stops = "touch started; kill -STOP $$; touch done";
    terminal.enter_run(&nodes, "--ttl 60s", "{run}", stops);
    nodes.wait_for("started");
    terminal.enter("touch stopped");
    nodes.wait_for("stopped");
    terminal.enter("fg");
    nodes.wait_for("done");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /proc")]
fn suspended_command_never_works_beside_next_holder() {
    for line in ["{run}", "{run} < /dev/null", "echo data | {run} | cat"] {
        let nodes = Nodes::start();
        let terminal = Terminal::open(&nodes);
        let works = "while :; do echo first >> work; sleep 0.001; done";
        terminal.enter_run(&nodes, &format!("--ttl {SHORT_TTL}"), line, works);
        nodes.wait_for("work");
        terminal.press(CTRL_Z);
        let next = "echo next >> work; touch next; until [ -e go ]; do sleep 0.02; done";
        let next = nodes.begin(&[], next);
        nodes.wait_for("next");
        terminal.enter("fg");
        terminal.enter("touch ended");
        nodes.wait_for("ended");
        nodes.touch("go");
        assert_eq!(next.end().code, Some(0));
        let work = nodes.read("work");
        assert!(work.ends_with("next\n"), "{line}: {work}");
    }
}

/// The background processes of a script ignore Ctrl-C, so only the script's shell ends.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /proc")]
fn lock_is_kept_after_ctrl_c_until_background_work_ends() {
    let nodes = Nodes::start();
    let terminal = Terminal::open(&nodes);
    let works = "(until [ -e go ]; do sleep 0.02; done; touch done) & touch started; wait";
    terminal.enter_run(&nodes, "--grace 60s", "{run}", works);
    nodes.wait_for("started");
    terminal.press(CTRL_C);
    let next = nodes.begin(&[], "[ -e done ]");
    wait_until("the next one waits", || nodes.queue_len() == 2);
    nodes.touch("go");
    assert_eq!(next.end().code, Some(0));
}

#[test]
fn no_color_disables_colors_unless_empty() {
    for (value, has_colors) in [("", true), ("1", false)] {
        let nodes = Nodes::start();
        let terminal = Terminal::open(&nodes);
        terminal.enter(&format!("TERM=xterm NO_COLOR={value} '{PROGRAM}' --wrong"));
        let escape = "\x1b[";
        wait_until("the error", || terminal.screen().contains("Usage"));
        assert_eq!(terminal.screen().contains(escape), has_colors, "NO_COLOR={value:?}");
    }
}
