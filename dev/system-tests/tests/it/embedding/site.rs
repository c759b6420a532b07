//! A cluster whose nodes start automatically, on plug-ins that a test chooses.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use raft_rsm::raft_core::Member;
use raft_rsm::{
    Cluster, Consistency, Context, Database, NodeId, Raft, ServeError, ServeOptions, SnapshotView,
    StateMachine, Status, block_on,
};
use test_support::eventually;

use super::pipes::Pipes;
use crate::teardown::shut_down_all;

/// A sum in a database that has subfolders.
#[derive(Default)]
pub(crate) struct Sum {
    file: Option<PathBuf>,
    bookmark: Vec<u8>,
    sum: u64,
}

impl StateMachine for Sum {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: &Context, add: u64) -> u64 {
        self.sum += add;
        self.sum
    }

    fn query(&self, (): ()) -> u64 {
        self.sum
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::snapshot_of(&self.sum)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.sum, image)
    }

    fn database(&mut self) -> Option<&mut dyn Database<(), u64>> {
        Some(self)
    }
}

/// The file of [`Sum`] in its folder.
pub(crate) const SUM_FILE: &str = "tables/0/sum";

impl Database<(), u64> for Sum {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        self.file = folder.map(|folder| folder.join(SUM_FILE));
        (self.bookmark, self.sum) = match self.file.as_ref().and_then(|file| fs::read(file).ok()) {
            Some(content) => {
                postcard::from_bytes(&content).map_err(|_| io::ErrorKind::InvalidData)?
            }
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

type PlugIn = Box<dyn Fn(u64, ServeOptions) -> ServeOptions>;

pub(crate) fn on_pipes(pipes: &Pipes) -> impl Fn(u64, ServeOptions) -> ServeOptions + use<> {
    let pipes = pipes.clone();
    move |id, options| options.streams(pipes.server(&address(id), None))
}

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    pub(crate) plug_in: PlugIn,
    pub(crate) nodes: BTreeMap<u64, Raft<Sum>>,
    /// The sum of all commands so far.
    sum: u64,
    dir: tempfile::TempDir,
}

impl Site {
    pub(crate) fn stopped(
        cluster: Cluster,
        plug_in: impl Fn(u64, ServeOptions) -> ServeOptions + 'static,
    ) -> Site {
        let dir = tempfile::tempdir().unwrap();
        Site { cluster, plug_in: Box::new(plug_in), nodes: BTreeMap::new(), sum: 0, dir }
    }

    /// Returns when all nodes have applied a first command.
    pub(crate) fn new(
        count: u64,
        plug_in: impl Fn(u64, ServeOptions) -> ServeOptions + 'static,
    ) -> Site {
        let mut site = Site::stopped(members(count), plug_in);
        (1..=count).for_each(|id| site.start(id));
        site.add_at(1);
        site
    }

    pub(crate) fn path(&self, name: impl ToString) -> PathBuf {
        self.dir.path().join(name.to_string())
    }

    pub(crate) fn serve(&mut self, id: u64, options: ServeOptions) -> Result<(), ServeError> {
        let options = options.options(|options| {
            options.core.limits.kept_entries_max = 0;
            options.snapshot_log_bytes = 200;
        });
        let raft = block_on((self.plug_in)(id, options).serve(Sum::default()))?;
        self.nodes.insert(id, raft);
        Ok(())
    }

    pub(crate) fn try_start(&mut self, id: u64) -> Result<(), ServeError> {
        fs::create_dir_all(self.path(id)).unwrap();
        self.serve(id, ServeOptions::auto(&self.cluster, NodeId(id), self.path(id)))
    }

    pub(crate) fn start(&mut self, id: u64) {
        self.try_start(id).unwrap();
    }

    pub(crate) fn stop(&mut self, id: u64) {
        block_on(self.nodes.remove(&id).unwrap().shutdown());
    }

    /// Proposes a command at this node, and waits until all running nodes have applied it.
    #[track_caller]
    pub(crate) fn add_at(&mut self, id: u64) {
        self.sum += 1;
        let name = self.sum.to_le_bytes();
        let node = self.nodes[&id].forwarding();
        let sum = eventually("a command", || {
            assert!(self.nodes[&id].status().running, "{}", block_on(self.nodes[&id].stopped()));
            block_on(node.propose_once(&name, 1)).ok()
        });
        assert_eq!(sum, self.sum);
        for raft in self.nodes.values() {
            let sum = || block_on(raft.query_with((), Consistency::Stale)).ok();
            eventually("the sum on each node", || sum().filter(|sum| *sum == self.sum));
        }
    }

    /// Afterwards, each node has the earlier commands only in its database, and neither in its log nor in a
    /// snapshot.
    pub(crate) fn compact(&mut self) {
        let statuses = |site: &Site| Vec::from_iter(site.nodes.values().map(Raft::status));
        let last = statuses(self).iter().map(|status| status.last.index).max();
        eventually("a compaction", || {
            self.add_at(statuses(self)[0].id.0);
            let is_compacted = |status: &Status| status.snapshot.map(|it| it.index) > last;
            statuses(self).iter().all(is_compacted).then_some(())
        });
    }

    pub(crate) fn leader(&self) -> &Raft<Sum> {
        eventually("a leader", || self.nodes.values().find(|raft| raft.leadership().is_some()))
    }

    /// Waits until this node is a voter with its current data.
    pub(crate) fn wait_for_vote_of(&self, id: u64) {
        eventually("a place as a voter", || {
            let status = self.nodes[&id].status();
            let is_own = |it: &Member| it.is(status.id, status.incarnation);
            let members = &status.configuration;
            (!members.is_joint() && members.voters().iter().any(is_own)).then_some(())
        });
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        shut_down_all(self.nodes.values());
    }
}
