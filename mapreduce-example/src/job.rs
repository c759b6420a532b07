//! The [`Job`] trait, which the author of a job implements.
//!
//! | file | contents |
//! |---|---|
//! | `job/emitter.rs` | collects the pairs that `map` emits, in a bounded amount of memory |
//! | `job/registry.rs` | the jobs by name, and the checks before a job is submitted |

mod emitter;
mod registry;

use std::any::Any;
use std::cmp::Ordering;
use std::hash::Hash;
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use emitter::Emitter;
pub(crate) use emitter::Pair;
pub use registry::{
    Argument, Arguments, JobError, Kind, PrepareError, REDUCERS_MAX, Registry, Sample,
};

use crate::data::{format_key, stable_hash};

/// Merges the second value into the first one.
pub type Combine<V> = fn(&mut V, V);

/// A MapReduce job: the functions `map` and `reduce`, and optional functions with defaults.
///
/// Each worker has its own instance of the implementing type, which the [`Registry`] builds from the
/// arguments of the job. All methods must be deterministic: the same input gives the same result on every
/// machine.
pub trait Job: Sized + Send + Sync + 'static {
    /// The type of the keys. Values are grouped by key, and results are ordered by key. A key is
    /// serialized between map and reduce. The deserialized key must equal the original.
    type Key: Serialize + DeserializeOwned + Ord + Hash + Clone + Send + 'static;
    /// The type of the values that `map` emits.
    type Value: Serialize + DeserializeOwned + Send + 'static;
    /// The type of the result for one key.
    type Output;

    /// Emits the keys and values of a piece of the input.
    ///
    /// A large file arrives in several calls, also on different workers. So a job that needs a word once for
    /// each file must emit [`Piece::name`], and remove the duplicates in [`reduce`](Job::reduce).
    ///
    /// # Errors
    /// Returns a message that says why the piece cannot be mapped. The task then fails, as it does
    /// when this function panics. A job fails when one of its tasks has failed too often.
    fn map(&self, piece: Piece<'_>, emit: &mut Emitter<'_, Self>) -> Result<(), String>;

    /// Returns the function that merges two values of the same key, or `None` if values cannot be
    /// merged before all of them are known. The function must be associative and commutative. With
    /// a combiner, a map task keeps only one value for each key in memory.
    ///
    /// A merged value does not grow beyond about 64 KiB, measured by
    /// [`heap_bytes`](Job::heap_bytes) and by its size on disk. At this limit a new value begins
    /// for the same key, and `reduce` receives both.
    fn combiner(&self) -> Option<Combine<Self::Value>> {
        None
    }

    /// Returns the heap memory that a value uses, in bytes. A map task needs this number to bound
    /// its memory. The default, 0, suits values that use no heap memory.
    fn heap_bytes(&self, value: &Self::Value) -> usize {
        let _ = value;
        0
    }

    /// Reduces all values of a key to one result.
    ///
    /// The iterator reads the values as they are needed, since they may not fit into memory. Their
    /// order is not specified.
    ///
    /// # Errors
    /// The same as for [`map`](Job::map).
    fn reduce(
        &self,
        key: &Self::Key,
        values: &mut dyn Iterator<Item = Self::Value>,
    ) -> Result<Self::Output, String>;

    /// Returns the partition of a key, from 0 to `reducers - 1`.
    fn partition(&self, key: &Self::Key, reducers: u32) -> u32 {
        stable_hash(key) % reducers
    }

    /// Writes one line of the results, with its line end.
    ///
    /// # Errors
    /// Returns the errors of `out`. A job reports its own errors with `io::Error::other`.
    fn line(&self, key: &Self::Key, output: &Self::Output, out: &mut dyn Write) -> io::Result<()>;

    /// Compares two lines of the results, each without its line end. The job must write each partition's
    /// lines in the order that this function defines, because merging all partitions into one file relies on
    /// that order. The default is the order of the bytes.
    fn compare_lines(&self, one: &[u8], other: &[u8]) -> Ordering {
        one.cmp(other)
    }

    /// Writes all results of a partition. They arrive in the order of their keys. The default
    /// implementation calls [`line`](Job::line) for each result, and adds the key of the result to
    /// the text of an error.
    ///
    /// If a map output cannot be read, or if [`reduce`](Job::reduce) fails, `results` ends early.
    /// The caller then reports this error and discards the written data.
    ///
    /// # Errors
    /// The same as for [`line`](Job::line).
    fn write(
        &self,
        results: &mut dyn Iterator<Item = (Self::Key, Self::Output)>,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        for (key, output) in results {
            let written = catch_panic(|| self.line(&key, &output, out));
            written.unwrap_or_else(|panic| Err(io::Error::other(panic))).map_err(|error| {
                io::Error::new(error.kind(), format!("key {}: {error}", format_key(&key)))
            })?;
        }
        Ok(())
    }
}

/// A piece of an input: one or more whole lines. The results of a job must not depend on where an
/// input is divided into pieces.
#[derive(Copy, Clone, Debug)]
pub struct Piece<'a> {
    /// The name of the input: the path of a local file, or a URL.
    pub name: &'a str,
    /// The position of the piece in the input, in bytes. If the input is compressed or has another
    /// encoding, this is the position in the decompressed text after its conversion to UTF-8.
    pub offset: u64,
    /// The lines in UTF-8, each with its line end. The last line of an input may lack one.
    pub contents: &'a [u8],
}

impl<'a> Piece<'a> {
    /// Returns the lines without their line ends, each with its offset in the input. A line ends
    /// with a line feed, or with a carriage return and a line feed.
    pub fn lines(self) -> impl Iterator<Item = (u64, &'a [u8])> {
        let mut offset = self.offset;
        self.contents.split_inclusive(|byte| *byte == b'\n').map(move |line| {
            let begin = offset;
            offset += line.len() as u64;
            let line = line.trim_suffix(b"\n");
            (begin, line.trim_suffix(b"\r"))
        })
    }
}

/// Runs job code and returns its result, or a message if it panicked. After a panic the caller must
/// discard all state that `call` may have modified.
pub(crate) fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call))
        .map_err(|panic| format!("it panicked: {}", message(&*panic)))
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("without a message")
}
