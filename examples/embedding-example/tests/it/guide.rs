//! The code in the guide is code that this crate compiles and tests.

use std::fs::read_to_string;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn code_of_the_guide_is_in_the_example() {
    let files = [
        "src/upgrade.rs",
        "src/grpc.rs",
        "src/app.rs",
        "tests/it/recipes.rs",
        "tests/it/streams.rs",
        "tests/it/survivor.rs",
    ];
    let read = |path: &str| read_to_string(format!("{ROOT}/{path}")).unwrap();
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let code = words(&files.map(read).concat());
    let guide = read("../../docs/embedding.md");
    let blocks: Vec<_> = guide.split("```rust,ignore\n").skip(1).collect();
    assert!(!blocks.is_empty());
    for block in blocks {
        let (block, _) = block.split_once("```").unwrap();
        assert!(code.contains(&words(block)), "the example lacks this code of the guide:\n{block}");
    }
}
