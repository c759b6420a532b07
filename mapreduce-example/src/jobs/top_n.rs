//! Finds the most frequent words.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, Write};

use super::word_count::WordCount;
use super::words;
use crate::job::{Argument, Combine, Emitter, Job, Kind, Piece};

/// Finds the `n` most frequent words. Each result is a line `word count`, with the highest count
/// first. Words with equal counts are in alphabetical order.
///
/// The job supports only one reduce task, since a reduce task sees only its own partition. Several reduce
/// tasks would produce one list per partition, instead of one list for the whole input.
#[derive(Copy, Clone, Debug)]
pub(crate) struct TopN {
    n: usize,
}

/// The maximum of `n`. The reduce task keeps `n` words in memory.
const N_MAX: usize = 1_000_000;

impl TopN {
    /// Creates the job. Returns `None` if `n` is 0 or more than a million.
    pub(crate) fn new(n: usize) -> Option<TopN> {
        (1..=N_MAX).contains(&n).then_some(TopN { n })
    }
}

pub(super) fn kind() -> Kind {
    let about = "the words that occur most often: lines `word count`, the most frequent first";
    let n = Argument { name: "n", about: "the number of words", required: true };
    Kind::new("top-n", about, |arguments| {
        let text = arguments.get("n").map_or("", String::as_str);
        let n = text.parse().ok().and_then(TopN::new);
        n.ok_or_else(|| {
            format!("n is a number from 1 to {N_MAX}, not {}", crate::stdio::quoted(text))
        })
    })
    .with_argument(n)
    .with_reducers_max(1)
}

impl Job for TopN {
    type Key = String;
    type Value = u64;
    type Output = u64;

    fn map(&self, piece: Piece<'_>, emit: &mut Emitter<'_, Self>) -> Result<(), String> {
        words(piece.contents, |word| emit.emit(word, 1));
        Ok(())
    }

    fn combiner(&self) -> Option<Combine<u64>> {
        WordCount.combiner()
    }

    fn reduce(&self, word: &String, counts: &mut dyn Iterator<Item = u64>) -> Result<u64, String> {
        WordCount.reduce(word, counts)
    }

    fn line(&self, word: &String, count: &u64, out: &mut dyn Write) -> io::Result<()> {
        WordCount.line(word, count, out)
    }

    fn write(
        &self,
        results: &mut dyn Iterator<Item = (String, u64)>,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        // The least frequent word is at the top of the heap, so it is removed first.
        let mut top = BinaryHeap::new();
        for (word, count) in results {
            top.push((Reverse(count), word));
            if top.len() > self.n {
                top.pop();
            }
        }
        for (Reverse(count), word) in top.into_sorted_vec() {
            self.line(&word, &count, out)?;
        }
        Ok(())
    }
}
