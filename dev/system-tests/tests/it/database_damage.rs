//! A damaged database is rebuilt, however its engine reports the damage. An intact one is never given up for good.

use std::fs;
use std::io::{self, ErrorKind};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_rsm::storage::Inspection;
use raft_rsm::{
    Consistency, Context, Database, NodeId, SnapshotView, StateMachine, block_on, with_causes,
};
use test_cluster::{GROUP, Kind, assert_fails};
use test_support::{assert_contains, eventually, wait_until};

use crate::embedding::sum::{SUM_FILE, Sum};

test_cluster::on_each_kind!(
    damage_that_a_query_meets_is_rebuilt
    idle_replica_finds_its_damage
    failed_open_is_rebuilt
    lock_and_wrong_program_are_no_damage
    sole_voter_starts_if_it_can_read_its_database
    sole_copy_of_a_damaged_database_stays
    old_files_stay_until_the_replacement_works
    rows_without_a_bookmark_are_replaced
    database_that_lost_a_save_is_replaced
);

type Site = test_cluster::Site<Flawed>;

/// The words of a flaw that each database of the program has.
type Bug = Arc<Mutex<&'static str>>;

/// The file that damages a database. Its words name the calls that fail. They fail with the kind `InvalidData`
/// after the word `proof`, with another kind after `error`, and otherwise by a panic with a text.
const FLAW: &str = "flaw";
const OLD_FLAW: &str = ".flaw.old";

struct Flawed {
    sum: Sum,
    flaw: Flaw,
    marks_failures: bool,
}

#[derive(Clone)]
struct Flaw(PathBuf, Bug);

impl Flaw {
    fn pass(&self, call: &str) -> io::Result<()> {
        let words = fs::read_to_string(&self.0).unwrap_or_default() + *self.1.lock().unwrap();
        match () {
            () if !words.contains(call) => Ok(()),
            () if words.contains("proof") => Err(io::Error::new(ErrorKind::InvalidData, "bad row")),
            () if words.contains("error") => Err(io::Error::other("bad row")),
            () => resume_unwind(Box::new("bad row")),
        }
    }
}

impl StateMachine for Flawed {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn service_name() -> Option<&'static str> {
        Sum::service_name()
    }

    fn apply(&mut self, context: &Context, add: u64) -> u64 {
        self.sum.apply(context, add)
    }

    fn query(&self, (): ()) -> u64 {
        self.flaw.pass("query").unwrap_or_else(|error| resume_unwind(Box::new(error)));
        self.sum.query(())
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let mut image = Vec::new();
        self.sum.snapshot().write_to(&mut image).unwrap();
        Box::new(View(image, self.flaw.clone()))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        self.sum.restore(image)
    }

    fn database(&mut self) -> Option<&mut dyn Database<(), u64>> {
        Some(self)
    }
}

/// Notices its flaw only after its last byte.
struct View(Vec<u8>, Flaw);

impl SnapshotView for View {
    fn write_to(&self, image: &mut dyn io::Write) -> io::Result<()> {
        image.write_all(&self.0).and_then(|()| self.1.pass("view"))
    }

    fn known_image_bytes(&self) -> Option<u64> {
        Some(self.0.len() as u64)
    }
}

impl Database<(), u64> for Flawed {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        self.flaw.0 = folder.map_or_default(|folder| folder.join(FLAW));
        folder.map_or(Ok(()), |_| self.flaw.pass("open")).and_then(|()| self.sum.open(folder))
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.flaw.pass("commit").and_then(|()| self.sum.commit(addition))
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.flaw.pass("commit").and_then(|()| Database::save(&mut self.sum, bookmark))
    }

    fn scrub(&mut self) -> io::Result<Option<Duration>> {
        let has_scrub = !self.flaw.1.lock().unwrap().contains("idle");
        self.flaw.pass("scrub").map(|()| has_scrub.then_some(Duration::from_millis(20)))
    }

    fn marks_failures(&self) -> bool {
        self.marks_failures
    }
}

/// Returns a site whose state is only in its databases.
fn found(kind: Kind, count: usize, marks_failures: bool) -> (Site, Bug) {
    let (mut site, bug) = stopped(kind, count, marks_failures);
    site.set_options(|options| {
        options.core.limits.kept_entries_max = 0;
        options.snapshot_log_bytes = 200;
    });
    site.found(&site.ids());
    compact(&site);
    (site, bug)
}

/// Returns a stopped sole voter whose log has all entries.
fn with_whole_log(kind: Kind) -> (Site, Bug) {
    let (mut site, bug) = stopped(kind, 1, true);
    site.found(&[1]);
    site.propose_at(1, &1);
    site.stop(1);
    (site, bug)
}

fn stopped(kind: Kind, count: usize, marks_failures: bool) -> (Site, Bug) {
    let bug = Bug::default();
    let flaw = Flaw(PathBuf::new(), Arc::clone(&bug));
    let make = move |_| Flawed { sum: Sum::default(), flaw: flaw.clone(), marks_failures };
    (Site::stopped(kind, count, make), bug)
}

/// The log is compacted only after a stub, so a second stub shows that the first compaction is complete.
fn compact(site: &Site) {
    for _ in 0..2 {
        let last = site.nodes.values().map(|raft| raft.status().last.index).max();
        wait_until("a stub", || {
            site.propose_at(1, &1);
            site.nodes.values().all(|raft| raft.status().snapshot.map(|it| it.index) > last)
        });
    }
}

fn state_file(site: &Site, id: u64, name: &str) -> PathBuf {
    site.path(id)
        .join(if site.kind() == Kind::Hosts { "groups/1/state" } else { "state" })
        .join(name)
}

fn query_fails(site: &Site, id: u64) {
    block_on(site.nodes[&id].query_with((), Consistency::Stale)).unwrap_err();
}

fn refusal(site: &mut Site, id: u64) -> String {
    let problem = site.try_start(id).map_or_else(|it| with_causes(&it), |()| site.problem(id));
    site.stop(id);
    problem
}

/// A host may restart its replica at any time, so the handle is fetched for each attempt.
fn wait_for_sum(site: &Site, id: u64) {
    wait_until("the sum", || {
        let raft = site
            .hosts
            .get(&id)
            .map_or_else(|| site.nodes.get(&id).cloned(), |it| it.group(GROUP).ok());
        raft.and_then(|raft| block_on(raft.query(())).ok()) == Some(site.proposed())
    });
}

/// Waits until the replica has stopped, and is rebuilt. A host needs no restart for that.
fn is_rebuilt_after_its_stop(site: &mut Site, id: u64) {
    wait_until("the stop", || !site.nodes[&id].status().running);
    if site.kind() != Kind::Hosts {
        assert_contains(&site.problem(id), &["bad row", "rebuilds", "/state"]);
        site.restart(id);
    }
    is_rebuilt(site, id);
}

fn is_rebuilt(site: &Site, id: u64) {
    wait_until("the end of the old files", || {
        site.propose_at(1, &1);
        [FLAW, OLD_FLAW].iter().all(|name| !state_file(site, id, name).exists())
    });
    wait_for_sum(site, id);
}

fn damage_that_a_query_meets_is_rebuilt(kind: Kind) {
    for (flaw, marks_failures) in
        [("query proof", true), ("query view error", true), ("query view", false)]
    {
        let (mut site, _) = found(kind, 3, marks_failures);
        fs::write(state_file(&site, 3, FLAW), flaw).unwrap();
        query_fails(&site, 3);
        is_rebuilt_after_its_stop(&mut site, 3);
    }
}

#[test]
fn panic_that_ends_only_its_query_makes_the_next_start_check() {
    let (mut site, bug) = found(Kind::Files, 3, true);
    *bug.lock().unwrap() = "idle";
    site.restart(3);
    fs::write(state_file(&site, 3, FLAW), "query view").unwrap();
    query_fails(&site, 3);
    site.restart(3);
    is_rebuilt(&site, 3);
}

#[test]
fn damage_that_only_a_write_meets_is_rebuilt() {
    let (mut site, bug) = found(Kind::Files, 3, true);
    *bug.lock().unwrap() = "idle";
    site.stop(3);
    site.propose_at(1, &1);
    fs::write(state_file(&site, 3, FLAW), "commit").unwrap();
    site.start(3);
    is_rebuilt_after_its_stop(&mut site, 3);
}

fn idle_replica_finds_its_damage(kind: Kind) {
    let (mut site, _) = found(kind, 3, true);
    fs::write(state_file(&site, 3, FLAW), "scrub proof").unwrap();
    is_rebuilt_after_its_stop(&mut site, 3);
}

fn failed_open_is_rebuilt(kind: Kind) {
    let (mut site, _) = found(kind, 3, true);
    for flaw in ["open error", "open"] {
        site.stop(3);
        fs::write(state_file(&site, 3, FLAW), flaw).unwrap();
        site.start(3);
        is_rebuilt(&site, 3);
    }
}

#[test]
fn database_is_rebuilt_after_two_opens_that_never_returned() {
    let (mut site, _) = with_whole_log(Kind::Files);
    let flaw = state_file(&site, 1, FLAW);
    fs::write(&flaw, "").unwrap();
    for (attempts, growth) in [(1, 0), (2, 1), (2, 0)] {
        let size = fs::metadata(state_file(&site, 1, SUM_FILE)).unwrap().len() - growth;
        fs::write(state_file(&site, 1, ".opening"), size.to_le_bytes().repeat(attempts)).unwrap();
        site.start(1);
        wait_for_sum(&site, 1);
        site.stop(1);
        assert_eq!(flaw.exists(), (attempts, growth) != (2, 0));
    }
}

fn lock_and_wrong_program_are_no_damage(kind: Kind) {
    let (mut site, bug) = found(kind, 3, true);
    site.stop(3);
    let flaw = state_file(&site, 3, FLAW);
    fs::write(&flaw, "open error").unwrap();
    let holder = fs::File::open(state_file(&site, 3, SUM_FILE)).unwrap();
    holder.lock().unwrap();
    assert_contains(&refusal(&mut site, 3), &["cannot open the database in", "bad row"]);
    drop(holder);

    fs::write(&flaw, "").unwrap();
    *bug.lock().unwrap() = "open error";
    assert_contains(&refusal(&mut site, 3), &["cannot open the database in", "bad row"]);
    *bug.lock().unwrap() = "";
    site.start(3);
    wait_for_sum(&site, 3);
    assert!(flaw.exists());
}

/// A bug gives each node the same record, so none of them finds a source.
fn sole_voter_starts_if_it_can_read_its_database(kind: Kind) {
    for (words, remaining) in [("query proof", ""), ("query view", "view")] {
        let (mut site, bug) = found(kind, 1, false);
        *bug.lock().unwrap() = words;
        query_fails(&site, 1);
        wait_until("the stop", || !site.nodes[&1].status().running);
        site.stop(1);
        *bug.lock().unwrap() = remaining;
        site.start(1);
        wait_for_sum(&site, 1);
    }
}

fn sole_copy_of_a_damaged_database_stays(kind: Kind) {
    let (mut site, _) = found(kind, 1, true);
    fs::write(state_file(&site, 1, FLAW), "query view proof").unwrap();
    query_fails(&site, 1);
    site.stop(1);
    assert_contains(&refusal(&mut site, 1), &["state is damaged", "bad row", "backup"]);
    if kind == Kind::Files {
        let backup = Inspection::back_up(&site.path(1), &site.path("backup"));
        assert_fails(backup, "state is damaged: it has failed earlier");
    }
    fs::remove_file(state_file(&site, 1, FLAW)).unwrap();
    site.start(1);
    wait_for_sum(&site, 1);
}

fn old_files_stay_until_the_replacement_works(kind: Kind) {
    let (mut site, bug) = with_whole_log(kind);
    fs::write(state_file(&site, 1, FLAW), "open proof").unwrap();
    *bug.lock().unwrap() = "commit proof";
    for _ in 0..2 {
        site.start(1);
        wait_until("the stop", || site.nodes.get(&1).is_none_or(|it| !it.status().running));
        site.stop(1);
        assert!(state_file(&site, 1, OLD_FLAW).exists());
    }
    *bug.lock().unwrap() = "";
    site.start(1);
    is_rebuilt(&site, 1);
}

/// An engine may keep the rows and the bookmark in different files, and lose only the latter.
fn rows_without_a_bookmark_are_replaced(kind: Kind) {
    let (mut site, _) = with_whole_log(kind);
    let rows = postcard::to_stdvec(&(Vec::<u8>::new(), 1_u64)).unwrap();
    fs::write(state_file(&site, 1, SUM_FILE), rows).unwrap();
    site.start(1);
    wait_for_sum(&site, 1);
}

fn database_that_lost_a_save_is_replaced(kind: Kind) {
    let (mut site, _) = found(kind, 3, true);
    let file = state_file(&site, 3, SUM_FILE);
    site.stop(3);
    let old = fs::read(&file).unwrap();
    site.start(3);
    compact(&site);
    site.stop(3);
    fs::write(&file, old).unwrap();
    fs::write(state_file(&site, 3, FLAW), "").unwrap();
    site.start(3);
    is_rebuilt(&site, 3);
}

#[test]
fn view_that_fails_after_its_last_byte_reaches_no_follower() {
    let (mut site, bug) = found(Kind::Files, 3, true);
    site.stop(3);
    // Until then, the leader could queue an intact image for node 3, which would arrive after its restart.
    let stopped_at = eventually("the silence of node 3", || {
        let mut statuses = site.nodes.values().map(|raft| raft.status());
        statuses.find(|it| it.silent.contains(&NodeId(3))).map(|leader| leader.last.index)
    });
    compact(&site);
    *bug.lock().unwrap() = "view proof";
    site.start(3);
    wait_until("a stop", || [1, 2].iter().any(|id| !site.nodes[id].status().running));
    assert!([1, 2].iter().any(|id| state_file(&site, *id, ".damaged").exists()));
    assert!(site.nodes[&3].status().applied <= stopped_at);
}
