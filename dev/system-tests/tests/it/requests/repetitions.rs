//! A repeated command gets its first response, whatever the admission says and however its hash tables are ordered.

use std::assert_matches;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raft_rsm::testing::{NumberedCommands, SessionRequest};
use raft_rsm::{Admission, ClientError, Context, ProposeError, StateMachine, block_on};
use test_cluster::{Kind, Site, on_each_kind, snapshots_of};

const QUOTA: usize = 2;
const FULL: &str = "the quota is used up";

type Guests = imbl::HashSet<u32>;

/// Accepts [`QUOTA`] parties, and responds with a seat for each guest.
#[derive(Default)]
struct Parties {
    count: usize,
    published: Arc<AtomicUsize>,
}

impl StateMachine for Parties {
    type Command = Guests;
    type Response = HashMap<u32, usize>;
    type Query = ();
    type Answer = usize;

    fn service_name() -> Option<&'static str> {
        Some("parties")
    }

    fn apply(&mut self, _: &Context, guests: Guests) -> HashMap<u32, usize> {
        self.count += 1;
        self.published.store(self.count, Ordering::Relaxed);
        guests.into_iter().map(|guest| (guest, self.count)).collect()
    }

    fn admission(&self) -> Admission<Guests> {
        let published = Arc::clone(&self.published);
        let has_room = move || published.load(Ordering::Relaxed) < QUOTA;
        Arc::new(move |_| has_room().ok_or_else(|| FULL.to_owned()))
    }

    fn query(&self, (): ()) -> usize {
        self.count
    }

    snapshots_of!(self.count);
}

/// Each call returns the same guests in another order.
fn guests() -> Guests {
    (0..50_u32).collect()
}

fn seats(party: usize) -> HashMap<u32, usize> {
    guests().into_iter().map(|guest| (guest, party)).collect()
}

fn parties(kind: Kind, count: usize) -> Site<Parties> {
    let mut site = Site::stopped(kind, count, |_| Parties::default());
    site.set_options(|options| options.divergence_check_entries = 1);
    site.found_stable(&site.ids());
    site
}

on_each_kind! {
    repetition_passes_a_full_quota_at_each_node
    hash_tables_make_no_difference
}

fn repetition_passes_a_full_quota_at_each_node(kind: Kind) {
    let site = parties(kind, 3);
    let session = block_on(site.leader().open_session()).unwrap();
    let numbered = |sequence| SessionRequest { session, sequence, answered_below: 0 };
    assert_eq!(block_on(site.client.propose_once(b"first", &guests())), Ok(seats(1)));
    assert_eq!(block_on(site.leader().propose_in_session(numbered(0), guests())), Ok(seats(2)));
    site.wait_for_record(&site.ids());
    let last = site.leader().status().last;

    let refused = || Err(ProposeError::NotAdmitted { problem: FULL.to_owned() });
    for node in site.nodes.values() {
        block_on(async {
            assert_eq!(node.query(()).await, Ok(QUOTA));
            let node = node.forwarding();
            assert_eq!(node.propose_once(b"first", guests()).await, Ok(seats(1)));
            assert_eq!(node.propose_in_session(numbered(0), guests()).await, Ok(seats(2)));
            assert_eq!(node.propose_once(b"new", guests()).await, refused());
            assert_eq!(node.propose_in_session(numbered(1), guests()).await, refused());
            let other = node.propose_once(b"first", Guests::new()).await;
            assert_eq!(other, Err(ProposeError::NameTaken));
            let inside = node.session().client().propose_once(b"first", &guests()).await;
            assert_eq!(inside, Ok(seats(1)));
        });
    }
    assert_eq!(block_on(site.leader().propose_once(b"first", guests())), Ok(seats(1)));
    assert_eq!(block_on(site.client.propose_once(b"first", &guests())), Ok(seats(1)));
    let new = block_on(site.client.propose_once(b"new", &guests()));
    assert_matches!(new, Err(ClientError::NotAdmitted { reason }) if reason == FULL);
    assert_eq!(site.leader().status().last, last, "a refused command adds no entry");
}

fn hash_tables_make_no_difference(kind: Kind) {
    let site = parties(kind, 3);
    for _ in 0..20 {
        assert_eq!(block_on(site.client.propose_once(b"first", &guests())), Ok(seats(1)));
    }
    let commit = site.leader().status().commit;
    site.wait_for(&site.ids(), |status| status.applied >= commit);
    for node in site.nodes.values() {
        assert_eq!(block_on(node.query(())), Ok(1));
        assert_eq!(node.status().diverged, None);
    }
}

#[test]
fn single_voter_with_hash_tables_starts_again() {
    let mut site = Site::stopped(Kind::Files, 1, |_| Parties::default());
    site.found(&[1]);
    assert_eq!(site.propose_at(1, &guests()), seats(1));
    for _ in 0..3 {
        site.wait_for(&[1], |status| status.responses_compared == Some(status.last.index));
        site.restart(1);
        assert_eq!(block_on(site.leader().query(())), Ok(1));
    }
}
