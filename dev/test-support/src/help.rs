//! Walks all help pages of a program.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// Does the same as [`check_help_pages`] for the executable at `path`.
pub fn check_help_of_program(path: &str) {
    check_help_pages(Path::new(path), &|line| {
        let output = Command::new(path).args(line.split_whitespace()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    });
}

/// Asserts that no help page shows `program` with a subcommand that it lacks. `run` returns the program's
/// output for a line of arguments.
pub fn check_help_pages(program: &Path, run: &dyn Fn(&str) -> String) {
    // The key is the path of subcommands, with a space before each name.
    let mut pages = BTreeMap::new();
    let mut paths = vec![String::new()];
    while let Some(path) = paths.pop() {
        let page = run(&format!("{path} --help"));
        let names = subcommands(&page).into_iter().filter(|name| *name != "help");
        paths.extend(names.map(|name| format!("{path} {name}")));
        pages.insert(path, page);
    }
    assert!(pages.len() > 1, "no subcommands in {pages:?}");

    let program = program.file_stem().unwrap().to_str().unwrap();
    for (path, page) in &pages {
        let unwrapped = Vec::from_iter(page.split_whitespace()).join(" ");
        for example in unwrapped.split(&format!("{program} ")).skip(1) {
            let mut shown = String::new();
            for word in example.split([' ', '`']) {
                let known = pages.get(&shown).map_or_default(|page| subcommands(page));
                if known.is_empty() || !word.starts_with(|c: char| c.is_ascii_lowercase()) {
                    break;
                }
                shown = format!("{shown} {word}");
                assert!(known.contains(&word), "`{program}{path} --help` shows `{program}{shown}`");
            }
        }
    }
}

fn subcommands(page: &str) -> Vec<&str> {
    let lines = page.lines().skip_while(|line| *line != "Commands:").skip(1);
    let rows = lines.map_while(|line| line.strip_prefix("  "));
    rows.filter_map(|row| row.split(' ').next()).filter(|name| !name.is_empty()).collect()
}
