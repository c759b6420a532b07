//! A file system that interrupts or fails one chosen operation of a simulated disk.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io, thread};

use super::steps::Draw;
use crate::runtime::random::hash;
use crate::storage::fs::{File, FileSystem, Lock};
use crate::sync::lock;

const SECTOR_BYTES: usize = 512;

/// A disk that can lose unsynced data. This trait is exported only for the simulator, and is not part of the
/// public interface.
pub trait SimulatedDisk: fmt::Debug + Send + Sync + 'static {
    /// Kills the process that uses the disk, and returns the file system for a new process.
    fn start_process(&self) -> Arc<dyn FileSystem>;

    /// Keeps, tears or undoes each unsynced change.
    fn lose_power(&self);

    /// Lets the next sync of a file fail. Even a later sync may not make the file's changes durable.
    fn fail_next_sync(&self);
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// The process ends during an operation that changes the disk, so all later operations fail too.
    Crash(Crash),
    /// One operation that changes the disk fails.
    WriteError,
    /// One operation that does not change the disk fails.
    ReadError,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Crash {
    /// Unsynced data stays visible, but a later power failure can still undo it.
    Kill,
    PowerFailure,
}

/// The faults of one process.
#[derive(Debug)]
pub(super) struct Faults {
    disk: Arc<dyn SimulatedDisk>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// A fault, and how many of the operations that it can hit succeed before it.
    plan: Option<(Fault, u64)>,
    outcome: Outcome,
    has_ended: bool,
    is_slow: bool,
}

/// The activity of the disk since a fault was planned.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) changes: u64,
    pub(super) reads: u64,
    /// The operation that the fault has hit, with its file.
    pub(super) hit: Option<String>,
}

#[derive(Copy, Clone, PartialEq)]
enum Access {
    Read,
    Change,
}

impl Faults {
    /// Starts a new process on `disk`.
    pub(super) fn mount(disk: &Arc<dyn SimulatedDisk>) -> (Arc<Faults>, Arc<dyn FileSystem>) {
        let faults = Arc::new(Faults { disk: Arc::clone(disk), state: Mutex::default() });
        let fs = FaultyFileSystem { inner: disk.start_process(), faults: Arc::clone(&faults) };
        (faults, Arc::new(fs))
    }

    /// Replaces the planned fault, and returns the outcome of the previous plan.
    pub(super) fn plan(&self, plan: Option<(Fault, u64)>) -> Outcome {
        let mut state = lock(&self.state);
        state.plan = plan;
        std::mem::take(&mut state.outcome)
    }

    /// Lets all further operations fail, so that a destructor cannot sync or remove anything.
    pub(super) fn end_process(&self) {
        lock(&self.state).has_ended = true;
    }

    /// Delays each change, so that other threads run between the changes of one call.
    pub(super) fn slow_down(&self) {
        lock(&self.state).is_slow = true;
    }

    fn run<T>(
        &self,
        access: Access,
        name: &str,
        path: &Path,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.run_or(access, name, path, work, |_| {})
    }

    /// Runs `work`. If a fault hits this operation, runs `partial_work` instead, and fails.
    fn run_or<T>(
        &self,
        access: Access,
        name: &str,
        path: &Path,
        work: impl FnOnce() -> io::Result<T>,
        partial_work: impl FnOnce(Fault),
    ) -> io::Result<T> {
        if access == Access::Change && lock(&self.state).is_slow {
            thread::sleep(Duration::from_micros(100));
        }
        let state = &mut *lock(&self.state);
        if state.has_ended {
            return Err(io::Error::other("the conformance suite has ended this process"));
        }
        let count = match access {
            Access::Read => &mut state.outcome.reads,
            Access::Change => &mut state.outcome.changes,
        };
        let due = state.plan.take_if(|(fault, after)| {
            (*fault == Fault::ReadError) == (access == Access::Read) && after == count
        });
        *count += 1;
        let Some((fault, _)) = due else { return work() };
        partial_work(fault);
        state.has_ended = matches!(fault, Fault::Crash(_));
        state.outcome.hit = Some(format!("`{name}` of {}", path.display()));
        Err(io::Error::other("the conformance suite has made this operation fail"))
    }
}

#[derive(Debug)]
struct FaultyFileSystem {
    inner: Arc<dyn FileSystem>,
    faults: Arc<Faults>,
}

impl FaultyFileSystem {
    fn wrap(&self, inner: Arc<dyn File>, path: &Path) -> Arc<dyn File> {
        Arc::new(FaultyFile { inner, path: path.into(), faults: Arc::clone(&self.faults) })
    }
}

impl FileSystem for FaultyFileSystem {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.faults.run(Access::Change, "create", path, || self.inner.create(path))?;
        Ok(self.wrap(file, path))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.faults.run(Access::Read, "open", path, || self.inner.open(path))?;
        Ok(self.wrap(file, path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.faults.run(Access::Change, "rename", from, || self.inner.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.faults.run(Access::Change, "remove", path, || self.inner.remove(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.faults.run(Access::Read, "list", dir, || self.inner.list(dir))
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.faults.run(Access::Change, "create_dir", dir, || self.inner.create_dir(dir))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.faults.run(Access::Change, "sync_dir", dir, || self.inner.sync_dir(dir))
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.faults.run(Access::Change, "lock", path, || self.inner.lock(path))
    }

    fn remove_all(&self, dir: &Path) -> io::Result<()> {
        self.faults.run(Access::Change, "remove_all", dir, || self.inner.remove_all(dir))
    }

    fn available_bytes(&self, dir: &Path) -> Option<u64> {
        self.inner.available_bytes(dir)
    }
}

#[derive(Debug)]
struct FaultyFile {
    inner: Arc<dyn File>,
    /// The name that the file had when it was opened.
    path: Box<Path>,
    faults: Arc<Faults>,
}

impl FaultyFile {
    /// Writes a part of `data`.
    fn tear(&self, data: &[u8], offset: u64, fault: Fault) -> io::Result<()> {
        let draw = Draw::new(hash([offset, data.len() as u64]));
        // Many writes are torn in their first bytes, where a record has its header.
        let len = if draw.one_in(3) { data.len().min(16) } else { data.len() };
        let position = draw.below(len.max(1));
        if fault != Fault::Crash(Crash::PowerFailure) || draw.one_in(4) {
            return self.inner.write_at(&data[..position], offset);
        }
        // The file's length and all sectors but one reach the disk. Only a checksum reveals this, and the
        // simulated disk draws it too rarely.
        let in_sector =
            usize::try_from((offset + position as u64) % SECTOR_BYTES as u64).unwrap_or(0);
        let hole_end = data.len().min(position + SECTOR_BYTES - in_sector);
        self.inner.set_len(self.inner.len_bytes()?.max(offset + data.len() as u64))?;
        self.inner.write_at(&data[..position.saturating_sub(in_sector)], offset)?;
        self.inner.write_at(&data[hole_end..], offset + hole_end as u64)?;
        self.inner.sync()
    }
}

impl File for FaultyFile {
    fn read_at(&self, data: &mut [u8], offset: u64) -> io::Result<usize> {
        self.faults.run(Access::Read, "read_at", &self.path, || self.inner.read_at(data, offset))
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let write_all = || self.inner.write_at(data, offset);
        let write_part = |fault| drop(self.tear(data, offset, fault));
        self.faults.run_or(Access::Change, "write_at", &self.path, write_all, write_part)
    }

    fn sync(&self) -> io::Result<()> {
        let fail = |fault| {
            if fault == Fault::WriteError {
                self.faults.disk.fail_next_sync();
                let _ = self.inner.sync();
            }
        };
        self.faults.run_or(Access::Change, "sync", &self.path, || self.inner.sync(), fail)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.faults.run(Access::Change, "set_len", &self.path, || self.inner.set_len(bytes))
    }

    fn len_bytes(&self) -> io::Result<u64> {
        self.faults.run(Access::Read, "len_bytes", &self.path, || self.inner.len_bytes())
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        self.faults.run(Access::Read, "is_at", path, || self.inner.is_at(path))
    }
}
