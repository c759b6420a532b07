//! A value that postcard cannot carry is refused wherever it must be decoded, and no data is lost.

use std::assert_matches;
use std::collections::HashMap;
use std::fmt::Debug;
use std::io::{self, Read};

use futures::StreamExt;
use raft_rsm::testing::TestCluster;
use raft_rsm::testing::{NumberedCommands, SessionRequest};
use raft_rsm::{
    ClientError, Consistency, Context, NodeId, SelfDescribing, SnapshotError, SnapshotView,
    StateMachine, block_on, checked_snapshot_of, restore_into,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use test_cluster::{Kind, Site, on_each_kind};
use test_support::{TIME_LIMIT, eventually, wait_until};

use crate::logs::{count_lines, record_logs};

on_each_kind! {
    changed_request_is_refused_before_the_log
    unfit_result_is_refused_between_processes
    wrapped_map_counts_as_equal_in_any_order
    ; except on own storage:
    refused_snapshot_keeps_the_log_for_a_corrected_program
    leader_returns_an_unfit_response_and_warns_once
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Message {
    Store(SelfDescribing<Value>),
    Clear,
    Count(usize),
    Echo(SelfDescribing<HashMap<u8, u8>>),
    WantDeposit,
    WantBare,
    WantSparse {
        on_host: bool,
    },
    /// Each kind of site leaves out its own field, because all tests share one log.
    Sparse {
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        absent_on_node: bool,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        absent_on_host: bool,
    },
    Bare(Value),
    #[serde(skip)]
    _Reset,
    Deposit,
    Withdraw,
}

#[derive(Default)]
struct Documents {
    all: Vec<Value>,
    is_corrected: bool,
}

impl StateMachine for Documents {
    type Command = Message;
    type Response = Message;
    type Query = Message;
    type Answer = Message;

    fn service_name() -> Option<&'static str> {
        Some("documents")
    }

    fn apply(&mut self, _: &Context, command: Message) -> Message {
        if let Message::Store(document) = &command {
            self.all.push(document.0.clone());
        } else if command == Message::Clear {
            self.all.clear();
        }
        self.query(command)
    }

    fn query(&self, query: Message) -> Message {
        match query {
            Message::WantDeposit => Message::Deposit,
            Message::WantBare => Message::Bare(json!(1)),
            Message::WantSparse { on_host } => {
                Message::Sparse { absent_on_node: on_host, absent_on_host: !on_host }
            }
            Message::Count(_) => Message::Count(self.all.len()),
            Message::Store(_) | Message::Clear | Message::Echo(_) => query,
            Message::Bare(_)
            | Message::Sparse { .. }
            | Message::_Reset
            | Message::Deposit
            | Message::Withdraw => {
                panic!("{query:?} was not refused")
            }
        }
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        match self.is_corrected {
            true => checked_snapshot_of(&Vec::from_iter(
                self.all.iter().cloned().map(SelfDescribing::new),
            )),
            false => checked_snapshot_of(&self.all),
        }
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut all: Vec<SelfDescribing<Value>> = Vec::new();
        restore_into(&mut all, image)?;
        self.all = all.into_iter().map(|document| document.0).collect();
        Ok(())
    }
}

fn store() -> Message {
    Message::Store(json!({"name": "nail"}).into())
}

#[track_caller]
fn refused<T: Debug, E: Debug>(call: impl Future<Output = Result<T, E>>) -> E {
    let error = block_on(call).unwrap_err();
    assert!(format!("{error:?}").contains("SelfDescribing"), "{error:?}");
    error
}

fn changed_request_is_refused_before_the_log(kind: Kind) {
    let site = Site::<Documents>::stable(kind, 3);
    for request in [|| Message::Deposit, || Message::Bare(json!(1))] {
        refused(site.client.propose(&request()));
        refused(site.client.propose_once(b"name", &request()));
        refused(site.client.session().propose(&request()));
        refused(site.client.query(&request()));
        refused(async { site.client.subscribe(&request()).next().await.unwrap() });
        for raft in site.nodes.values() {
            assert!(!refused(raft.propose(request())).may_take_effect());
            assert!(!refused(raft.forwarding().propose(request())).may_take_effect());
            refused(async { raft.subscribe(&request()).next().await.unwrap() });
        }
    }
}

fn unfit_result_is_refused_between_processes(kind: Kind) {
    let site = Site::<Documents>::stable(kind, 3);
    for request in [|| Message::WantDeposit, || Message::WantBare] {
        refused(site.client.propose(&request()));
        refused(site.client.query(&request()));
        refused(async { site.client.subscribe(&request()).next().await.unwrap() });
        assert!(refused(site.follower().forwarding().propose(request())).may_take_effect());
        let unsent = block_on(site.follower().query_with(request(), Consistency::Stale));
        assert_eq!(unsent, Ok(Documents::default().query(request())));
    }
    let named = || site.leader().propose_once(b"name", Message::WantDeposit);
    assert_eq!(block_on(named()), Ok(Message::Deposit));
    assert!(refused(named()).may_take_effect());
}

fn leader_returns_an_unfit_response_and_warns_once(kind: Kind) {
    record_logs();
    let site = Site::<Documents>::stable(kind, 3);
    let on_host = kind == Kind::Hosts;
    let leader = site.leader().forwarding();
    let session = block_on(leader.open_session()).unwrap();
    let sparse = || Message::WantSparse { on_host };
    let requests: [&dyn Fn() -> Message; 3] =
        [&sparse, &|| Message::WantDeposit, &|| Message::WantBare];
    for (sequence, request) in (0_u64..).zip(requests) {
        let expected = Ok(Documents::default().query(request()));
        assert_eq!(block_on(leader.propose(request())), expected);
        assert_eq!(block_on(leader.propose_once(&sequence.to_le_bytes(), request())), expected);
        let in_session = SessionRequest { session, sequence, answered_below: sequence };
        assert_eq!(block_on(leader.propose_in_session(in_session, request())), expected);
    }
    let field = if on_host { "`absent_on_host`" } else { "`absent_on_node`" };
    assert_eq!(count_lines(&["WARN", "could not receive", field]), 1);
}

fn wrapped_map_counts_as_equal_in_any_order(kind: Kind) {
    let mut site = Site::stopped(kind, 3, |_| Documents::default());
    site.set_options(|options| options.divergence_check_entries = 1).found_stable(&[1, 2, 3]);
    let echo = || Message::Echo(SelfDescribing::new((0..20).map(|key| (key, key)).collect()));
    for raft in site.nodes.values().cycle().take(9) {
        assert_eq!(block_on(raft.forwarding().propose_once(b"name", echo())), Ok(echo()));
    }
    assert!(site.nodes.values().all(|raft| raft.status().diverged.is_none()));
}

fn refused_snapshot_keeps_the_log_for_a_corrected_program(kind: Kind) {
    let mut site = Site::<Documents>::stable(kind, 3);
    let id = site.follower_ids()[0];
    let wait_for_count = |site: &Site<Documents>, count| {
        let answer =
            eventually("an answer", || block_on(site.nodes[&id].query(Message::Count(0))).ok());
        assert_eq!(answer, Message::Count(count));
    };
    let snapshot_after = |command, count| {
        block_on(site.client.session().propose(&command)).unwrap();
        wait_for_count(&site, count);
        site.client.snapshot(NodeId(id), TIME_LIMIT)
    };
    let refusal = || block_on(site.client.status(NodeId(id))).unwrap().snapshot_refusal;

    let error = refused(snapshot_after(store(), 1));
    assert_matches!(error, ClientError::NotAdmitted { .. });
    assert_eq!(block_on(site.nodes[&id].snapshot()), Err(SnapshotError::Refused));
    let reported = eventually("the refusal in the status", refusal);
    assert!(reported.state_type.contains("Value") && reported.room_bytes.is_some(), "{reported}");
    if let Some(host) = site.hosts.get(&id) {
        let warning = eventually("a warning", || host.status().attention.pop()?.warning);
        assert!(warning.contains(&reported.problem), "{warning}");
    }
    let older = block_on(snapshot_after(Message::Clear, 0)).unwrap();
    wait_until("the end of the refusal", || refusal().is_none());
    refused(snapshot_after(store(), 1));
    assert_eq!(site.nodes[&id].status().snapshot, Some(older));

    site.set_machine(|_| Documents { all: Vec::new(), is_corrected: true });
    for _ in 0..2 {
        site.restart(id);
        wait_for_count(&site, 1);
        assert!(block_on(site.nodes[&id].snapshot()).unwrap() > older);
    }
}

#[test]
#[should_panic(expected = "node 1 has refused a snapshot")]
fn test_cluster_fails_after_a_refused_snapshot() {
    let cluster = TestCluster::start(1, Documents::default);
    block_on(cluster.client().propose(&store())).unwrap();
    assert_eq!(block_on(cluster.node(NodeId(1)).snapshot()), Err(SnapshotError::Refused));
}

#[test]
fn only_member_returns_a_response_that_it_could_not_send() {
    let cluster = TestCluster::start(1, Documents::default);
    let response = block_on(cluster.node(NodeId(1)).forwarding().propose(Message::WantBare));
    assert_eq!(response, Ok(Message::Bare(json!(1))));
}
