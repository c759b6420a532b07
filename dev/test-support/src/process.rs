//! Runs and signals processes.

use std::fmt::Display;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use crate::wait::poll;
use crate::{Ran, TIME_LIMIT, eventually};

/// The time limit for the whole run of a process, which may be a long job.
const RUN_TIME_LIMIT: Duration = Duration::from_mins(5);

/// A child process. Dropping this kills it, as `kill -9` does.
pub struct Process {
    child: Child,
    /// The command line, for error messages.
    command: String,
    stdout: Arc<Stream>,
    stderr: Arc<Stream>,
}

impl Process {
    /// Starts a process without input, and collects its output.
    pub fn start(command: &mut Command) -> Process {
        Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()))
    }

    /// Starts a process with the streams that `command` sets. Collects the output that is piped. The
    /// environment variables `RAFT_*` and `NOTIFY_SOCKET` are not inherited, but `command` can set them.
    pub fn spawn(command: &mut Command) -> Process {
        for (name, _) in std::env::vars_os() {
            let is_option =
                name.as_encoded_bytes().starts_with(b"RAFT_") || name == "NOTIFY_SOCKET";
            if is_option && command.get_envs().all(|(set, _)| set != name) {
                command.env_remove(name);
            }
        }
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let stdout = Stream::of(child.stdout.take());
        let stderr = Stream::of(child.stderr.take());
        Process { child, command: format!("{command:?}"), stdout, stderr }
    }

    /// Returns the id of the process.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends the signal with this name, such as `TERM`.
    pub fn signal(&self, name: &str) {
        signal(name, self.id());
    }

    /// Writes to the stdin of the process, which must be piped.
    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        self.child.stdin.as_ref().expect("stdin is piped").write_all(bytes)
    }

    /// Waits for the line of stdout with this number, counted from 0.
    #[track_caller]
    pub fn line(&self, number: usize) -> String {
        let line = self.stdout.line(number, TIME_LIMIT);
        line.unwrap_or_else(|| panic!("{} prints no line {number}: {}", self.command, self.log()))
    }

    /// Waits for a line on stderr for which `parse` returns a value.
    #[track_caller]
    pub fn hears<T>(&self, mut parse: impl FnMut(&str) -> Option<T>) -> T {
        let deadline = Instant::now() + TIME_LIMIT;
        let left = || deadline.checked_duration_since(Instant::now());
        let mut lines = (0..).map_while(|number| self.stderr.line(number, left()?));
        let found = lines.find_map(|line| parse(&line));
        found.unwrap_or_else(|| panic!("the expected line is missing: {}", self.log()))
    }

    /// Returns whether the process has printed `ready: ...` as its first line.
    pub fn is_ready(&self) -> bool {
        self.is_ready_within(Duration::ZERO)
    }

    /// Waits until the process is ready or has ended. Returns whether it is ready.
    pub fn becomes_ready(&self) -> bool {
        self.is_ready_within(TIME_LIMIT)
    }

    /// Returns whether the process has not ended yet.
    pub fn runs(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits until the process exits, and returns its exit code.
    #[track_caller]
    pub fn wait(&mut self) -> i32 {
        let what = format!("the end of {}", self.command);
        let status = eventually(&what, || self.child.try_wait().unwrap());
        status.code().unwrap_or_else(|| panic!("{what}: {status}"))
    }

    /// Sends SIGTERM, and returns the exit code.
    #[track_caller]
    pub fn terminate(&mut self) -> i32 {
        self.signal("TERM");
        self.wait()
    }

    /// Closes stdin, and waits until the process has ended and its output is complete.
    #[track_caller]
    pub fn end(self) -> Ran {
        self.end_after(Duration::ZERO)
    }

    /// Like [`Process::end`], but extends the time limit by `work`, the time for which the process was told
    /// to run.
    #[track_caller]
    pub fn end_after(mut self, work: Duration) -> Ran {
        drop(self.child.stdin.take());
        let limit = work + RUN_TIME_LIMIT;
        let ended = self.stdout.all(limit).and_then(|stdout| {
            let stderr = self.stderr.all(limit)?;
            let status = poll(limit, Duration::from_millis(1), || self.child.try_wait().unwrap())?;
            Some(Output { status, stdout, stderr })
        });
        let Some(output) = ended else { panic!("{} does not end: {}", self.command, self.log()) };
        output.into()
    }

    fn is_ready_within(&self, time_limit: Duration) -> bool {
        self.stdout.line(0, time_limit).is_some_and(|line| line.starts_with("ready: "))
    }

    fn log(&self) -> String {
        String::from_utf8_lossy_owned(self.stderr.received.lock().unwrap().lines.concat())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// An output of a process. A thread reads it, so that the process never blocks on a full pipe.
#[derive(Default)]
struct Stream {
    received: Mutex<Received>,
    changed: Condvar,
}

#[derive(Default)]
struct Received {
    /// The lines so far, with their line ends.
    lines: Vec<Vec<u8>>,
    is_open: bool,
}

impl Stream {
    fn of(pipe: Option<impl Read + Send + 'static>) -> Arc<Stream> {
        let stream = Arc::new(Stream::default());
        if let Some(pipe) = pipe {
            stream.received.lock().unwrap().is_open = true;
            let stream = Arc::clone(&stream);
            std::thread::spawn(move || stream.collect(BufReader::new(pipe)));
        }
        stream
    }

    fn collect(&self, mut pipe: impl BufRead) {
        let mut line = Vec::new();
        while let Ok(1..) = pipe.read_until(b'\n', &mut line) {
            self.received.lock().unwrap().lines.push(std::mem::take(&mut line));
            self.changed.notify_all();
        }
        self.received.lock().unwrap().is_open = false;
        self.changed.notify_all();
    }

    /// Waits for a line. Returns `None` if the stream or the time ends first.
    fn line(&self, number: usize, time_limit: Duration) -> Option<String> {
        let waits = |received: &mut Received| received.is_open && received.lines.len() <= number;
        let received = self.received.lock().unwrap();
        let (received, _) = self.changed.wait_timeout_while(received, time_limit, waits).unwrap();
        let line = String::from_utf8_lossy(received.lines.get(number)?);
        Some(line.trim_end_matches('\n').to_owned())
    }

    /// Waits for the end of the stream. Returns `None` if the time ends first.
    fn all(&self, time_limit: Duration) -> Option<Vec<u8>> {
        self.line(usize::MAX, time_limit);
        let received = self.received.lock().unwrap();
        (!received.is_open).then(|| received.lines.concat())
    }
}

/// Sends a signal to a process, or to a process group if `process` is negative. Returns whether the receiver
/// exists. This uses the shell's built-in `kill`, because the program `kill` may not be installed.
///
/// # Panics
///
/// On Windows, for any signal but `KILL`.
pub fn signal(name: &str, process: impl Display) -> bool {
    if cfg!(windows) {
        assert_eq!(name, "KILL", "Windows has no signals");
        let killed = Command::new("taskkill").args(["/F", "/PID", &process.to_string()]).output();
        return killed.expect("taskkill").status.success();
    }
    let kill = format!("kill -{name} {process} 2> /dev/null");
    Command::new("sh").args(["-c", &kill]).status().expect("a shell").success()
}

/// Returns whether this process ignores the signal with this number, as under `nohup`. The
/// processes that it starts then ignore the signal too.
pub fn is_ignored(signal: u32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).unwrap() >> (signal - 1) & 1 == 1)
}
