//! Splits text into words.

use unicode_normalization::{IsNormalized, UnicodeNormalization, is_nfc_quick};
use unicode_segmentation::UnicodeSegmentation;

/// Calls `found` with each word of a text.
///
/// Words are those of [Unicode](https://www.unicode.org/reports/tr29/#Word_Boundaries): `don't`, `3.14` and
/// `हिन्दी` are one word each. Chinese and Thai text has no spaces between words, so each character counts as
/// a word. Unicode can encode an accented letter as one character or as two. Such letters are normalized to
/// the one-character form (NFC), so that both encodings give the same word.
///
/// Bytes that are not valid UTF-8 are treated as word separators.
pub fn words(text: &[u8], mut found: impl FnMut(&str)) {
    match std::str::from_utf8(text) {
        Ok(text) => words_of(text, &mut found),
        Err(_) => text.utf8_chunks().for_each(|chunk| words_of(chunk.valid(), &mut found)),
    }
}

fn words_of(text: &str, found: &mut impl FnMut(&str)) {
    // Split at spaces first, which is safe because no word contains a space. Most parts then consist of ASCII
    // letters only, and skip the slower Unicode rules.
    for part in text.split_ascii_whitespace() {
        if part.bytes().all(|byte| byte.is_ascii_alphabetic()) {
            found(part);
            continue;
        }
        for word in part.unicode_words() {
            // Trim the word, because `unicode_words` can include a space in two cases. An accent that follows
            // a space forms a word with that space. And a narrow no-break space is joined to the word before
            // it.
            let word = word.trim();
            if word.is_ascii() || is_nfc_quick(word.chars()) == IsNormalized::Yes {
                found(word);
            } else {
                found(&word.nfc().collect::<String>());
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn all(text: &str) -> Vec<String> {
        let mut all = Vec::new();
        words(text.as_bytes(), |word| all.push(word.to_owned()));
        all
    }

    #[test]
    fn words_are_those_of_unicode() {
        let text = "Don't panic, 42 l’été\r\nGröße–Δx… 3.14 東京";
        let words = ["Don't", "panic", "42", "l’été", "Größe", "Δx", "3.14", "東", "京"];
        assert_eq!(all(text), words);
        assert_eq!(all("हिन्दी नमस्ते, می\u{200c}خواهم"), ["हिन्दी", "नमस्ते", "می\u{200c}خواهم"]);
        assert_eq!(all("Bonjour\u{202f}!"), ["Bonjour"]);
        assert!(all(" \n–").is_empty());
    }

    #[test]
    fn accents_without_letters_are_words_without_spaces() {
        assert_eq!(all("a \u{5b0}b\u{3000}\u{5b0}"), ["a", "\u{5b0}", "b", "\u{5b0}"]);
    }

    test_support::properties! {
        fn words_are_the_same_without_splitting_at_spaces(text: String) -> bool {
            let words = text.unicode_words();
            let expected = words.map(|word| word.trim().nfc().collect::<String>());
            all(&text).into_iter().eq(expected)
        }
    }

    #[test]
    fn words_with_separate_accents_are_composed() {
        assert_eq!(all("Zu\u{308}rich cafe\u{301}"), ["Zürich", "café"]);
    }

    #[test]
    fn invalid_utf8_separates_words() {
        let mut all = Vec::new();
        words(b"a\xFFb \xE6\x9D\nc", |word| all.push(word.to_owned()));
        assert_eq!(all, ["a", "b", "c"]);
    }
}
