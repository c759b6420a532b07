//! A job that a test can observe and delay. Each call of `map`, `reduce` and `compare_lines`
//! creates a marker file, and then waits while another file exists. STAGE is the folder in the
//! argument `stage`:
//!
//! ```text
//! STAGE/calls/map-3.4711.0      process 4711 has started to map input 3
//! STAGE/calls/map-3.4711.1      process 4711 has started to map input 3 again
//! STAGE/calls/reduce-5.4711.0   process 4711 has started to reduce key 5
//! STAGE/calls/merge-0.4711.0    process 4711 has started to compare two lines of the results
//! STAGE/held/map-3              while this file exists, calls that map input 3 wait
//! STAGE/held/reduce-5           while this file exists, calls that reduce key 5 wait
//! STAGE/held/merge-0            while this file exists, calls that compare lines wait
//! ```
//!
//! If two calls have started and both still wait, they run at the same time. A test can check this
//! without any assumption about timing.
//!
//! With the argument `crashes=SEED`, each call of `map` or `reduce` ends its process with a
//! probability of 1/3, and pauses with the same probability. The outcome depends only on the seed,
//! on the task, and on how many calls for this task have started so far.

use std::cmp::Ordering;
use std::fs::{self, File};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process;
use std::thread;
use std::time::{Duration, Instant};

use mapreduce_example::job::{Argument, Combine, Emitter, Job, Kind, Piece};
use mapreduce_example::jobs::words;

/// Counts the words of each length, modulo 10. With ten reducers, each key has its own partition.
/// The inputs must be named `0.txt`, `1.txt` and so on, because the names of the marker files
/// contain these numbers.
struct Staged {
    stage: PathBuf,
    crashes: Option<String>,
}

const KEYS: usize = 10;

/// The maximum time that a call waits for the test to release it. After this time, the call fails.
const TIME_LIMIT: Duration = Duration::from_mins(2);
const LOOK_EACH: Duration = Duration::from_millis(10);
/// The maximum duration of a pause that the argument `crashes` causes.
const HANG_MILLISECONDS_MAX: u64 = 3_000;

pub(super) fn kind() -> Kind {
    let about = "how often words of each length occur, modulo 10";
    let stage = Argument { name: "stage", about: "the folder of marks", required: true };
    let crashes = Argument { name: "crashes", about: "calls crash and hang", required: false };
    Kind::new("staged", about, |arguments| {
        let stage = arguments.get("stage").map_or_default(PathBuf::from);
        Ok(Staged { stage, crashes: arguments.get("crashes").cloned() })
    })
    .with_argument(stage)
    .with_argument(crashes)
}

impl Job for Staged {
    type Key = u32;
    type Value = u64;
    type Output = u64;

    fn map(&self, piece: Piece<'_>, emit: &mut Emitter<'_, Self>) -> Result<(), String> {
        if piece.offset == 0 {
            let input = Path::new(piece.name).file_stem().unwrap_or_default();
            self.risk(&format!("map-{}", input.display()))?;
        }
        words(piece.contents, |word| {
            let key = u32::try_from(word.chars().count() % KEYS).unwrap_or_default();
            emit.emit_owned(key, 1);
        });
        Ok(())
    }

    fn combiner(&self) -> Option<Combine<u64>> {
        Some(|held, value| *held += value)
    }

    fn reduce(&self, key: &u32, counts: &mut dyn Iterator<Item = u64>) -> Result<u64, String> {
        self.risk(&format!("reduce-{key}"))?;
        Ok(counts.sum())
    }

    fn partition(&self, key: &u32, reducers: u32) -> u32 {
        key % reducers
    }

    fn line(&self, key: &u32, count: &u64, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{key} {count}")
    }

    fn compare_lines(&self, one: &[u8], other: &[u8]) -> Ordering {
        // Ignore an error, because this function cannot return it.
        let _ = self.call("merge-0");
        one.cmp(other)
    }
}

impl Staged {
    /// Creates a marker file for the call, and waits while the test holds the call. `what` names
    /// the call, such as `map-3`.
    fn call(&self, what: &str) -> Result<(), String> {
        self.mark(what).map_err(|error| format!("{}: {error}", self.stage.display()))?;
        let held = self.stage.join("held").join(what);
        let begun = Instant::now();
        while fs::exists(&held).unwrap_or(true) {
            if begun.elapsed() > TIME_LIMIT {
                return Err(format!("{what} is held for ever"));
            }
            thread::sleep(LOOK_EACH);
        }
        Ok(())
    }

    /// Does the same as `call`, and then may crash or pause, as the argument `crashes` demands.
    fn risk(&self, what: &str) -> Result<(), String> {
        self.call(what)?;
        self.crash_or_hang(what).map_err(|error| format!("{}: {error}", self.stage.display()))
    }

    fn crash_or_hang(&self, what: &str) -> io::Result<()> {
        let Some(seed) = &self.crashes else { return Ok(()) };
        let begins = format!("{what}.");
        let mut calls = 0;
        for entry in fs::read_dir(self.stage.join("calls"))? {
            calls += u32::from(entry?.file_name().to_string_lossy().starts_with(&begins));
        }
        // This hasher has no random seed, so the outcome is the same in each process and each test
        // run.
        let chance = BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, what, calls));
        match chance % 3 {
            0 => process::exit(1),
            1 => thread::sleep(Duration::from_millis(chance / 3 % HANG_MILLISECONDS_MAX)),
            _ => {}
        }
        Ok(())
    }

    fn mark(&self, what: &str) -> io::Result<()> {
        let mut number = 0;
        loop {
            let name = format!("{what}.{}.{number}", process::id());
            match File::create_new(self.stage.join("calls").join(name)) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                other => return other.map(drop),
            }
        }
    }
}
