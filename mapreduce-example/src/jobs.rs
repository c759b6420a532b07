//! The jobs that come with the crate.
//!
//! | file | result |
//! |---|---|
//! | `jobs/word_count.rs` | the number of occurrences of each word |
//! | `jobs/inverted_index.rs` | the inputs that contain each word |
//! | `jobs/grep.rs` | the lines that match a regular expression |
//! | `jobs/top_n.rs` | the most frequent words |
//! | `jobs/sort.rs` | all lines in order |
//!
//! `jobs/words.rs` splits text into words.

mod grep;
mod inverted_index;
mod sort;
mod top_n;
mod word_count;
mod words;

pub use words::words;

use crate::job::Kind;

pub(crate) fn kinds() -> [Kind; 5] {
    [word_count::kind(), inverted_index::kind(), grep::kind(), top_n::kind(), sort::kind()]
}
