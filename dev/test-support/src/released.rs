//! The data and the programs of earlier releases: see "Earlier releases" in `docs/internals/testing.md`.

use std::path::Path;
use std::process::Command;

use crate::Ran;

/// Unpacks a `.tar.gz` file into `dir`, without the top folder of the archive.
#[track_caller]
pub fn unpack(archive: &[u8], dir: &Path) {
    const NAME: &str = "archive.tar.gz";
    std::fs::write(dir.join(NAME), archive).unwrap();
    let options = ["--no-same-owner", "--strip-components=1", "-xzf", NAME];
    Ran::of(Command::new("tar").args(options).current_dir(dir)).ok();
}

/// Returns the path of a program that `.ci/released` or `.ci/guest` has built from other sources. `name` is
/// its path in cargo's folder `debug`.
#[track_caller]
pub fn program(name: &str) -> String {
    let folder =
        std::env::var("OTHER_PROGRAMS").expect("run this test with .ci/released or .ci/guest");
    format!("{folder}/{name}")
}
