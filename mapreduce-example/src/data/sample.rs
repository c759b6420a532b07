//! Takes a sample of the lines of a job's inputs, from which `sort` computes its partitions.

use bytes::Bytes;

use super::lines::LINE_BYTES_MAX;
use super::location::{DataError, Location, Stores};
use super::reader::Reader;
use super::text_options::TextOptions;
use super::whole::Whole;
use crate::task::Split;

/// The number of places at which the inputs are sampled, and the bytes that are read at each one.
const SAMPLES: u64 = 512;
const SAMPLE_BYTES: u64 = 4 << 10;

/// For long lines, more bytes are read at one place. Each further this many bytes replace one later place, which
/// bounds the size of the whole sample.
const LONG_SAMPLE_BYTES: u64 = 64 << 10;

/// A file that cannot be read from the middle is read to its end if it has this share of the input. Otherwise
/// its beginning has to do, because decompressing all inputs would delay the job.
const READ_THROUGH_PART: u64 = 16;

/// Reads whole lines at equal distances throughout the inputs, so that a sorted input is sampled evenly.
pub(crate) fn sample_lines(
    stores: &Stores,
    splits: &[Split],
    options: TextOptions,
) -> Result<Vec<Bytes>, DataError> {
    let total: u64 = splits.iter().map(|split| split.len).sum();
    let distance = total.div_ceil(SAMPLES).max(SAMPLE_BYTES);
    let mut sample = Sample { stores, options, lines: Vec::new() };
    // The offset of the next place in the current split.
    let mut at = 0;
    for split in splits {
        if split.has_whole_files() {
            let places = split.len.saturating_sub(at).div_ceil(distance);
            if split.files().count() == 1 && split.len > total / READ_THROUGH_PART {
                sample.read_through(split, SAMPLES / total.div_ceil(split.len.max(1)).max(1))?;
            } else {
                sample.read_beginnings(split, places)?;
            }
            at += places * distance;
        }
        while at < split.len {
            let bytes = sample.read_at(&stores.locate(&split.input)?, split, at)?;
            at += distance * bytes.div_ceil(LONG_SAMPLE_BYTES).max(1);
        }
        at -= split.len;
    }
    Ok(sample.lines)
}

struct Sample<'a> {
    stores: &'a Stores,
    options: TextOptions,
    lines: Vec<Bytes>,
}

impl Sample<'_> {
    /// Samples the lines that begin after offset `at` of a split. Returns the number of bytes read.
    fn read_at(&mut self, input: &Location, split: &Split, at: u64) -> Result<u64, DataError> {
        let begin = split.offset + at;
        let mut len = SAMPLE_BYTES;
        loop {
            let bytes = input.read_range(begin..begin + len.min(split.len - at))?;
            let mut ends = memchr::memchr_iter(b'\n', &bytes).map(|end| end + 1);
            let first = if begin == 0 { Some(0) } else { ends.next() };
            if let (Some(first), Some(last)) = (first, ends.next_back()) {
                self.add(&bytes.slice(first..last));
                return Ok(len);
            }
            if len >= (split.len - at).min(2 * LINE_BYTES_MAX as u64) {
                return Ok(len);
            }
            len *= 2;
        }
    }

    /// Samples the beginnings of the whole files of a split.
    fn read_beginnings(&mut self, split: &Split, places: u64) -> Result<(), DataError> {
        let files: Vec<&str> = split.files().collect();
        let sampled = places.min(files.len() as u64);
        let step = files.len().div_ceil(usize::try_from(sampled.max(1)).unwrap_or(1)).max(1);
        for file in files.into_iter().step_by(step).filter(|_| sampled > 0) {
            let mut text = self.open(file)?;
            for _ in 0..places / sampled {
                let Some((_, piece)) = text.next()? else { break };
                self.add(&piece);
            }
        }
        Ok(())
    }

    /// Samples a whole file at `places` to twice as many places.
    fn read_through(&mut self, split: &Split, places: u64) -> Result<(), DataError> {
        let Some(file) = split.files().next() else { return Ok(()) };
        let mut text = self.open(file)?;
        // The length of the text is unknown, so every second piece is dropped whenever there are too many.
        let mut kept: Vec<Bytes> = Vec::new();
        let mut kept_bytes = 0;
        let mut step = 1;
        let mut number = 0_u64;
        while let Some((_, piece)) = text.next()? {
            if number.is_multiple_of(step) {
                kept_bytes += piece.len() as u64;
                kept.push(piece);
            }
            number += 1;
            if kept.len() as u64 >= 2 * places || kept_bytes > places * LONG_SAMPLE_BYTES {
                kept = kept.into_iter().step_by(2).collect();
                kept_bytes = kept.iter().map(|piece| piece.len() as u64).sum();
                step = step.saturating_mul(2);
            }
        }
        kept.iter().for_each(|piece| self.add(piece));
        Ok(())
    }

    fn open(&self, file: &str) -> Result<Whole, DataError> {
        Whole::open(Reader::open(self.stores.locate(file)?)?, SAMPLE_BYTES, self.options)
    }

    /// Adds the lines that are not empty.
    fn add(&mut self, lines: &Bytes) {
        let found = lines.split(|byte| *byte == b'\n');
        let found = found.map(|line| line.strip_suffix(b"\r").unwrap_or(line));
        self.lines.extend(found.filter(|line| !line.is_empty()).map(|line| lines.slice_ref(line)));
    }
}
