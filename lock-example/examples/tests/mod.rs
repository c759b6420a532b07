//! Tests of the lock.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use raft_rsm::{ClientOptions, StateMachine};
use raft_sim::event::Digest;
use raft_sim::model::machine::MachineModel;
use raft_sim::workload::Factory;
use raft_sim::{Cluster, Random, Session, Simulation, Told, Workload};
use test_cluster::workload::{self, apply, propose, query};

use super::{Command, LEASES_MAX, Locks, Query, Response, acquire};

const LOCKS: [&str; 2] = ["a", "ab"];

/// A span of true time in which a client is sure that it holds a lock.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Hold {
    lock: &'static str,
    from: Duration,
    until: Duration,
    token: u64,
}

#[derive(Clone, Default)]
struct Clients(Arc<Mutex<Vec<Hold>>>);

#[async_trait]
impl Workload for Clients {
    type Machine = Locks;
    type Model = MachineModel<Locks>;

    fn model(&self, _: &Factory<Locks>) -> MachineModel<Locks> {
        MachineModel::new(Locks::default).readable()
    }

    fn subscription(&self, random: &mut Random) -> Option<Query> {
        Some(Query::Holder((*random.choose(&LOCKS)).to_owned()))
    }

    /// Takes a lock with the example's `acquire`, and works. Then releases it, or lets it expire.
    async fn operation(&self, session: &mut Session<Clients>) {
        let lock = *session.random().choose(&LOCKS);
        let cluster = session.cluster().clone();
        let ttl = Duration::from_millis(session.random().within(300..1500));
        query(session, Query::Holder(lock.to_owned())).await;
        let own = session.client().session();
        let token = acquire(&own, lock, ttl.as_millis().try_into().unwrap()).await;
        let _ = own.close().await;
        let Ok(token) = token else { return };

        // The lease counts from the call of the renewal. The clocks of the nodes drift by up to 5 %.
        let valid_until = cluster.now() + ttl * 9 / 10;
        let renewed = session.client().propose(&Command::Renew { lock: lock.into(), token }).await;
        let from = cluster.now();
        let releases = session.random().chance(0.8);
        let work = if releases { session.random().duration(&(ttl / 50..ttl / 5)) } else { ttl };
        cluster.sleep(work).await;
        let until = cluster.now().min(valid_until);
        if renewed.ok() == Some(Response::Holds(token)) && from < until {
            self.0.lock().unwrap().push(Hold { lock, from, until, token });
        }
        if releases {
            propose(session, Command::Release { lock: lock.into(), token }).await;
        }
    }

    fn judge(&self, _: &[Told<Command>]) -> Result<(), String> {
        let mut holds = self.0.lock().unwrap();
        holds.sort();
        for (first, next) in holds.iter().zip(holds.iter().skip(1)) {
            if first.lock == next.lock && (first.until > next.from || first.token >= next.token) {
                return Err(format!("the holds overlap, or the token falls: {first:?}, {next:?}"));
            }
        }
        Ok(())
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        [("holds".to_owned(), self.0.lock().unwrap().len() as u64)].into()
    }

    fn state(&self, locks: &Locks) -> Option<Digest> {
        Some(Digest::of_value(locks))
    }
}

fn take(lock: &str, ttl_ms: u64) -> Command {
    Command::Acquire { lock: lock.to_owned(), ttl_ms }
}

#[test]
fn holds_exclude_each_other_and_tokens_rise_under_faults() {
    assert!(workload::run::<Clients>(|_, _| ())["holds"] > 0);
}

#[test]
fn expiry_reaches_waiter_subscriber_and_query() {
    let scenario = |cluster: Cluster<Locks>| async move {
        let client = cluster.client(0, ClientOptions::default());
        let session = client.session();
        let holder = Query::Holder("a".to_owned());
        let first = acquire(&session, "a", 4000).await.unwrap();
        let began = cluster.now();
        let mut changes = client.subscribe(&holder);
        assert_eq!(changes.next().await.unwrap().unwrap().answer, Some(first));

        // The waiter must renew its own lease, which is shorter than the wait.
        let second = acquire(&session, "a", 3000).await.unwrap();
        assert_eq!((cluster.now() - began).as_secs_f64().round(), 4.0);
        assert_eq!(changes.next().await.unwrap().unwrap().answer, Some(second));

        // No further command arrives.
        cluster.sleep(Duration::from_secs(2)).await;
        assert_eq!(client.query(&holder).await.unwrap(), Some(second));
        cluster.sleep(Duration::from_millis(1500)).await;
        assert_eq!(client.query(&holder).await.unwrap(), None);
        assert_eq!(changes.next().await.unwrap().unwrap().answer, None);
    };
    Simulation::new(1).nodes(3).machine(Locks::default).scenario(|_| (), scenario).unwrap();
}

#[test]
fn ended_lease_cannot_renew_or_release_its_successor() {
    let mut locks = Locks::default();
    let lock = || "a".to_owned();
    assert_eq!(apply(&mut locks, (1, 0), take("a", 1000)), Response::Holds(1));
    assert_eq!(apply(&mut locks, (2, 0), take("a", 9000)), Response::Waits(2));
    for late in
        [Command::Renew { lock: lock(), token: 1 }, Command::Release { lock: lock(), token: 1 }]
    {
        assert_eq!(apply(&mut locks, (3, 1), late), Response::Ended);
        assert_eq!(locks.query(Query::Holder(lock())), Some(2));
    }
}

#[test]
fn image_of_a_btree_map_restores_leases_and_deadlines() {
    let seconds = Duration::from_secs;
    let lease = |token, deadline| (("a", token), (seconds(5), seconds(deadline)));
    let image = postcard::to_allocvec(&BTreeMap::from([lease(1_u64, 7), lease(2, 6)])).unwrap();
    let mut locks = Locks::default();
    apply(&mut locks, (1, 0), take("b", 1000));
    locks.restore(&mut image.as_slice()).unwrap();
    assert_eq!(postcard::to_allocvec(&locks).unwrap(), image);
    assert_eq!(locks.due(), Some(seconds(6)));
    apply(&mut locks, (3, 4), Command::Renew { lock: "a".into(), token: 2 });
    assert_eq!(locks.due(), Some(seconds(7)));
    apply(&mut locks, (4, 4), Command::Release { lock: "a".into(), token: 1 });
    assert_eq!(locks.due(), Some(seconds(9)));
}

#[test]
fn leases_are_limited_in_number_name_and_time() {
    let mut locks = Locks::default();
    for index in 0..LEASES_MAX as u64 {
        apply(&mut locks, (index, 0), take("a", 1000));
    }
    assert_eq!(apply(&mut locks, (20_000, 0), take("b", 1000)), Response::TooManyLeases);
    assert_eq!(apply(&mut locks, (20_001, 1), take("b", 1000)), Response::Holds(20_001));
    for wrong in [take("a", 99), take("a", u64::MAX), take("", 100), take(&"a".repeat(257), 100)] {
        assert!(locks.admission()(&wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn readme_shows_valid_commands_and_queries() {
    let readme = include_str!("../../README.md").replace("'$token'", "1");
    let arguments = |subcommand| {
        let lines = readme.lines().filter(|line| line.starts_with(subcommand));
        let arguments = Vec::from_iter(lines.map(|line| line.split('\'').nth(1).unwrap()));
        assert!(!arguments.is_empty(), "the README lacks `{subcommand}`");
        arguments
    };
    for json in arguments("locks propose") {
        serde_json::from_str::<Command>(json).expect(json);
    }
    for json in arguments("locks subscribe") {
        serde_json::from_str::<Query>(json).expect(json);
    }
}
