//! Exports a text from the store, byte for byte.

use std::io::{self, Seek, Write};

use raft_rsm::ClientError;

use super::{Area, MANIFEST_KEY, Manifest};
use crate::clerk::Clerk;
use crate::store::{Version, Versioned};

/// The number of keys on one page. The store already limits the size of a page in bytes, so this
/// number only limits the work that a node does for one answer.
const PAGE_KEYS: u32 = 4096;

/// How often an export begins, if imports change the text meanwhile. One import changes the manifest four times.
const TRIES_MAX: usize = 8;

/// A longer text is collected in a temporary file.
const MEMORY_BYTES_MAX: usize = 256 << 20;

/// Why an export failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum ExportError {
    /// The store has no text.
    #[error("there is no text in the store: import one first")]
    NoText,
    /// The key [`MANIFEST_KEY`], which describes the stored text, holds a value that no import
    /// wrote.
    #[error("the key {MANIFEST_KEY} holds something that no import wrote")]
    Foreign,
    /// The first import is in progress or was interrupted.
    #[error(
        "an import of {lines} lines is in progress or was interrupted: wait until it ends, run it again, or import another text"
    )]
    Incomplete {
        /// The number of lines of the text that is imported.
        lines: u64,
    },
    /// The key of a line does not exist.
    #[error("line {line} of {lines} is missing: its key {key} was deleted")]
    Missing {
        /// The key of the missing line.
        key: String,
        /// The number of the missing line.
        line: u64,
        /// The number of lines of the text.
        lines: u64,
    },
    /// Imports have changed the text during each attempt.
    #[error("imports keep changing the text: export again when they have ended")]
    Changed,
    /// The output cannot be written.
    #[error("cannot write the text")]
    Io(#[from] io::Error),
    /// A request to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Writes the stored text to `out`, and returns the number of its lines.
///
/// # Errors
/// Returns an [`ExportError`].
pub(crate) async fn export(
    clerk: &Clerk,
    out: &mut (dyn Write + Send),
) -> Result<u64, ExportError> {
    for _ in 0..TRIES_MAX {
        let (manifest, version) = manifest(clerk).await?;
        let mut text = tempfile::spooled_tempfile(MEMORY_BYTES_MAX);
        let read =
            read_lines(clerk, Joiner::new(manifest, &mut io::BufWriter::new(&mut text))?).await;
        // An import changes the manifest before it changes these lines. So nothing is printed until the manifest
        // is known to be the same.
        if self::manifest(clerk).await?.1 == version {
            read?;
            text.rewind()?;
            io::copy(&mut text, out)?;
            out.flush()?;
            return Ok(manifest.lines);
        }
    }
    Err(ExportError::Changed)
}

async fn read_lines(clerk: &Clerk, mut joiner: Joiner<'_>) -> Result<(), ExportError> {
    let mut after = joiner.area.key(0);
    while joiner.line < joiner.manifest.lines {
        let page = clerk.scan(joiner.area.prefix(), Some(&after), PAGE_KEYS).await?;
        for (key, versioned) in &page.entries {
            joiner.take(key, versioned)?;
        }
        match page.entries.into_iter().next_back() {
            Some((key, _)) if page.more => after = key,
            Some(_) | None => break,
        }
    }
    joiner.finish()
}

/// Like [`export`], but reads from `entries`, which must hold all keys of a replica in ascending order.
pub(crate) fn export_entries<'s>(
    manifest: Option<&Versioned>,
    entries: impl IntoIterator<Item = (impl AsRef<str>, &'s Versioned)>,
    out: &mut (dyn Write + Send),
) -> Result<u64, ExportError> {
    let manifest = manifest.ok_or(ExportError::NoText)?;
    let manifest = Manifest::from_bytes(&manifest.value).ok_or(ExportError::Foreign)?;
    let mut joiner = Joiner::new(manifest, out)?;
    for (key, versioned) in entries {
        joiner.take(key.as_ref(), versioned)?;
    }
    joiner.finish()?;
    Ok(manifest.lines)
}

async fn manifest(clerk: &Clerk) -> Result<(Manifest, Version), ExportError> {
    let current = clerk.get(MANIFEST_KEY).await?.ok_or(ExportError::NoText)?;
    let manifest = Manifest::from_bytes(&current.value).ok_or(ExportError::Foreign)?;
    Ok((manifest, current.version))
}

/// Joins the lines of a text, which arrive in order.
struct Joiner<'a> {
    manifest: Manifest,
    area: Area,
    /// The number of the last line that was written.
    line: u64,
    out: &'a mut (dyn Write + Send),
}

impl<'a> Joiner<'a> {
    fn new(manifest: Manifest, out: &'a mut (dyn Write + Send)) -> Result<Joiner<'a>, ExportError> {
        let area = manifest.area().ok_or(ExportError::Incomplete { lines: manifest.lines })?;
        Ok(Joiner { manifest, area, line: 0, out })
    }

    fn missing(&self) -> ExportError {
        let line = self.line + 1;
        ExportError::Missing { key: self.area.key(line), line, lines: self.manifest.lines }
    }

    /// Writes the line that is stored under `key`. Ignores keys that hold no line, and lines after
    /// the end of the text.
    fn take(&mut self, key: &str, versioned: &Versioned) -> Result<(), ExportError> {
        let Manifest { lines, final_line_feed, .. } = self.manifest;
        let number = match self.area.number(key) {
            Some(number) if number > self.line && self.line < lines => number,
            Some(_) | None => return Ok(()),
        };
        if number != self.line + 1 {
            return Err(self.missing());
        }
        self.line = number;
        self.out.write_all(&versioned.value)?;
        if number < lines || final_line_feed {
            self.out.write_all(b"\n")?;
        }
        Ok(())
    }

    fn finish(self) -> Result<(), ExportError> {
        if self.line < self.manifest.lines {
            return Err(self.missing());
        }
        self.out.flush()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn joined(lines: u64, final_line_feed: bool, keys: &[&str]) -> Result<String, ExportError> {
        let manifest = Manifest {
            lines,
            final_line_feed,
            complete: true,
            lines_max: lines,
            ..Manifest::default()
        };
        let mut out = Vec::new();
        let mut joiner = Joiner::new(manifest, &mut out)?;
        for key in keys {
            let value = Bytes::from(key.trim_start_matches('0').to_owned());
            joiner.take(key, &Versioned::first(Version(1), value))?;
        }
        joiner.finish()?;
        Ok(String::from_utf8(out).unwrap())
    }

    #[test]
    fn export_joins_lines_and_keeps_final_line_end() {
        assert_eq!(joined(2, true, &["0000000001", "0000000002"]).unwrap(), "1\n2\n");
        assert_eq!(joined(2, false, &["0000000001", "0000000002"]).unwrap(), "1\n2");
        assert_eq!(joined(0, false, &[]).unwrap(), "");
    }

    #[test]
    fn export_ignores_other_keys_and_lines_after_end() {
        let keys = ["0000000001", "0000000001x", "0000000002", "0000000003", "import"];
        assert_eq!(joined(2, true, &keys).unwrap(), "1\n2\n");
    }

    #[test]
    fn export_reports_missing_line() {
        for keys in [&["0000000001", "0000000003"][..], &["0000000001"]] {
            let error = joined(3, true, keys).unwrap_err().to_string();
            assert!(error.starts_with("line 2 of 3 is missing"), "{error}");
        }
    }
}
