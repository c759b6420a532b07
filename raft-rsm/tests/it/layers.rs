//! The modules of `src` depend in one direction. This test reads their sources, without comments
//! and test code, and follows each path that starts with `crate::` or `super::`. It also checks that
//! no code of hosts lies in a lower layer, so that a reader of one group does not meet it.

use std::collections::BTreeMap;
use std::path::Path;

/// The top modules, from the lowest layer to the highest. A module may use all lower layers. Only
/// the modules of the lowest layer may use other modules of their own layer.
const LAYERS: [&str; 9] = [
    "access addresses consistency database deduplication error grace identity maps membership options \
     panics program quoted runtime state_machine status sync trouble versions witness",
    "user_types",
    "subscription",
    "codec",
    "storage transport",
    "client replica rows",
    "node_session start",
    "host",
    "fuzz guide testing",
];

/// The public modules that only re-export names. Code must not import through them, because such a path
/// would hide the layer that a name comes from.
const MODULES_OF_REEXPORTS: [&str; 3] = ["machine", "node", "request"];

/// The words by which a name belongs to hosts. `Host` matches `Host`, `HostLink` and `OnHost`, but not `Hosting`,
/// which is the driver's one interface to a host.
const WORDS_OF_HOSTS: [&str; 6] = ["Host", "Hosts", "Beat", "Contacts", "Sleeper", "SharedLog"];

/// The names in which `Host` means the host part of a network address.
const NAMES_OF_ADDRESSES: [&str; 1] = ["HostName"];

/// The modules that define `Packet::Host` and `HostMessage`. Each transport carries these, so all layers may name them.
const MODULES_OF_PACKETS: [&str; 2] = ["codec/packet", "codec/host_message"];

/// A word, a `::` or another single character, with the number of its line.
type Token<'s> = (&'s str, usize);

/// A name that a source file uses, with the number of its line.
#[derive(Debug, PartialEq)]
struct Use {
    name: String,
    line: usize,
}

/// The imports and the submodules of one source file.
#[derive(Default)]
struct Source {
    uses: Vec<Use>,
    /// The submodules that have their own files, as paths from this file's module.
    modules: Vec<String>,
    /// The names that belong to hosts.
    names_of_hosts: Vec<Use>,
}

#[test]
fn modules_use_only_lower_layers() {
    let root = read("lib");
    let tops = parse(&root, 0).modules;
    let mut origins = reexports(&root);
    origins.extend(tops.iter().map(|top| (top.as_str(), top.as_str())));
    let mut problems = Vec::new();
    for top in &tops {
        let own = layer(top).unwrap_or_else(|| panic!("add the module `{top}` to `LAYERS`"));
        for (module, source) in sources(top) {
            for Use { name, line } in source.uses {
                let origin = origins.get(name.as_str()).copied().unwrap_or(&name);
                let is_too_high = layer(origin).is_some_and(|used| used > 0 && used >= own);
                let hides_origin = name == "*" || MODULES_OF_REEXPORTS.contains(&name.as_str());
                if hides_origin || (is_too_high && origin != top) {
                    problems.push(format!("src/{module}.rs:{line}: `{top}` uses `{origin}`"));
                }
            }
        }
    }
    assert!(problems.is_empty(), "these lines break the order:\n{}", problems.join("\n"));
}

#[test]
fn layers_below_hosts_have_no_types_of_hosts() {
    let lower_layers = &LAYERS[..layer("host").unwrap()];
    let mut problems = Vec::new();
    for (module, source) in lower_layers.iter().flat_map(|it| it.split(' ')).flat_map(sources) {
        if MODULES_OF_PACKETS.contains(&module.as_str()) {
            continue;
        }
        for Use { name, line } in source.names_of_hosts {
            problems.push(format!("src/{module}.rs:{line}: `{name}`"));
        }
    }
    assert!(problems.is_empty(), "move this code to `src/host`:\n{}", problems.join("\n"));
    assert!(sources("host").iter().any(|(_, source)| !source.names_of_hosts.is_empty()));
}

#[test]
fn parser_traces_names_through_modules_of_reexports() {
    let root = "pub use start::One;
        pub mod node { pub use crate::error::{Two, Three}; pub use crate::replica::raft::Four; }
        pub use node::*;";
    let origins = reexports(root);
    let found = ["One", "Two", "Three", "Four"].map(|name| origins[name]);
    assert_eq!(found, ["start", "error", "error", "replica"]);
}

#[test]
fn parser_finds_names_of_hosts_by_whole_words() {
    let text = "struct OnHost(HostLink, Hosting, HostName, Heartbeat, Sleeper); // Host";
    let names: Vec<_> = parse(text, 1).names_of_hosts.into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["OnHost", "HostLink", "Sleeper"]);
}

#[test]
fn parser_finds_uses_of_the_root_outside_tests() {
    let text = r##"use crate::{one::{Inner, Other}, Two};
        use super::{super::three, Sibling}; // crate::comment
        const TEXT: (&str, char, &'static str) = ("\"crate::text", '"', r#""crate::raw"#);
        pub(in super::super) mod inline { use super::super::Sibling; mod child; }
        #[cfg(test)] mod tests;
        #[test] fn test() { if true {} crate::test(); }
        fn last() { super::super::four(); }"##;
    let source = parse(text, 2);
    let uses: Vec<_> = source.uses.iter().map(|it| (it.name.as_str(), it.line)).collect();
    assert_eq!(uses, [("one", 1), ("Two", 1), ("three", 2), ("four", 7)]);
    assert_eq!(source.modules, ["inline/child"]);
}

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.split(' ').any(|name| name == module))
}

/// Parses the module `top` and all its submodules. Returns each with its path.
fn sources(top: &str) -> Vec<(String, Source)> {
    let mut sources = Vec::new();
    let mut modules = vec![top.to_owned()];
    while let Some(module) = modules.pop() {
        let source = parse(&read(&module), module.split('/').count());
        modules.extend(source.modules.iter().map(|child| format!("{module}/{child}")));
        sources.push((module, source));
    }
    sources
}

fn belongs_to_hosts(name: &str) -> bool {
    let ends_word = |rest: &str| !rest.starts_with(|next: char| next.is_lowercase());
    let has_word = |word: &&str| name.split(word).skip(1).any(ends_word);
    WORDS_OF_HOSTS.iter().any(has_word) && !NAMES_OF_ADDRESSES.contains(&name)
}

fn read(module: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/{module}.rs"));
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Maps each name in a `use` of `lib.rs` to the top module that the name comes from. Each `use` must name
/// only one top module.
fn reexports(root: &str) -> BTreeMap<&str, &str> {
    let words: Vec<&str> = tokens(root).into_iter().map(|(word, _)| word).collect();
    let mut origins = BTreeMap::new();
    for statement in words.split(|word| *word == ";") {
        let mut path = statement.iter().skip_while(|word| **word != "use").skip(1);
        if let Some(origin) = path.find(|word| !["self", "crate", "::"].contains(word)) {
            assert_ne!(*origin, "{", "write a separate `use` for each module in `lib.rs`");
            origins.extend(path.map(|name| (*name, *origin)));
        }
    }
    origins
}

/// Parses the file of a module that lies `depth` levels below the crate root.
fn parse(text: &str, depth: usize) -> Source {
    let tokens = tokens(text);
    let mut source = Source::default();
    // The inline modules around the current token, each with the tokens that remain after it.
    let mut inline: Vec<(&str, usize)> = Vec::new();
    let mut rest = &tokens[..];
    while !rest.is_empty() {
        inline.retain(|(_, after)| *after < rest.len());
        rest = match rest {
            [("#", _), ("[", _), ("test", _), ..]
            | [("#", _), ("[", _), ("cfg", _), ("(", _), ("test", _), ..] => after_item(rest),
            [("mod", _), (name, _), (";", _), rest @ ..] => {
                let path: Vec<_> = inline.iter().map(|(outer, _)| *outer).chain([*name]).collect();
                source.modules.push(path.join("/"));
                rest
            }
            [("mod", _), (name, _), ("{", _), body @ ..] => {
                inline.push((name, after_item(rest).len()));
                body
            }
            [("crate" | "super", _), ("::", _), ..] => {
                follow(rest, depth + inline.len(), &mut source.uses)
            }
            [("Packet" | "HostMessage", _), ("::", _), _, rest @ ..] => rest,
            [(name, line), rest @ ..] => {
                if belongs_to_hosts(name) {
                    source.names_of_hosts.push(Use { name: (*name).to_owned(), line: *line });
                }
                rest
            }
            [] => rest,
        };
    }
    source
}

/// Follows a path or a group of paths that starts `depth` levels below the crate root. Returns the
/// tokens after it.
fn follow<'t>(path: &'t [Token<'t>], depth: usize, uses: &mut Vec<Use>) -> &'t [Token<'t>] {
    match path {
        [("crate", _), ("::", _), rest @ ..] => follow(rest, 0, uses),
        [("super", _), ("::", _), rest @ ..] => follow(rest, depth.saturating_sub(1), uses),
        [("{" | ",", _), ("}", _), rest @ ..] | [("}", _), rest @ ..] => rest,
        [("{" | ",", _), rest @ ..] => {
            let rest = follow(rest, depth, uses);
            let end = rest.iter().position(|(word, _)| [",", "}"].contains(word));
            follow(&rest[end.unwrap_or(rest.len())..], depth, uses)
        }
        [(name, line), rest @ ..] => {
            if depth == 0 {
                uses.push(Use { name: (*name).to_owned(), line: *line });
            }
            match rest {
                // The rest of the path lies within `name`.
                [("::", _), rest @ ..] => follow(rest, usize::MAX, uses),
                _ => rest,
            }
        }
        [] => path,
    }
}

/// Returns the tokens after the item at the start of `tokens`.
fn after_item<'t>(tokens: &'t [Token<'t>]) -> &'t [Token<'t>] {
    let mut open = 0;
    for (at, (word, _)) in tokens.iter().enumerate() {
        match *word {
            "{" | "(" | "[" => open += 1,
            "}" | ")" | "]" if open == 0 => return &tokens[at..],
            "}" | ")" | "]" => open -= 1,
            _ => {}
        }
        if open == 0 && ["}", ";"].contains(word) {
            return &tokens[at + 1..];
        }
    }
    &[]
}

/// Splits Rust code into tokens. Leaves out comments, strings and character literals.
fn tokens(mut text: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut line = 1;
    while let Some(first) = text.chars().next() {
        let through = |from: usize, end: &str| {
            text[from..].find(end).map_or(text.len(), |at| from + at + end.len())
        };
        let word = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
        let (len, is_token) = match text.as_bytes() {
            [b'/', b'/', ..] => (through(2, "\n"), false),
            [b'/', b'*', ..] => (through(2, "*/"), false),
            [b'r', b'#', b'"', ..] => (through(3, "\"#"), false),
            [b'r', b'"', ..] => (through(2, "\""), false),
            [b'"', ..] => (string_len(text), false),
            [b'\'', b'\\', ..] => (through(3, "'"), false),
            [b'\'', _, b'\'', ..] => (3, false),
            [b':', b':', ..] => (2, true),
            _ => (word.max(first.len_utf8()), !first.is_whitespace()),
        };
        let (piece, rest) = text.split_at(len);
        tokens.extend(is_token.then_some((piece, line)));
        line += piece.matches('\n').count();
        text = rest;
    }
    tokens
}

/// Returns the length of the string literal at the start of `text`, with its quotes.
fn string_len(text: &str) -> usize {
    let mut at = 1;
    while text.as_bytes()[at] != b'"' {
        at += if text.as_bytes()[at] == b'\\' { 2 } else { 1 };
    }
    at + 1
}
