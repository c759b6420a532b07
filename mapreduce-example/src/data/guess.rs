//! Guesses the encoding and the line ends of a text from its beginning, and detects files that are not text.
//!
//! A few bytes must not decide a guess: in Windows-1252, the signs "£€" are also the Polish letter "Ł" and a
//! euro sign. So a text is refused only on strong evidence. With weak evidence, the text gets the commonest
//! reading, and the guess has a *doubt* that the user is told.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::str::from_utf8;

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Encoding, UTF_16BE, UTF_16LE, WINDOWS_1252};

use super::text_options::LineEnds;

/// The number of non-ASCII bytes in different words that count as strong evidence of an encoding.
const EVIDENCE_BYTES_MIN: usize = 12;

/// In Windows-1252, "ß" before a sign such as a quotation mark is valid UTF-8 for one of these characters.
const SHARP_S_AND_SIGN: RangeInclusive<char> = '\u{7C0}'..='\u{7FF}';

/// A result, and what the user should be told if it is uncertain.
pub(super) struct Guess<T> {
    pub(super) value: T,
    pub(super) doubt: Option<String>,
}

impl<T> Guess<T> {
    pub(super) fn sure(value: T) -> Guess<T> {
        Guess { value, doubt: None }
    }
}

/// The signatures of unsupported file formats: the offset, the bytes at that offset, and the name
/// of the format.
const OTHERS: [(usize, &[u8], &str); 13] = [
    (0, b"\xFD7zXZ\0", "packed with xz"),
    (0, b"\x04\x22\x4D\x18", "packed with lz4"),
    (0, b"\x1F\x9D", "packed with compress"),
    (0, b"\x1F\x8B", "packed twice"),
    (0, b"7z\xBC\xAF", "a 7z archive"),
    (0, b"PK\x03\x04", "a ZIP archive or an Office document"),
    (257, b"ustar\0", "a tar archive"),
    (257, b"ustar  \0", "a tar archive"),
    (0, b"%PDF-", "a PDF document"),
    (0, b"{\\rtf", "an RTF document"),
    (0, b"\xD0\xCF\x11\xE0", "an Office document"),
    (0, b"\xFF\xFE\0\0", "text in UTF-32"),
    (0, b"\0\0\xFE\xFF", "text in UTF-32"),
];

/// Refuses a file that has the signature of another format.
pub(super) fn check_signature(head: &[u8]) -> Result<(), String> {
    let has = |at: usize, bytes| head.get(at..).is_some_and(|rest| rest.starts_with(bytes));
    let found = OTHERS.into_iter().find(|(at, bytes, _)| has(*at, bytes));
    found.map_or(Ok(()), |(_, _, name)| Err(no_text(name)))
}

fn no_text(what: &str) -> String {
    format!("it is no plain text: it seems to be {what}")
}

/// Guesses the encoding of a text. The value is `None` for UTF-8, and for a mix of UTF-8 and Windows-1252,
/// whose lines are converted one by one. `is_whole` says whether `head` is the whole text.
///
/// # Errors
/// The content is no text, or seems to have another encoding. The error says what to do.
pub(super) fn encoding(
    head: &[u8],
    is_whole: bool,
) -> Result<Guess<Option<&'static Encoding>>, String> {
    let found = utf16(head).map_err(no_text)?;
    if found.is_some() { Ok(Guess::sure(found)) } else { legacy(head, is_whole) }
}

/// Guesses the line ends of a text. `is_whole` says whether `head` is the whole text.
pub(super) fn line_ends(head: &[u8], is_whole: bool) -> Guess<LineEnds> {
    const MAJORITY: usize = 8;
    let feeds = memchr::memchr_iter(b'\n', head).count();
    let is_alone = |at: &usize| !matches!(head.get(at + 1), Some(b'\n' | b'\r'));
    let returns = memchr::memchr_iter(b'\r', head).filter(is_alone).count();
    let has_only_returns = feeds == 0 && returns > 0 && (is_whole || returns >= MAJORITY);
    if has_only_returns {
        return Guess::sure(LineEnds::Cr);
    }
    if returns < feeds.max(1) {
        return Guess::sure(LineEnds::Lf);
    }
    let (value, doubt) = match returns >= MAJORITY * feeds.max(1) {
        true => (
            LineEnds::Cr,
            "carriage returns are taken for line ends; if they are none, use --line-ends lf",
        ),
        false => (
            LineEnds::Lf,
            "only line feeds are taken for line ends; if carriage returns end lines too, use --line-ends cr",
        ),
    };
    Guess { value, doubt: Some(doubt.to_owned()) }
}

/// Detects UTF-16 from `head`, the first bytes of a text. Returns the UTF-16 variant (little-endian or
/// big-endian), or `None` if the text is not in UTF-16.
///
/// # Errors
/// The content is not text in a supported encoding. The error names the content's probable format.
fn utf16(head: &[u8]) -> Result<Option<&'static Encoding>, &'static str> {
    match head {
        [0xFF, 0xFE, ..] => return Ok(Some(UTF_16LE)),
        [0xFE, 0xFF, ..] => return Ok(Some(UTF_16BE)),
        _ => {}
    }
    if !head.contains(&0) {
        return Ok(None);
    }
    // Detect UTF-16 without a byte order mark by its zero bytes: each ASCII character, such as a space or a
    // line end, has a zero as its first or second byte. Text in UTF-8 may also contain a few zero bytes. So
    // if the content could be UTF-8, require a zero byte in most characters. If it cannot be UTF-8, a few
    // zero bytes are enough.
    let zeroes = |first: usize| head.iter().skip(first).step_by(2).filter(|byte| **byte == 0);
    let even = zeroes(0).count();
    let odd = zeroes(1).count();
    let is_control = |byte: &u8| matches!(byte, 1..=8 | 14..=25 | 28..=31);
    let may_be_utf8 = is_utf8(head) && !head.iter().any(is_control);
    let many = if may_be_utf8 { head.len() * 2 / 5 } else { head.len() / 32 };
    // Detect mixed encodings. They occur because Windows PowerShell appends UTF-16 to a file even if the
    // file's existing text has another encoding.
    let has_run =
        |is_pair: fn(&[u8]) -> bool| head.windows(16).any(|run| run.chunks(2).all(is_pair));
    if has_run(|pair| matches!(pair, [b' '..=b'~', 0]))
        && has_run(|pair| matches!(pair, [b' '..=b'~', b' '..=b'~']))
        && may_be_utf8
    {
        return Err("a mix of UTF-16 and another encoding");
    }
    // A few characters, such as U+4E00, have their zero byte on the other side.
    if even <= odd / 16 && odd > many {
        return Ok(Some(UTF_16LE));
    }
    if odd <= even / 16 && even > many {
        return Ok(Some(UTF_16BE));
    }
    let controls = head.iter().filter(|byte| is_control(byte)).count();
    let strays = if is_utf8(head) { controls } else { controls + even + odd };
    if strays <= head.len() / 64 { Ok(None) } else { Err("binary data") }
}

/// Guesses the encoding of a text that is not in UTF-16.
fn legacy(head: &[u8], is_whole: bool) -> Result<Guess<Option<&'static Encoding>>, String> {
    let refusal = |name: &str| {
        format!(
            "its text seems to be in {name}: use --encoding {name}, or name the right encoding there"
        )
    };
    match bytes_of_iso_2022_jp(head) {
        0 => {}
        1..EVIDENCE_BYTES_MIN => {
            let doubt = "it is read as UTF-8; if it is Japanese, use --encoding ISO-2022-JP";
            return Ok(Guess { value: None, doubt: Some(doubt.to_owned()) });
        }
        _ => return Err(refusal("ISO-2022-JP")),
    }
    // Guessing is slow, and all signs of another encoding below are bytes that are invalid in UTF-8.
    if from_utf8(head).is_ok() || (!is_whole && is_utf8(head)) {
        return Ok(Guess::sure(None));
    }
    let invalid: usize = head.utf8_chunks().map(|chunk| chunk.invalid().len()).sum();
    // A line that is cut off does not count as evidence of UTF-8.
    let cut_line_at = memchr::memrchr(b'\n', head).filter(|_| !is_whole);
    let lines = cut_line_at.map_or(head, |end| &head[..end]);
    let valid = lines.utf8_chunks().flat_map(|chunk| chunk.valid().chars());
    let valid: Vec<char> = valid.filter(|c| !c.is_ascii()).collect();
    let is_mostly_utf8 = invalid <= valid.len();
    let has_utf8 = is_mostly_utf8 || valid.iter().any(|c| !SHARP_S_AND_SIGN.contains(c));
    let value = (!has_utf8).then_some(WINDOWS_1252);
    let doubt =
        "its bytes that are not UTF-8 are read as Windows-1252; if that is wrong, use --encoding";
    // The rest of the text may be UTF-8, which a few bytes in its beginning must not garble.
    let doubtful = Guess { value: value.filter(|_| is_whole), doubt: Some(doubt.to_owned()) };
    if is_mostly_utf8 {
        return Ok(doubtful);
    }
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(head, is_whole);
    let encoding = detector.guess(None, Utf8Detection::Deny);
    let words = words(head);
    let differs = |word: &&&[u8]| {
        encoding.decode_without_bom_handling(word).0
            != WINDOWS_1252.decode_without_bom_handling(word).0
    };
    // One or two different letters fit many encodings, however many words have them. But inside a word, a
    // wrong reading would split or change the word.
    let is_varied = BTreeSet::from_iter(head.utf8_chunks().flat_map(|it| it.invalid())).len() > 2;
    let is_inside = words.iter().filter(differs).any(|word| has_non_ascii_inside(word));
    if (is_varied || is_inside) && evidence(words.iter().filter(differs)) >= EVIDENCE_BYTES_MIN {
        return Err(refusal(encoding.name()));
    }
    // `EncodingDetector` does not know the encodings of DOS and old Macs.
    let of_dos = evidence(words.iter().filter(|word| has_letter_of_dos(word)));
    let of_windows = evidence(words.iter().filter(|word| !has_letter_of_dos(word)));
    if of_dos >= EVIDENCE_BYTES_MIN && of_dos > of_windows {
        return Err(
            "its text seems to be in an encoding of DOS or of old Macs: convert a copy with \
                    iconv -f CP850 -t UTF-8, or use --encoding macintosh"
                .to_owned(),
        );
    }
    let is_sure = encoding == WINDOWS_1252 && value.is_some() && of_windows >= EVIDENCE_BYTES_MIN;
    Ok(if is_sure { Guess::sure(value) } else { doubtful })
}

/// Returns the different words that are not UTF-8. A word needs three different bytes, so that signs and units
/// such as "£", "€€€" and "°C" are no words.
fn words(text: &[u8]) -> BTreeSet<&[u8]> {
    let all = text.split(|byte| byte.is_ascii() && !byte.is_ascii_alphabetic());
    all.filter(|word| from_utf8(word).is_err() && BTreeSet::from_iter(*word).len() >= 3).collect()
}

/// Whether non-ASCII bytes stand between two ASCII letters of a word.
fn has_non_ascii_inside(word: &[u8]) -> bool {
    word.split(|byte| !byte.is_ascii()).filter(|letters| !letters.is_empty()).count() > 1
}

/// Counts the non-ASCII bytes of words.
fn evidence<'a>(words: impl Iterator<Item = &'a &'a [u8]>) -> usize {
    words.flat_map(|word| word.iter()).filter(|byte| !byte.is_ascii()).count()
}

/// Counts the bytes that follow an escape sequence with which ISO-2022-JP switches to Japanese characters.
fn bytes_of_iso_2022_jp(text: &[u8]) -> usize {
    let shifted = text.split(|byte| *byte == 0x1B).skip(1).filter_map(|part| match part {
        [b'$', b'@' | b'B', rest @ ..] => Some(rest),
        _ => None,
    });
    shifted.map(|part| part.iter().take_while(|byte| byte.is_ascii_graphic()).count()).sum()
}

/// Whether a byte between two letters is an accented letter in the encodings of DOS and old Macs, but rarely
/// a letter in Windows-1252.
fn has_letter_of_dos(word: &[u8]) -> bool {
    // These bytes are common between letters in Windows-1252: an ellipsis, apostrophes, dashes, and
    // the ligature in "manœuvre".
    const OF_WINDOWS: [u8; 6] = [0x85, 0x91, 0x92, 0x96, 0x97, 0x9C];
    word.windows(3).any(|around| {
        matches!(around, [before, byte @ (0x80..=0x9F | 0xA1..=0xA5), after]
            if before.is_ascii_alphabetic() && after.is_ascii_alphabetic() && !OF_WINDOWS.contains(byte))
    })
}

/// Whether the bytes are UTF-8, except for a last character that is cut off.
fn is_utf8(bytes: &[u8]) -> bool {
    from_utf8(bytes).map_or_else(|error| error.error_len().is_none(), |_| true)
}

#[cfg(test)]
mod tests {
    use encoding_rs::{SHIFT_JIS, WINDOWS_1250};

    use super::*;

    #[test]
    fn weak_evidence_gives_the_commonest_reading_and_a_doubt() {
        let prices = (0..2000).map(|number| format!("£{number}, €€€, ¥9, 21 °C, 14 µm, ±3\n"));
        let prices = prices.collect::<String>();
        for text in [
            &WINDOWS_1252.encode("Price: £12, €14, ¥900\n").0[..],
            &WINDOWS_1252.encode("½ cup, ¼ tsp, 350°F").0,
            &WINDOWS_1252.encode(&prices).0,
            &WINDOWS_1250.encode("Naša šola, moje življenje in češnje.\n").0,
            &SHIFT_JIS.encode("世界\n").0,
            b"El ni\xA4o comi\xA2 jam\xA2n ma\xA4ana\n",
            b"\x1B$B$3$s\x1B(B\n",
            b"a line\nand a last one with \xA3 but no line end",
        ] {
            let guess = encoding(text, true).unwrap_or_else(|error| panic!("{text:?}: {error}"));
            assert!(guess.value.is_none_or(|it| it == WINDOWS_1252), "{text:?}");
            assert!(guess.doubt.is_some_and(|doubt| doubt.contains("--encoding")), "{text:?}");
        }
    }

    #[test]
    fn one_letter_is_refused_only_inside_many_words() {
        let units = "mm cm dm km ft yd in mi nm um hm Nm Sm".split(' ');
        let volumes = String::from_iter(units.map(|unit| format!("5 {unit}³\n")));
        let names = "Michał Paweł Rafał Wisła mały biały miły stały głos płot słowo łapa złoto\n";
        assert!(encoding(&WINDOWS_1252.encode(&volumes).0, true).is_ok());
        assert!(encoding(&WINDOWS_1250.encode("Wisła\n").0, true).is_ok());
        assert!(encoding(&WINDOWS_1250.encode(names).0, true).is_err());
    }

    #[test]
    fn last_line_shows_utf8_without_a_line_end_too() {
        for last in ["Zürich", "東ß東 東東ß"] {
            for end in ["", "\n"] {
                let text = [b"caf\xE9\n", last.as_bytes(), end.as_bytes()].concat();
                assert_eq!(encoding(&text, true).unwrap().value, None, "{last}{end:?}");
            }
        }
    }

    #[test]
    fn plain_evidence_leaves_no_doubt() {
        let german = "Zürich, Größe, Köln, Märkte, Grüße, schön, früh, spät, Tür, Bär, böse\n";
        for text in [german.as_bytes(), &german.as_bytes()[..2], &WINDOWS_1252.encode(german).0] {
            assert_eq!(encoding(text, false).unwrap().doubt, None, "{text:?}");
        }
    }

    #[test]
    fn stray_byte_does_not_change_the_kind_of_a_file() {
        let lines = "an ordinary line\n".repeat(100);
        let mustard = format!("{}mustard\n", " ".repeat(256));
        for text in [&[lines.as_bytes(), b"caf\xE9 \0\n"].concat(), mustard.as_bytes()] {
            assert_eq!((check_signature(text), utf16(text)), (Ok(()), Ok(None)));
        }
        assert_eq!(encoding(b"\xA35, and UTF-8 may follow\n", false).unwrap().value, None);
        let wide: Vec<u8> = (lines + "一").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(utf16(&wide), Ok(Some(UTF_16LE)));
    }

    #[test]
    fn line_ends_follow_the_majority() {
        let guess = |text: &str, is_whole| {
            let Guess { value, doubt } = line_ends(text.as_bytes(), is_whole);
            (value, doubt.is_some())
        };
        assert_eq!(guess("a\rb\r", true), (LineEnds::Cr, false));
        assert_eq!(guess(&("a\r".repeat(20) + "\"b\nc\"\r"), true), (LineEnds::Cr, true));
        assert_eq!(guess("a long line with one \r in it", false), (LineEnds::Lf, true));
        assert_eq!(guess("a\rb\rc\n", true), (LineEnds::Lf, true));
        assert_eq!(guess("a\r\nb\r\r\nc\rd\n", true), (LineEnds::Lf, false));
    }
}
