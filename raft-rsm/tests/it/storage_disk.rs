//! A simulated disk in memory. In a crash it loses or tears data that was not synced. Operations
//! fail on request.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

// The unit tests of the shared log include this file too, and have no crate `raft_rsm`.
use super::fs::{File, FileSystem, Lock};
use test_cluster::mix;

const SECTOR_BYTES: usize = 64;
pub(crate) const BLOCK_BYTES: usize = 4096;

/// Returns each offset in `bytes`, except that it takes only samples from the middle of a long run of zeroes.
pub(crate) fn offsets(bytes: &[u8]) -> Vec<usize> {
    let is_wanted = |at: &usize| {
        let near = &bytes[at.saturating_sub(16)..bytes.len().min(at + 16)];
        near != [0; 32] || at.is_multiple_of(509)
    };
    (0..bytes.len()).filter(is_wanted).collect()
}

/// All clones share the same disk.
#[derive(Clone, Debug)]
pub(crate) struct TestDisk(Arc<Mutex<State>>);

#[derive(Clone, Debug)]
struct State {
    inodes: BTreeMap<u64, Inode>,
    dirs: BTreeMap<PathBuf, Dir>,
    locks: BTreeSet<PathBuf>,
    next_inode: u64,
    seed: u64,
    /// The number of processes that have ended. Each open file stores the value that this field had
    /// when the file was opened. If the values differ, the process that opened the file has ended,
    /// so writes and syncs of the file fail.
    life: u64,
    /// All changes in order, each as an operation and the name of the file.
    journal: Vec<(&'static str, String)>,
    /// How many more changes the process begins. It dies during the last of them. `None` if it does
    /// not die.
    dies_after: Option<usize>,
    /// An inode, and the bytes of it for which reads and writes fail with `EIO`.
    unreadable: Option<(u64, std::ops::Range<usize>)>,
    /// Whether syncs report success without making anything durable.
    forgets_syncs: bool,
    /// The name of an operation, and an error. The next operation with this name fails with this
    /// error.
    fails: Option<(&'static str, io::ErrorKind)>,
    /// The free space in bytes, if it is limited. As on a copy-on-write file system, a write needs
    /// room even if it overwrites data. Only a cut or a removal frees space.
    free_bytes: Option<u64>,
    /// See [`TestDisk::rewrites`].
    rewrites: usize,
}

/// The contents of a file: as the system shows them (`now`), on the disk (`durable`), and the
/// changes between the two (`pending`).
#[derive(Clone, Debug, Default)]
struct Inode {
    now: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<Change>,
}

#[derive(Clone, Debug)]
enum Change {
    Write(u64, Vec<u8>),
    SetLen(u64),
}

#[derive(Clone, Debug, Default)]
struct Dir {
    now: BTreeMap<String, Node>,
    durable: BTreeMap<String, Node>,
    pending: Vec<NameChange>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Node {
    File(u64),
    Dir,
}

#[derive(Clone, Debug)]
enum NameChange {
    Link(String, Node),
    Unlink(String),
    Rename(String, String),
}

impl TestDisk {
    pub(crate) fn new(seed: u64) -> TestDisk {
        let state = State {
            inodes: BTreeMap::new(),
            dirs: BTreeMap::from([(PathBuf::from("/"), Dir::default())]),
            locks: BTreeSet::new(),
            next_inode: 0,
            seed,
            life: 0,
            journal: Vec::new(),
            dies_after: None,
            unreadable: None,
            forgets_syncs: false,
            fails: None,
            free_bytes: None,
            rewrites: 0,
        };
        TestDisk(Arc::new(Mutex::new(state)))
    }

    /// Returns another disk with the same contents and unsynced changes, and with an empty journal.
    pub(crate) fn copy(&self, seed: u64) -> TestDisk {
        let state = self.state();
        TestDisk(Arc::new(Mutex::new(State {
            inodes: state.inodes.clone(),
            dirs: state.dirs.clone(),
            locks: state.locks.clone(),
            unreadable: state.unreadable.clone(),
            journal: Vec::new(),
            seed,
            ..*state
        })))
    }

    /// Lets the process begin this many more changes, and die during the last of them.
    pub(crate) fn die_after(&self, changes: usize) {
        self.state().dies_after = Some(changes);
    }

    /// Lets the next operation `what` fail.
    pub(crate) fn fail(&self, what: &'static str, kind: io::ErrorKind) {
        self.state().fails = Some((what, kind));
    }

    pub(crate) fn set_free_bytes(&self, bytes: Option<u64>) {
        self.state().free_bytes = bytes;
    }

    /// From now on, syncs report success without making anything durable.
    pub(crate) fn forget_syncs(&self) {
        self.state().forgets_syncs = true;
    }

    /// Ends the process. The data that it wrote stays in the page cache of the system.
    pub(crate) fn kill(&self) {
        let mut state = self.state();
        state.life += 1;
        state.locks.clear();
        state.dies_after = None;
        state.fails = None;
    }

    /// Simulates a power failure. Changes that were not synced are kept, lost or torn at random.
    pub(crate) fn crash(&self) {
        self.kill();
        self.state().lose();
    }

    /// Returns the changes since the last call.
    pub(crate) fn journal(&self) -> Vec<(&'static str, String)> {
        std::mem::take(&mut self.state().journal)
    }

    /// Returns how many changes of a log's segments have touched a block that has durable data, and keeps it.
    pub(crate) fn rewrites(&self) -> usize {
        self.state().rewrites
    }

    pub(crate) fn contents(&self, path: &Path) -> Vec<u8> {
        let state = self.state();
        let inode = state.file(path).unwrap();
        state.inodes[&inode].now.clone()
    }

    #[allow(dead_code, reason = "only the tests of the shared log use it")]
    pub(crate) fn make_unreadable(&self, path: &Path, bytes: std::ops::Range<usize>) {
        let mut state = self.state();
        state.unreadable = Some((state.file(path).unwrap(), bytes));
    }

    /// Replaces the contents of a file durably.
    pub(crate) fn put(&self, path: &Path, contents: &[u8]) {
        let mut state = self.state();
        let inode = state.file(path).unwrap();
        let inode = state.inodes.get_mut(&inode).unwrap();
        *inode = Inode { now: contents.to_vec(), durable: contents.to_vec(), pending: Vec::new() };
    }

    pub(crate) fn state_of_dir(&self, path: &Path) -> Vec<String> {
        self.state().dirs[path].now.keys().cloned().collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }
}

impl Inode {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.now);
        self.pending.push(change);
    }
}

impl Change {
    fn apply(&self, to: &mut Vec<u8>) {
        match self {
            Change::Write(offset, data) => {
                let start = usize::try_from(*offset).unwrap();
                let end = start + data.len();
                resize(to, to.len().max(end));
                to[start..end].copy_from_slice(data);
            }
            Change::SetLen(bytes) => resize(to, usize::try_from(*bytes).unwrap()),
        }
    }
}

/// Like `Vec::resize`, which is slow without optimisation.
pub(crate) fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.append(&mut vec![0; len - bytes.len()]);
}

impl Dir {
    fn change(&mut self, change: NameChange) {
        change.apply(&mut self.now);
        self.pending.push(change);
    }
}

impl NameChange {
    fn apply(&self, to: &mut BTreeMap<String, Node>) {
        match self {
            NameChange::Link(name, node) => {
                to.insert(name.clone(), *node);
            }
            NameChange::Unlink(name) => {
                to.remove(name);
            }
            NameChange::Rename(from, name) => {
                if let Some(node) = to.remove(from) {
                    to.insert(name.clone(), node);
                }
            }
        }
    }
}

impl State {
    fn random(&mut self, below: u64) -> u64 {
        self.seed = mix(self.seed);
        self.seed % below
    }

    /// Frees the space of a file from the offset `kept` on.
    fn free(&mut self, inode: u64, kept: u64) {
        let bytes = (self.inodes[&inode].now.len() as u64).saturating_sub(kept);
        self.free_bytes = self.free_bytes.map(|free| free + bytes);
    }

    fn is_rewrite(&self, inode: u64, change: &Change) -> bool {
        let logs = self.dirs.iter().filter(|(path, _)| path.ends_with("log"));
        let mut files = logs.flat_map(|(_, dir)| &dir.now);
        if !files.any(|(name, node)| *node == Node::File(inode) && name.ends_with(".log")) {
            return false;
        }
        let (Change::Write(offset, _) | Change::SetLen(offset)) = change;
        let offset = usize::try_from(*offset).unwrap();
        let end = match change {
            Change::Write(_, data) => (offset + data.len()).next_multiple_of(BLOCK_BYTES),
            Change::SetLen(_) => offset,
        };
        let durable = &self.inodes[&inode].durable;
        let touched = durable.get(offset - offset % BLOCK_BYTES..end.min(durable.len()));
        touched.is_some_and(|bytes| bytes != vec![0; bytes.len()])
    }

    fn lose(&mut self) {
        let mut inodes = std::mem::take(&mut self.inodes);
        for inode in inodes.values_mut() {
            for change in std::mem::take(&mut inode.pending) {
                match (self.random(4), &change) {
                    (0, _) => {}
                    (1, Change::Write(offset, data)) => {
                        for (i, sector) in data.chunks(SECTOR_BYTES).enumerate() {
                            if self.random(2) == 0 {
                                let offset = offset + (i * SECTOR_BYTES) as u64;
                                Change::Write(offset, sector.to_vec()).apply(&mut inode.durable);
                            }
                        }
                    }
                    (2, Change::Write(offset, data)) => {
                        let len = self.random(data.len() as u64 + 1);
                        let part = data[..usize::try_from(len).unwrap()].to_vec();
                        Change::Write(*offset, part).apply(&mut inode.durable);
                    }
                    _ => change.apply(&mut inode.durable),
                }
            }
            inode.now = inode.durable.clone();
        }
        self.inodes = inodes;
        let mut dirs = std::mem::take(&mut self.dirs);
        for dir in dirs.values_mut() {
            for change in std::mem::take(&mut dir.pending) {
                if self.random(2) == 0 {
                    change.apply(&mut dir.durable);
                }
            }
            dir.now = dir.durable.clone();
        }
        // The map lists each directory before its subdirectories. If a directory is lost,
        // everything in it is lost, too.
        for (path, dir) in dirs {
            let linked = match (path.parent(), path.file_name()) {
                (Some(parent), Some(name)) => self.dirs.get(parent).is_some_and(|parent| {
                    parent.now.get(name.to_str().unwrap()) == Some(&Node::Dir)
                }),
                _ => true,
            };
            if linked {
                self.dirs.insert(path, dir);
            }
        }
    }

    /// Starts a change. Returns whether the process dies during it.
    fn begin(&mut self, life: u64, what: &'static str, path: &Path) -> io::Result<bool> {
        let died = || io::Error::other("the process is dead");
        if life != self.life || self.dies_after == Some(0) {
            return Err(died());
        }
        if let Some((failing, kind)) = self.fails
            && failing == what
        {
            self.fails = None;
            if what == "sync"
                && let Some(inode) = self.file(path).and_then(|i| self.inodes.get_mut(&i))
            {
                // After a failed sync, the system considers the unwritten data clean, and never
                // writes it.
                inode.pending.clear();
            }
            return Err(kind.into());
        }
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or("/");
        self.journal.push((what, name.to_owned()));
        if let Some(left) = &mut self.dies_after {
            *left -= 1;
            return Ok(*left == 0);
        }
        Ok(false)
    }

    fn file(&self, path: &Path) -> Option<u64> {
        match self.dirs.get(path.parent()?)?.now.get(path.file_name()?.to_str()?)? {
            Node::File(inode) => Some(*inode),
            Node::Dir => None,
        }
    }

    fn dir(&mut self, path: &Path) -> io::Result<&mut Dir> {
        self.dirs.get_mut(path).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

fn split(path: &Path) -> (PathBuf, String) {
    let name = path.file_name().unwrap().to_str().unwrap().to_owned();
    (path.parent().unwrap().to_owned(), name)
}

fn end(died: bool) -> io::Result<()> {
    if died { Err(io::Error::other("the process is dead")) } else { Ok(()) }
}

/// The disk as one process sees it, from its start to its end.
#[derive(Debug)]
pub(crate) struct Life {
    disk: TestDisk,
    life: u64,
}

impl TestDisk {
    pub(crate) fn life(&self) -> Arc<Life> {
        let life = self.state().life;
        Arc::new(Life { disk: self.clone(), life })
    }
}

impl Life {
    fn handle(&self, path: &Path, inode: u64) -> Arc<dyn File> {
        let disk = self.disk.clone();
        Arc::new(TestFile { disk, life: self.life, path: path.to_owned(), inode })
    }
}

impl FileSystem for Life {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut state = self.disk.state();
        let died = state.begin(self.life, "create", path)?;
        let inode = state.next_inode;
        state.next_inode += 1;
        let (parent, name) = split(path);
        let dir = state.dir(&parent)?;
        if dir.now.contains_key(&name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        dir.change(NameChange::Link(name, Node::File(inode)));
        state.inodes.insert(inode, Inode::default());
        end(died)?;
        Ok(self.handle(path, inode))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let state = self.disk.state();
        let inode = state.file(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.handle(path, inode))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.disk.state();
        let died = state.begin(self.life, "rename", to)?;
        state.file(from).ok_or(io::ErrorKind::NotFound)?;
        let (parent, from) = split(from);
        let (_, to) = split(to);
        state.dir(&parent)?.change(NameChange::Rename(from, to));
        end(died)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.disk.state();
        let died = state.begin(self.life, "remove", path)?;
        let inode = state.file(path).ok_or(io::ErrorKind::NotFound)?;
        state.free(inode, 0);
        let (parent, name) = split(path);
        state.dir(&parent)?.change(NameChange::Unlink(name));
        end(died)
    }

    fn remove_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.disk.state();
        let died = state.begin(self.life, "remove_all", dir)?;
        state.dir(dir)?;
        state.dirs.retain(|path, _| !path.starts_with(dir));
        let (parent, name) = split(dir);
        let parent = state.dir(&parent)?;
        parent.durable.remove(&name);
        parent.change(NameChange::Unlink(name));
        end(died)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        Ok(self.disk.state().dir(dir)?.now.keys().cloned().collect())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.disk.state();
        let died = state.begin(self.life, "create_dir", path)?;
        let (parent, name) = split(path);
        let dir = state.dir(&parent)?;
        if dir.now.contains_key(&name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        dir.change(NameChange::Link(name, Node::Dir));
        state.dirs.insert(path.to_owned(), Dir::default());
        end(died)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.disk.state();
        let died = state.begin(self.life, "sync_dir", path)?;
        if state.forgets_syncs {
            return end(died);
        }
        if !(died && state.random(2) == 0) {
            let dir = state.dir(path)?;
            for change in std::mem::take(&mut dir.pending) {
                change.apply(&mut dir.durable);
            }
        }
        end(died)
    }

    fn available_bytes(&self, _: &Path) -> Option<u64> {
        self.disk.state().free_bytes
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        let mut state = self.disk.state();
        let (parent, name) = split(path);
        state.dir(&parent)?;
        if !state.locks.insert(path.to_owned()) {
            return Ok(None);
        }
        let inode = state.next_inode;
        state.next_inode += 1;
        state.inodes.insert(inode, Inode::default());
        state.dir(&parent)?.change(NameChange::Link(name, Node::File(inode)));
        let disk = self.disk.clone();
        let life = self.life;
        Ok(Some(Box::new(TestLock { disk, life, path: path.to_owned() })))
    }
}

#[derive(Debug)]
struct TestLock {
    disk: TestDisk,
    life: u64,
    path: PathBuf,
}

impl Lock for TestLock {}

impl Drop for TestLock {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.life == self.life {
            state.locks.remove(&self.path);
        }
    }
}

#[derive(Debug)]
struct TestFile {
    disk: TestDisk,
    life: u64,
    path: PathBuf,
    inode: u64,
}

impl TestFile {
    fn check_readable(&self, offset: u64, len: usize) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap();
        match &self.disk.state().unreadable {
            Some((inode, it))
                if *inode == self.inode && start < it.end && it.start < start + len =>
            {
                Err(io::Error::from_raw_os_error(5))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn change(&self, what: &'static str, change: Change) -> io::Result<()> {
        let mut state = self.disk.state();
        let died = state.begin(self.life, what, &self.path)?;
        match (&change, state.free_bytes) {
            (Change::Write(_, data), Some(free)) => {
                let left = free.checked_sub(data.len() as u64);
                state.free_bytes = Some(left.ok_or(io::ErrorKind::StorageFull)?);
            }
            (Change::Write(..), None) => {}
            (Change::SetLen(kept), _) => state.free(self.inode, *kept),
        }
        state.rewrites += usize::from(state.is_rewrite(self.inode, &change));
        state.inodes.get_mut(&self.inode).unwrap().change(change);
        end(died)
    }
}

impl File for TestFile {
    fn read_at(&self, data: &mut [u8], offset: u64) -> io::Result<usize> {
        self.check_readable(offset, data.len())?;
        let state = self.disk.state();
        let now = &state.inodes[&self.inode].now;
        let rest = usize::try_from(offset).ok().and_then(|offset| now.get(offset..));
        let rest = rest.unwrap_or_default();
        // A read may return fewer bytes than requested.
        let len = rest.len().min(data.len()).min(5000);
        data[..len].copy_from_slice(&rest[..len]);
        Ok(len)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.check_readable(offset, data.len())?;
        self.change("write", Change::Write(offset, data.to_vec()))
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        let died = state.begin(self.life, "sync", &self.path)?;
        if state.forgets_syncs {
            return end(died);
        }
        if !(died && state.random(2) == 0) {
            let inode = state.inodes.get_mut(&self.inode).unwrap();
            for change in std::mem::take(&mut inode.pending) {
                change.apply(&mut inode.durable);
            }
        }
        end(died)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.change("set_len", Change::SetLen(bytes))
    }

    fn len_bytes(&self) -> io::Result<u64> {
        Ok(self.disk.state().inodes[&self.inode].now.len() as u64)
    }
}
