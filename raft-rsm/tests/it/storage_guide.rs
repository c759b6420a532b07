//! Tests the texts for authors of a plug-in or a database: the guides, and the errors of `check_write`.

use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, HardState, LogIndex, Restored, SnapshotMeta, Term, Write,
    WriteId,
};
use raft_rsm::storage::check_write;

#[test]
fn code_of_the_guides_is_in_their_examples() {
    let storage = [
        include_str!("../../examples/own_storage.rs"),
        include_str!("../../src/guide/own-storage"),
    ];
    let transport = [
        include_str!("../../examples/own_transport.rs"),
        include_str!("../../src/guide/own-transport"),
    ];
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    for [code, guide] in [storage.map(words), transport.map(words)] {
        let blocks: Vec<_> = guide.split("```rust,ignore ").skip(1).collect();
        assert!(!blocks.is_empty());
        for block in blocks {
            let (block, _) = block.split_once(" ```").unwrap();
            assert!(code.contains(block), "the example lacks this code of the guide:\n{block}");
        }
    }
}

#[test]
fn check_write_names_the_broken_rule() {
    let id = |term, index| EntryId::new(Term(term), LogIndex(index));
    let append = |ids: &[EntryId]| {
        let entries = ids.iter().map(|id| Entry::command(*id, "x")).collect();
        Write { id: WriteId(0), reset: None, compact: None, entries, hard_state: None }
    };
    let meta = |last| Some(SnapshotMeta::new(last, Configuration::default()));
    let first = Write { reset: meta(id(2, 4)), ..append(&[id(2, 5)]) };
    let stored = check_write(&Restored::first_start(Configuration::default()), &first).unwrap();
    let hard_state = Some(HardState { commit: LogIndex(6), ..HardState::default() });
    for (write, rule) in [
        (Write { compact: meta(id(2, 3)), ..append(&[]) }, "end within the log"),
        (Write { compact: meta(id(2, 6)), ..append(&[]) }, "end within the log"),
        (Write { compact: meta(id(3, 5)), ..append(&[]) }, "name the term"),
        (append(&[id(2, 4)]), "not replace a compacted entry"),
        (append(&[id(2, u64::MAX)]), "leave no gap"),
        (append(&[id(2, 6), id(2, 8)]), "leave no gap"),
        (append(&[id(1, 6)]), "not decrease"),
        (Write { hard_state, ..append(&[]) }, "not be beyond the end"),
    ] {
        let error = check_write(&stored, &write).unwrap_err().to_string();
        assert!(error.contains(&format!("must {rule}")), "{error}");
    }
}
