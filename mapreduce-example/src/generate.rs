//! Generates text from a seed, fast enough for several gigabytes.
//!
//! The words are invented, but their frequencies are those of real text (Zipf's law): a few words
//! make up half of the text, and most words are rare. The same arguments give the same bytes on all
//! machines.

#![allow(
    clippy::cast_possible_truncation,
    reason = "bits of a draw, and numbers below the number of words"
)]

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

/// The number of distinct words.
const WORDS: usize = 100_000;
/// A number that is added to the rank of each word. It lowers the frequency of the most frequent
/// words a little, as in real texts (Zipf–Mandelbrot law).
const RANK_SHIFT: f64 = 2.7;
/// Each line has a target length, and ends after the word that reaches this length. This constant is the
/// upper limit of the target, in bytes.
const LINE_BYTES_MAX: u64 = 120;
/// The size of a slot, which holds the letters of one word, in bytes. The longest word has 25
/// letters: five syllables of five letters.
const SLOT_BYTES: usize = 31;
/// The size of the line buffer. It has room for the target length, the slot of the last word,
/// punctuation and the line feed.
const LINE_BYTES: usize = LINE_BYTES_MAX as usize + 2 * SLOT_BYTES;
const BUFFER_BYTES: usize = 1 << 20;

/// Writes `files` files of exactly `bytes_each` bytes into the folder `dir`, and creates the
/// folder. The files are named `text-00000.txt` and so on. Returns their paths. The files are
/// neither synced nor written atomically.
///
/// # Errors
/// Returns an error if the folder or a file cannot be written.
pub fn generate(dir: &Path, files: u32, bytes_each: u64, seed: u64) -> io::Result<Vec<PathBuf>> {
    fs::create_dir_all(dir)?;
    let vocabulary = Vocabulary::new(seed);
    let mut paths = Vec::new();
    for number in 0..files {
        let path = dir.join(format!("text-{number:05}.txt"));
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, File::create(&path)?);
        // Each file has its own random sequence, so its contents do not depend on the other files.
        let mut random = Random(seed ^ (u64::from(number) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15));
        vocabulary.write(&mut random, bytes_each, &mut out)?;
        out.flush()?;
        paths.push(path);
    }
    Ok(paths)
}

/// A word in a slot of fixed size.
#[derive(Copy, Clone)]
struct Word {
    letters: [u8; SLOT_BYTES],
    len: u8,
}

impl Word {
    fn new(word: &str) -> Word {
        let mut letters = [0; SLOT_BYTES];
        let len = word.len().min(SLOT_BYTES);
        letters[..len].copy_from_slice(&word.as_bytes()[..len]);
        Word { letters, len: len as u8 }
    }
}

/// The words and their frequencies.
struct Vocabulary {
    words: Vec<Word>,
    /// The table of the alias method, which draws a word with a single lookup. It has one entry for
    /// each word. A draw chooses an entry uniformly at random. The first number of the entry is the
    /// probability of returning the entry's own word, as a fraction of 2³². The second number is
    /// the index of the word to return otherwise.
    draws: Vec<(u32, u32)>,
}

impl Vocabulary {
    fn new(seed: u64) -> Vocabulary {
        let mut random = Random(seed);
        let mut seen = HashSet::new();
        let mut words = Vec::with_capacity(WORDS);
        while words.len() < WORDS {
            // The first words are the most frequent ones, so they get fewer syllables.
            let syllables =
                1 + words.len().checked_ilog10().unwrap_or(0) as usize / 2 + random.below(2);
            let word: String = (0..syllables).map(|_| syllable(&mut random)).collect();
            // If the word exists already, append a syllable.
            let word = if seen.contains(&word) { word + &syllable(&mut random) } else { word };
            let slot = Word::new(&word);
            if seen.insert(word) {
                words.push(slot);
            }
        }
        Vocabulary { words, draws: draws() }
    }

    /// Writes text of exactly `bytes` bytes, which ends with a line feed.
    fn write(&self, random: &mut Random, bytes: u64, out: &mut impl Write) -> io::Result<()> {
        let mut left = bytes;
        let mut line = [0; LINE_BYTES];
        while left > 0 {
            // Some lines are empty.
            let target = (random.next() % LINE_BYTES_MAX) as usize;
            let mut len = 0;
            while len < target {
                let draw = random.next();
                let word = self.draw(draw);
                // Copy the whole slot, and not only the letters: a copy of constant length is
                // several times as fast.
                line[len..len + SLOT_BYTES].copy_from_slice(&word.letters);
                len += usize::from(word.len);
                // Choose the punctuation from the highest bits of the random number. The choice of
                // the word does not use these bits.
                let mark = match draw >> 57 {
                    0..8 => b',',
                    8..14 => b'.',
                    14 => b';',
                    15.. => b' ',
                };
                line[len..len + 2].copy_from_slice(&[mark, b' ']);
                len += if mark == b' ' { 1 } else { 2 };
            }
            let len = (len as u64).min(left - 1) as usize;
            line[len] = b'\n';
            out.write_all(&line[..=len])?;
            left -= len as u64 + 1;
        }
        Ok(())
    }

    fn draw(&self, draw: u64) -> &Word {
        let number = (((draw & 0xFFF_FFFF) * WORDS as u64) >> 28) as usize;
        let threshold = (draw >> 25) as u32 & !0x7;
        let (own, other) = self.draws[number];
        if threshold < own { &self.words[number] } else { &self.words[other as usize] }
    }
}

/// Builds the table of the alias method with Vose's algorithm. Each entry is chosen with the same
/// probability, which is more than a rare word should get. So a rare word's entry passes the excess on to a
/// frequent word.
fn draws() -> Vec<(u32, u32)> {
    let weights: Vec<f64> = (0..WORDS).map(|rank| 1.0 / (rank as f64 + RANK_SHIFT)).collect();
    let mean = weights.iter().sum::<f64>() / WORDS as f64;
    let mut shares: Vec<f64> = weights.iter().map(|weight| weight / mean).collect();
    let (mut rare, mut frequent): (Vec<usize>, Vec<usize>) =
        (0..WORDS).partition(|rank| shares[*rank] < 1.0);
    let mut draws = vec![(u32::MAX, 0); WORDS];
    while let (Some(one), Some(other)) = (rare.pop(), frequent.pop()) {
        draws[one] = ((shares[one] * f64::from(u32::MAX)) as u32, other as u32);
        shares[other] -= 1.0 - shares[one];
        if shares[other] < 1.0 { rare.push(other) } else { frequent.push(other) }
    }
    draws
}

fn syllable(random: &mut Random) -> String {
    const ONSETS: [&str; 20] = [
        "b", "br", "c", "d", "f", "g", "gr", "h", "k", "l", "m", "n", "p", "r", "s", "st", "t",
        "th", "v", "w",
    ];
    const NUCLEI: [&str; 8] = ["a", "e", "i", "o", "u", "ea", "ou", "y"];
    const CODAS: [&str; 8] = ["", "", "", "n", "r", "s", "l", "t"];
    let mut syllable = ONSETS[random.below(ONSETS.len())].to_owned();
    syllable += NUCLEI[random.below(NUCLEI.len())];
    syllable + CODAS[random.below(CODAS.len())]
}

/// The random generator SplitMix64. It is small, fast, and good enough for text.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (((self.next() >> 32) * bound as u64) >> 32) as usize
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::jobs::words;

    #[test]
    fn text_is_deterministic_and_has_exact_size() {
        let dir = tempfile::tempdir().unwrap();
        let text = |folder: &str, seed| {
            let paths = generate(&dir.path().join(folder), 3, 10_001, seed).unwrap();
            paths.iter().map(|path| fs::read(path).unwrap()).collect::<Vec<_>>()
        };
        let one = text("one", 1);
        assert_eq!(one, text("again", 1));
        assert_ne!(one, text("other", 2));
        assert_ne!(one[0], one[1]);
        assert!(one.iter().all(|text| text.len() == 10_001 && text.ends_with(b"\n")));
    }

    #[test]
    fn few_words_are_frequent_and_most_are_rare() {
        let dir = tempfile::tempdir().unwrap();
        let paths = generate(dir.path(), 1, 2_000_000, 1).unwrap();
        let mut counts = HashMap::new();
        words(&fs::read(&paths[0]).unwrap(), |word| {
            *counts.entry(word.to_owned()).or_insert(0_u64) += 1;
        });
        let mut counts: Vec<u64> = counts.into_values().collect();
        counts.sort_by_key(|count| std::cmp::Reverse(*count));
        let all: u64 = counts.iter().sum();
        assert!(counts.len() > 20_000, "{} words", counts.len());
        let hundred: u64 = counts[..100].iter().sum();
        assert!(hundred * 4 > all && hundred * 2 < all, "the first hundred are {hundred} of {all}");
    }
}
