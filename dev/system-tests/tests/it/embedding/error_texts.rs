//! The operator gets the text of each error of a database, a storage or a transport, with its causes.

mod faulty;

use std::io::ErrorKind;
use std::thread;
use std::time::Duration;

use raft_rsm::raft_core::Member;
use raft_rsm::transport::TransportFactory;
use raft_rsm::{Begin, Client, NodeId, Role, block_on};
use test_cluster::{Elections, Kind, Site, patient_client};
use test_support::{assert_contains, wait_until};

use self::faulty::{Engine, Failure, Place, Trap};
use super::hub::{Fault, Hub};
use super::pipes::Pipes;
use super::sum::{Sums, address, members, on_pipes, stopped, sums};
use crate::logs::{count_lines, has_line, record_logs};
use crate::own_process::in_own_process;

const FULL: Failure = Failure::Error(ErrorKind::StorageFull);

/// Runs `test` for each of these places with each kind of failure.
fn for_each_trap(places: &[Place], test: fn(Trap)) {
    record_logs();
    let errors = [ErrorKind::Other, ErrorKind::InvalidData].map(Failure::Error);
    for place in places {
        thread::scope(|scope| {
            for failure in errors.into_iter().chain([FULL, Failure::Panic]) {
                let named = thread::Builder::new().name(format!("{place:?}, {failure:?}"));
                named.spawn_scoped(scope, move || test(Trap::new(*place, failure))).unwrap();
            }
        });
    }
}

/// Returns a stopped site in which the plug-ins of the node `faulty` have the trap.
fn site_with(count: u64, faulty: u64, trap: &Trap) -> Site<Engine> {
    let trap = trap.clone();
    let trap_of = move |id| if id == faulty { trap.clone() } else { Trap::harmless() };
    let of_engine = trap_of.clone();
    let mut site = Site::stopped(Kind::Files, 1, move |id| Engine::new(of_engine(id)));
    let plug_in = on_pipes(&Pipes::default());
    site.set_list(members(count))
        .set_serve_options(move |id, options| plug_in(id, options).own_storage(trap_of(id)))
        .set_options(|options| {
            options.core.limits.kept_entries_max = 0;
            options.core.limits.tail_bytes_max = 0;
        });
    site
}

/// Waits until the call has failed again, and checks that only one warning has its text.
fn assert_warns_once(trap: &Trap, mut provoke: impl FnMut()) {
    wait_until("repeated failures", || {
        provoke();
        trap.failures() >= 3
    });
    assert_eq!(count_lines(&["WARN", &trap.text()]), 1);
}

#[test]
fn failure_at_a_command_or_a_snapshot_has_its_text() {
    use Place::{Commit, CreateSnapshot, Read, Write, WriteSnapshot};
    for_each_trap(&[Commit, Write, Read, CreateSnapshot, WriteSnapshot], |trap| {
        let mut site = site_with(1, 1, &trap);
        site.found(&[1]);
        let provoke = || {
            let _ = block_on(site.nodes[&1].propose(1));
            let _ = block_on(site.nodes[&1].snapshot());
        };
        trap.arm();
        if trap.failure != FULL || matches!(trap.place, Write | Read) {
            provoke();
            return assert_contains(&site.problem(1), &[&trap.text()]);
        }
        assert_warns_once(&trap, provoke);
        site.wait_for(&[1], |status| status.disk_full == (trap.place == Commit));
        trap.disarm();
        site.propose_at(1, &1);
    });
}

#[test]
fn failure_in_a_snapshot_transfer_has_its_text() {
    use Place::{CreateSnapshot, Restorer, View};
    for_each_trap(&[View, Restorer, CreateSnapshot], |trap| {
        let faulty = if trap.place == View { 1 } else { 3 };
        let mut site = site_with(3, faulty, &trap);
        site.found_stable(&[2, 1, 3]);
        // A follower uses its restorer only once the versions are in force.
        site.wait_for(&[1, 2, 3], |status| status.version > 0 && status.library_version > 0);
        site.stop(3);
        site.propose_at(1, &1);
        block_on(site.nodes[&1].snapshot()).unwrap();
        site.propose_at(1, &1);
        block_on(site.nodes[&1].snapshot()).unwrap();
        trap.arm();
        site.begin(3, Begin::Again);
        if trap.failure != FULL || trap.place == View {
            return assert_contains(&site.problem(faulty), &[&trap.text()]);
        }
        assert_warns_once(&trap, || ());
        trap.disarm();
        site.propose_at(3, &1);
    });
}

#[test]
fn failure_of_the_last_commit_is_logged() {
    for_each_trap(&[Place::Commit], |trap| {
        let mut site = site_with(1, 1, &trap);
        site.found(&[1]);
        site.propose_at(1, &1);
        // The commit of the next command follows after a pause, or at the shutdown.
        trap.arm();
        let _ = block_on(site.nodes[&1].propose(1));
        site.stop(1);
        assert!(has_line(&[&trap.text()]));
    });
}

#[test]
fn failure_of_a_stream_is_logged_once() {
    for_each_trap(&[Place::ReadStream, Place::WriteStream], |trap| {
        let pipes = Pipes::default();
        let of_streams = trap.clone();
        let mut site = stopped(members(2), move |id, options| {
            let streams = if id == 1 { of_streams.streams(&pipes) } else { pipes.dialler(None) };
            options.streams(pipes.serve(&address(id), streams)).insecure()
        });
        trap.arm();
        (1..=2).for_each(|id| site.begin(id, Begin::Anew));
        wait_until("repeated failures", || trap.failures() >= 4);
        let warning = ["WARN", "a stream has failed", &trap.text()];
        wait_until("a warning", || has_line(&warning));
        assert!(count_lines(&warning) <= 2, "the transport and the connector warn once each");
    });
}

#[test]
fn client_gets_the_text_of_a_stream_that_fails_at_once() {
    for_each_trap(&[Place::Handshake], |trap| {
        let pipes = Pipes::default();
        let site = sums(1, on_pipes(&pipes));
        trap.arm();
        let options = site.connect_options().streams(trap.streams(&pipes));
        let client = options.connect::<Engine>();
        let error = block_on(client.status(NodeId(1))).unwrap_err();
        assert_contains(&error.to_string(), &[&trap.text()]);
    });
}

#[test]
fn failed_calls_of_a_follower_are_logged() {
    record_logs();
    // Packets arrive, but each call goes to node 1, which does not run.
    let hub = Hub::new(Fault::CallsTheWrongNode);
    let mut site = stopped(members(3), move |_, options| options.own_transport(hub.clone()));
    site.set_elections(Elections::OnlyBy(2));
    site.set_options(|options| options.request_timeout = Duration::from_secs(1));
    (2..=3).for_each(|id| site.begin_by_hand(id, site.list().default_id()));
    wait_until("a warning", || {
        // Node 2 hands over after a slow write, so either node can be the follower.
        let node = site.follower();
        let before = node.status();
        let has_failed = block_on(node.forwarding().propose(1)).is_err();
        let may_have_led = before.role != Role::Follower || node.status().term > before.term;
        assert!(has_failed || may_have_led);
        has_line(&["WARN", "cannot forward a proposal", "it does not run"])
    });
}

#[test]
fn failed_dial_on_request_is_logged() {
    record_logs();
    let hub = Hub::new(Fault::None);
    let connector = TransportFactory::connector(&hub, None);
    let client = Client::<Engine>::new(connector, hub.runtime.clone(), patient_client());
    let _site = sums(1, move |_, options| options.own_transport(hub.clone()));
    let member = Member::new(NodeId(2), "an unreachable address");
    assert_eq!(block_on(client.reaches(NodeId(1), &member)), Ok(false));
    assert!(has_line(&["WARN", &member.address, "it does not run"]));
}

/// Runs in a process of its own, because other tests log these warnings.
#[test]
fn restarts_and_failovers_log_no_failure_of_a_plug_in() {
    in_own_process("restarts_and_failovers_log_no_failure_of_a_plug_in", || {
        record_logs();
        let mut site = sums(3, on_pipes(&Pipes::default()));
        for id in 1..=3 {
            site.stop(id);
            site.add_at(id % 3 + 1);
            site.start(id);
            site.add_at(id);
        }
        site.stop_all();
        for text in ["a stream has", "cannot forward", "a panic", "the last write", "the stop"] {
            assert!(!has_line(&[text]), "{text}");
        }
    });
}
