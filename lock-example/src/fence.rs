//! A resource that refuses old fencing tokens. Without this check, a distributed lock is not safe.
//!
//! A distributed lock cannot guarantee that a client still holds the lock when the client's write arrives. A
//! process can be paused after it has checked its lease and before it writes. Its lease expires, another
//! process takes the lock, and then the first process wakes up and writes. Only the resource can detect this.
//! Each holder's token is greater than the tokens of all earlier holders, so the resource stores the greatest
//! token that it has seen and refuses smaller ones. [`Fence::admit`] is this check.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use kv_example::store::Revision;
use raft_rsm::storage::fs::{FileSystem, StdFileSystem};

/// A fencing token. It is greater than the tokens of all earlier holders of the lock.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub Revision);

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Token {
    type Err = String;

    fn from_str(text: &str) -> Result<Token, String> {
        let number = text.parse().map_err(|_| "a token is a number".to_owned())?;
        Ok(Token(Revision(number)))
    }
}

/// A token was refused, because the resource has admitted a greater one before.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("token {token} is old: the newer token {latest} was used already")]
pub struct StaleToken {
    /// The refused token.
    pub token: Token,
    /// The greatest token that was admitted before.
    pub latest: Token,
}

/// A fence remembers the greatest fencing token that it has admitted, and refuses smaller ones. A resource
/// has to store this greatest token with its data, and to update the token and the data atomically.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Fence {
    latest: Option<Token>,
}

impl Fence {
    /// Creates a fence whose greatest admitted token is `latest`.
    #[must_use]
    pub fn new(latest: Option<Token>) -> Fence {
        Fence { latest }
    }

    /// Returns the greatest token that was admitted.
    #[must_use]
    pub fn latest(&self) -> Option<Token> {
        self.latest
    }

    /// Admits `token`, unless a greater one was admitted before.
    ///
    /// # Errors
    /// A greater token was admitted before. The resource must refuse the request that carries this
    /// token.
    pub fn admit(&mut self, token: Token) -> Result<(), StaleToken> {
        match self.latest {
            Some(latest) if token < latest => Err(StaleToken { token, latest }),
            Some(_) | None => {
                self.latest = Some(token);
                Ok(())
            }
        }
    }
}

/// An example of a resource: a file to which lines are appended, each with the token of its writer.
/// The token in the last line is the greatest one that was admitted. Several processes can append
/// to one file.
#[derive(Clone, Debug)]
pub(crate) struct FencedFile {
    path: PathBuf,
}

/// The maximum length of a line in a [`FencedFile`], in bytes.
pub(crate) const LINE_BYTES_MAX: usize = 64 * 1024;

/// Why appending a line failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum AppendError {
    /// A greater token was admitted before. The line was not appended.
    #[error(transparent)]
    Stale(#[from] StaleToken),
    /// The last line does not begin with a token, so this is not a fenced file. The line was not
    /// appended.
    #[error("{path}: its last line does not begin with a token")]
    NoToken {
        /// The path of the file.
        path: PathBuf,
    },
    /// The line is too long. It was not appended.
    #[error("a line of {bytes} bytes: the limit is {LINE_BYTES_MAX}")]
    TooLong {
        /// The length of the line, in bytes.
        bytes: usize,
    },
    /// The file could not be read or written. The line may have been appended.
    #[error("{path}: {error}")]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
}

impl FencedFile {
    /// Returns the fenced file at `path`, which does not have to exist yet.
    #[must_use]
    pub(crate) fn new(path: &Path) -> FencedFile {
        FencedFile { path: path.to_owned() }
    }

    /// Appends a line, and returns when the line and the file's directory entry are durable. Line breaks
    /// in `text` become spaces.
    ///
    /// # Errors
    /// [`AppendError`]. Each variant says whether the line may have been appended.
    pub(crate) fn append(&self, token: Token, text: &str) -> Result<(), AppendError> {
        self.append_with(token, text, sync_directory_of)
    }

    fn append_with(
        &self,
        token: Token,
        text: &str,
        sync_directory_of: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(), AppendError> {
        let cannot = |error| AppendError::File { path: self.path.clone(), error };
        let line = format!("{token}\t{}\n", text.replace(['\n', '\r'], " "));
        if line.len() > LINE_BYTES_MAX {
            return Err(AppendError::TooLong { bytes: line.len() });
        }
        let mut file = self.open().map_err(cannot)?;
        // The file is locked, so that no other process writes between the check of the token and
        // the write.
        file.lock().map_err(cannot)?;
        let mut fence = self.fence(&mut file)?;
        // The directory entry of the file must be durable before the first line is written. Another
        // process may have created the file without syncing the directory. So sync the directory
        // whenever the file has no line yet.
        if fence.latest().is_none() {
            sync_directory_of(&self.path).map_err(cannot)?;
        }
        fence.admit(token)?;
        file.write_all(line.as_bytes()).and_then(|()| file.sync_data()).map_err(cannot)
    }

    fn open(&self) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&self.path)
    }

    /// Reads the token of the last line, and moves the file's position to the place for the next
    /// line. A last line without a line feed was never acknowledged, so it is removed.
    fn fence(&self, file: &mut File) -> Result<Fence, AppendError> {
        let cannot = |error| AppendError::File { path: self.path.clone(), error };
        let no_token = || AppendError::NoToken { path: self.path.clone() };
        // Read only the last `2 * LINE_BYTES_MAX` bytes. They are enough to hold the last complete line
        // and an incomplete line after it.
        let len = file.seek(SeekFrom::End(0)).map_err(cannot)?;
        let from = len.saturating_sub(2 * LINE_BYTES_MAX as u64);
        let mut lines = Vec::new();
        file.seek(SeekFrom::Start(from))
            .and_then(|_| Read::take(&mut *file, 2 * LINE_BYTES_MAX as u64).read_to_end(&mut lines))
            .map_err(cannot)?;
        let (whole, cut) =
            lines.split_at(lines.iter().rposition(is_line_feed).map_or(0, |at| at + 1));
        if !cut.iter().take_while(|byte| **byte != b'\t').all(u8::is_ascii_digit) {
            return Err(no_token());
        }
        let fence = match whole.strip_suffix(b"\n") {
            None => Fence::default(),
            Some(whole) => {
                let begin = whole.iter().rposition(is_line_feed).map_or(0, |at| at + 1);
                let token = whole[begin..].split(|byte| *byte == b'\t').next();
                let token = token.and_then(|token| std::str::from_utf8(token).ok()?.parse().ok());
                Fence::new(Some(token.ok_or_else(no_token)?))
            }
        };
        let end = from + whole.len() as u64;
        file.set_len(end).and_then(|()| file.seek(SeekFrom::Start(end))).map_err(cannot)?;
        Ok(fence)
    }
}

/// Makes the directory entry of an existing file durable, by syncing the directory.
fn sync_directory_of(path: &Path) -> io::Result<()> {
    // If `path` is a symbolic link, the directory of the file that it points to must be synced.
    let path = path.canonicalize()?;
    path.parent().map_or(Ok(()), |directory| StdFileSystem.sync_dir(directory))
}

fn is_line_feed(byte: &u8) -> bool {
    *byte == b'\n'
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::ErrorKind;

    use super::*;

    fn token(number: u64) -> Token {
        Token(Revision(number))
    }

    #[test]
    fn fence_refuses_smaller_token_and_admits_equal_one() {
        let mut fence = Fence::default();
        assert_eq!(fence.admit(token(5)), Ok(()));
        assert_eq!(fence.admit(token(5)), Ok(()));
        assert_eq!(fence.admit(token(9)), Ok(()));
        let stale = StaleToken { token: token(5), latest: token(9) };
        assert_eq!(fence.admit(token(5)), Err(stale));
        assert_eq!(fence.latest(), Some(token(9)));
    }

    #[test]
    fn fenced_file_reads_token_from_last_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        FencedFile::new(&path).append(token(7), "seven").unwrap();
        // The second instance simulates another process.
        let other = FencedFile::new(&path);
        assert_matches!(other.append(token(6), "six"), Err(AppendError::Stale(_)));
        other.append(token(10), "ten\nand more").unwrap();
        assert_eq!(std::fs::read_to_string(path).unwrap(), "7\tseven\n10\tten and more\n");
    }

    #[test]
    fn file_name_is_durable_before_first_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = FencedFile::new(&path);
        let failed = file.append_with(token(7), "seven", |_| Err(ErrorKind::Other.into()));
        assert_matches!(failed, Err(AppendError::File { .. }));
        // The file was created, but has no line.
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "");
        let mut synced = Vec::new();
        for number in [7, 8] {
            let sync = |path: &Path| {
                synced.push((number, std::fs::read_to_string(path)?));
                sync_directory_of(path)
            };
            file.append_with(token(number), "a line", sync).unwrap();
        }
        assert_eq!(synced, [(7, String::new())]);
    }

    #[test]
    fn directory_sync_accepts_bare_file_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "").unwrap();
        sync_directory_of(&path).unwrap();
        // A relative path without a directory. The tests run in the directory of the package.
        sync_directory_of(Path::new("Cargo.toml")).unwrap();
        sync_directory_of(&dir.path().join("none")).unwrap_err();
    }

    #[test]
    fn append_overwrites_incomplete_last_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "7\tseven\n9\tni").unwrap();
        FencedFile::new(&path).append(token(8), "eight").unwrap();
        assert_eq!(std::fs::read_to_string(path).unwrap(), "7\tseven\n8\teight\n");
    }

    #[test]
    fn append_leaves_file_without_tokens_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        for text in ["dear diary\n", "dear diary", "7\tseven\ndear diary", "7\tseven\ndiary\n"] {
            std::fs::write(&path, text).unwrap();
            let outcome = FencedFile::new(&path).append(token(8), "eight");
            assert_matches!(outcome, Err(AppendError::NoToken { .. }), "{text:?}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn append_reads_end_of_long_file_and_refuses_long_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = FencedFile::new(&path);
        let long = "x".repeat(LINE_BYTES_MAX - 10);
        for number in 1..=5 {
            file.append(token(number), &long).unwrap();
        }
        assert_matches!(file.append(token(4), "four"), Err(AppendError::Stale(_)));
        let too_long = "x".repeat(LINE_BYTES_MAX);
        assert_matches!(file.append(token(6), &too_long), Err(AppendError::TooLong { .. }));
    }
}
