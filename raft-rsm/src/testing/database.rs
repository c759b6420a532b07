//! The conformance test for a state machine with a database of its own.

#![allow(clippy::expect_used, reason = "a check fails by a panic")]

mod commits;
pub(super) mod files;
mod restores;
mod run;

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use raft_core::{LogIndex, Term};

use super::rules::holds_within;
use crate::versions::{FIRST, read_in, write_in};
use crate::{Context, StateMachine, wire};

/// How long the background threads of a closed database may still hold its lock.
pub(super) const RELEASE_WAIT: Duration = Duration::from_secs(5);

/// Checks that a state machine follows the rules of [`Database`](crate::Database). For a machine without a
/// `Database`, checks the rules of [`StateMachine::saved_bookmark`] and [`StateMachine::save_with_bookmark`].
///
/// `open` gets a path within the empty directory `dir`. A machine with a `Database` ignores the path, because
/// the check opens that database itself. For any other machine, `open` must open or create the machine's
/// database at that path. Each command from `command(1)` to `command(30)` must change the answer to
/// `query()`, and no answer may occur twice.
///
/// The check sees only what the query shows. So let the commands insert, overwrite and delete keys, and let the
/// query cover them all. To imitate a busy node, the check also applies up to 12,000 commands in one transaction
/// of a `Database`. These later commands need not change the answer.
///
/// If the machine has several versions ([`StateMachine::version`]), the check also runs once for each earlier
/// version: with that version in force, it applies commands, and restores a snapshot into a second machine.
/// These commands lack the fields that later versions added.
///
/// The check restarts a machine by dropping it. To simulate a killed process, the check also copies the files
/// of an open `Database`, and opens the copy. The check cannot show that a save survives a power failure.
///
/// # Panics
/// The machine violates a rule. The message names the rule and the usual remedy.
pub fn check_database<M: StateMachine>(
    dir: &Path,
    open: impl Fn(&Path) -> M,
    command: impl Fn(u64) -> M::Command,
    query: impl Fn() -> M::Query,
) {
    let check = Check { dir, open: &open, command: &command, query: &query };
    if check.open("commits").0.database().is_some() {
        check.commits();
        check.bookmarks();
        check.uncommitted_changes();
        check.views();
        check.large_state();
    }
    check.saves_and_snapshots();
    (FIRST..M::version()).for_each(|version| check.upgrade(version));
}

const LOOK_UP: &str =
    "look at the uncommitted changes, including deletions, before you read from the engine";

/// The arguments of [`check_database`].
struct Check<'a, M: StateMachine> {
    dir: &'a Path,
    open: &'a dyn Fn(&Path) -> M,
    command: &'a dyn Fn(u64) -> M::Command,
    query: &'a dyn Fn() -> M::Query,
}

/// The bookmark of a database, and its serialized answer to the query.
type Found = (Option<Vec<u8>>, Vec<u8>);

impl<M: StateMachine> Check<'_, M> {
    fn try_open(&self, name: &str) -> io::Result<(M, Found)> {
        let path = self.dir.join(name);
        let mut machine = (self.open)(&path);
        let bookmark = match machine.database() {
            Some(database) => {
                fs::create_dir_all(&path)?;
                let mut opened = Ok(Vec::new());
                holds_within(RELEASE_WAIT, || {
                    opened = database.open(Some(&path));
                    opened.as_ref().err().is_none_or(is_damage)
                });
                Some(opened?)
            }
            None => machine.saved_bookmark(),
        };
        let state = self.state(&machine);
        Ok((machine, (bookmark, state)))
    }

    fn open(&self, name: &str) -> (M, Found) {
        self.try_open(name).unwrap_or_else(|error| {
            panic!(
                "`open` has failed: {error}; a database must open after a crash, and must release its \
                 files in `open(None)` and when the machine is dropped"
            )
        })
    }

    /// A database may report an interrupted restore as damage, because the node then replaces it.
    fn open_after_restore(&self, name: &str) -> (M, Found) {
        self.try_open(name).unwrap_or_else(|error| {
            if is_damage(&error) {
                files::remove(&self.dir.join(name));
            }
            self.open(name)
        })
    }

    /// Creates a database, and migrates it to `version`. Also returns the bookmark and the answer that the
    /// database had before the migrations.
    fn create(&self, name: &str, version: u32) -> (M, Found) {
        let (mut machine, found) = self.open(name);
        for next in FIRST + 1..=version {
            machine.migrate(&context(0, next));
        }
        (machine, found)
    }

    fn restart(&self, machine: M, name: &str) -> (M, Found) {
        drop(machine);
        self.open(name)
    }

    fn state(&self, machine: &M) -> Vec<u8> {
        postcard::to_stdvec(&machine.query((self.query)())).expect("the answer can be serialized")
    }

    /// Returns the serialized response to each command, and the answer after it.
    fn apply(&self, machine: &mut M, first: u64, last: u64) -> Vec<[Vec<u8>; 2]> {
        let apply = |index| {
            let before = self.state(machine);
            let response = apply_at(machine, index, (self.command)(index));
            let after = self.state(machine);
            assert!(
                after != before,
                "a query must see command {index} before it is saved; {LOOK_UP}"
            );
            [postcard::to_stdvec(&response).unwrap_or_default(), after]
        };
        (first..=last).map(apply).collect()
    }

    fn save(&self, machine: &mut M, bookmark: &[u8]) -> Found {
        let saved = match machine.database() {
            Some(database) => database.save(bookmark),
            None => machine.save_with_bookmark(bookmark),
        };
        let bytes = bookmark.len();
        saved.unwrap_or_else(|error| {
            panic!("a save must store a bookmark of {bytes} bytes: {error}")
        });
        (Some(bookmark.to_vec()), self.state(machine))
    }

    fn saves_and_snapshots(&self) {
        let (mut leader, new) = self.create("leader", M::version());
        assert!(new.0 == Some(Vec::new()), "a new database must have an empty bookmark");
        self.apply(&mut leader, 1, 10);
        // Use a long bookmark, like that of a node with many client sessions.
        let saved = self.save(&mut leader, &vec![7; 1024 * 1024]);
        self.apply(&mut leader, 11, 20);
        let (mut leader, found) = self.restart(leader, "leader");
        assert!(found == saved, "a restart must return to the last save");

        self.apply(&mut leader, 11, 20);
        let (_, frozen) = self.save(&mut leader, b"second");
        let view = leader.snapshot();
        let digest = leader.digest(&context(20, M::version()));
        self.apply(&mut leader, 21, 30);
        self.save(&mut leader, b"third");
        let mut image = Vec::new();
        view.write_to(&mut image).expect("the view can be written");

        let (mut follower, _) = self.create("follower", M::version());
        self.apply(&mut follower, 1, 25);
        let saved = self.save(&mut follower, b"before the snapshot");
        for length in [image.len() / 2, image.len()] {
            // The result is ignored, because the machine is allowed to reject the truncated image.
            let _ = follower.restore(&mut &image[..length]);
            drop(follower);
            let found;
            (follower, found) = self.open_after_restore("follower");
            assert!(
                [&saved, &new].contains(&&found),
                "a restore must not last without a save; delete the bookmark and sync before you change the first row"
            );
        }
        follower.restore(&mut &image[..]).expect("the image can be restored");
        let saved = self.save(&mut follower, b"after the snapshot");
        assert!(
            saved.1 == frozen,
            "a restore must give exactly the state at the time of the snapshot"
        );
        assert!(
            follower.digest(&context(20, M::version())) == digest,
            "a restore must give the same digest"
        );
        assert!(self.restart(follower, "follower").1 == saved, "a saved restore must last");
    }

    /// Sends a snapshot from one database to another while the earlier `version` is in force.
    fn upgrade(&self, version: u32) {
        let names = ["leader", "follower"].map(|name| format!("{name}-in-version-{version}"));
        let (mut leader, _) = self.create(&names[0], version);
        for index in 1..=30 {
            // An old client sends the command in this form.
            let command = wire::received_in(version, &(self.command)(index));
            let command = command.expect("the command can be sent");
            if M::since(&command) <= version {
                apply_in(version, &mut leader, index, command);
            }
        }
        let (_, saved) = self.save(&mut leader, b"leader");
        let during = format!("while version {version} is in force");
        let advice =
            format!("{during}; write and read the rows with `encode_row` and `decode_row`");
        let mut image = Vec::new();
        let (written, needs) = write_in(version, || leader.snapshot().write_to(&mut image));
        assert!(written.is_ok(), "the view must be written {advice}: {written:?}");
        assert!(
            needs <= version,
            "a field of version {needs} must have its default value {during}"
        );

        let (mut follower, _) = self.open(&names[1]);
        let restored = read_in(version, || follower.restore(&mut &image[..]));
        assert!(restored.is_ok(), "the image must be restored {advice}: {restored:?}");
        let (_, restored) = self.save(&mut follower, b"follower");
        assert!(restored == saved, "a restore must give the state of the snapshot {advice}");
        drop((leader, follower));
        for name in &names {
            assert!(
                self.open(name).1.1 == saved,
                "a snapshot must leave the rows readable {advice}"
            );
        }
    }
}

fn context(index: u64, version: u32) -> Context {
    let time = Duration::from_millis(index);
    Context { index: LogIndex(index), term: Term(1), time, version, date: Some(UNIX_EPOCH + time) }
}

fn apply_at<M: StateMachine>(machine: &mut M, index: u64, command: M::Command) -> M::Response {
    apply_in(M::version(), machine, index, command)
}

fn apply_in<M: StateMachine>(
    version: u32,
    machine: &mut M,
    index: u64,
    command: M::Command,
) -> M::Response {
    machine.advance(&context(index, version));
    machine.apply(&context(index, version), command)
}

fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

#[cfg(test)]
mod tests;
