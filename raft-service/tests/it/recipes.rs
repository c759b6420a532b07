//! Runs the longer recipes of `docs/recipes.md`. `raft-sqlite` tests the SQL that the page links.

mod compression;
mod feed;
mod one_member;

use std::fs;
use std::path::Path;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap().replace('\r', "")
}

/// Returns the code in this language from one section of the page.
fn code_of(heading: &str, language: &str) -> String {
    let page = read(&Path::new(ROOT).join("../docs/recipes.md"));
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// The tests of the recipe include this copy. With the variable `BLESS`, this test writes it.
#[test]
fn tested_code_is_a_copy_of_the_guides_code() {
    let copy = Path::new(ROOT).join("tests/it/recipes/compress-snapshots");
    let code = code_of("Compress snapshots", "rust,ignore");
    if read(&copy) != code {
        assert!(
            std::env::var_os("BLESS").is_some(),
            "the tested code of \"Compress snapshots\" differs from docs/recipes.md; edit only that page, \
             and run `BLESS=1 cargo test -p raft-service --test it guides`"
        );
        fs::write(&copy, code).unwrap();
    }
}
