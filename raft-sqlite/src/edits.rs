//! Refuses a migration that was edited after it had run. A node that ran the edited script would get another
//! database than its peers.
//!
//! The file `migrations` and each image have the checksums of the scripts that built the database. `raft-rsm`
//! compares those of a new node with its peers'.
//!
//! Comments and white space are no edit, so a checksum covers only the tokens of a script. Before version 5 of the
//! library, nodes compare a checksum of the whole text. Either one identifies a script.
//!
//! The remedy for a harmless edit is a line in the script, so it holds for every node, group and backup at once:
//!
//! ```text
//! -- harmless edit: 0a1b2c3d -> 4e5f6a7b
//! ```
//!
//! The script then counts as the one with the first checksum. The second one is that of its other lines, so the
//! line does not excuse a later edit.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use raft_rsm::Rules;

use crate::image::read_array;
use crate::migrations::{checksum, checksum_of_tokens};
use crate::{SqlMachine, private_file};

/// This file has one line for each migration: its two checksums at the time when it ran on this node. Release 0.2.0
/// has written only the first one.
const RECORD: &str = "migrations";

const LIBRARY_WITH_TOKENS: u32 = 5;

const HARMLESS: &str = "-- harmless edit:";

/// The first byte of an image that begins with the checksums: see `image.rs`.
const FORMAT: u8 = 3;

#[derive(Debug, thiserror::Error)]
#[error(
    "the migration to version {version} was edited after it had run, so a new node would get another database; \
     undo the edit; if it changes no result, begin the script with the line `{HARMLESS} {ran:08x} -> {edited:08x}`"
)]
pub(crate) struct Edited {
    version: u32,
    ran: u32,
    edited: u32,
}

/// The checksums of one migration of this program.
struct Script {
    /// The checksums of its text and of its tokens, without the lines that declare a harmless edit.
    own: [u32; 2],
    /// The checksums of the earlier scripts that these lines name.
    earlier: Vec<u32>,
}

impl Script {
    fn of(sql: &str) -> Script {
        let (notes, lines): (Vec<_>, Vec<_>) =
            sql.split_inclusive('\n').partition(|line| line.trim_start().starts_with(HARMLESS));
        let own = [checksum, checksum_of_tokens].map(|checksum| checksum(&lines.concat()));
        let earlier = |note: &str| {
            let (ran, edited) = note.trim().strip_prefix(HARMLESS)?.split_once("->")?;
            parse(ran).filter(|_| parse(edited).is_some_and(|edited| own.contains(&edited)))
        };
        Script { own, earlier: notes.into_iter().filter_map(earlier).collect() }
    }

    /// Returns the checksums under which the script counts.
    fn declared(&self) -> [u32; 2] {
        self.earlier.first().map_or(self.own, |earlier| [*earlier; 2])
    }

    /// `ran` has the known checksums of the script that has run.
    fn check(&self, version: u32, ran: &[u32]) -> Result<(), Edited> {
        let is_same = ran.iter().any(|it| self.own.contains(it) || self.earlier.contains(it));
        let error = |&ran| Err(Edited { version, ran, edited: self.own[1] });
        ran.last().filter(|_| !is_same).map_or(Ok(()), error)
    }
}

fn parse(digits: &str) -> Option<u32> {
    let digits = digits.trim();
    u32::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 8)
}

fn scripts<M: SqlMachine>() -> impl Iterator<Item = Script> {
    M::MIGRATIONS.iter().map(|sql| Script::of(sql))
}

/// Returns the checksums that the nodes compare under the version of the library in force.
pub(crate) fn checksums<M: SqlMachine>() -> Vec<u32> {
    let form = usize::from(Rules::current().library >= LIBRARY_WITH_TOKENS);
    scripts::<M>().map(|it| it.declared()[form]).collect()
}

/// Fails if a migration up to `version` has changed since it ran in `folder`. Otherwise records the checksums of
/// all migrations there, because the later ones may run in this process.
pub(crate) fn check_folder<M: SqlMachine>(folder: &Path, version: u32) -> Result<(), Edited> {
    let path = folder.join(RECORD);
    let before = fs::read_to_string(&path).unwrap_or_default();
    let mut lines = before.lines();
    let mut record = String::new();
    for (to, script) in (1..).zip(scripts::<M>()) {
        let line = lines.next().filter(|_| to <= version).unwrap_or_default();
        script.check(to, &Vec::from_iter(line.split(' ').filter_map(parse)))?;
        let [of_text, of_tokens] = script.declared();
        record += &format!("{of_text:08x} {of_tokens:08x}\n");
    }
    // A program with fewer migrations keeps the later lines.
    lines.for_each(|line| record.extend([line, "\n"]));
    // A node must start on a full disk too, and a missing line refuses nothing. But an outdated line would refuse
    // the right program, so it must not return after a power failure.
    if record != before
        && private_file::write(&path, &record).is_ok()
        && !record.starts_with(&before)
    {
        let _ = File::options().write(true).open(&path).and_then(|file| file.sync_all());
    }
    Ok(())
}

/// Returns the bytes with which the image of a database at `version` begins.
pub(crate) fn image_prefix<M: SqlMachine>(version: u32) -> Vec<u8> {
    let count = version.min(u32::try_from(M::MIGRATIONS.len()).unwrap_or(u32::MAX));
    let numbers = [count].into_iter().chain(checksums::<M>().into_iter().take(count as usize));
    [FORMAT].into_iter().chain(numbers.flat_map(u32::to_le_bytes)).collect()
}

/// Fails if other migrations have built the database in `image`. Otherwise returns the image without its prefix.
pub(crate) fn check_image<M: SqlMachine>(image: &mut dyn Read) -> io::Result<impl Read> {
    let mut format = read_array(image)?;
    if format == [FORMAT] {
        let mut scripts = scripts::<M>();
        for version in 1..=u32::from_le_bytes(read_array(image)?) {
            let ran = u32::from_le_bytes(read_array(image)?);
            let checked = scripts.next().map_or(Ok(()), |it| it.check(version, &[ran]));
            checked.map_err(io::Error::other)?;
        }
        format = read_array(image)?;
    }
    Ok(io::Cursor::new(format).chain(image))
}

#[test]
fn note_excuses_only_the_edit_that_it_names() {
    let ran = Script::of("CREATE TABLE t (a)\n").own;
    let edited = "CREATE TABLE t (a ANY)\n";
    let refusal = Script::of(edited).check(1, &ran).unwrap_err().to_string();
    let note = refusal.split('`').nth(1).unwrap();
    let noted = format!("  {note}\r\n{edited}");
    assert!(Script::of(&noted).check(1, &ran).is_ok());
    assert!(Script::of(&noted).check(1, &Script::of(edited).own).is_ok());
    assert!(Script::of(&noted.replace("(a ", "(b ")).check(1, &ran).is_err());
}

#[test]
fn comments_and_white_space_are_no_edit_outside_of_quotes() {
    let ran = Script::of("CREATE TABLE t (a DEFAULT 'x -- y', b);").own;
    let passes = |sql| Script::of(sql).check(1, &ran).is_ok();
    assert!(passes(
        "\u{feff}-- Why.\r\n  CREATE TABLE t(\n\ta DEFAULT 'x -- y', /* it's b */ b\n)"
    ));
    assert!(!passes("CREATE TABLE t (a DEFAULT 'x  -- y', b);"));
    assert!(!passes("CREATE TABLE t (a DEFAULT \"x -- y\", b);"));
}
