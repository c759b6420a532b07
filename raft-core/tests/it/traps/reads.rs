//! Stale reads and lost reads.

use std::collections::BTreeMap;

use raft_core::{
    Input, Lease, LogIndex, Message, NodeId, Options, Read, ReadId, ReadOutcome, ReadRefused, Role,
    Term,
};

use crate::harness::*;

fn with_lease(id: u64, clock_drift_ppm: u32) -> Options {
    Options { lease: Some(Lease { clock_drift_ppm }), ..Options::new(NodeId(id)) }
}

fn cluster_with_leases(count: u64, clock_drift_ppm: u32) -> Cluster {
    let start = |id| {
        let options = with_lease(id, clock_drift_ppm);
        Replica::start(options, Disk::empty(voters(count))).counting_suspension()
    };
    Cluster::new((1..=count).map(start))
}

/// A fault in etcd (#7331) and redis-raft (#18 and #19): a new leader answers reads before it knows
/// all committed entries.
#[test]
fn new_leader_confirms_no_read_before_it_knows_all_commits() {
    let mut cluster = cluster_with_leases(3, 0);
    cluster.elect(1);
    cluster.run(300);
    let id = cluster.at(1).propose("a");
    // All nodes have the entry. Only node 1 knows that the entry is committed, and it has answered
    // its client.
    cluster.deliver();
    (1..=3).for_each(|node| cluster.at(node).persist_all());
    cluster.deliver();
    assert_eq!(cluster.at(1).node.commit(), id.index);
    cluster.kill(1);
    cluster.wire.clear();
    for _ in 0..100 {
        if cluster.leaders().is_empty() {
            (2..=3).for_each(|node| cluster.at(node).tick(50));
            cluster.deliver();
            (2..=3).for_each(|node| cluster.at(node).persist_all());
        }
    }
    let leader = cluster.leaders()[0];
    assert!(
        cluster.at(leader).node.commit() < id.index,
        "the new leader does not know yet that the entry is committed"
    );
    // A follower asks the leader for the read index. So it accepts reads only after it has heard
    // from the leader.
    cluster.at(leader).tick(100);
    cluster.deliver();
    let other = 5 - leader;
    let asked = [leader, other].map(|node| (node, cluster.at(node).read()));
    assert_eq!(cluster.at(leader).node.read_by_lease(), None);
    cluster.settle();
    for (node, asked) in asked {
        let found = cluster.at(node).reads.clone();
        let [Read { id: of, index: Ok(index) }] = found[..] else { panic!("{found:?}") };
        assert!(of == asked && index >= id.index, "{index:?} at {node}");
    }
}

/// A fault in etcd (#20418): after a restart, a follower uses the ids of earlier reads again, so a
/// late answer confirms the wrong read.
#[test]
fn answer_from_before_a_restart_confirms_no_read() {
    let mut follower = Replica::first_of(3);
    follower.receive_in(1, 2, heartbeat(0, 1));
    follower.persist_all();
    let former = follower.read();
    follower.options.seed += 1;
    follower.crash();
    // The leader and the term are the same as before the restart. So only the id of the read can
    // show that an answer belongs to a read from before the restart.
    follower.receive_in(1, 2, heartbeat(0, 2));
    let asked: Vec<ReadId> = (0..10).map(|_| follower.read()).collect();
    assert!(!asked.contains(&former));
    let context = former.0;
    let outcome = ReadOutcome::Confirmed(LogIndex(0));
    follower.receive(2, Message::ReadIndexResponse { context, outcome });
    assert_eq!(follower.reads, []);
}

/// With the default options, a node has the same seed after each restart. Only its clock shows that
/// time has passed.
#[test]
fn restarted_node_with_the_same_seed_uses_new_read_ids() {
    let mut follower = Replica::first_of(3);
    follower.receive_in(1, 2, heartbeat(0, 1));
    follower.persist_all();
    let former: Vec<ReadId> = (0..10).map(|_| follower.read()).collect();
    follower.now += ms(1);
    follower.crash();
    follower.receive_in(1, 2, heartbeat(0, 2));
    let asked: Vec<ReadId> = (0..10).map(|_| follower.read()).collect();
    assert!(former.iter().all(|id| !asked.contains(id)), "{former:?} {asked:?}");
    for ReadId(context) in former {
        let outcome = ReadOutcome::Confirmed(LogIndex(0));
        follower.receive(2, Message::ReadIndexResponse { context, outcome });
    }
    assert_eq!(follower.reads, []);
}

/// The leader of term 1 restarts and leads term 2. Node 2 has entered term 2 when a late heartbeat
/// of term 1 arrives, so its refusal carries term 2. This refusal must not confirm a new round.
#[test]
fn refusal_of_an_old_heartbeat_confirms_no_read_after_restart() {
    let mut leader = Replica::leader_of(3);
    leader.tick(100);
    let former = leader.last_round(2).unwrap();
    leader.crash();
    leader.elect();
    leader.acknowledge(&[2, 3]);
    let asked = leader.read();
    leader.tick(100);
    leader.receive(2, Message::HeartbeatResponse { round: former, received: LogIndex(2) });
    assert_eq!((leader.node.term(), leader.reads.as_slice()), (Term(2), &[][..]));
    let round = leader.last_round(2).unwrap();
    leader.receive(2, Message::HeartbeatResponse { round, received: LogIndex(2) });
    assert_eq!(leader.reads.pop().map(|read| read.id), Some(asked));
}

/// A fault in etcd (#20418), here for heartbeat rounds: after a restart, a leader uses the numbers
/// of earlier rounds again, so a late answer confirms the wrong round.
#[test]
fn heartbeat_rounds_start_at_a_new_number_after_a_restart() {
    let first_round = |seed| {
        let options = Options { seed, ..Options::new(NodeId(1)) };
        let mut leader = Replica::leader(options, Disk::empty(voters(3)));
        leader.tick(100);
        leader.last_round(2).unwrap()
    };
    let mut rounds: Vec<u64> = (0..100).map(first_round).collect();
    rounds.sort_unstable();
    assert!(rounds.windows(2).all(|pair| pair[1] - pair[0] > 1_000_000), "{rounds:?}");
}

/// A fault in openraft (commit d60f1e85): the leader confirms a read when the number of nodes that
/// have answered is still one less than a quorum.
#[test]
fn read_needs_a_full_majority_for_any_number_of_voters() {
    for count in 2..=12 {
        let mut leader = Replica::leader_of(count);
        let id = leader.read();
        let round = leader.last_round(2).unwrap();
        for (answers, peer) in (1..).zip(leader.peers()) {
            assert_eq!(leader.reads.is_empty(), answers <= count / 2, "{answers} of {count}");
            leader.receive(peer, Message::HeartbeatResponse { round, received: LogIndex(1) });
        }
        assert_eq!(leader.reads, [Read { id, index: Ok(LogIndex(1)) }]);
    }
}

/// A fault in etcd (#12704) and openraft (#1747): a leader still holds a lease after it has
/// transferred its leadership.
#[test]
fn a_lease_does_not_survive_a_transfer() {
    let mut cluster = cluster_with_leases(3, 0);
    cluster.elect(1);
    cluster.run(300);
    assert!(cluster.at(1).node.read_by_lease().is_some());
    cluster.at(1).transfer(Some(2)).unwrap();
    // From here on, node 1 receives no messages, so it does not learn that node 2 leads. No
    // election timeout passes either, so node 1 does not step down.
    cluster.collect();
    cluster.cut.extend([(2, 1), (3, 1)]);
    cluster.settle();
    assert_eq!(cluster.leaders(), [1, 2]);
    let id = cluster.at(2).propose("new");
    cluster.settle();
    assert!(cluster.at(2).node.commit() >= id.index);
    assert_eq!(
        cluster.at(1).node.read_by_lease(),
        None,
        "a read at node 1 would miss the new entry"
    );
}

/// Cuts off the leader, and counts the steps in which it still holds a lease although another node
/// leads. In each step of 10 ms, the leader's clock advances by 9 ms and the clocks of the voters
/// by 11 ms.
fn steps_with_a_lease_and_another_leader(clock_drift_ppm: u32) -> usize {
    let mut cluster = cluster_with_leases(3, clock_drift_ppm);
    cluster.elect(1);
    let step = |cluster: &mut Cluster| {
        for (node, milliseconds) in [(1, 9), (2, 11), (3, 11)] {
            cluster.at(node).tick(milliseconds);
        }
        cluster.settle();
    };
    (0..50).for_each(|_| step(&mut cluster));
    assert!(cluster.at(1).node.read_by_lease().is_some());
    cluster.partition(&[1]);
    for node in [2, 3] {
        cluster.at(node).step(Input::Disconnected(NodeId(1)));
    }
    let mut overlap = 0;
    for _ in 0..100 {
        step(&mut cluster);
        let another = cluster.leaders().iter().any(|leader| *leader > 1);
        overlap += usize::from(another && cluster.at(1).node.read_by_lease().is_some());
    }
    assert!(cluster.leaders().iter().any(|leader| *leader > 1));
    overlap
}

/// A fault in tikv (#1593): if the clocks of the nodes run at different rates, a lease can last
/// longer than the time for which the voters have promised to elect no other leader.
#[test]
fn lease_ends_before_another_leader_despite_clock_drift() {
    assert_eq!(steps_with_a_lease_and_another_leader(100_000), 0);
    assert!(
        steps_with_a_lease_and_another_leader(0) > 0,
        "without a drift bound the leases must overlap, or the test shows nothing"
    );
}

/// A simple generator of random numbers.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % end
    }
}

/// A random test: a cluster with random events, and its pending reads.
struct Story {
    cluster: Cluster,
    count: u64,
    random: Random,
    /// The highest commit index that any node has had.
    committed: LogIndex,
    /// The pending reads, by node and read id. Each value contains the highest commit index and the
    /// step number at the time of the request.
    asked: BTreeMap<(u64, ReadId), (LogIndex, u64)>,
    confirmed: usize,
    by_lease: usize,
    step: u64,
}

impl Story {
    fn new(seed: u64) -> Story {
        let count = 3 + 2 * (seed % 2);
        let lease = (!seed.is_multiple_of(3)).then_some(Lease { clock_drift_ppm: 0 });
        let start = |id: u64| {
            let seed = 1000 * seed + id;
            let options = Options { lease, seed, ..Options::new(NodeId(id)) };
            Replica::start(options, Disk::empty(voters(count))).counting_suspension()
        };
        Story {
            cluster: Cluster::new((1..=count).map(start)),
            count,
            random: Random(seed),
            committed: LogIndex(0),
            asked: BTreeMap::new(),
            confirmed: 0,
            by_lease: 0,
            step: 0,
        }
    }

    fn go_on(&mut self) {
        self.step += 1;
        let node = 1 + self.random.below(self.count);
        let alive = self.cluster.is_alive(node);
        match self.random.below(100) {
            0 if alive => {
                self.cluster.kill(node);
                self.asked.retain(|(at, _), _| *at != node);
            }
            0..4 if !alive => {
                self.cluster.at(node).options.seed += 1_000_000;
                self.cluster.at(node).reads.clear();
                self.cluster.restart(node);
            }
            4 => self.cluster.partition(&[node]),
            5..8 => self.cluster.heal(),
            8 if alive => {
                let other = 1 + self.random.below(self.count);
                self.cluster.at(node).step(Input::Disconnected(NodeId(other)));
            }
            9 if alive => {
                let _ = self.cluster.at(node).node.transfer_leadership(None);
                self.cluster.at(node).drain();
            }
            10..40 if alive => {
                if let Ok(id) = self.cluster.at(node).node.read_index() {
                    self.asked.insert((node, id), (self.committed, self.step));
                }
                self.cluster.at(node).drain();
            }
            40..60 if alive => {
                let _ = self.cluster.at(node).node.propose("x".into());
                self.cluster.at(node).drain();
            }
            _ => {}
        }
        self.pass();
        self.check();
    }

    /// Lets 10 ms pass, delivers some messages in random order, and completes some writes.
    fn pass(&mut self) {
        for node in 1..=self.count {
            self.cluster.at(node).now += ms(10);
            if self.cluster.is_alive(node) {
                self.cluster.at(node).tick(0);
            }
        }
        self.cluster.collect();
        for _ in 0..self.random.below(30) {
            let len = self.cluster.wire.len() as u64;
            if len == 0 {
                break;
            }
            // Usually the oldest message arrives next, and sometimes a random one. Some messages
            // are lost, and some arrive twice.
            let place = if self.random.below(4) == 0 { self.random.below(len) } else { 0 };
            let place = usize::try_from(place).unwrap();
            let envelope = self.cluster.wire.remove(place).unwrap();
            let from = envelope.from.0;
            let to = envelope.to.0;
            if self.random.below(50) == 0 {
                self.cluster.wire.push_back(envelope.clone());
            }
            let lost = self.cluster.cut.contains(&(from, to)) || self.random.below(50) == 0;
            if !lost && self.cluster.is_alive(to) {
                self.cluster.at(to).step(Input::Receive(envelope));
            }
            if self.random.below(2) == 0 && self.cluster.is_alive(to) {
                self.cluster.at(to).persist();
                self.cluster.at(to).read_all();
            }
            self.cluster.collect();
        }
    }

    fn check(&mut self) {
        for node in 1..=self.count {
            let alive = self.cluster.is_alive(node);
            for Read { id, index } in core::mem::take(&mut self.cluster.at(node).reads) {
                let asked = self.asked.remove(&(node, id));
                let (committed, _) = asked.expect("each requested read has one outcome");
                if let Ok(index) = index {
                    assert!(index >= committed, "a stale read: {index} < {committed}");
                    self.confirmed += 1;
                }
            }
            if alive {
                self.committed = self.committed.max(self.cluster.at(node).node.commit());
            }
        }
        for node in (1..=self.count).filter(|node| self.cluster.is_alive(*node)) {
            if let Some(index) = self.cluster.replicas[&node].node.read_by_lease() {
                assert!(index >= self.committed, "a stale read by a lease at {node}");
                self.by_lease += 1;
            }
        }
        // A follower refuses a read after half a second, and so does a leader that hears no quorum.
        // So no read may wait for ten seconds, which are 1000 steps.
        let oldest = self.asked.values().map(|(_, step)| *step).min();
        assert!(oldest.is_none_or(|step| self.step - step < 1000), "{:?} waits", self.asked);
    }
}

/// Faults in raft-rs (#167 and #332): reads get no answer. A fault in tikv (#7971): several reads
/// share one read index, which is older than some of them, so these reads are stale.
#[test]
fn every_accepted_read_has_one_outcome_and_none_is_stale() {
    let stories = std::env::var("STORIES").map_or(60, |count| count.parse().unwrap());
    let mut confirmed = 0;
    let mut by_lease = 0;
    for seed in 0..stories {
        let told = std::panic::catch_unwind(|| {
            let mut story = Story::new(seed);
            (0..3000).for_each(|_| story.go_on());
            (story.confirmed, story.by_lease)
        });
        let told = told.unwrap_or_else(|_| panic!("seed {seed}"));
        confirmed += told.0;
        by_lease += told.1;
    }
    assert!(
        confirmed > 10_000 && by_lease > 10_000,
        "too few reads to show anything: {confirmed} confirmed, {by_lease} by lease"
    );
}

/// A fault in raft-rs (#167): a read gets no answer if there is no leader, or during a leadership
/// transfer.
#[test]
fn read_during_a_transfer_is_answered_or_refused() {
    let mut cluster = led_by_s1(3);
    cluster.pass(ms(300));
    cluster.node_mut(S1).transfer_leadership(Some(S2)).unwrap();
    cluster.deliver(|_| false);
    let asked = [S1, S2, S3].map(|node| (node, cluster.node_mut(node).read_index().unwrap()));
    cluster.deliver(|_| true);
    assert_eq!(cluster.node(S2).role(), Role::Leader);
    for (node, id) in asked {
        let found = cluster.reads(node);
        let expected = [Ok(LogIndex(1)), Err(ReadRefused::LostLeader)];
        assert!(found.len() == 1 && found[0].id == id, "at {node}: {found:?}");
        assert!(expected.contains(&found[0].index), "at {node}: {found:?}");
    }
}
