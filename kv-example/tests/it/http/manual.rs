//! Runs the examples of `docs/http.md` one after the other on a new node, and compares their
//! output.

use std::io::BufRead;
use std::process::{Command, Stdio};

use test_support::eventually;
use test_support::http::{Response, ask, open_stream};

use super::lone_node;

const MANUAL: &str = include_str!("../../../docs/http.md");

/// A command, and its documented output.
struct Example {
    line: String,
    printed: Vec<String>,
}

/// Returns the examples in the `console` blocks. A line that begins with `$` is a command, and the
/// lines after it are its output.
fn examples() -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let mut is_console = false;
    for line in MANUAL.lines() {
        match line.strip_prefix("$ ") {
            _ if line.starts_with("```") => is_console = line == "```console",
            Some(line) if is_console => {
                examples.push(Example { line: line.to_owned(), printed: Vec::new() });
            }
            _ if is_console => examples.last_mut().unwrap().printed.push(line.to_owned()),
            _ => {}
        }
    }
    examples
}

/// Runs all examples, and compares their output with the documented one. `run` gets the address of
/// a node and a command, and returns the output of the command.
fn check(run: impl Fn(&str, &str) -> String) {
    // The number of checks in the log depends on the time.
    let (cluster, node) = &lone_node(&["--divergence-check-entries", "0"]);
    // A new cluster writes two entries of its own. Wait for them before the examples run, because
    // the revisions in the documented output count all entries.
    eventually("the entries of a new cluster are applied", || {
        (cluster.status()[0]["applied"].as_u64()? >= 2).then_some(())
    });
    let examples = examples();
    assert!(examples.len() > 20, "the manual has {} examples", examples.len());
    for Example { line, printed } in examples {
        let text = run(node, &line);
        let lines = text.lines().map(str::trim_end).filter(|line| !line.starts_with("date: "));
        let shown: Vec<_> = lines.collect();
        let alike = shown.len() == printed.len()
            && shown.iter().zip(&printed).all(|(shown, printed)| is_like(shown, printed));
        assert!(alike, "$ {line}\nshows\n{}\ninstead of\n{}", shown.join("\n"), printed.join("\n"));
    }
}

/// Returns whether a line matches its documented form, in which `...` stands for any text.
fn is_like(shown: &str, printed: &str) -> bool {
    let mut parts = printed.split("...");
    let Some(mut rest) = parts.next().and_then(|first| shown.strip_prefix(first)) else {
        return false;
    };
    let mut last = None;
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
        last = Some(part);
    }
    rest.is_empty() || last == Some("")
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn http_examples_match_manual_with_curl() {
    if Command::new("curl").arg("--version").stdout(Stdio::null()).status().is_err() {
        return test_support::skip("curl is not on the PATH");
    }
    check(|address, line| {
        // A slow machine needs more than a second. After five, the node would add a comment to the events.
        let line = line.replace("--max-time 1 ", "--max-time 4 ");
        let mut shell = Command::new("sh");
        shell.args(["-c", &line]).env("KV", format!("http://{address}"));
        let output = shell.output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    });
}

#[test]
fn http_examples_match_manual_with_test_client() {
    check(|address, line| {
        let line = line.replace("$KV", "");
        let mut words = words(&line).into_iter();
        assert_eq!(words.next().as_deref(), Some("curl"), "{line}");
        let mut method = None;
        let mut path = String::new();
        let mut headers = Vec::new();
        let mut body = String::new();
        let mut with_head = false;
        let mut ends = false;
        while let Some(word) = words.next() {
            match word.as_str() {
                "-s" => {}
                "-si" => with_head = true,
                "-sN" => {}
                "-X" => method = words.next(),
                "-H" => headers.push(words.next().unwrap()),
                "-d" => body = words.next().unwrap(),
                "--max-time" => ends = words.next().is_some(),
                _ => path = word,
            }
        }
        let method = method.unwrap_or(if body.is_empty() { "GET".into() } else { "POST".into() });
        let headers: Vec<_> = headers.iter().map(|line| line.split_once(": ").unwrap()).collect();
        if ends {
            return stream(address, &path);
        }
        let response = ask(address, &method, &path, &headers, body.as_bytes());
        let Response { head, .. } = &response;
        match with_head {
            // The documented output comes from curl. Remove the header `connection: close`, which
            // only this test client requests.
            true => format!("{}{}", head.replace("connection: close\r\n", ""), response.text()),
            false => response.text().to_owned(),
        }
    });
}

/// Returns the text of a stream without the size lines of the chunked encoding. The text ends before the
/// first comment, which the node sends when it has no more events.
fn stream(address: &str, path: &str) -> String {
    let stream = open_stream(address, path);
    let lines = stream.split(b'\n').map(|line| String::from_utf8(line.unwrap()).unwrap());
    let lines = lines.filter(|line| !line.ends_with('\r'));
    lines.take_while(|line| !line.starts_with(':')).map(|line| line + "\n").collect()
}

/// Splits a command into words like a shell, as far as the examples need it.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    for c in line.chars() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, ' ') => words.extend(word.take()),
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}
