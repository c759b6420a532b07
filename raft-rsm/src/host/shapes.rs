//! The file in which a host records the shapes of each machine's commands. The next start compares its program
//! with them, as a node does with its baseline (`replica/program_check.rs`). All functions block.
//!
//! Invariant: a refusal writes nothing, so the previous program can start again. And a host can run without the
//! file, because old data lacks it.
//!
//! The file holds [`MAGIC`], [`Machines`] in postcard, and a little-endian CRC32 of both.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::replica::program_check::Acceptance;
use crate::storage::baseline::{Accepted, FILE_BYTES_MAX, decode_file, encode_file, replace_file};
use crate::storage::data_dir::SHARED;
use crate::storage::fs::{FileSystem, read_file};
use crate::storage::{Env, StorageError};
use crate::user_types::shape::CommandShapes;
use crate::{Quoted, with_causes};

/// The file lies in the folder [`SHARED`], so it ends together with the log that it describes.
const FILE: &str = ".shapes";
const TEMPORARY: &str = ".shapes.new";

/// The last byte is the version of the format.
const MAGIC: &[u8] = b"RAFTSHP\x01";

const GO_BACK: &str =
    "start the previous program on each host that has the new one, and see docs/upgrades.md";

/// The records, by the name of their machine.
type Machines = BTreeMap<String, Recorded>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Recorded {
    /// The latest change that an operator has accepted.
    accepted: Option<Accepted>,
    commands: CommandShapes,
}

/// One machine of the starting program.
pub(super) struct Starting {
    pub(super) name: &'static str,
    pub(super) commands: CommandShapes,
    /// `None` if the host has no replica of this machine, and so no command that could be misread.
    pub(super) acceptance: Option<Acceptance>,
}

/// Fails if a machine would misread its stored commands. Otherwise records the shapes of all `machines`.
pub(super) fn check_and_record(env: &Env, machines: Vec<Starting>) -> Result<(), StorageError> {
    let dir = env.options.dir.join(SHARED);
    let stored = read(&*env.fs, &dir);
    let mut next = stored.clone();
    for Starting { name, commands, acceptance } in machines {
        let record = next.entry(name.to_owned()).or_default();
        if let Some(acceptance) = acceptance {
            let checked =
                acceptance.check_commands(&commands, &record.commands, record.accepted, GO_BACK);
            let accepted = checked.map_err(|problem| {
                StorageError::refused(
                    &env.options.dir,
                    format!("machine {}: {problem}", Quoted(name)),
                )
            })?;
            record.accepted = accepted.or(record.accepted);
        }
        record.commands = commands;
    }
    let write = |bytes: Vec<u8>| replace_file(&*env.fs, &dir, [TEMPORARY, FILE], &bytes);
    if next != stored
        && let Err(error) = encode_file(MAGIC, &next).and_then(write)
    {
        tracing::warn!(dir = %dir.display(), error = %with_causes(&error), "cannot record the shapes of the commands, so the next start may miss a changed program");
    }
    Ok(())
}

/// Returns the recorded shapes of a machine's commands. `dir` is the folder [`SHARED`].
pub(super) fn commands_of(fs: &dyn FileSystem, dir: &Path, machine: &str) -> Option<CommandShapes> {
    Some(read(fs, dir).remove(machine)?.commands)
}

/// A missing or damaged file has no records.
fn read(fs: &dyn FileSystem, dir: &Path) -> Machines {
    let bytes = read_file(fs, &dir.join(FILE), FILE_BYTES_MAX).ok();
    bytes.and_then(|bytes| decode_file(MAGIC, &bytes)).unwrap_or_default()
}

#[test]
fn file_keeps_its_bytes() {
    let accepted = Some(Accepted::new(5));
    let machines = Machines::from([("m".to_owned(), Recorded { accepted, ..Recorded::default() })]);
    let bytes = encode_file(MAGIC, &machines).unwrap();
    assert_eq!(bytes[..bytes.len() - 4], *b"RAFTSHP\x01\x01\x01m\x01\x05\0\0\0");
}
