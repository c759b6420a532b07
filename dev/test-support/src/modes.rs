//! The Unix modes of a folder with all its contents.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Gives `path` and its contents the modes that the umask 000 would give them.
pub fn open_to_all(path: &Path) {
    for path in tree(path) {
        let mode = if path.is_dir() { 0o777 } else { 0o666 };
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
}

/// Returns the sorted names of all files and folders in `dir` on which the group or other users have any right.
/// The empty name stands for `dir` itself.
pub fn readable_by_others(dir: &Path) -> Vec<String> {
    let is_open = |path: &PathBuf| path.metadata().unwrap().permissions().mode() & 0o077 != 0;
    let name = |path: PathBuf| path.strip_prefix(dir).unwrap().display().to_string();
    let mut names = Vec::from_iter(tree(dir).into_iter().filter(is_open).map(name));
    names.sort();
    names
}

fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = path.is_dir().then(|| fs::read_dir(path).unwrap()).into_iter().flatten();
    let contents = entries.flat_map(|entry| tree(&entry.unwrap().path()));
    contents.chain([path.to_owned()]).collect()
}
