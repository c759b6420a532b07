//! Sorts all lines.

use std::io::{self, Write};
use std::iter::zip;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use data_encoding::HEXLOWER_PERMISSIVE as HEX;

use crate::job::{Argument, Arguments, Emitter, Job, Kind, Piece, Sample};

/// Sorts all lines by their bytes, and keeps duplicates. Each partition is a range of lines, so the
/// result files are in order when they are concatenated.
#[derive(Clone, Debug)]
pub(crate) struct Sort {
    /// The lower bounds of all partitions except the first one, in ascending order.
    boundaries: Arc<[Bytes]>,
}

/// The maximum length of all boundaries together, in bytes. They are part of the job's specification, whose size
/// is limited.
const BOUNDARIES_BYTES_MAX: usize = 1 << 20;
const BOUNDARIES: &str = "boundaries";

impl Sort {
    /// Creates the job with the boundaries between partitions.
    pub(crate) fn new(mut boundaries: Vec<Bytes>) -> Sort {
        boundaries.sort();
        Sort { boundaries: boundaries.into() }
    }
}

pub(super) fn kind() -> Kind {
    let boundaries = Argument {
        name: BOUNDARIES,
        about: "the first lines of the partitions, in hexadecimal digits, separated by commas [default: from a sample]",
        required: false,
    };
    let parser = Parser::default();
    Kind::new("sort", "all lines in the order of their bytes", move |arguments| {
        parser.parse(arguments.get(BOUNDARIES).map_or("", String::as_str))
    })
    .with_argument(boundaries)
    .with_preparation(|sample, arguments| Ok(prepare(sample, arguments)))
}

/// Parses boundaries, and caches the latest result. Each task builds the job anew, and a job with R reduce
/// tasks has about R boundaries. So without the cache, the reduce tasks together would parse R × R
/// boundaries.
#[derive(Default)]
struct Parser {
    latest: Mutex<Option<(String, Sort)>>,
}

impl Parser {
    fn parse(&self, text: &str) -> Result<Sort, String> {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, sort)) = latest.as_ref().filter(|(parsed, _)| parsed == text) {
            return Ok(sort.clone());
        }
        let from_hex = |digits: &str| HEX.decode(digits.as_bytes()).ok().map(Bytes::from);
        let boundaries: Option<Vec<Bytes>> =
            text.split(',').filter(|digits| !digits.is_empty()).map(from_hex).collect();
        let sort =
            Sort::new(boundaries.ok_or("boundaries are hexadecimal digits, two for each byte")?);
        *latest = Some((text.to_owned(), sort.clone()));
        Ok(sort)
    }
}

/// Computes the boundaries that divide the sample into partitions of equal size.
fn prepare(sample: &Sample, arguments: &Arguments) -> Arguments {
    if arguments.contains_key(BOUNDARIES) {
        return Arguments::new();
    }
    let mut lines = sample.lines.clone();
    lines.sort();
    let reducers = sample.reducers as usize;
    let mut boundaries: Vec<String> = (1..reducers)
        .filter_map(|at| boundary(&lines, at * lines.len() / reducers))
        .map(|prefix| HEX.encode(&prefix[..prefix.len().min(BOUNDARIES_BYTES_MAX / reducers)]))
        .collect();
    // Equal boundaries would leave the partition between them empty.
    boundaries.dedup();
    Arguments::from([(BOUNDARIES.to_owned(), boundaries.join(","))])
}

/// Returns the shortest prefix of line `at` that is greater than all smaller lines. `lines` must be sorted.
fn boundary(lines: &[Bytes], at: usize) -> Option<&[u8]> {
    let line = lines.get(at)?;
    let before = lines[..lines.partition_point(|other| other < line)].last();
    let shared = before.map_or(0, |before| zip(before, line).take_while(|(a, b)| a == b).count());
    line.get(..=shared)
}

impl Job for Sort {
    type Key = Bytes;
    /// The number of occurrences of the line.
    type Value = u64;
    type Output = u64;

    fn map(&self, piece: Piece<'_>, emit: &mut Emitter<'_, Self>) -> Result<(), String> {
        for (_, line) in piece.lines() {
            emit.emit_owned(Bytes::copy_from_slice(line), 1);
        }
        Ok(())
    }

    fn reduce(&self, _line: &Bytes, counts: &mut dyn Iterator<Item = u64>) -> Result<u64, String> {
        Ok(counts.sum())
    }

    fn partition(&self, line: &Bytes, reducers: u32) -> u32 {
        let before = self.boundaries.partition_point(|boundary| boundary <= line);
        u32::try_from(before).unwrap_or(u32::MAX).min(reducers.saturating_sub(1))
    }

    fn line(&self, line: &Bytes, count: &u64, out: &mut dyn Write) -> io::Result<()> {
        for _ in 0..*count {
            out.write_all(line)?;
            out.write_all(b"\n")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_are_parsed_again_only_if_they_differ() {
        let parser = Parser::default();
        let [first, same, other] = ["61,62", "61,62", "63"].map(|text| parser.parse(text).unwrap());
        assert!(Arc::ptr_eq(&first.boundaries, &same.boundaries));
        assert_eq!(*other.boundaries, [Bytes::from("c")]);
    }
}
