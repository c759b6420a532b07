//! Sites whose nodes keep a sum in a database, on plug-ins that a test chooses.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, io};

use raft_rsm::{
    Client, Cluster, Consistency, Context, Database, NodeId, Raft, ServeOptions, StateMachine,
    Status, block_on,
};
use test_cluster::{Kind, connect_options, snapshots_of};
use test_support::{eventually, wait_until};

use super::pipes::Pipes;

pub(crate) type Site = test_cluster::Site<Sum>;

/// A sum in a database that has subfolders.
#[derive(Default)]
pub(crate) struct Sum {
    file: Option<PathBuf>,
    bookmark: Vec<u8>,
    sum: u64,
    /// The number of calls of `open`.
    opens: Arc<AtomicUsize>,
}

impl Sum {
    pub(crate) fn counting(opens: &Arc<AtomicUsize>) -> Sum {
        Sum { opens: Arc::clone(opens), ..Sum::default() }
    }
}

impl StateMachine for Sum {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn service_name() -> Option<&'static str> {
        Some("sum")
    }

    fn apply(&mut self, _: &Context, add: u64) -> u64 {
        self.sum += add;
        self.sum
    }

    fn query(&self, (): ()) -> u64 {
        self.sum
    }

    snapshots_of!(self.sum);

    fn database(&mut self) -> Option<&mut dyn Database<(), u64>> {
        Some(self)
    }
}

/// The file of [`Sum`] in its folder.
pub(crate) const SUM_FILE: &str = "tables/0/sum";

/// The error of [`Sum`] for a damaged file.
pub(crate) const UNREADABLE: &str = "the sum is unreadable; see the manual of the engine";

impl Database<(), u64> for Sum {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        self.opens.fetch_add(1, Ordering::Relaxed);
        self.file = folder.map(|folder| folder.join(SUM_FILE));
        (self.bookmark, self.sum) = match self.file.as_ref().and_then(|file| fs::read(file).ok()) {
            Some(content) => postcard::from_bytes(&content)
                .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, UNREADABLE))?,
            None => Default::default(),
        };
        Ok(self.bookmark.clone())
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.save(&[&self.bookmark, addition].concat())
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.bookmark = bookmark.to_vec();
        let Some(file) = &self.file else { return Ok(()) };
        fs::create_dir_all(file.parent().unwrap())?;
        fs::write(file, postcard::to_stdvec(&(&self.bookmark, self.sum)).unwrap())
    }
}

pub(crate) fn address(id: u64) -> String {
    format!("node {id}")
}

pub(crate) fn members(count: u64) -> Cluster {
    Cluster::new((1..=count).map(|id| (NodeId(id), address(id)))).unwrap()
}

pub(crate) fn on_pipes(pipes: &Pipes) -> impl Fn(u64, ServeOptions) -> ServeOptions + use<> {
    let pipes = pipes.clone();
    move |id, options| options.streams(pipes.server(&address(id), None)).insecure()
}

pub(crate) fn client_on(site: &Site, pipes: &Pipes) -> Client<Sum> {
    connect_options(site.list()).streams(pipes.dialler(None)).connect()
}

pub(crate) fn stopped(
    list: Cluster,
    plug_in: impl Fn(u64, ServeOptions) -> ServeOptions + Send + Sync + 'static,
) -> Site {
    let mut site = Site::stopped(Kind::Files, 1, |_| Sum::default());
    site.set_list(list).set_serve_options(plug_in).set_options(|options| {
        options.core.limits.kept_entries_max = 0;
        options.snapshot_log_bytes = 200;
    });
    site
}

/// Returns when all nodes have applied a first command.
pub(crate) fn sums(
    count: u64,
    plug_in: impl Fn(u64, ServeOptions) -> ServeOptions + Send + Sync + 'static,
) -> Site {
    let mut site = stopped(members(count), plug_in);
    site.found(&site.ids());
    site.add_at(1);
    site
}

pub(crate) trait Sums {
    /// Proposes a command at this node, and waits until all running nodes have applied it.
    fn add_at(&self, id: u64);

    /// Afterwards, each node has the earlier commands only in its database, and neither in its log nor in a
    /// snapshot.
    fn compact(&self);

    /// Stops a node whose log cannot rebuild its database.
    fn stop_compacted(&mut self, id: u64);

    /// Starts a node, checks that it is a voter with all data, and stops it again.
    fn returns(&mut self, id: u64);
}

impl Sums for Site {
    #[track_caller]
    fn add_at(&self, id: u64) {
        assert_eq!(self.propose_at(id, &1), self.proposed());
        for raft in self.nodes.values() {
            let sum = || block_on(raft.query_with((), Consistency::Stale)).ok();
            eventually("the sum on each node", || sum().filter(|sum| *sum == self.proposed()));
        }
    }

    fn compact(&self) {
        let statuses = || Vec::from_iter(self.nodes.values().map(Raft::status));
        let last = statuses().iter().map(|status| status.last.index).max();
        wait_until("a compaction", || {
            self.add_at(statuses()[0].id.0);
            let is_compacted = |status: &Status| status.snapshot.map(|it| it.index) > last;
            statuses().iter().all(is_compacted)
        });
    }

    fn stop_compacted(&mut self, id: u64) {
        // The log is compacted only after a snapshot, so a second snapshot shows that the first compaction is
        // complete.
        (0..2).for_each(|_| self.compact());
        self.stop(id);
    }

    #[track_caller]
    fn returns(&mut self, id: u64) {
        self.start(id);
        self.add_at(id);
        self.wait_for_voters(&[id]);
        self.stop(id);
    }
}
