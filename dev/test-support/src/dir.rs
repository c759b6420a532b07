//! The temporary directory in which the processes of a test keep their files.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A temporary directory, in which node 1 keeps its data in `node1`, node 2 in `node2`, and so on.
/// Dropping this deletes the directory.
pub struct TestDir {
    root: tempfile::TempDir,
}

impl TestDir {
    /// Creates an empty directory.
    pub fn create() -> TestDir {
        TestDir { root: tempfile::tempdir().expect("a temporary directory") }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.root.path()
    }

    /// Returns the path of a node's data directory, which need not exist.
    pub fn data(&self, id: usize) -> PathBuf {
        self.path().join(format!("node{id}"))
    }

    /// Creates a node's data directory, unless it exists. A node with `--auto` needs this, because it
    /// refuses to start if its directory is missing.
    pub fn create_data(&self, id: usize) {
        fs::create_dir_all(self.data(id)).unwrap();
    }

    /// Returns a command that runs `program` in this directory, without input and with an empty
    /// environment.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.path()).env_clear().stdin(Stdio::null());
        command
    }

    /// Like [`TestDir::command`], but runs the current test program again, with only the ignored test
    /// `name`. That test can act as the `main` of a node, so no further program has to be linked.
    pub fn ignored_test(&self, name: &str) -> Command {
        let mut command = self.command(std::env::current_exe().unwrap());
        command.args(["--exact", name, "--ignored", "--nocapture", "--quiet"]);
        command
    }
}

/// Copies a directory with all its files and subdirectories. `to` must be missing or empty.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    assert!(fs::read_dir(to).unwrap().next().is_none(), "{} is not empty", to.display());
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy_dir(&entry.path(), &to),
            false => drop(fs::copy(entry.path(), to).unwrap()),
        }
    }
}
