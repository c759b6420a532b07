//! Records every call and answer of a run as JSON lines. `docs/history.md` describes the format.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use raft_service::Failure;
use serde::{Deserialize, Serialize};

/// The writer of a history file. A call's line is written before the client sends the request. The answer's
/// line is written after the client has received the answer. So a successful operation took effect between
/// these two lines.
#[derive(Debug)]
pub(crate) struct History {
    path: PathBuf,
    begin: Instant,
    file: Mutex<State>,
}

#[derive(Debug)]
struct State {
    writer: BufWriter<File>,
    failed: Option<io::Error>,
}

/// One line of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line<'l> {
    /// The time since the start of the run, in microseconds. It never decreases from line to line.
    pub time_us: u64,
    /// The index of the client, starting at 0.
    pub client: u32,
    /// The index of the operation among those of this client, starting at 0.
    pub op: u64,
    /// The call or the answer.
    #[serde(flatten, borrow)]
    pub event: Event<'l>,
}

/// The start or the end of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub enum Event<'l> {
    /// The client sends a request.
    #[serde(borrow)]
    Call(Call<'l>),
    /// The client has learned the outcome.
    Answer(Outcome),
}

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "lowercase")]
pub enum Call<'l> {
    /// A linearizable read.
    Get {
        /// The key.
        key: &'l str,
    },
    /// A conditional write. It takes effect only if the key has the given version, or does not
    /// exist if the version is 0.
    Put {
        /// The key.
        key: &'l str,
        /// The expected version.
        version: u64,
        /// The unique name at the start of the new value, without the padding after it.
        value: &'l str,
    },
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "lowercase")]
pub enum Outcome {
    /// The operation succeeded. A read returns the current version and value, or version 0 and no
    /// value if the key does not exist. A write returns the new version.
    Ok {
        /// The key's version.
        version: u64,
        /// The unique name at the start of the value that a read returned.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        value: Option<String>,
    },
    /// The write had no effect and never will: the key has another version, or does not exist.
    Conflict {
        /// The current version of the key, or 0 if it does not exist.
        version: u64,
    },
    /// The operation had no effect and never will.
    No {
        /// The error message.
        reason: String,
    },
    /// The outcome is unknown: the write took effect, will take effect later, or never will.
    Maybe {
        /// The error message.
        reason: String,
    },
}

impl Outcome {
    /// Returns the name of the outcome as it is written to the file.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Outcome::Ok { .. } => "ok",
            Outcome::Conflict { .. } => "conflict",
            Outcome::No { .. } => "no",
            Outcome::Maybe { .. } => "maybe",
        }
    }
}

impl History {
    /// Creates the file, or replaces it if it exists.
    ///
    /// # Errors
    /// Returns an error if the file cannot be created.
    pub(crate) fn create(path: &Path) -> Result<History, Failure> {
        let file = File::create(path).map_err(|error| cannot_write(path, &error))?;
        let state = State { writer: BufWriter::new(file), failed: None };
        Ok(History { path: path.to_owned(), begin: Instant::now(), file: Mutex::new(state) })
    }

    /// Records a call. The caller must do this before the client sends any part of the request.
    pub(super) fn call(&self, name: (u32, u64), call: &Call<'_>) -> Result<(), WriteFailed> {
        self.write(name, Event::Call(call.clone()))
    }

    pub(super) fn answer(&self, name: (u32, u64), outcome: &Outcome) -> Result<(), WriteFailed> {
        self.write(name, Event::Answer(outcome.clone()))
    }

    fn write(&self, (client, op): (u32, u64), event: Event<'_>) -> Result<(), WriteFailed> {
        let mut state = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let State { writer, failed } = &mut *state;
        if failed.is_some() {
            return Err(WriteFailed);
        }
        // The time is read under the lock, so that it never decreases from line to line.
        let time_us = super::micros(self.begin.elapsed());
        let line = Line { time_us, client, op, event };
        let written = serde_json::to_writer(&mut *writer, &line).map_err(io::Error::from);
        written.and_then(|()| writer.write_all(b"\n")).map_err(|error| {
            *failed = Some(error);
            WriteFailed
        })
    }

    /// Flushes the file. Returns the first error of this or any earlier write.
    pub(super) fn finish(&self) -> Result<(), Failure> {
        let mut state = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let finished = match state.failed.take() {
            Some(error) => Err(error),
            None => state.writer.flush(),
        };
        finished.map_err(|error| cannot_write(&self.path, &error))
    }
}

/// Writing to the history failed. [`History::finish`] returns the cause.
#[derive(Debug)]
pub(super) struct WriteFailed;

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    Failure::environment(format!("cannot write the history {}: {error}", path.display()))
}

/// Returns a value of `bytes` bytes that starts with a name that is unique in the run. If the name
/// does not fit, the value is just the name.
pub(super) fn value((client, op): (u32, u64), bytes: usize) -> Vec<u8> {
    let mut value = format!("{client}-{op}").into_bytes();
    if value.len() < bytes {
        value.push(b' ');
    }
    value.resize(value.len().max(bytes), b'.');
    value
}

/// Returns the name at the start of a value.
pub(super) fn name_of(value: &[u8]) -> String {
    let name = value.split(|byte| *byte == b' ').next().unwrap_or_default();
    let name: Cow<'_, str> = String::from_utf8_lossy(name);
    name.into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_has_requested_length_and_name() {
        for (bytes, len) in [(0, 4), (4, 4), (5, 5), (6, 6), (100, 100)] {
            let value = value((1, 23), bytes);
            assert_eq!((value.len(), name_of(&value).as_str()), (len, "1-23"), "{value:?}");
        }
        assert_eq!(name_of(b"\xff x"), "\u{fffd}");
    }

    #[test]
    fn history_lines_match_documentation() {
        let document = include_str!("../../docs/history.md");
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        let history = History::create(&path).unwrap();
        let put = Call::Put { key: "bench/1/7", version: 4, value: "3-17" };
        history.call((3, 17), &put).unwrap();
        history.answer((3, 17), &Outcome::Ok { version: 5, value: None }).unwrap();
        history.call((0, 2), &Call::Get { key: "bench/1/7" }).unwrap();
        history
            .answer((0, 2), &Outcome::Ok { version: 5, value: Some("3-17".to_owned()) })
            .unwrap();
        history.answer((1, 0), &Outcome::Ok { version: 0, value: None }).unwrap();
        history.answer((1, 1), &Outcome::Conflict { version: 5 }).unwrap();
        history.answer((1, 2), &Outcome::No { reason: "why".to_owned() }).unwrap();
        history.answer((1, 3), &Outcome::Maybe { reason: "why".to_owned() }).unwrap();
        history.finish().unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        let mut time = 0;
        for line in text.lines() {
            let parsed: Line<'_> = serde_json::from_str(line).unwrap();
            assert!(parsed.time_us >= time);
            time = parsed.time_us;
            let rest = line.split_once(',').unwrap().1;
            assert!(document.contains(rest), "{rest}");
        }
        assert_eq!(text.lines().count(), 8);
    }

    #[test]
    fn history_finish_returns_write_error() {
        let Ok(full) = History::create(Path::new("/dev/full")) else {
            return test_support::skip("/dev/full cannot be opened");
        };
        for op in 0..10_000 {
            let _ = full.call((0, op), &Call::Get { key: "k" });
        }
        let failure = full.finish().unwrap_err().to_string();
        assert!(failure.contains("/dev/full"), "{failure}");
    }
}
