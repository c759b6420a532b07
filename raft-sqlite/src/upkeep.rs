//! One thread looks after all open databases of the process, and ends when there is none. It checks their
//! pages at a limited rate. On a host, it also closes idle databases.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::lock;
use crate::store::{Share, Store};
use crate::views::OpenFile;

/// The pause after each block of 256 KiB. So the thread reads at most 16 MiB a second.
const BLOCK_PAUSE: Duration = Duration::from_micros(15_625);
/// The pause between two passes through one database.
const PASS_PAUSE: Duration = Duration::from_mins(1);
/// How often the thread looks for databases that are idle or are due for their next pass.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// A database on a host closes after it was not used for this time.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// The file descriptors budgeted for each open database. A host keeps at most as many databases open as fit
/// into the process's descriptor limit at this rate. The budget is generous, so about half of the descriptors
/// remain for the rest of the process.
const DESCRIPTORS_PER_DATABASE: u64 = 16;
const OPEN_MAX: usize = 1024;

static WATCHED: Mutex<Watched> = Mutex::new(Watched { databases: Vec::new(), has_thread: false });

struct Watched {
    databases: Vec<Database>,
    has_thread: bool,
}

/// A database that the thread looks after. It is removed from the list once `file` is closed.
#[derive(Clone)]
struct Database {
    store: Weak<Store>,
    file: Weak<OpenFile>,
    /// When the next block is due to be checked, and its first page.
    next: Arc<Mutex<(Instant, usize)>>,
}

/// Adds a database that has been opened. `is_checked` tells whether all its pages were just read.
pub(crate) fn watch(store: &Arc<Store>, file: &Arc<OpenFile>, is_checked: bool) {
    // The first pass over the pages begins at a random page. On a host, a database may never stay open for a
    // whole pass. If each pass began at page 0, the last pages would then never be checked.
    let pages = file.pages.bytes() / file.pages.wal.page_bytes as u64;
    let anywhere = usize::try_from(RandomState::new().hash_one(()) % pages.max(1)).unwrap_or(0);
    let next =
        if is_checked { (Instant::now() + PASS_PAUSE, 0) } else { (Instant::now(), anywhere) };
    let next = Arc::new(Mutex::new(next));
    let mut watched = lock(&WATCHED);
    watched.databases.push(Database {
        store: Arc::downgrade(store),
        file: Arc::downgrade(file),
        next,
    });
    if !watched.has_thread {
        let spawned = thread::Builder::new().name("raft-sqlite".to_owned()).spawn(run);
        watched.has_thread =
            spawned.inspect_err(|error| tracing::warn!(%error, "cannot check the pages")).is_ok();
    }
}

/// Closes the least recently used databases, so that a host can open another one.
pub(crate) fn make_room(share: Share) {
    if share == Share::Whole {
        return;
    }
    let open = open_databases(&mut lock(&WATCHED));
    let excess = (open.len() + 1).saturating_sub(open_max());
    if excess > 0 {
        let mut stores = Vec::from_iter(stores_of_hosts(&open));
        stores.sort_by_cached_key(|store| std::cmp::Reverse(store.unused_for()));
        let mut closed = 0;
        for store in &stores {
            if store.rest(true) {
                closed += 1;
            }
            if closed == excess {
                break;
            }
        }
    }
}

fn open_max() -> usize {
    #[cfg(unix)]
    let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    let descriptors = None::<u64>;
    let fitting =
        descriptors.and_then(|limit| usize::try_from(limit / DESCRIPTORS_PER_DATABASE).ok());
    fitting.unwrap_or(OPEN_MAX).clamp(1, OPEN_MAX)
}

fn open_databases(watched: &mut Watched) -> Vec<Database> {
    watched.databases.retain(|it| it.file.strong_count() > 0 && it.store.strong_count() > 0);
    watched.databases.clone()
}

fn stores_of_hosts(open: &[Database]) -> impl Iterator<Item = Arc<Store>> {
    open.iter().filter_map(|it| it.store.upgrade()).filter(|store| store.share == Share::Part)
}

fn run() {
    loop {
        let mut watched = lock(&WATCHED);
        let mut open = open_databases(&mut watched);
        watched.has_thread = !open.is_empty();
        drop(watched);
        if open.is_empty() {
            return;
        }
        for store in stores_of_hosts(&open).filter(|store| store.unused_for() >= IDLE_MAX) {
            store.rest(false);
        }
        let ends_at = Instant::now() + LOOK_AGAIN;
        // The database that has waited longest comes first. Checking a block resets that database's waiting
        // time, so a large database cannot starve the others.
        open.sort_by_cached_key(|database| lock(&database.next).0);
        let mut block = Vec::new();
        for database in &open {
            while Instant::now() < ends_at && database.check_block(&mut block) {
                thread::sleep(BLOCK_PAUSE);
            }
        }
        drop(block);
        thread::sleep(ends_at.saturating_duration_since(Instant::now()));
    }
}

impl Database {
    /// Checks the next block, if one is due. Returns whether a block was checked.
    fn check_block(&self, block: &mut Vec<u8>) -> bool {
        let (at, page) = *lock(&self.next);
        let now = Instant::now();
        let (Some(store), Some(file)) = (self.store.upgrade(), self.file.upgrade()) else {
            return false;
        };
        if now < at || store.check_intact().is_err() {
            return false;
        }
        let next = file.pages.check_block(page, block).unwrap_or_else(|error| {
            if store.uses(&file) {
                let error = store.failure(error);
                tracing::error!(error = %raft_rsm::with_causes(&error), "the check of the database has failed");
            }
            None
        });
        *lock(&self.next) = next.map_or((now + PASS_PAUSE, 0), |page| (now, page));
        true
    }
}
