//! The effect of a panic in each function of the user.

use std::assert_matches;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::StreamExt;
use raft_rsm::{
    Admission, Authorization, Context, Database, LogIndex, Reader, StateMachine, SubscriptionError,
    block_on,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use test_cluster::{Elections, Kind, Site, on_each_kind, snapshots_of};
use test_support::{TIME_LIMIT, assert_contains, wait_until};

/// A command or a query that names the function in which the machine panics.
#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
enum In {
    Nothing,
    Deserialize,
    Authorization,
    Admission,
    Since,
    Query,
    IsReady,
    Result,
    Apply,
    /// The query reports a failure of the database.
    Database,
}

impl In {
    fn panic_if(self, place: In) {
        assert!(self != place, "planted in {place:?}");
    }
}

impl Serialize for In {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        In::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for In {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<In, D::Error> {
        In::deserialize(deserializer).inspect(|place| place.panic_if(In::Deserialize))
    }
}

#[derive(Debug, PartialEq, Deserialize)]
struct Echo(In);

impl Serialize for Echo {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.panic_if(In::Result);
        Serialize::serialize(&self.0, serializer)
    }
}

#[derive(Copy, Clone, Default, PartialEq)]
enum Fragile {
    #[default]
    InMemory,
    /// Does not panic in `apply`.
    Corrected,
    ReleasedDatabase,
    MarkingDatabase,
}

fn answer(place: In) -> Echo {
    if place == In::Database {
        std::panic::panic_any(io::Error::other("planted in Database"));
    }
    place.panic_if(In::Query);
    Echo(place)
}

impl StateMachine for Fragile {
    type Command = In;
    type Response = Echo;
    type Query = In;
    type Answer = Echo;

    fn service_name() -> Option<&'static str> {
        Some("fragile")
    }

    fn since(place: &In) -> u32 {
        place.panic_if(In::Since);
        1
    }

    fn apply(&mut self, _: &Context, place: In) -> Echo {
        if *self != Fragile::Corrected {
            place.panic_if(In::Apply);
        }
        Echo(place)
    }

    fn admission(&self) -> Admission<In> {
        Arc::new(|place| {
            place.panic_if(In::Admission);
            Ok(())
        })
    }

    fn authorization(&self) -> Authorization<In> {
        Arc::new(|_, place| {
            place.panic_if(In::Authorization);
            Ok(())
        })
    }

    fn query(&self, place: In) -> Echo {
        answer(place)
    }

    fn is_ready(&self, place: &In, _: LogIndex) -> bool {
        place.panic_if(In::IsReady);
        true
    }

    snapshots_of!(());

    fn database(&mut self) -> Option<&mut dyn Database<In, Echo>> {
        match self {
            Fragile::InMemory | Fragile::Corrected => None,
            Fragile::ReleasedDatabase | Fragile::MarkingDatabase => Some(self),
        }
    }
}

impl Database<In, Echo> for Fragile {
    fn open(&mut self, _: Option<&Path>) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn commit(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn save(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn marks_failures(&self) -> bool {
        *self == Fragile::MarkingDatabase
    }

    fn reader(&self) -> Option<Reader<In, Echo>> {
        Some(Arc::new(|place, _| answer(place)))
    }
}

#[track_caller]
fn assert_planted<T>(result: Result<T, impl Display>, place: In) {
    let text = result.err().expect("the request has succeeded").to_string();
    assert_contains(&text, &[&format!("panicked: planted in {place:?}")]);
}

/// Checks that all replicas run, and that they have counted this many failures together. So no request was
/// repeated.
#[track_caller]
fn assert_unharmed(site: &Site<Fragile>, failures: u64) {
    assert_eq!(block_on(site.client.session().propose(&In::Nothing)), Ok(Echo(In::Nothing)));
    assert_eq!(block_on(site.client.query(&In::Nothing)), Ok(Echo(In::Nothing)));
    assert_eq!(site.running(), 3);
    let counts = site.nodes.values().map(|raft| raft.metrics().failed_requests);
    assert_eq!(counts.sum::<u64>(), failures);
}

fn check_of_a_command_refuses_only_that_command(kind: Kind) {
    let site = Site::<Fragile>::stable(kind, 3);
    for place in [In::Deserialize, In::Authorization, In::Admission, In::Since] {
        let remote = block_on(site.client.propose(&place));
        assert!(remote.as_ref().is_err_and(|error| !error.may_take_effect()));
        assert_planted(remote, place);
        let local = block_on(site.follower().forwarding().for_client(None).propose(place));
        assert!(local.as_ref().is_err_and(|error| !error.may_take_effect()));
        assert_planted(local, place);
    }
    assert_unharmed(&site, 8);
}

fn query_ends_only_itself(kind: Kind) {
    let site = Site::<Fragile>::stable(kind, 3);
    assert_planted(block_on(site.client.query(&In::Deserialize)), In::Deserialize);
    for place in [In::Query, In::IsReady] {
        assert_planted(block_on(site.client.query_when_ready(&place, TIME_LIMIT)), place);
        assert_planted(block_on(site.leader().query_when_ready(place, TIME_LIMIT)), place);
    }
    assert_unharmed(&site, 5);
}

fn subscription_ends_with_an_error(kind: Kind) {
    let site = Site::<Fragile>::stable(kind, 3);
    for place in [In::Deserialize, In::Query, In::IsReady] {
        for mut subscription in [site.client.subscribe(&place), site.leader().subscribe(&place)] {
            let first = block_on(subscription.next()).unwrap();
            assert_matches!(first, Err(SubscriptionError::Failed { .. }));
            assert_planted(first, place);
            assert!(block_on(subscription.next()).is_none());
        }
    }
    assert_planted(block_on(site.leader().subscribe(&In::Result).next()).unwrap(), In::Result);
    assert_unharmed(&site, 6);
}

fn result_that_cannot_be_serialized_is_an_error(kind: Kind) {
    let site = Site::<Fragile>::stable(kind, 3);
    let of_query = block_on(site.client.query(&In::Result)).unwrap_err();
    assert_contains(&of_query, &["cannot be serialized"]);
    let of_command = block_on(site.client.session().propose(&In::Result)).unwrap_err();
    assert_contains(&of_command, &["has carried out"]);
    assert!(of_command.may_take_effect());
    assert_unharmed(&site, 2);
}

fn database_that_marks_failures_stops_only_at_those(kind: Kind) {
    let mut site = Site::stopped(kind, 3, |_| Fragile::MarkingDatabase);
    site.found_stable(&[1, 2, 3]);
    assert_planted(block_on(site.client.query(&In::Query)), In::Query);
    assert_unharmed(&site, 1);
    // A client would go on to a healthy node.
    assert_eq!(block_on(site.leader().query(In::Database)), Err(raft_rsm::QueryError::Stopped));
    wait_until("one stopped replica", || site.running() == 2);
}

fn other_database_stops_one_replica(kind: Kind) {
    let mut site = Site::stopped(kind, 3, |_| Fragile::ReleasedDatabase);
    site.found(&[1, 2, 3]);
    assert_planted(block_on(site.client.query(&In::Query)), In::Query);
    wait_until("one stopped replica", || site.running() == 2);
    assert_eq!(block_on(site.client.query(&In::Nothing)), Ok(Echo(In::Nothing)));
}

fn corrected_program_gets_past_a_panic_in_apply(kind: Kind) {
    let mut site = Site::<Fragile>::stable(kind, 3);
    let leader = site.leader().clone();
    assert!(block_on(leader.propose_once(b"name", In::Apply)).is_err());
    assert_contains(&block_on(leader.stopped()), &["at entry", "planted in Apply"]);
    site.set_machine(|_| Fragile::Corrected).set_elections(Elections::Normal);
    (1..=3).for_each(|id| site.restart(id));
    assert_eq!(block_on(site.client.propose_once(b"name", &In::Apply)), Ok(Echo(In::Apply)));
}

on_each_kind! {
    check_of_a_command_refuses_only_that_command
    query_ends_only_itself
    subscription_ends_with_an_error
    result_that_cannot_be_serialized_is_an_error
    database_that_marks_failures_stops_only_at_those
    other_database_stops_one_replica
    corrected_program_gets_past_a_panic_in_apply
}
