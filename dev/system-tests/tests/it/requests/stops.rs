//! A panic in a function that starts or changes the state stops one replica. The others go on, and the replica
//! returns with a corrected program.

use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_rsm::host::GroupId;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::Recovery;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::{
    Admission, Authorization, Begin, Context, Database, NodeId, Reader, ServeOptions, SnapshotView,
    StateMachine, block_on, with_causes,
};
use test_cluster::{Kind, Site, on_each_kind};
use test_support::{eventually, free_members, wait_until};

use crate::logs::{has_line, record_logs};

/// The replica whose machine panics.
const VICTIM: u64 = 3;

#[derive(Copy, Clone, Debug, PartialEq)]
enum In {
    Admission,
    Advance,
    Authorization,
    Commit,
    Digest,
    Due,
    Factory,
    MarksFailures,
    Migrate,
    NeverBlocks,
    Open,
    Reader,
    Recovered,
    Restore,
    Save,
    SavedBookmark,
    Snapshot,
    View,
}

/// The function in which a machine panics.
#[derive(Clone, Default)]
struct Trap(Arc<Mutex<Option<In>>>);

impl Trap {
    fn set(&self, place: Option<In>) {
        *self.0.lock().unwrap() = place;
    }

    fn pass(&self, place: In) {
        let is_set = *self.0.lock().unwrap() == Some(place);
        if is_set {
            // The hook would take long for its backtrace.
            std::panic::resume_unwind(Box::new(format!("planted in {place:?}\n\x1b[key")));
        }
    }
}

struct Trapped {
    trap: Trap,
    has_database: bool,
}

impl StateMachine for Trapped {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn service_name() -> Option<&'static str> {
        Some("trapped")
    }

    fn version() -> u32 {
        2
    }

    fn never_blocks(&self) -> bool {
        self.trap.pass(In::NeverBlocks);
        false
    }

    fn apply(&mut self, _: &Context, (): ()) {}

    fn advance(&mut self, _: &Context) {
        self.trap.pass(In::Advance);
    }

    fn migrate(&mut self, _: &Context) {
        self.trap.pass(In::Migrate);
    }

    fn digest(&self, _: &Context) -> Option<u64> {
        self.trap.pass(In::Digest);
        None
    }

    fn recovered(&mut self, _: &Context) {
        self.trap.pass(In::Recovered);
    }

    fn due(&self) -> Option<Duration> {
        self.trap.pass(In::Due);
        None
    }

    fn admission(&self) -> Admission<()> {
        self.trap.pass(In::Admission);
        Arc::new(|()| Ok(()))
    }

    fn authorization(&self) -> Authorization<()> {
        self.trap.pass(In::Authorization);
        Arc::new(|_, ()| Ok(()))
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        self.trap.pass(In::Snapshot);
        let trap = self.trap.clone();
        Box::new(move |_: &mut dyn Write| {
            trap.pass(In::View);
            Ok(())
        })
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        self.trap.pass(In::Restore);
        Ok(())
    }

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        self.trap.pass(In::SavedBookmark);
        None
    }

    fn database(&mut self) -> Option<&mut dyn Database<(), ()>> {
        if self.has_database { Some(self) } else { None }
    }
}

/// The database forgets everything, so each start rebuilds it from the log.
impl Database<(), ()> for Trapped {
    fn open(&mut self, _: Option<&Path>) -> io::Result<Vec<u8>> {
        self.trap.pass(In::Open);
        Ok(Vec::new())
    }

    fn commit(&mut self, _: &[u8]) -> io::Result<()> {
        self.trap.pass(In::Commit);
        Ok(())
    }

    fn save(&mut self, _: &[u8]) -> io::Result<()> {
        self.trap.pass(In::Save);
        Ok(())
    }

    fn marks_failures(&self) -> bool {
        self.trap.pass(In::MarksFailures);
        true
    }

    fn reader(&self) -> Option<Reader<(), ()>> {
        self.trap.pass(In::Reader);
        Some(Arc::new(|(), _| ()))
    }
}

/// Returns a site whose log has a migration and a command, and the trap of its victim.
fn site(kind: Kind, has_database: bool) -> (Site<Trapped>, Trap) {
    let trap = Trap::default();
    let of_victim = trap.clone();
    let make = move |id| {
        let trap = if id == VICTIM { of_victim.clone() } else { Trap::default() };
        trap.pass(In::Factory);
        Trapped { trap, has_database }
    };
    let mut site = Site::stopped(kind, 3, make);
    site.set_options(|options| options.divergence_check_entries = 2).found(&[1, 2, 3]);
    block_on(site.client.session().propose(&())).unwrap();
    site.wait_for(&[VICTIM], |status| status.version == 2);
    (site, trap)
}

/// Returns why the victim has not started.
fn try_restart(site: &mut Site<Trapped>) -> Result<(), String> {
    site.stop(VICTIM);
    let started = catch_unwind(AssertUnwindSafe(|| site.try_start(VICTIM)));
    started.map_err(|_| "the start has panicked")?.map_err(|error| with_causes(&error))?;
    if site.nodes.contains_key(&VICTIM) { Ok(()) } else { Err(site.problem(VICTIM)) }
}

/// Restarts the victim with each panic in turn, and then without it.
fn stops_only_the_victim(site: &mut Site<Trapped>, trap: &Trap, places: &[In]) {
    record_logs();
    for &place in places {
        trap.set(Some(place));
        let problem = try_restart(site).err().unwrap_or_else(|| {
            let victim = &site.nodes[&VICTIM];
            wait_until(&format!("the panic in {place:?}"), || {
                block_on(site.client.session().propose(&())).unwrap();
                let _ = block_on(victim.query(()));
                if matches!(place, In::Snapshot | In::View | In::Save) {
                    let _ = block_on(victim.snapshot());
                }
                !victim.status().running
            });
            block_on(victim.stopped()).to_string()
        });
        assert!(problem.contains("panicked"), "{place:?}: {problem}");
        assert!(!problem.contains(char::is_control), "{problem:?}");
        let is_raw_or_escaped_twice = has_line(&["\x1b[key"]) || has_line(&[r"\\u{1b}[key"]);
        assert!(!is_raw_or_escaped_twice, "{place:?}");
        block_on(site.client.session().propose(&())).unwrap();
        trap.set(None);
        site.restart(VICTIM);
        eventually("an answer", || block_on(site.nodes[&VICTIM].query(())).ok());
        assert_eq!(site.running(), 3, "{place:?}");
    }
}

fn panic_at_the_start_fails_that_start(kind: Kind) {
    let (mut site, trap) = site(kind, false);
    let places =
        [In::Factory, In::Admission, In::Authorization, In::SavedBookmark, In::NeverBlocks];
    stops_only_the_victim(&mut site, &trap, &places);
}

fn panic_at_an_entry_stops_that_replica(kind: Kind) {
    let (mut site, trap) = site(kind, false);
    stops_only_the_victim(&mut site, &trap, &[In::Migrate, In::Advance, In::Digest, In::Due]);
}

fn panic_at_a_snapshot_stops_that_replica(kind: Kind) {
    let (mut site, trap) = site(kind, false);
    stops_only_the_victim(&mut site, &trap, &[In::Snapshot, In::View]);
    block_on(site.nodes[&VICTIM].snapshot()).unwrap();
    stops_only_the_victim(&mut site, &trap, &[In::Restore]);
}

fn panic_of_a_database_stops_that_replica(kind: Kind) {
    let (mut site, trap) = site(kind, true);
    let places = [In::Open, In::MarksFailures, In::Reader, In::Commit, In::Save];
    stops_only_the_victim(&mut site, &trap, &places);
}

fn panic_after_a_recovery_stops_that_replica(kind: Kind) {
    let (site, trap) = site(kind, false);
    let backup = site.path("backup");
    block_on(site.client.back_up(NodeId(VICTIM), &backup, |_, _| ())).unwrap();
    trap.set(Some(In::Recovered));
    let problem = if let Some(host) = site.hosts.get(&VICTIM) {
        let restored = GroupId(2);
        // The call may return before or after the replica has stopped.
        let _ = block_on(host.restore::<Trapped>(restored, &backup));
        let problem = || host.groups().into_iter().find(|it| it.id == restored)?.problem;
        eventually("the stop", || problem().filter(|text| text.contains("panicked")))
    } else {
        let list = free_members(1).parse().unwrap();
        let recovery =
            Recovery::open(&backup, Arc::new(StdFileSystem), Arc::new(ThreadRuntime::new()));
        block_on(block_on(recovery).unwrap().begin_cluster_as(NodeId(1), &list)).unwrap();
        let options = ServeOptions::new(&list, NodeId(1), &backup, Begin::Again);
        let raft = block_on(options.serve(Trapped { trap, has_database: false })).unwrap();
        block_on(raft.stopped()).to_string()
    };
    assert!(problem.contains("planted in Recovered"), "{problem}");
    assert_eq!(site.running(), 3);
}

on_each_kind! {
    panic_at_a_snapshot_stops_that_replica
    panic_of_a_database_stops_that_replica
    panic_after_a_recovery_stops_that_replica
    ; except on own storage:
    panic_at_the_start_fails_that_start
    panic_at_an_entry_stops_that_replica
}
