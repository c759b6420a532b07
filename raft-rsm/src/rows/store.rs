//! Joins a [`RowMachine`] and an [`Engine`] into a state machine with a database.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io, iter};

use raft_core::LogIndex;

use super::image::{self, Image};
use super::opened::Opened;
use super::table::or_stop;
use super::{Engine, RowMachine, cache};
use crate::sync::lock;
use crate::versions::{LIBRARY_WITH_SUM_OF_ROWS, Rules};
use crate::{Admission, Authorization, Context, Database, Reader, SnapshotView, StateMachine};

/// Passing a short query to a reader would double its cost. So queries run between the commands, until one has scanned
/// more rows than this, or until the state is so large that a lookup may wait for the disk.
const SHORT_QUERY_ROWS_MAX: u64 = 256;
const SMALL_STATE_BYTES_MAX: u64 = 256 * 1024 * 1024;

type Open = dyn Fn(&Path) -> io::Result<Arc<dyn Engine>> + Send;

/// The [`StateMachine`] that runs a [`RowMachine`] on an [`Engine`]. Pass it to a node, and name its type in clients.
pub struct RowStore<M> {
    machine: Arc<M>,
    open: Box<Open>,
    opened: Opened,
    cached_rows_max: usize,
    has_long_queries: AtomicBool,
}

impl<M: RowMachine> RowStore<M> {
    /// The node calls `open` with the folder `state` of its data directory, to open or create the engine there.
    /// [`Database::open`] has the rules for the folder and for errors.
    ///
    /// Without a data directory, as in `testing::TestCluster` and `raft-sim`, the rows stay in memory.
    pub fn new<E: Engine>(
        machine: M,
        open: impl Fn(&Path) -> io::Result<E> + Send + 'static,
    ) -> RowStore<M> {
        RowStore {
            machine: Arc::new(machine),
            open: Box::new(move |folder| Ok(Arc::new(open(folder)?))),
            opened: Opened::in_memory(),
            cached_rows_max: cache::ROWS_MAX,
            has_long_queries: AtomicBool::new(false),
        }
    }
}

impl<M: RowMachine> StateMachine for RowStore<M> {
    type Command = M::Command;
    type Response = M::Response;
    type Query = M::Query;
    type Answer = M::Answer;

    fn apply(&mut self, context: &Context, command: M::Command) -> M::Response {
        self.machine.apply(&mut self.opened.rows, context, command)
    }

    fn query(&self, query: M::Query) -> M::Answer {
        self.machine.query(&self.opened.rows, query)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(Image(or_stop(self.opened.freeze())))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        self.opened.restore(&mut iter::from_fn(|| image::read_row(image).transpose()))
    }

    fn advance(&mut self, context: &Context) {
        self.machine.advance(&mut self.opened.rows, context);
    }

    fn due(&self) -> Option<Duration> {
        self.machine.due(&self.opened.rows)
    }

    fn query_with_time(&self, query: M::Query, time: Duration) -> M::Answer {
        let rows = &self.opened.rows;
        let scanned = || rows.checked.scanned_rows.load(Ordering::Relaxed);
        let before = scanned();
        let answer = self.machine.query_with_time(rows, query, time);
        self.has_long_queries
            .fetch_or(scanned() - before > SHORT_QUERY_ROWS_MAX, Ordering::Relaxed);
        answer
    }

    fn service_name() -> Option<&'static str> {
        M::service_name()
    }

    fn admission(&self) -> Admission<M::Command> {
        self.machine.admission()
    }

    fn authorization(&self) -> Authorization<M::Command> {
        self.machine.authorization()
    }

    fn version() -> u32 {
        M::version()
    }

    fn since(command: &M::Command) -> u32 {
        M::since(command)
    }

    fn migrate(&mut self, context: &Context) {
        self.machine.migrate(&mut self.opened.rows, context);
    }

    fn database(&mut self) -> Option<&mut dyn Database<M::Query, M::Answer>> {
        Some(self)
    }

    fn is_ready(&self, query: &M::Query, since: LogIndex) -> bool {
        self.machine.is_ready(&self.opened.rows, query, since)
    }

    fn digest(&self, context: &Context) -> Option<u64> {
        let all_nodes_have_sum = Rules::current().library >= LIBRARY_WITH_SUM_OF_ROWS
            && context.version() >= M::rows_since();
        all_nodes_have_sum.then_some(self.opened.rows.checked.totals.sum)
    }

    fn recovered(&mut self, context: &Context) {
        self.machine.recovered(&mut self.opened.rows, context);
    }
}

impl<M: RowMachine> Database<M::Query, M::Answer> for RowStore<M> {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        self.opened = Opened::in_memory();
        let Some(folder) = folder else { return Ok(Vec::new()) };
        let (opened, bookmark) = Opened::new((self.open)(folder)?, self.cached_rows_max)?;
        self.opened = opened;
        Ok(bookmark)
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.opened.commit(addition)
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.opened.save(bookmark)
    }

    fn verify(&mut self) -> io::Result<()> {
        self.opened.verify()
    }

    fn scrub(&mut self) -> io::Result<Option<Duration>> {
        self.opened.scrub().map(Some)
    }

    fn marks_failures(&self) -> bool {
        true
    }

    fn reader(&self) -> Option<Reader<M::Query, M::Answer>> {
        let machine = Arc::clone(&self.machine);
        let committed = Arc::clone(&self.opened.committed);
        Some(Arc::new(move |query, time| {
            let rows = lock(&committed).latest();
            let rows = or_stop(rows);
            machine.query_with_time(&rows, query, time)
        }))
    }

    fn wants_reader(&self) -> bool {
        self.has_long_queries.load(Ordering::Relaxed)
            || self.opened.rows.checked.totals.image_bytes > SMALL_STATE_BYTES_MAX
    }

    fn share_process(&mut self) {
        self.cached_rows_max = cache::SHARED_ROWS_MAX;
    }

    fn wants_commit(&self) -> bool {
        self.opened.has_full_batch()
    }
}

impl<M> fmt::Debug for RowStore<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowStore").finish_non_exhaustive()
    }
}
