//! The data and the programs of earlier releases: see "Earlier releases" in `docs/internals/testing.md`.

use std::path::{Path, PathBuf};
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

/// Returns the path of a program that `.ci/released` has built from the source of a release.
#[track_caller]
pub fn program(name: &str, release: &str) -> PathBuf {
    // A test runs from the folder `deps` or `examples` of its profile.
    let test = std::env::current_exe().unwrap();
    let profile = test.ancestors().nth(2).unwrap();
    let path = profile.join(format!("examples/{name}-{}", release.replace('.', "-")));
    assert!(path.exists(), "{} is missing; run .ci/released", path.display());
    path
}
