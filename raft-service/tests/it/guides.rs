//! The guides are pages of the repository and of the API documentation, so each of their links has two
//! targets. `cargo doc` checks the targets in `links.txt`, and this test checks the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

const FOLDERS: [&str; 2] = ["raft-rsm/src/guide", "raft-service/src/guide"];

/// With the variable `BLESS`, this test writes the copies.
#[test]
fn guides_are_copies_of_their_pages_in_docs() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for entry in FOLDERS.iter().flat_map(|folder| fs::read_dir(root.join(folder)).unwrap()) {
        let copy = entry.unwrap().path();
        let name = copy.file_name().unwrap().to_str().unwrap();
        if name.contains('.') {
            continue;
        }
        let page = read(&root.join(format!("docs/{name}.md")));
        if read(&copy) != page {
            assert!(
                std::env::var_os("BLESS").is_some(),
                "the guide {name} differs from docs/{name}.md; edit only that page, and run \
                 `BLESS=1 cargo test -p raft-service --test it guides`"
            );
            fs::write(&copy, page).unwrap();
        }
    }
}

#[test]
fn links_of_guides_work_in_repository_and_rustdoc() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let docs = root.join("docs");
    for folder in FOLDERS {
        let links = read(&root.join(folder).join("links.txt"));
        let for_rustdoc = definitions(&links);
        let mut unused: BTreeSet<_> = for_rustdoc.keys().collect();
        for entry in fs::read_dir(root.join(folder)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            if name.contains('.') {
                continue;
            }
            let page = read(&docs.join(format!("{name}.md")));
            let prose: String = page.split("```").step_by(2).collect();
            for inline in prose.split("](").skip(1) {
                let works_in_both = inline.starts_with('#') || inline.starts_with("https:");
                assert!(works_in_both, "{name}: use a reference link for {inline:.40}");
            }
            let defined = definitions(&page);
            for label in for_rustdoc.keys() {
                let is_used = prose.to_lowercase().contains(&format!("[{label}]"));
                assert!(!is_used || defined.contains_key(label), "{name} must define [{label}]");
            }
            for (label, target) in &defined {
                assert!(for_rustdoc.contains_key(label), "{folder}/links.txt lacks [{label}]");
                assert!(exists(&docs, target), "{name}: {target} does not exist");
                unused.remove(label);
            }
        }
        assert!(unused.is_empty(), "no guide uses {unused:?} of {folder}/links.txt");
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Maps each label, in lower case, to its target.
fn definitions(page: &str) -> BTreeMap<String, &str> {
    let pairs = page.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: "));
    pairs.map(|(label, target)| (label.to_lowercase(), target)).collect()
}

fn exists(docs: &Path, target: &str) -> bool {
    let Some((file, anchor)) = target.split_once('#') else { return docs.join(target).exists() };
    let page = read(&docs.join(file));
    page.lines().filter(|line| line.starts_with('#')).any(|heading| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "") == anchor
    })
}
