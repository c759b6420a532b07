//! Drives one [`crate::Database`] as a node does, and knows the states to which a crash may return it.

use std::io::Read;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::{Check, Found, apply_at, context, files};
use crate::testing::rules::not_checked;
use crate::{Database, Reader, StateMachine};

/// The limits of a long transaction. They exceed the sizes at which a buffer is commonly flushed.
const COMMANDS_MAX: u64 = 12_000;
const COMMAND_BYTES_MAX: usize = 5 * 1024 * 1024;

pub(super) const KILLED: &str = "killed";

pub(super) struct Run<'a, M: StateMachine> {
    check: &'a Check<'a, M>,
    name: &'static str,
    reader: Option<Reader<M::Query, M::Answer>>,
    pub(super) machine: M,
    /// The number of the last command in the machine's state.
    pub(super) applied: u64,
    /// The latest save and each later commit, with the number of its last command.
    points: Vec<(Found, u64)>,
    /// The bookmark and the answer of the new database.
    pub(super) new: Found,
}

impl<'a, M: StateMachine> Run<'a, M> {
    /// Creates a database in the folder `name`, and saves it.
    pub(super) fn new(check: &'a Check<'a, M>, name: &'static str) -> Self {
        files::remove(&check.dir.join(name));
        let (mut machine, new) = check.create(name, M::version());
        assert!(new.0 == Some(Vec::new()), "a new database must have an empty bookmark");
        let reader = machine.database().and_then(|database| database.reader());
        let mut run = Run { check, name, reader, machine, applied: 0, points: Vec::new(), new };
        run.save(b"first");
        run
    }

    pub(super) fn state(&self) -> Vec<u8> {
        self.check.state(&self.machine)
    }

    /// Applies the next `count` commands, and returns their results as [`Check::apply`] does.
    pub(super) fn apply(&mut self, count: u64) -> Vec<[Vec<u8>; 2]> {
        let results = self.check.apply(&mut self.machine, self.applied + 1, self.applied + count);
        self.applied += count;
        self.expect_no_change_in_reader();
        results
    }

    /// Applies as many commands as a busy node does between two commits. The caller of the check has promised
    /// only 30 commands, so this returns `None` if a later one panics.
    pub(super) fn apply_many(mut self) -> Option<Self> {
        let apply = || {
            let mut bytes = 0;
            while self.applied < COMMANDS_MAX && bytes < COMMAND_BYTES_MAX {
                self.applied += 1;
                let command = (self.check.command)(self.applied);
                bytes += postcard::to_stdvec(&command).map_or(0, |encoded| encoded.len());
                apply_at(&mut self.machine, self.applied, command);
            }
            self.state()
        };
        if catch_unwind(AssertUnwindSafe(apply)).is_err() {
            not_checked("a long transaction", &format!("command {} has panicked", self.applied));
            return None;
        }
        self.expect_no_change_in_reader();
        Some(self)
    }

    /// Commits with an addition that no other piece of the bookmark has.
    pub(super) fn commit(&mut self) {
        self.commit_with(format!(", {} after {}", self.points.len(), self.applied).as_bytes());
    }

    pub(super) fn commit_with(&mut self, addition: &[u8]) {
        if let Err(error) = self.database().commit(addition) {
            panic!("a commit must store an addition of {} bytes: {error}", addition.len());
        }
        let bookmark = self.latest().0.as_ref().map(|before| [before, addition].concat());
        self.add_point((bookmark, self.state()));
    }

    pub(super) fn save(&mut self, bookmark: &[u8]) {
        let saved = self.check.save(&mut self.machine, bookmark);
        self.points.clear();
        self.add_point(saved);
    }

    /// Restores the state after the command `last`, and does not save it.
    pub(super) fn restore(&mut self, image: &mut dyn Read, last: u64) {
        self.machine.restore(image).expect("the image can be restored");
        self.applied = last;
        assert!(
            self.reader_shows_latest(),
            "a reader must not see a restore before its save; let it read a view from the last commit \
             or save, or offer no `reader`"
        );
    }

    /// Copies the files of the open database to the folder [`KILLED`].
    pub(super) fn copy(&self) {
        files::copy(&self.check.dir.join(self.name), &self.check.dir.join(KILLED));
    }

    /// Checks what a killed process would leave. `remedy` is the advice for a wrong bookmark.
    pub(super) fn kill(&self, remedy: &str) {
        self.copy();
        position(&self.points, &self.check.open(KILLED).1, remedy);
    }

    /// Like [`Run::kill`], but drops the machine, so that the engine writes out its buffers. The run continues
    /// with the state that the database then has.
    pub(super) fn restart(self, remedy: &str) -> Self {
        let Run { check, name, reader, machine, mut points, new, .. } = self;
        drop(reader);
        let (mut machine, found) = check.restart(machine, name);
        let at = position(&points, &found, remedy);
        points.truncate(at + 1);
        let reader = machine.database().and_then(|database| database.reader());
        Run { check, name, reader, machine, applied: points[at].1, points, new }
    }

    /// Closes the database, and checks that another machine can open it.
    pub(super) fn close(mut self, remedy: &str) {
        self.reader = None;
        let closed = self.database().open(None);
        assert!(
            closed.as_ref().is_ok_and(Vec::is_empty),
            "`open(None)` must close the database, and return an empty bookmark: {closed:?}"
        );
        position(&self.points, &self.check.open(self.name).1, remedy);
    }

    /// Returns the bookmark and the answer of the latest commit or save.
    pub(super) fn latest(&self) -> &Found {
        &self.points[self.points.len() - 1].0
    }

    fn database(&mut self) -> &mut dyn Database<M::Query, M::Answer> {
        self.machine.database().expect("the machine keeps its database")
    }

    fn add_point(&mut self, found: Found) {
        self.points.push((found, self.applied));
        assert!(
            self.reader_shows_latest(),
            "a reader must see the latest commit; if `commit` does nothing, offer no `reader`"
        );
    }

    fn expect_no_change_in_reader(&self) {
        assert!(
            self.reader_shows_latest(),
            "a reader must not see a change before its commit; keep the changes apart until `commit` or \
             `save`, and let the reader read only the engine"
        );
    }

    fn reader_shows_latest(&self) -> bool {
        self.reader.as_ref().is_none_or(|reader| {
            let answer = reader((self.check.query)(), context(self.applied, M::version()).time);
            postcard::to_stdvec(&answer).as_ref() == Ok(&self.latest().1)
        })
    }
}

/// Returns the position of the point that an opened database has, and panics if it has none of them.
fn position(points: &[(Found, u64)], found: &Found, remedy: &str) -> usize {
    const RULE: &str = "a crash must return to a commit, with its bookmark";
    let Some(at) = points.iter().position(|((bookmark, _), _)| *bookmark == found.0) else {
        panic!(
            "{RULE}, but `open` returns no bookmark that the node has stored since its last save; {remedy}"
        )
    };
    assert!(
        points[at].0.1 == found.1,
        "{RULE}, but the state does not belong to the bookmark; write nothing to the engine in `apply`, \
         however many changes there are, and write them in one atomic batch with the bookmark"
    );
    at
}
