//! The faults of a disk that are in effect or planned.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::Duration;

use super::State;
use crate::event::Crash;

/// An operation on a disk. Each kind can fail.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operation {
    /// A file is created.
    Create,
    /// A file is opened.
    Open,
    /// A file is renamed.
    Rename,
    /// A file is removed.
    Remove,
    /// A directory is listed.
    List,
    /// A directory is created.
    CreateDirectory,
    /// The names in a directory are synced.
    SyncDirectory,
    /// A lock is taken.
    Lock,
    /// A file is read, or its length is queried.
    Read,
    /// A file is written to.
    Write,
    /// A file is synced.
    Sync,
    /// A file is truncated or extended.
    SetLength,
}

impl Operation {
    /// Returns whether the operation changes the disk's content or makes changes durable.
    #[must_use]
    pub fn is_change(self) -> bool {
        match self {
            Operation::Create
            | Operation::Rename
            | Operation::Remove
            | Operation::CreateDirectory
            | Operation::SyncDirectory
            | Operation::Write
            | Operation::Sync
            | Operation::SetLength => true,
            Operation::Open | Operation::List | Operation::Lock | Operation::Read => false,
        }
    }
}

/// The speed of a disk. A piece of blocking work takes a random time from `latency`, multiplied by
/// `factor`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Speed {
    /// The range of times that a piece of work takes at normal speed.
    pub latency: Range<Duration>,
    /// How many times slower than normal the disk is.
    pub factor: u32,
}

impl Default for Speed {
    /// Returns the speed of a solid-state disk under little load.
    fn default() -> Speed {
        Speed { latency: Duration::from_micros(50)..Duration::from_millis(2), factor: 1 }
    }
}

#[derive(Debug, Default)]
pub(super) struct Faults {
    /// For each operation: how many more times it fails, and with which error.
    failing: BTreeMap<Operation, (u32, io::ErrorKind)>,
    /// How many more changes succeed before the process is interrupted, and by which kind of crash.
    pub(super) cut_after: Option<(u32, Crash)>,
    /// The crash that interrupted the process. All later operations of the process fail.
    pub(super) cut: Option<Crash>,
    pub(super) capacity_bytes: Option<u64>,
    /// See [`Disk::hide_names`](super::Disk::hide_names).
    pub(super) names_are_hidden: bool,
    /// Whether an operator has replaced the files with copies, while the running process still writes to the
    /// originals.
    pub(super) files_are_replaced: bool,
    pub(super) speed: Speed,
    pub(super) stuck_until: Option<Duration>,
}

/// How an operation proceeds.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Course {
    /// The operation succeeds, unless the state of the disk prevents it.
    Free,
    /// The operation fails with this error.
    Fails(io::ErrorKind),
    /// The process is killed, or the power fails, during the operation.
    IsCut(Crash),
}

impl Faults {
    pub(super) fn fail_next(&mut self, what: Operation, times: u32, kind: io::ErrorKind) {
        if times == 0 {
            self.failing.remove(&what);
        } else {
            self.failing.insert(what, (times, kind));
        }
    }

    pub(super) fn heal(&mut self) {
        self.failing.clear();
        self.cut_after = None;
        self.capacity_bytes = None;
        self.speed.factor = 1;
        self.stuck_until = None;
    }

    fn take_failure(&mut self, operation: Operation) -> Option<io::ErrorKind> {
        let (times, kind) = self.failing.get_mut(&operation)?;
        let kind = *kind;
        *times -= 1;
        if *times == 0 {
            self.failing.remove(&operation);
        }
        Some(kind)
    }
}

impl State {
    /// Begins an operation of a process, and returns how the operation proceeds.
    ///
    /// # Errors
    /// The process has ended, or a planned crash has interrupted it.
    pub(super) fn begin(&mut self, life: u64, operation: Operation) -> io::Result<Course> {
        if life != self.life {
            return Err(io::Error::other("the process was killed"));
        }
        if self.faults.cut.is_some() {
            return Err(cut_off());
        }
        if self.faults.names_are_hidden && operation.needs_path() {
            return Err(io::ErrorKind::NotFound.into());
        }
        if operation.is_change()
            && let Some((left, crash)) = &mut self.faults.cut_after
        {
            if *left == 0 {
                let crash = *crash;
                self.faults.cut = Some(crash);
                return Ok(Course::IsCut(crash));
            }
            *left -= 1;
        }
        let Some(kind) = self.faults.take_failure(operation) else { return Ok(Course::Free) };
        match operation {
            Operation::Write => self.counters.failed_writes += 1,
            Operation::Sync | Operation::SyncDirectory => self.counters.failed_syncs += 1,
            Operation::Create
            | Operation::Open
            | Operation::Rename
            | Operation::Remove
            | Operation::List
            | Operation::CreateDirectory
            | Operation::Lock
            | Operation::Read
            | Operation::SetLength => self.counters.failed_others += 1,
        }
        Ok(Course::Fails(kind))
    }

    /// Counts an operation that does not fit on the disk, and returns its error.
    pub(super) fn full(&mut self) -> io::Error {
        self.counters.full += 1;
        io::ErrorKind::StorageFull.into()
    }
}

pub(super) fn cut_off() -> io::Error {
    io::Error::other("the process was cut off in its work")
}
