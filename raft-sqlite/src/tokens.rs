//! Splits SQL that SQLite has accepted into tokens, so that a search for a keyword ignores comments and
//! string literals.

/// A part of a statement.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Token<'s> {
    /// A keyword, a name without quotes, or a number.
    Word(&'s str),
    /// The content of a quoted name. A doubled quote within it begins another token.
    Quoted(&'s str),
    /// The same for a string literal. In some places, SQLite takes it for a name.
    Text(&'s str),
    Mark(char),
}

impl<'s> Token<'s> {
    pub(crate) fn word(self) -> Option<&'s str> {
        if let Token::Word(word) = self { Some(word) } else { None }
    }

    pub(crate) fn is_keyword(self, keyword: &str) -> bool {
        matches!(self, Token::Word(word) if word.eq_ignore_ascii_case(keyword))
    }

    pub(crate) fn is_among(self, keywords: &[&str]) -> bool {
        keywords.iter().any(|keyword| self.is_keyword(keyword))
    }

    pub(crate) fn name(self) -> Option<&'s str> {
        match self {
            Token::Word(name) | Token::Quoted(name) | Token::Text(name) => Some(name),
            Token::Mark(_) => None,
        }
    }

    /// Returns whether this token is `name`, with or without quotes.
    pub(crate) fn is_named(self, name: &str) -> bool {
        self.name().is_some_and(|own| own.eq_ignore_ascii_case(name))
    }
}

pub(crate) fn tokens(sql: &str) -> impl Iterator<Item = Token<'_>> {
    tokens_with_ends(sql).map(|(token, _)| token)
}

/// Returns each token with the offset of the byte after it.
pub(crate) fn tokens_with_ends(sql: &str) -> impl Iterator<Item = (Token<'_>, usize)> {
    with_semicolons(sql).filter(|(token, _)| *token != Token::Mark(';'))
}

/// Splits a script into its statements, each with its semicolon.
pub(crate) fn statements(mut script: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        script = skip_blanks(script);
        let mut words = with_semicolons(script)
            .map(|(it, _)| it)
            .filter(|it| !it.is_among(&["TEMP", "TEMPORARY"]));
        let is_trigger = ["CREATE", "TRIGGER"]
            .iter()
            .all(|word| words.next().is_some_and(|it| it.is_keyword(word)));
        // The body of a trigger has semicolons too, and ends with `; END`.
        let mut previous = [Token::Mark(' '); 2];
        let end = with_semicolons(script).find(|(token, _)| {
            let [second_last, last] = previous;
            previous = [last, *token];
            let ends_body = second_last == Token::Mark(';') && last.is_keyword("END");
            *token == Token::Mark(';') && (ends_body || !is_trigger)
        });
        let statement;
        (statement, script) = script.split_at(end.map_or(script.len(), |(_, end)| end));
        (!statement.is_empty()).then_some(statement)
    })
}

fn with_semicolons(mut sql: &str) -> impl Iterator<Item = (Token<'_>, usize)> {
    let length = sql.len();
    std::iter::from_fn(move || {
        sql = skip_blanks(sql);
        let first = sql.chars().next()?;
        let after = &sql[first.len_utf8()..];
        let (token, rest) = match first {
            '\'' | '"' | '`' | '[' => {
                let (content, rest) = after.split_once(if first == '[' { ']' } else { first })?;
                (if first == '\'' { Token::Text(content) } else { Token::Quoted(content) }, rest)
            }
            _ if is_in_word(first) => {
                let (word, rest) =
                    sql.split_at(sql.find(|it| !is_in_word(it)).unwrap_or(sql.len()));
                (Token::Word(word), rest)
            }
            _ => (Token::Mark(first), after),
        };
        sql = rest;
        Some((token, length - rest.len()))
    })
}

fn is_in_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || ['_', '$'].contains(&character) || !character.is_ascii()
}

/// Skips white space and comments.
fn skip_blanks(mut sql: &str) -> &str {
    loop {
        sql = sql.trim_start_matches(|it: char| it.is_ascii_whitespace() || it == '\u{feff}');
        let end = match sql.get(..2) {
            Some("--") => "\n",
            Some("/*") => "*/",
            _ => return sql,
        };
        sql = sql[2..].split_once(end).map_or("", |(_, rest)| rest);
    }
}

/// Returns the tokens inside a pair of parentheses. `tokens` must begin right after the opening one.
pub(crate) fn enclosed<'t, 's>(tokens: &'t [Token<'s>]) -> &'t [Token<'s>] {
    let mut depth = 1;
    let is_end = |token: &Token<'_>| {
        if *token == Token::Mark('(') {
            depth += 1;
        } else if *token == Token::Mark(')') {
            depth -= 1;
        }
        depth == 0
    };
    &tokens[..tokens.iter().position(is_end).unwrap_or(tokens.len())]
}

/// Returns each token that comes before an opening parenthesis, with the tokens between the parentheses. For
/// `f(a, b)`, these are the function and its arguments.
pub(crate) fn calls<'t, 's>(
    tokens: &'t [Token<'s>],
) -> impl Iterator<Item = (Token<'s>, &'t [Token<'s>])> {
    let opened = tokens.windows(2).enumerate().filter(|(_, pair)| pair[1] == Token::Mark('('));
    opened.map(|(at, pair)| (pair[0], enclosed(&tokens[at + 2..])))
}

#[cfg(test)]
mod tests {
    use super::Token::{Mark, Quoted, Text, Word};
    use super::*;

    #[test]
    fn script_is_split_outside_of_texts_and_triggers() {
        let trigger = "CREATE TEMP TRIGGER g DELETE ON t BEGIN SELECT CASE WHEN a THEN b END; END;";
        let script = format!("\u{feff}SELECT ';'; -- ;\r\n;{trigger} SELECT 'open;");
        assert_eq!(
            Vec::from_iter(statements(&script)),
            ["SELECT ';';", ";", trigger, "SELECT 'open;"]
        );
    }

    #[test]
    fn comments_and_texts_hide_their_words() {
        let all = Vec::from_iter(tokens("; /* a */ f(-- b\n 'c d', g([e]))/*/ h"));
        let inner = [Text("c d"), Mark(','), Word("g"), Mark('('), Quoted("e"), Mark(')')];
        assert_eq!(all.len(), 9);
        assert_eq!(
            Vec::from_iter(calls(&all)),
            [(Word("f"), &inner[..]), (Word("g"), &[Quoted("e")])]
        );
    }
}
