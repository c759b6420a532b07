//! The examples must use only the public interface, as the program of a user does. Otherwise a gap in that
//! interface would go unnoticed. This test takes the `#[doc(hidden)]` names from the sources of the
//! libraries, and looks for them in the sources of the examples.
//!
//! The test knows no types. So it overlooks a call such as `value.name()` if a visible method, or a method of
//! the example, has the same name as the hidden one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const LIBRARIES: [&str; 2] = ["raft-rsm", "raft-service"];
const EXAMPLES: [&str; 3] = ["kv-example", "lock-example", "mapreduce-example"];

#[test]
fn examples_name_no_hidden_item() {
    let hidden = Hidden::of_libraries();
    assert!(!hidden.items.is_empty(), "the search has found no hidden item");
    let mut problems = Vec::new();
    for example in EXAMPLES {
        let files = sources(&root().join(example));
        assert!(!files.is_empty(), "{example} has no sources");
        let own: BTreeSet<_> = files.values().flat_map(|text| methods(text)).collect();
        for (file, text) in &files {
            let names = hidden.named_in(text, &own);
            problems.extend(names.iter().map(|name| format!("{}: {name}", file.display())));
        }
    }
    assert!(problems.is_empty(), "the examples use hidden items:\n{}", problems.join("\n"));
}

/// A made-up source of `raft-service`, with a hidden item of each kind.
const SERVICE: &str = "\
#[doc(hidden)]
pub mod parts;
#[doc(hidden)]
pub mod head;
#[doc(hidden)]
pub fn seconds(text: &str) {}
#[doc(hidden)]
pub use self::routes::Extras;
#[doc(hidden)]
pub enum Consistency {}
impl HttpError {
    #[doc(hidden)]
    pub fn no_memory() -> HttpError {}
    #[doc(hidden)]
    pub fn bad(code: &str) -> HttpError {}
}
impl ClientArgs {
    #[doc(hidden)]
    pub fn connect_capped<M>(&self) {}
}
";

/// Like [`SERVICE`], for `raft-rsm`.
const RSM: &str = "\
#[doc(hidden)]
pub struct Quoted;
#[doc(hidden)]
pub enum Trouble {}
pub struct Status {
    #[doc(hidden)]
    pub named_voters: Vec<NodeId>,
}
";

#[test]
fn search_finds_each_way_to_name_a_hidden_item() {
    let mut hidden = Hidden::default();
    hidden.add_file("raft_service", SERVICE, &mut BTreeSet::new());
    hidden.add_file("raft_rsm", RSM, &mut BTreeSet::new());
    let finds = |code| !hidden.named_in(code, &BTreeSet::new()).is_empty();
    for code in [
        "use raft_service::parts::Process;",
        "use raft_service::{Node, http::{Json, head::only}};",
        "use raft_service::units as parsers; parsers::seconds(text)",
        "use raft_service::http::{self}; http::Extras::default()",
        "use raft_service::http::*;",
        "raft_rsm::Quoted(name)",
        "raft_service::raft_rsm::Trouble::all(status)",
        "HttpError::no_memory()",
        "args.connect_capped::<M>(time)",
        "status.named_voters.clear()",
    ] {
        assert!(finds(code), "{code}");
    }
    for code in [
        "use raft_rsm::Consistency;",
        "raft_service::Failure::report",
        "raft_service::http::axum::body::Body",
        "error::bad(code, text)",
        "// raft_service::parts",
    ] {
        assert!(!finds(code), "{code}");
    }
}

#[derive(Default)]
struct Hidden {
    /// The hidden modules, types and functions of each crate.
    items: BTreeMap<String, BTreeSet<String>>,
    /// The hidden members of types, each as `Type::name`.
    members: BTreeSet<String>,
    /// The hidden fields, and the hidden methods that share their name with no visible function.
    after_dot: BTreeMap<String, Member>,
}

#[derive(Copy, Clone, PartialEq)]
enum Member {
    Field,
    Method,
}

impl Hidden {
    fn of_libraries() -> Hidden {
        let mut hidden = Hidden::default();
        let mut visible = BTreeSet::new();
        for library in LIBRARIES {
            for text in sources(&root().join(library).join("src")).values() {
                hidden.add_file(&library.replace('-', "_"), text, &mut visible);
            }
        }
        hidden.after_dot.retain(|name, _| !visible.contains(name));
        hidden
    }

    /// Relies on the layout of rustfmt: only the members of a type are indented.
    fn add_file(&mut self, library: &str, text: &str, visible: &mut BTreeSet<String>) {
        let mut owner = "";
        let mut is_hidden = false;
        let lines: Vec<_> = text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            let is_member = line.starts_with(' ');
            let start = line.trim_ascii_start();
            let may_declare = start.starts_with("pub") || start.starts_with('#');
            // Most lines are in the bodies of functions, and need not be split.
            if is_member && !is_hidden && !may_declare {
                continue;
            }
            let words = tokens(line);
            if matches!(words.first(), None | Some(&"#")) {
                is_hidden |= line.trim() == "#[doc(hidden)]";
                continue;
            }
            if !is_member {
                owner = declared(&words).unwrap_or(owner);
            }
            if !std::mem::take(&mut is_hidden) {
                if words[0] == "pub" && words.get(1) != Some(&"(") {
                    visible.extend(declared(&words).map(str::to_owned));
                }
            } else if is_member {
                let name = declared(&words).unwrap();
                let kind = if words.contains(&"fn") { Member::Method } else { Member::Field };
                self.members.insert(format!("{owner}::{name}"));
                self.after_dot.insert(name.to_owned(), kind);
            } else if words.starts_with(&["pub", "use"]) {
                let rest = lines[number..].join("\n");
                let exported = paths(&tokens(rest.split(';').next().unwrap()));
                let names = exported.into_iter().filter_map(|path| path.imported_as);
                self.items.entry(library.to_owned()).or_default().extend(names.map(str::to_owned));
            } else {
                let name = declared(&words).unwrap().to_owned();
                self.items.entry(library.to_owned()).or_default().insert(name);
            }
        }
    }

    /// Returns the hidden items that `text` names. `own` are the methods of its crate.
    fn named_in(&self, text: &str, own: &BTreeSet<&str>) -> BTreeSet<String> {
        let words = tokens(text);
        let paths = paths(&words);
        let imports: BTreeMap<_, _> =
            paths.iter().filter_map(|path| Some((path.imported_as?, &path.segments))).collect();
        let mut found = BTreeSet::new();
        for NamedPath { segments, .. } in &paths {
            let full = match imports.get(segments[0]) {
                Some(import) => [&import[..], &segments[1..]].concat(),
                None => segments.clone(),
            };
            if self.is_hidden(&full) {
                found.insert(full.join("::"));
            }
        }
        for window in words.windows(3) {
            let [".", name, next] = *window else { continue };
            let kind = if matches!(next, "(" | "::") { Member::Method } else { Member::Field };
            if self.after_dot.get(name) == Some(&kind) && !own.contains(name) {
                found.insert(format!(".{name}"));
            }
        }
        found
    }

    fn is_hidden(&self, path: &[&str]) -> bool {
        if path.windows(2).any(|pair| self.members.contains(&pair.join("::"))) {
            return true;
        }
        // The hidden items of the crate in which the path is at this point.
        let mut items = None;
        for segment in path {
            // A glob could import a hidden item.
            if items.is_some_and(|items: &BTreeSet<_>| *segment == "*" || items.contains(*segment))
            {
                return true;
            }
            let leaves_modules =
                segment.starts_with(char::is_uppercase) || ["axum", "clap"].contains(segment);
            items = self.items.get(*segment).or(items).filter(|_| !leaves_modules);
        }
        false
    }
}

/// Returns the name that a line declares, or the type of an `impl`.
fn declared<'t>(words: &[&'t str]) -> Option<&'t str> {
    if words[0] == "impl" {
        // The type is the last name outside of angle brackets.
        let mut depth = 0;
        let mut name = None;
        for word in words.iter().take_while(|word| **word != "where") {
            match *word {
                "<" => depth += 1,
                ">" => depth -= 1,
                word if depth == 0 && is_name(word) => name = Some(word),
                _ => {}
            }
        }
        return name;
    }
    let keywords =
        ["pub", "async", "const", "static", "fn", "mod", "struct", "enum", "trait", "type"];
    words.iter().copied().find(|word| !keywords.contains(word)).filter(|word| is_name(word))
}

/// Returns the names of the functions in `text` that take `self`.
fn methods(text: &str) -> Vec<&str> {
    let words = tokens(text);
    let takes_self =
        |rest: &[&str]| rest.iter().take_while(|it| **it != ")").any(|it| *it == "self");
    let functions = words.split(|word| *word == "fn").skip(1);
    functions.filter(|rest| takes_self(rest)).map(|rest| rest[0]).collect()
}

struct NamedPath<'t> {
    segments: Vec<&'t str>,
    /// The name that a `use` gives the item.
    imported_as: Option<&'t str>,
}

/// Returns all paths in the code. A `use` with braces gives one path for each of its items.
fn paths<'t>(mut words: &[&'t str]) -> Vec<NamedPath<'t>> {
    let mut found = Vec::new();
    while let [first, rest @ ..] = words {
        if *first == "use" {
            words = read_path(rest, Vec::new(), true, &mut found);
        } else if is_name(first) && rest.first() == Some(&"::") {
            words = read_path(words, Vec::new(), false, &mut found);
        } else {
            words = rest;
        }
    }
    found
}

/// Reads the path at the start of `words`, which continues `segments`. Returns the remaining words.
fn read_path<'w, 't>(
    mut words: &'w [&'t str],
    mut segments: Vec<&'t str>,
    is_import: bool,
    found: &mut Vec<NamedPath<'t>>,
) -> &'w [&'t str] {
    if is_import && words.first() == Some(&"{") {
        while matches!(words.first(), Some(&"{" | &",")) {
            words = read_path(&words[1..], segments.clone(), true, found);
        }
        return words.trim_prefix(&["}"]);
    }
    let [name, rest @ ..] = words else { return words };
    if !is_name(name) && *name != "*" {
        return words;
    }
    if *name != "self" || segments.is_empty() {
        segments.push(name);
    }
    let (last, rest) = match rest {
        ["::", next, ..] if is_import || is_name(next) => {
            return read_path(&rest[1..], segments, is_import, found);
        }
        ["as", alias, rest @ ..] => (*alias, rest),
        _ => (segments[segments.len() - 1], rest),
    };
    found.push(NamedPath { segments, imported_as: is_import.then_some(last) });
    rest
}

/// Splits code into names, `::` and single signs. Leaves out the lines that are comments.
fn tokens(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
        let mut rest = line;
        while let Some(first) = rest.chars().next() {
            let len = match rest.find(|c| !is_letter(c)) {
                Some(0) if rest.starts_with("::") => 2,
                Some(0) => first.len_utf8(),
                end => end.unwrap_or(rest.len()),
            };
            words.push(&rest[..len]);
            rest = rest[len..].trim_start();
        }
    }
    words
}

fn is_letter(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn is_name(word: &str) -> bool {
    word.starts_with(is_letter)
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the text of each Rust file below `dir`.
fn sources(dir: &Path) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            files.insert(path, text);
        }
    }
    files
}
