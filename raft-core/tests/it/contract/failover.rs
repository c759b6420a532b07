//! Fast failover: when the connection to the leader closes, a follower starts a pre-vote at once,
//! without waiting for its election timeout. The pre-vote makes this safe even if the leader is
//! alive (diss. §9.6). If several nodes ask for pre-votes at the same time, a node gives up its own
//! pre-vote ("yields") when another node has a longer log or, if the logs are equal, a greater id.

use std::collections::HashSet;

use raft_core::{EntryId, Envelope, Input, Lease, Message, NodeId, Options, Role, Term};

use crate::harness::*;

/// An event that can happen next in a [`Survivors`] cluster.
#[derive(Copy, Clone, Debug)]
enum Event {
    /// This follower's connection to the leader closes.
    Closes(u64),
    Persists(u64),
    /// The message at this position of `wire` arrives.
    Arrives(usize),
}

/// The followers of node 1, a leader that has failed. The tests let no time pass, so no election
/// timeout expires.
struct Survivors {
    cluster: Cluster,
    /// The followers whose connection to the dead leader has not closed yet.
    connected: Vec<u64>,
    /// Messages in transit, in the order in which they were sent.
    wire: Vec<Envelope>,
}

impl Survivors {
    /// A cluster of `count` nodes after the leader's death. Follower `lag` lacks the leader's last
    /// entry.
    fn of(count: u64, lag: Option<u64>) -> Survivors {
        let mut cluster = Cluster::led_by_1(count);
        cluster.run(100);
        cluster.cut.extend(lag.map(|lag| (1, lag)));
        cluster.at(1).propose("a");
        cluster.settle();
        cluster.heal();
        cluster.kill(1);
        cluster.wire.clear();
        Survivors { cluster, connected: (2..=count).collect(), wire: Vec::new() }
    }

    fn events(&self) -> Vec<Event> {
        let closes = self.connected.iter().map(|node| Event::Closes(*node));
        let alive = self.cluster.replicas.iter().filter(|(id, _)| self.cluster.is_alive(**id));
        let busy = alive.filter(|(_, replica)| replica.write.is_some());
        let persists = busy.map(|(id, _)| Event::Persists(*id));
        closes.chain(persists).chain((0..self.wire.len()).map(Event::Arrives)).collect()
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Closes(node) => {
                self.connected.retain(|other| *other != node);
                self.cluster.at(node).step(Input::Disconnected(NodeId(1)));
            }
            Event::Persists(node) => {
                self.cluster.at(node).persist();
            }
            Event::Arrives(place) => {
                let envelope = self.wire.remove(place);
                self.cluster.at(envelope.to.0).step(Input::Receive(envelope));
            }
        }
        self.cluster.collect();
        let left = self.cluster.wire.drain(..);
        self.wire.extend(left.filter(|envelope| envelope.to != NodeId(1)));
    }

    /// Carries out one event for each of `choices`. A choice is a position in the list of the
    /// events that are possible at that moment.
    fn replay(&mut self, choices: &[usize]) {
        for choice in choices {
            let event = self.events()[*choice];
            self.happen(event);
        }
    }

    /// Describes the current state as text. States with the same text behave the same from then on.
    fn fingerprint(&self) -> String {
        let mut wire: Vec<String> = self.wire.iter().map(|sent| format!("{sent:?}")).collect();
        wire.sort();
        let nodes: Vec<_> = self.cluster.replicas.values().map(|r| (&r.node, &r.write)).collect();
        format!("{nodes:?} {wire:?} {:?}", self.connected)
    }

    /// Delivers messages in rounds: a round delivers those in transit, but not the answers to them.
    /// Returns the number of rounds until there is a leader. `closes` contains the round in which
    /// each follower's connection to the old leader closes.
    fn rounds_to_a_leader(&mut self, closes: &[usize]) -> usize {
        for round in 0..20 {
            for (node, _) in (2..).zip(closes).filter(|(_, at)| **at == round) {
                self.happen(Event::Closes(node));
            }
            let persists = |survivors: &mut Survivors| {
                let found =
                    survivors.events().into_iter().find(|e| matches!(e, Event::Persists(_)));
                found.map(|event| survivors.happen(event)).is_some()
            };
            while persists(self) {}
            if !self.cluster.leaders().is_empty() {
                return round;
            }
            for _ in 0..self.wire.len() {
                self.happen(Event::Arrives(0));
            }
        }
        panic!("no leader without a timer if the connections close in rounds {closes:?}");
    }
}

/// Tries every order in which two connections close, messages arrive and writes complete. Each
/// order elects a leader without an election timeout.
#[test]
fn two_survivors_elect_a_leader_in_every_order_of_events() {
    for lag in [None, Some(2), Some(3)] {
        let mut seen = HashSet::new();
        let mut paths = vec![Vec::new()];
        let mut ends = 0;
        while let Some(path) = paths.pop() {
            let mut survivors = Survivors::of(3, lag);
            survivors.replay(&path);
            if !seen.insert(survivors.fingerprint()) {
                continue;
            }
            let events = survivors.events();
            let leaders = survivors.cluster.leaders();
            if leaders.is_empty() {
                assert!(!events.is_empty(), "no leader after the events {path:?}, {lag:?} lags");
                paths.extend((0..events.len()).map(|choice| [&path[..], &[choice]].concat()));
            } else {
                ends += 1;
                assert!(
                    Some(leaders[0]) != lag
                        && survivors.cluster.at(leaders[0]).node.term() == Term(2)
                );
            }
        }
        assert!(ends > 10, "{ends}");
    }
}

/// If all connections to the leader close at the same time, an election takes two round trips: one
/// for the pre-vote and one for the vote. Otherwise it may take half a round trip more, because a
/// follower refuses pre-votes until its own connection closes. The follower then sends a pre-vote
/// request itself. A candidate that this follower has refused learns only from that request that it
/// should ask again.
#[test]
fn election_after_disconnect_takes_two_round_trips() {
    for (count, survivors) in [(3, 2), (5, 4)] {
        for lag in (2..=count).map(Some).chain([None]) {
            for pattern in 0..4_usize.pow(survivors) {
                let closes: Vec<usize> =
                    (0..survivors).map(|node| pattern / 4_usize.pow(node) % 4).collect();
                let first = closes.iter().min().unwrap();
                let last = closes.iter().max().unwrap();
                let rounds = Survivors::of(count, lag).rounds_to_a_leader(&closes);
                let max = if first == last { 4 } else { 5 };
                assert!(rounds <= last + max, "{rounds} rounds, {lag:?} lags, {closes:?}");
            }
        }
    }
}

/// If messages can overtake each other, four survivors may split their votes. An election timeout
/// then resolves the split.
#[test]
fn four_survivors_rarely_need_a_timer_to_elect_a_leader() {
    const RUNS: u64 = 1000;
    let mut needed = 0;
    for seed in 0..RUNS {
        let lag = [None, Some(2), Some(3), Some(4), Some(5)][usize::try_from(seed % 5).unwrap()];
        let mut survivors = Survivors::of(5, lag);
        let mut random = Random(seed);
        while survivors.cluster.leaders().is_empty() {
            let events = survivors.events();
            if events.is_empty() {
                needed += 1;
                survivors.cluster.run(4000);
                break;
            }
            survivors.happen(events[random.below(events.len())]);
        }
        assert_eq!(survivors.cluster.leaders().len(), 1, "seed {seed}");
    }
    assert!(needed < RUNS / 20, "{needed} of {RUNS} runs needed a timer");
}

/// The other nodes give up their pre-votes in favor of node 5, which then fails. They start new
/// pre-votes after an election timeout.
#[test]
fn leader_is_elected_after_the_preferred_candidate_dies() {
    for dies_as in [Role::PreCandidate, Role::Candidate] {
        let mut survivors = Survivors::of(5, None);
        (2..=5).for_each(|node| survivors.happen(Event::Closes(node)));
        while survivors.cluster.at(5).node.role() != dies_as
            || (2..=4).any(|node| survivors.cluster.at(node).node.role() != Role::Follower)
        {
            survivors.happen(Event::Arrives(0));
        }
        survivors.cluster.kill(5);
        survivors.cluster.run(4000);
        let leaders = survivors.cluster.leaders();
        assert!(leaders.len() == 1 && leaders[0] < 5, "{leaders:?} lead");
        let id = survivors.cluster.at(leaders[0]).propose("b");
        survivors.cluster.run(200);
        assert!(survivors.cluster.at(leaders[0]).node.commit() >= id.index);
    }
}

/// The other nodes give up their pre-votes in favor of node 5, because it has the greatest id. But
/// node 5 reaches too few nodes to win. Node 2 is the only node that can win, and must be elected.
#[test]
fn preferred_candidate_that_cannot_win_blocks_no_election() {
    for seed in 0..50 {
        let logs: [&[u64]; 5] = [&[1, 1], &[1, 1], &[1], &[1], &[1, 1]];
        let start = |id: u64| {
            let options = Options { seed: 100 * seed + id, ..Options::new(NodeId(id)) };
            let log = logs[usize::try_from(id).unwrap() - 1];
            Replica::start(options, Disk::with_log(voters(5), log, 1, 0))
        };
        let mut cluster = Cluster::new((1..=5).map(start));
        cluster.dead.insert(1);
        for (a, b) in [(5, 3), (5, 4)] {
            cluster.cut.extend([(a, b), (b, a)]);
        }
        cluster.run(4000);
        assert!(cluster.leaders().contains(&2), "seed {seed}: {:?} lead", cluster.leaders());
    }
}

/// Node 1 is the only node that reaches a majority. It has the lowest id, so it gives up its
/// pre-vote in favor of the others, but only for a limited time.
#[test]
fn only_electable_node_wins_although_it_yields_to_others() {
    for seed in 0..50 {
        let start = |id: u64| {
            let options = Options { seed: 100 * seed + id, ..Options::new(NodeId(id)) };
            Replica::start(options, Disk::with_log(voters(4), &[1], 1, 0))
        };
        let mut cluster = Cluster::new((1..=4).map(start));
        cluster.dead.insert(4);
        cluster.cut.extend([(2, 3), (3, 2)]);
        cluster.run(8000);
        assert_eq!(cluster.leaders(), [1], "seed {seed}");
    }
}

/// The election timeouts of both followers expire at the same time. Whichever pre-vote request
/// arrives first, the first election must have a winner.
#[test]
fn simultaneous_pre_votes_do_not_split_the_vote() {
    for lag in [None, Some(2), Some(3)] {
        for first in [2, 3] {
            let mut survivors = Survivors::of(3, lag);
            for node in [first, 5 - first] {
                survivors.cluster.at(node).time_out();
            }
            survivors.connected.clear();
            survivors.cluster.settle();
            let leaders = survivors.cluster.leaders();
            assert_eq!(leaders, [if lag == Some(3) { 2 } else { 3 }]);
            assert_eq!(survivors.cluster.at(leaders[0]).node.term(), Term(2));
        }
    }
}

/// Replica 1 of 3 as a pre-candidate. Its log is longer than that of node 3, which is a
/// pre-candidate too.
fn ahead_of_a_rival() -> Replica {
    let mut ahead = Replica::with_log(&[1], 1, 0);
    ahead.time_out();
    ahead.sent.clear();
    ahead
}

const QUESTION: Message = Message::PreVote { campaign: Term(2), last: EntryId::ZERO };

fn pre_vote(granted: bool) -> Message {
    Message::PreVoteResponse { campaign: Term(2), granted }
}

/// A node may first refuse a pre-vote and later grant it. The two answers may arrive in the wrong
/// order, so the grant always counts.
#[test]
fn pre_vote_grant_overrides_refusal_in_any_order() {
    let mut ahead = ahead_of_a_rival();
    ahead.receive(3, pre_vote(false));
    assert_eq!(ahead.node.role(), Role::PreCandidate);
    ahead.receive(3, pre_vote(true));
    assert_eq!(ahead.node.role(), Role::Candidate);
    let mut ahead = ahead_of_a_rival();
    ahead.receive(3, pre_vote(true));
    ahead.receive(3, pre_vote(false));
    assert_eq!(ahead.node.role(), Role::Candidate);
}

/// Node 3 refused a pre-vote because it still heard the leader. Now it asks for pre-votes itself,
/// so it no longer hears the leader. The refused node therefore asks node 3 again.
#[test]
fn pre_candidate_asks_again_when_a_refusing_rival_asks() {
    let mut ahead = ahead_of_a_rival();
    ahead.receive(3, pre_vote(false));
    ahead.receive(3, QUESTION);
    let own = Message::PreVote { campaign: Term(2), last: id(1, 1) };
    assert_eq!(ahead.sent_to(3), [pre_vote(false), own]);
}

#[test]
fn pre_candidate_yields_to_longer_log_then_to_greater_id() {
    for (log, last, stands_back) in
        [(&[1][..], id(0, 0), false), (&[1], id(1, 1), true), (&[], id(1, 1), true)]
    {
        let mut replica = Replica::with_log(log, 1, 0);
        replica.time_out();
        replica.sent.clear();
        replica.receive(3, Message::PreVote { campaign: Term(2), last });
        assert_eq!(replica.sent_to(3)[0], pre_vote(stands_back));
        assert_eq!(replica.node.role() == Role::Follower, stands_back, "{log:?} {last}");
    }
    let options = Options::new(NodeId(3));
    let mut greater = Replica::start(options, Disk::with_log(voters(3), &[1], 1, 0));
    greater.time_out();
    greater.sent.clear();
    greater.receive(1, Message::PreVote { campaign: Term(2), last: id(1, 1) });
    assert_eq!(
        (greater.node.role(), greater.sent_to(1)[0].clone()),
        (Role::PreCandidate, pre_vote(false))
    );
}

/// A node has given up its pre-vote in favor of another candidate, whose election may take a long
/// time. So the node waits for a whole election timeout before its next pre-vote, like a node that
/// has voted.
#[test]
fn yielding_pre_candidate_waits_for_an_election_timeout() {
    let mut replica = Replica::with_log(&[1], 1, 0);
    replica.time_out();
    for _ in 0..40 {
        replica.tick(10);
    }
    replica.receive(3, Message::PreVote { campaign: Term(2), last: id(1, 1) });
    assert_eq!(replica.node.role(), Role::Follower);
    assert!(replica.node.next_tick() >= replica.now + ms(500));
}

/// A node that is not a voter cannot be elected. If a pre-candidate gave up its pre-vote in favor
/// of such a node, the election would only take longer.
#[test]
fn pre_candidate_does_not_yield_to_a_non_voter() {
    let mut replica = Replica::with_log(&[1], 1, 0);
    replica.time_out();
    replica.sent.clear();
    replica.receive(9, Message::PreVote { campaign: Term(2), last: id(1, 1) });
    assert_eq!(replica.node.role(), Role::PreCandidate);
    assert_eq!(replica.sent_to(9), [pre_vote(true)], "the configuration here may be an old one");
}

/// The connection closes although the leader is alive. The other nodes still hear the leader, and
/// refuse the pre-vote. The follower then follows the leader again.
#[test]
fn disconnect_from_live_leader_neither_deposes_nor_raises_term() {
    for (count, closes) in [(3, &[S2][..]), (3, &[S3]), (5, &[S2, S5]), (5, &[S4, S3])] {
        let mut cluster = led_by_s1(count);
        for _ in 0..50 {
            cluster.pass(ms(150));
            for node in closes {
                cluster.node_mut(*node).step(Input::Disconnected(S1));
                assert_eq!(cluster.node(*node).role(), Role::PreCandidate);
            }
            cluster.deliver(|_| true);
            assert_eq!(cluster.leaders(), [S1]);
        }
        cluster.pass(ms(100));
        for node in (1..=count).map(NodeId) {
            let node = cluster.node(node);
            assert_eq!((node.term(), node.leader()), (Term(1), Some(S1)));
        }
    }
}

/// When a connection closes, a follower starts a pre-vote only if it was the connection to the
/// leader. A learner never starts one.
#[test]
fn follower_ignores_disconnect_from_a_non_leader() {
    let mut follower = Replica::first_of(3);
    follower.receive_in(1, 2, heartbeat(0, 1));
    follower.persist_all();
    follower.sent.clear();
    follower.step(Input::Disconnected(NodeId(3)));
    follower.step(Input::Disconnected(NodeId(9)));
    assert_eq!((follower.node.role(), follower.sent.len()), (Role::Follower, 0));
    assert_eq!(follower.node.leader(), Some(NodeId(2)));
    let members = raft_core::Configuration::new([2, 3].map(NodeId), [NodeId(1)]);
    let mut learner = Replica::start(Options::new(NodeId(1)), Disk::empty(members));
    learner.receive_in(1, 2, heartbeat(0, 1));
    learner.sent.clear();
    learner.step(Input::Disconnected(NodeId(2)));
    learner.tick(10_000);
    assert_eq!((learner.node.role(), learner.sent.len()), (Role::Follower, 0));
    assert_eq!(learner.node.leader(), None, "the learner shows no leader after the disconnect");
}

/// A node has no connection to itself, so a driver should never report that this connection has
/// closed. If it does, the leader must not step down and refuse its pending reads.
#[test]
fn leader_ignores_disconnect_from_itself() {
    let mut leader = Replica::leader_of(3);
    leader.node.read_index().unwrap();
    leader.step(Input::Disconnected(NodeId(1)));
    assert_eq!((leader.node.role(), leader.node.leader()), (Role::Leader, Some(NodeId(1))));
    assert_eq!(leader.reads, []);
}

/// The leader may be alive but cut off. It then still answers reads until its lease ends (diss.
/// §6.4.1), so no other leader may be elected before.
#[test]
fn election_after_disconnect_waits_for_the_leaders_lease() {
    let lease = Some(Lease { clock_drift_ppm: 0 });
    let start = |id| {
        let options = Options { lease, ..Options::new(NodeId(id)) };
        Replica::start(options, Disk::empty(voters(3)))
    };
    let mut cluster = Cluster::new((1..=3).map(start));
    cluster.elect(1);
    cluster.run(300);
    cluster.kill(1);
    for node in [2, 3] {
        cluster.at(node).step(Input::Disconnected(NodeId(1)));
        assert_eq!(cluster.at(node).node.role(), Role::Follower);
        assert_eq!(cluster.at(node).node.leader(), None);
        assert_eq!(cluster.at(node).node.next_tick(), cluster.at(node).now + ms(500));
    }
    let tick = |cluster: &mut Cluster| {
        (2..=3).for_each(|node| cluster.at(node).tick(1));
        cluster.settle();
    };
    for _ in 0..499 {
        tick(&mut cluster);
        assert!(cluster.leaders().is_empty());
        assert_eq!(cluster.at(2).node.term(), Term(1));
    }
    tick(&mut cluster);
    assert_eq!(cluster.leaders(), [3], "the election starts when the lease ends");
}

/// Without a pre-vote, an early election would depose a leader that is alive.
#[test]
fn disconnect_starts_no_election_without_pre_vote() {
    let mut follower = Replica::start(no_pre_vote(), Disk::empty(voters(3)));
    follower.receive_in(1, 2, heartbeat(0, 1));
    follower.persist_all();
    follower.sent.clear();
    let due = follower.node.next_tick();
    follower.step(Input::Disconnected(NodeId(2)));
    assert_eq!((follower.node.role(), follower.node.next_tick()), (Role::Follower, due));
    assert_eq!((follower.sent.len(), follower.node.leader()), (0, Some(NodeId(2))));
    follower.receive_in(2, 3, Message::RequestVote { last: id(9, 9), transfer: false });
    assert_eq!(follower.node.term(), Term(1), "the follower still counts the leader as alive");
}

/// A simple generator of random numbers.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % end
    }
}
