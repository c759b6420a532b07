//! Writes lines to stdout and stderr without ever blocking or stopping the program.
//!
//! A node must keep running if the process that reads its output has ended or hangs, or if the output goes to
//! a full disk. So stdout and stderr each have a writer thread, and all other threads only put lines into
//! that thread's queue. Only if the system refuses to start that thread does each caller write its line
//! itself, because the error that explains a failed start must not be lost.
//!
//! So [`say`] and [`tell`] may drop lines. Print the result of a command with [`print_line`], which
//! waits and reports an error.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::panic::{self, PanicHookInfo};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Once, OnceLock, PoisonError};
use std::time::Duration;

use clap::error::ErrorKind;
use raft_rsm::{Quoted, with_causes};
use serde_json::json;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

#[doc(inline)]
pub use crate::output::{print_line, size, table};

/// The maximum number of lines that wait for one stream. Further lines are dropped.
const LINES_MAX: usize = 10_000;

/// The longest time that [`finish`] waits for one stream.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

static STDOUT: OnceLock<Stream> = OnceLock::new();
static STDERR: OnceLock<Stream> = OnceLock::new();

/// Whether each line of the log is a JSON object.
static LOGS_JSON: AtomicBool = AtomicBool::new(false);

/// Whether this crate has written to stdout.
pub(crate) static HAS_PRINTED: AtomicBool = AtomicBool::new(false);

struct Stream {
    /// The queue of the writer thread. `None` if the thread could not start.
    items: Option<SyncSender<Item>>,
    output: Arc<Output>,
}

struct Output {
    stream: Mutex<Box<dyn Write + Send>>,
    /// The number of dropped lines that the output has not yet reported as missing. A line is dropped if the
    /// queue is full or the write fails.
    missing: AtomicU64,
}

impl Output {
    fn write(&self, line: &[u8]) {
        let mut stream = self.stream.lock().unwrap_or_else(PoisonError::into_inner);
        if stream.write_all(line).and_then(|()| stream.flush()).is_err() {
            self.missing.fetch_add(1, Ordering::Relaxed);
        }
    }
}

enum Item {
    Line(Vec<u8>),
    /// The thread drops this sender when all earlier lines are written.
    Finish(SyncSender<()>),
}

impl Stream {
    fn start(stream: impl Write + Send + 'static) -> Stream {
        let thread = std::thread::Builder::new().name("output".to_owned());
        Stream::start_with(Box::new(stream), |work| thread.spawn(work).map(drop))
    }

    fn start_with(
        stream: Box<dyn Write + Send>,
        spawn: impl FnOnce(Box<dyn FnOnce() + Send>) -> io::Result<()>,
    ) -> Stream {
        let (items, received) = sync_channel(LINES_MAX);
        let output = Arc::new(Output { stream: Mutex::new(stream), missing: AtomicU64::new(0) });
        let shared = Arc::clone(&output);
        let write_items = move || {
            for item in received {
                match item {
                    Item::Line(line) => shared.write(&line),
                    Item::Finish(sender) => drop(sender),
                }
            }
        };
        let has_thread = spawn(Box::new(write_items)).is_ok();
        Stream { items: has_thread.then_some(items), output }
    }

    /// Queues a line. If earlier lines were dropped, puts a note in front of it that says how many are
    /// missing.
    fn write(&self, mut line: Vec<u8>) {
        let missing = self.output.missing.swap(0, Ordering::Relaxed);
        if missing > 0 {
            let note = format!("({missing} lines are missing here)");
            let note = as_json("WARN", &note).unwrap_or(note) + "\n";
            line.splice(..0, note.into_bytes());
        }
        let Some(items) = &self.items else { return self.output.write(&line) };
        if items.try_send(Item::Line(line)).is_err() {
            self.output.missing.fetch_add(missing + 1, Ordering::Relaxed);
        }
    }

    fn finish(&self) {
        let Some(items) = &self.items else { return };
        let (sender, is_done) = sync_channel(0);
        if items.try_send(Item::Finish(sender)).is_ok() {
            // Nothing is ever sent, so the result is always an error: the sender was dropped, or
            // the time is over.
            let _ = is_done.recv_timeout(FINISH_TIMEOUT);
        }
    }
}

fn stdout() -> &'static Stream {
    STDOUT.get_or_init(|| Stream::start(io::stdout()))
}

fn stderr() -> &'static Stream {
    STDERR.get_or_init(|| Stream::start(io::stderr()))
}

/// Prints a line on stdout. Returns at once, and ignores errors.
#[doc(alias = "println")]
pub fn say(line: &str) {
    HAS_PRINTED.store(true, Ordering::Relaxed);
    stdout().write(format!("{line}\n").into_bytes());
}

/// Prints a line on stderr. Returns at once, and ignores errors.
#[doc(alias = "eprintln")]
pub fn tell(line: &str) {
    stderr().write(format!("{line}\n").into_bytes());
}

/// Prints the error with which the program ends: as JSON if the log is JSON, and otherwise as plain text.
pub(crate) fn tell_error(message: &str) {
    tell(&as_json("ERROR", message).unwrap_or_else(|| format!("error: {message}")));
}

/// Formats a message as a JSON log line. Returns `None` if the program does not log as JSON.
fn as_json(level: &str, message: &str) -> Option<String> {
    let line = || json!({ "level": level, "message": message }).to_string();
    LOGS_JSON.load(Ordering::Relaxed).then(line)
}

/// Waits until all lines are written, but at most one second each for stdout and stderr. Call this function
/// before the process ends.
pub fn finish() {
    for stream in [&STDOUT, &STDERR].into_iter().filter_map(OnceLock::get) {
        stream.finish();
    }
}

/// Prints an error of the command line, or the requested help. Returns the exit code.
pub fn usage(error: &clap::Error) -> ExitCode {
    let text = error.to_string();
    if error.use_stderr() && text.contains("PRIVATE KEY-----") {
        tell(
            "error: an option or a line of --config is the text of a key, and so is not shown; give the path of the key to --tls",
        );
    } else if error.kind() == ErrorKind::ValueValidation {
        // The first paragraph of clap's message says what is wrong and what is expected. The other
        // paragraphs give general advice on usage, which does not help with a wrong value.
        tell(&one_line(text.split("\n\n").next().unwrap_or_default()));
    } else if error.use_stderr() && !io::stderr().is_terminal() {
        tell(text.trim_end());
    } else {
        // A closed stdout does not change the exit code.
        let _ = error.print();
    }
    finish();
    if error.use_stderr() { ExitCode::from(2) } else { ExitCode::SUCCESS }
}

/// Replaces control characters with spaces, so that the message stays on one line. Paths, keys and
/// the errors of other programs may contain such characters.
#[must_use]
pub fn one_line(message: &str) -> String {
    format!("{:#}", Quoted(&message.replace(char::is_control, " ")))
}

/// Returns a name in quotes, for a message. Unlike `{:?}`, this keeps backslashes, quotes and combining
/// marks as the user typed them. It escapes only characters that could break or reorder the line.
#[must_use]
pub fn quoted(name: &str) -> String {
    Quoted(name).to_string()
}

/// Logs to stderr. `RUST_LOG` sets the log level, and `default_filter` applies without it. Does
/// not replace a log that the program has set up already.
///
/// Each event and each panic takes one line, in which control characters are escaped. A program keeps its own
/// panic hook, if it has set one.
pub fn log_to_stderr(default_filter: &str) {
    escape_panics();
    let is_colourless = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter(default_filter))
        .with_writer(|| Log)
        .with_ansi(io::stderr().is_terminal() && !is_colourless)
        .fmt_fields(EscapedFields)
        .try_init();
}

/// Does the same as [`log_to_stderr`], with one JSON object for each line.
pub fn log_as_json(default_filter: &str) {
    escape_panics();
    let log = tracing_subscriber::fmt().json().flatten_event(true);
    let installed = log.with_env_filter(filter(default_filter)).with_writer(|| Log).try_init();
    LOGS_JSON.fetch_or(installed.is_ok(), Ordering::Relaxed);
}

fn filter(default: &str) -> EnvFilter {
    EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default))
}

struct EscapedFields;

impl FormatFields<'_> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut line: Writer<'_>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        write!(line, "{:#}", Quoted(&text))
    }
}

/// Replaces Rust's default panic hook, which prints a message as it is. A message may quote what a client has sent.
pub(crate) fn escape_panics() {
    static DONE: Once = Once::new();
    DONE.call_once(|| {
        // Taking a hook installs the default one, so the second call returns that.
        let current = panic::take_hook();
        let is_default = std::ptr::eq(&raw const *current, &raw const *panic::take_hook());
        panic::set_hook(if is_default { Box::new(tell_panic) } else { current });
    });
}

fn tell_panic(panic: &PanicHookInfo<'_>) {
    let error = panic.payload().downcast_ref::<io::Error>().map(|error| with_causes(error));
    let message = panic.payload_as_str().or(error.as_deref()).unwrap_or("the panic has no message");
    let place = panic.location().map_or_default(ToString::to_string);
    let thread = std::thread::current();
    let thread = thread.name().unwrap_or("<unnamed>");
    let mut text = format!("thread '{thread}' panicked at {place}: {:#}", Quoted(message));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text = format!("{text}\nstack backtrace:\n{backtrace}");
    }
    tell(&as_json("ERROR", &text).unwrap_or(text));
    // The panic may end the process.
    stderr().finish();
}

/// Passes the lines of the log to the thread that writes stderr. `tracing` writes each line with
/// one call.
struct Log;

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        stderr().write(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream that reports each line that it gets, and then waits for the lock.
    struct Locked {
        begun: SyncSender<()>,
        written: Arc<Mutex<Vec<u8>>>,
    }

    impl Write for Locked {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // The test drops the receiver after the first line.
            let _ = self.begun.send(());
            self.written.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn blocked_stream_drops_lines_and_reports_them() {
        let written = Arc::new(Mutex::new(Vec::new()));
        let (begun, first_line) = sync_channel(0);
        let stream = Stream::start(Locked { begun, written: Arc::clone(&written) });
        let blocked = written.lock().unwrap();
        stream.write(b"line\n".to_vec());
        // The thread has taken the first line from the queue, which is empty now.
        first_line.recv().unwrap();
        drop(first_line);
        for _ in 0..LINES_MAX + 2 {
            stream.write(b"line\n".to_vec());
        }
        drop(blocked);
        while written.lock().unwrap().len() < (LINES_MAX + 1) * "line\n".len() {
            std::thread::yield_now();
        }
        stream.write(b"last\n".to_vec());
        let end = b"line\n(2 lines are missing here)\nlast\n";
        while !written.lock().unwrap().ends_with(b"last\n") {
            std::thread::yield_now();
        }
        assert!(written.lock().unwrap().ends_with(end));
    }

    /// Runs the test `name` in a child process, which calls `child` instead. Returns its stderr.
    fn stderr_of(name: &str, child: fn()) -> Option<String> {
        if std::env::var_os("RAFT_TEST_IS_CHILD").is_some() {
            assert!(panic::catch_unwind(child).is_err());
            return None;
        }
        let mut test = std::process::Command::new(std::env::current_exe().unwrap());
        // While the harness captures the output, it has a panic hook of its own.
        test.args([name, "--nocapture"]).env("RAFT_TEST_IS_CHILD", "1").env_remove("RUST_LOG");
        Some(String::from_utf8(test.output().unwrap().stderr).unwrap())
    }

    #[test]
    fn events_and_panics_are_escaped_once() {
        let child = || {
            log_to_stderr("info");
            tracing::warn!(raw = %"a\n\x1b", escaped = %r"b\n", "c\n");
            panic!("d\n\x1b");
        };
        let Some(log) = stderr_of("events_and_panics_are_escaped_once", child) else { return };
        let texts = [r"c\n raw=a\n\u{1b} escaped=b\n", "panicked at", r": d\n\u{1b}"];
        test_support::assert_contains(&log, &texts);
    }

    #[test]
    fn panic_hook_of_the_program_is_kept() {
        let child = || {
            panic::set_hook(Box::new(|_| io::stderr().write_all(b"own hook").unwrap()));
            log_as_json("info");
            panic!("planned");
        };
        let Some(log) = stderr_of("panic_hook_of_the_program_is_kept", child) else { return };
        assert_eq!(log, "own hook");
    }

    #[test]
    fn lines_are_written_if_no_thread_can_start() {
        let written = Arc::new(Mutex::new(Vec::new()));
        let locked = Locked { begun: sync_channel(0).0, written: Arc::clone(&written) };
        let stream =
            Stream::start_with(Box::new(locked), |_| Err(io::ErrorKind::WouldBlock.into()));
        stream.write(b"error\n".to_vec());
        stream.finish();
        assert_eq!(*written.lock().unwrap(), b"error\n");
    }
}
