//! A program starts on the data of another service, or beside its nodes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_rsm::host::GroupId;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, Inspection, Recovery, Restore};
use raft_rsm::transport::memory::MemoryNetwork;
use raft_rsm::{Begin, Context, NodeId, Options, Raft, ServeOptions, StateMachine, block_on};
use test_cluster::{Kind, Site, assert_fails, snapshots_of};
use test_support::wait_until;

const ONE: NodeId = NodeId(1);
const NAMES: [Option<&str>; 4] = [None, Some("apples"), Some("pears"), Some("plums")];
const BOTH: &str = r#"belongs to the service "apples", but this program is the service "pears""#;

/// Its service has the name at `NAME` in [`NAMES`].
#[derive(Debug, Default)]
struct Fruit<const NAME: usize>;

type Nameless = Fruit<0>;
type Apples = Fruit<1>;
type Pears = Fruit<2>;
/// Panics at each command.
type Plums = Fruit<3>;

impl<const NAME: usize> StateMachine for Fruit<NAME> {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn service_name() -> Option<&'static str> {
        NAMES[NAME]
    }

    fn apply(&mut self, _: &Context, (): ()) {
        assert_ne!(NAME, 3, "not a command of this service");
    }

    fn query(&self, (): ()) {}

    snapshots_of!(());
}

fn used<M: StateMachine<Command = ()> + Default>(kind: Kind) -> Site<M> {
    let site = Site::<M>::new(kind, 1);
    site.propose_at(1, &());
    site
}

fn stopped<M: StateMachine<Command = ()> + Default>(kind: Kind) -> Site<M> {
    let mut site = used(kind);
    site.stop(1);
    site
}

/// Runs `M` on the data of `site` until it has applied a command.
fn run<M: StateMachine<Command = ()> + Default>(site: &Site<impl StateMachine>) {
    let mut site = site.for_program(|_| M::default());
    site.start(1);
    site.propose_at(1, &());
    site.stop(1);
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in dir.read_dir().unwrap().map(|it| it.unwrap().path()) {
        all.extend(if path.is_dir() { files(&path) } else { BTreeMap::new() });
        all.insert(path.clone(), fs::read(path).unwrap_or_default());
    }
    all
}

fn await_both_names(site: &Site<impl StateMachine>, id: u64) {
    let has_both = |text: &String| text.contains("\"apples\"") && text.contains("\"pears\"");
    wait_until("both names", || site.nodes[&id].status().waits_for.iter().any(has_both));
}

#[test]
fn two_services_found_no_cluster_automatically() {
    let mut site = Site::stopped(Kind::Files, 3, |_| Apples::default());
    let mut wrong = site.for_program(|_| Pears::default());
    site.start(1);
    wrong.start(2);
    site.start(3);
    [1, 3].into_iter().for_each(|id| await_both_names(&site, id));
    await_both_names(&wrong, 2);
    wrong.stop(2);
    site.start(2);
    site.propose_at(2, &());
}

#[test]
fn wrong_founder_stays_out_and_leaves_its_directory() {
    for kind in [Kind::Files, Kind::OwnStorage] {
        let mut site = Site::stopped(kind, 3, |_| Apples::default());
        let mut wrong = site.for_program(|_| Pears::default());
        site.begin(1, Begin::Anew);
        wrong.begin(2, Begin::Anew);
        site.begin(3, Begin::Anew);
        site.propose_at(1, &());
        await_both_names(&wrong, 2);
        wrong.stop(2);
        site.begin(2, Begin::Anew);
        site.wait_for_voters(&[1, 2, 3]);
        site.propose_at(2, &());
    }
}

#[test]
fn wrong_program_does_not_replace_a_lost_disk() {
    for begin in [None, Some(Begin::Join)] {
        let mut site = Site::<Apples>::new(Kind::Files, 3);
        site.propose_at(1, &());
        site.wipe(3);
        let mut wrong = site.for_program(|_| Pears::default());
        match begin {
            Some(begin) => wrong.begin(3, begin),
            None => wrong.start(3),
        }
        await_both_names(&wrong, 3);
        wrong.stop(3);
        site.start(3);
        site.wait_for_voters(&[1, 2, 3]);
    }
}

#[test]
fn lost_disk_is_replaced_during_a_rename() {
    let mut site = Site::<Apples>::new(Kind::Files, 3);
    site.propose_at(2, &());
    site.stop(2);
    fs::remove_file(site.path("2/service")).unwrap();
    let mut renamed = site.for_program(|_| Pears::default());
    renamed.start(2);
    site.wipe(3);
    renamed.start(3);
    wait_until("its place", || {
        let status = renamed.nodes[&3].status();
        status.waits_for.is_none()
            && status.configuration.is_voter_as(status.id, status.incarnation)
    });
}

#[test]
fn other_service_is_refused_first_and_changes_nothing() {
    for kind in [Kind::Files, Kind::OwnStorage] {
        let site = stopped::<Apples>(kind);
        let before = files(&site.path(1));
        let mut other = site.for_program(|_| Pears::default());
        assert_fails(other.try_start(1), BOTH);
        assert_fails(other.try_begin(1, Begin::Anew), BOTH);
        let as_node_2 =
            ServeOptions::auto(&"2=127.0.0.1:1".parse().unwrap(), NodeId(2), site.path(1));
        assert_fails(other.serve(2, as_node_2), BOTH);
        assert_eq!(files(&site.path(1)), before);
        run::<Apples>(&site);
    }
}

#[test]
fn other_service_is_refused_on_an_open_storage() {
    let site = stopped::<Apples>(Kind::Files);
    let runtime = Arc::new(ThreadRuntime::new());
    let options = FileStorageOptions::new(site.path(1), None, ONE);
    let storage = block_on(FileStorage::open(options, Arc::new(StdFileSystem), runtime.clone()));
    let transport = MemoryNetwork::new(runtime.clone(), Default::default()).transport(ONE);
    let start = Raft::start(
        Options::new(ONE),
        Pears::default(),
        Arc::new(storage.unwrap()),
        transport,
        runtime,
    );
    assert_fails(block_on(start), BOTH);
}

#[test]
fn new_directory_has_its_name_when_the_start_returns() {
    let mut site = Site::stopped(Kind::Files, 3, |_| Apples::default());
    site.begin(1, Begin::Anew);
    assert!(fs::read(site.path("1/service")).unwrap().starts_with(b"apples\n"));
}

#[test]
fn program_without_a_name_keeps_the_stored_name() {
    let site = stopped::<Apples>(Kind::Files);
    run::<Nameless>(&site);
    assert_fails(site.for_program(|_| Pears::default()).try_start(1), BOTH);
}

#[test]
fn data_is_named_only_by_a_program_that_applies_its_log() {
    let site = stopped::<Nameless>(Kind::Files);
    let mut wrong = site.for_program(|_| Plums::default());
    wrong.start(1);
    wrong.problem(1);
    wrong.stop(1);
    run::<Apples>(&site);
    wait_until("the name", || site.path("1/service").exists());
    assert_fails(site.for_program(|_| Pears::default()).try_start(1), BOTH);
}

#[test]
fn service_is_renamed_by_deleting_the_file() {
    let site = stopped::<Pears>(Kind::OwnStorage);
    fs::remove_file(site.path("1/service")).unwrap();
    run::<Apples>(&site);
    wait_until("the name", || site.path("1/service").exists());
    assert_fails(site.for_program(|_| Pears::default()).try_start(1), BOTH);
}

#[test]
fn damaged_name_refuses_nothing_and_can_be_deleted() {
    let site = stopped::<Apples>(Kind::Files);
    let intact = fs::read_to_string(site.path("1/service")).unwrap();
    fs::write(site.path("1/service"), intact.replace("apples", "applet")).unwrap();
    run::<Apples>(&site);
    fs::remove_file(site.path("1/service")).unwrap();
    run::<Apples>(&site);
    wait_until("the name", || {
        fs::read_to_string(site.path("1/service")).is_ok_and(|it| it == intact)
    });
}

#[test]
fn name_follows_the_data_through_backup_and_restore() {
    for kind in [Kind::Files, Kind::OwnStorage, Kind::Hosts] {
        let site = used::<Apples>(kind);
        let fetched = block_on(site.client.back_up(ONE, &site.path("fetched"), |_, _| ())).unwrap();
        let copied = Inspection::back_up(&site.path("fetched"), &site.path("copied")).unwrap();
        let mut other = Site::stopped(Kind::Files, 1, |_| Pears::default());
        for backup in [&fetched, &copied] {
            assert_fails(backup.try_restore(Pears::default()), "apples");
            backup.try_restore(Apples::default()).unwrap();
            backup.try_restore(Nameless::default()).unwrap();
        }
        let runtime = Arc::new(ThreadRuntime::new());
        let restore = Restore::begin(&other.path(1)).unwrap();
        let recovery = if kind == Kind::Files {
            restore.copy_until(&site.path("copied"), copied.last().index, runtime)
        } else {
            restore.copy(&site.path("copied")).unwrap();
            block_on(Recovery::open(other.path(1), Arc::new(StdFileSystem), runtime))
        };
        block_on(recovery.unwrap().begin_cluster(other.list())).unwrap();
        assert_fails(Inspection::of(&other.path(1)).unwrap().try_restore(Pears::default()), BOTH);
        assert_fails(other.try_start(1), BOTH);
        run::<Apples>(&other);
    }
}

#[test]
fn host_refuses_the_backup_of_a_node_of_another_service() {
    let site = stopped::<Apples>(Kind::Files);
    let backup = site.path("backup");
    Inspection::back_up(&site.path(1), &backup).unwrap();
    let pears = Site::<Pears>::new(Kind::Hosts, 1);
    let both = r#""apples", not of "pears""#;
    assert_fails(block_on(pears.hosts[&1].restore::<Pears>(GroupId(2), &backup)), both);
    assert_fails(
        block_on(pears.host_client.restore(GroupId(2), "pears", ONE, &backup, |_, _| ())),
        both,
    );
    let apples = Site::<Apples>::new(Kind::Hosts, 1);
    block_on(apples.host_client.restore(GroupId(2), "apples", ONE, &backup, |_, _| ())).unwrap();
}
