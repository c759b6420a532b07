//! Heartbeat rounds for reads overlap on a long link, but not on a fast or a full one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_core::{Configuration, Input, Lease, LogIndex, Message, NodeId, Options, Read, ReadId};

use crate::harness::*;

/// The time between two reads under load.
const STEP: Duration = Duration::from_micros(250);

/// The time for which a heartbeat or its answer occupies a link of 250 kbit/s, with TCP's headers.
const ON_SLOW_LINK: Duration = Duration::from_millis(4);

/// The link to a follower that has all entries.
#[derive(Default)]
struct Link {
    delay: Duration,
    transmission: Duration,
    busy_until: Duration,
    /// The rounds in flight, each with the arrival time of its answer.
    answers: VecDeque<(Duration, u64)>,
    heartbeats: u32,
}

fn link(delay: Duration, transmission: Duration) -> Link {
    Link { delay, transmission, ..Link::default() }
}

fn fast_link(round_trip_ms: u64) -> Link {
    link(ms(round_trip_ms), Duration::ZERO)
}

/// Begins a read at each `STEP`, and returns the mean time of a read. `links` lead to nodes 2 and 3.
fn load(leader: &mut Replica, links: &mut [Link; 2], duration: Duration) -> Duration {
    let mut began = BTreeMap::new();
    let mut times = Vec::new();
    let end = leader.now + duration;
    while leader.now < end {
        leader.now += STEP;
        let now = leader.now;
        leader.node.step(Input::Tick(now));
        began.insert(leader.node.read_index().unwrap(), now);
        for (peer, link) in (2..).zip(&mut *links) {
            while let Some((_, round)) = link.answers.front().copied().filter(|(at, _)| *at <= now)
            {
                link.answers.pop_front();
                answer(leader, peer, round);
            }
        }
        leader.drain();
        for (peer, link) in (2..).zip(&mut *links) {
            for round in rounds_to(leader, peer) {
                link.busy_until = link.busy_until.max(now) + link.transmission;
                link.answers.push_back((link.busy_until + link.delay + link.transmission, round));
                link.heartbeats += 1;
            }
        }
        leader.sent.clear();
        times.extend(leader.reads.drain(..).filter_map(|read| Some(now - began.remove(&read.id)?)));
    }
    times.iter().sum::<Duration>() / u32::try_from(times.len()).unwrap()
}

fn rounds_to(leader: &Replica, peer: u64) -> Vec<u64> {
    let round = |message| if let Message::Heartbeat { round, .. } = message { round } else { None };
    leader.sent_to(peer).into_iter().filter_map(round).collect()
}

fn answer(leader: &mut Replica, from: u64, round: u64) {
    leader.receive(from, Message::HeartbeatResponse { round, received: leader.node.commit() });
}

/// Lets the leader measure a round trip of 32 ms, so its rounds are 2 ms apart.
fn on_long_link(mut leader: Replica) -> Replica {
    leader.read();
    leader.tick(32);
    let round = leader.last_round(2).unwrap();
    leader.peers().into_iter().for_each(|peer| answer(&mut leader, peer, round));
    assert_eq!(leader.reads.drain(..).count(), 1);
    leader.sent.clear();
    leader
}

/// Begins `count` reads, 2 ms apart.
fn spaced_reads(leader: &mut Replica, count: usize) -> Vec<ReadId> {
    let next = |_| {
        leader.tick(2);
        leader.read()
    };
    (0..count).map(next).collect()
}

fn confirmed(leader: &mut Replica) -> Vec<ReadId> {
    leader.reads.drain(..).filter(|read| read.index.is_ok()).map(|read| read.id).collect()
}

#[test]
fn read_on_a_long_link_takes_little_more_than_a_round_trip() {
    for round_trip in [10, 30, 100] {
        let mut links = [fast_link(round_trip), fast_link(round_trip)];
        let mut leader = Replica::leader_of(3);
        load(&mut leader, &mut links, ms(2 * round_trip));
        let mean = load(&mut leader, &mut links, ms(10 * round_trip));
        assert!(mean < ms(round_trip) * 106 / 100, "{mean:?} at {round_trip} ms");
        assert!(links[0].heartbeats <= 12 * 17, "{} at {round_trip} ms", links[0].heartbeats);
    }
}

#[test]
fn fast_link_carries_one_heartbeat_in_each_round_trip() {
    for steps in [1, 4, 7] {
        let mut links = [(); 2].map(|()| link(STEP * steps, Duration::ZERO));
        load(&mut Replica::leader_of(3), &mut links, STEP * steps * 50);
        assert_eq!(links.map(|link| link.heartbeats), [50; 2], "{steps} steps");
    }
}

/// The link is fast, but the machines are so busy that a round takes 8 ms.
#[test]
fn rounds_do_not_overlap_if_a_fast_link_answers_late() {
    let mut leader = Replica::leader_of(3);
    let mut links = [fast_link(1), fast_link(1)];
    load(&mut leader, &mut links, ms(10));
    links.iter_mut().for_each(|link| (link.delay, link.heartbeats) = (ms(8), 0));
    load(&mut leader, &mut links, ms(80));
    assert_eq!(links.map(|link| link.heartbeats), [10; 2]);
}

/// If the rounds filled the link, a read on the shortest link would take three times as long.
#[test]
fn overlapping_rounds_build_no_queue_on_a_slow_link() {
    for (delay, percent) in [(1, 155), (30, 130), (100, 110)] {
        let mut links = [(); 2].map(|()| link(ms(delay), ON_SLOW_LINK));
        let mut leader = Replica::leader_of(3);
        load(&mut leader, &mut links, ms(500));
        let mean = load(&mut leader, &mut links, ms(1500));
        assert!(mean < (ms(delay) + 2 * ON_SLOW_LINK) * percent / 100, "{mean:?} at {delay} ms");
    }
}

#[test]
fn follower_behind_the_quorum_gets_few_overlapping_rounds() {
    let mut links = [fast_link(30), link(ms(42), ON_SLOW_LINK)];
    let mean = load(&mut Replica::leader_of(3), &mut links, ms(2000));
    assert!(mean < ms(33), "{mean:?}");
    // One in each round trip, the periodic ones, and those before the quorum's first answers.
    assert!(links[1].heartbeats <= 40 + 20 + 16, "{}", links[1].heartbeats);
}

#[test]
fn rounds_overlap_after_the_near_follower_has_failed() {
    let mut leader = Replica::leader_of(3);
    let mut links = [fast_link(1), fast_link(10)];
    load(&mut leader, &mut links, ms(50));
    links[0].delay = ms(1_000_000);
    assert!(load(&mut leader, &mut links, ms(10_000)) < ms(16));
    load(&mut leader, &mut links, ms(500));
    assert!(load(&mut leader, &mut links, ms(100)) < ms(11));
}

#[test]
fn answer_confirms_only_reads_from_before_its_round() {
    let mut leader = on_long_link(Replica::leader_of(3));
    let reads = spaced_reads(&mut leader, 4);
    let rounds = rounds_to(&leader, 2);
    answer(&mut leader, 2, rounds[0]);
    assert_eq!(confirmed(&mut leader), reads[..1]);
    // The answer to the second round is late, and then arrives twice.
    answer(&mut leader, 2, rounds[2]);
    assert_eq!(confirmed(&mut leader), reads[1..3]);
    [2, 2, 3].into_iter().for_each(|peer| answer(&mut leader, peer, rounds[1]));
    assert_eq!(confirmed(&mut leader), []);
    answer(&mut leader, 3, rounds[3]);
    assert_eq!(confirmed(&mut leader), reads[3..]);
}

#[test]
fn each_overlapping_round_has_its_own_read_index() {
    let mut leader = on_long_link(Replica::leader_of(3));
    let first = leader.read();
    leader.propose("a");
    leader.acknowledge_up_to(&[2], 2);
    let second = spaced_reads(&mut leader, 1)[0];
    let round = rounds_to(&leader, 2)[1];
    answer(&mut leader, 2, round);
    let expected = [(first, 1), (second, 2)].map(|(id, at)| Read { id, index: Ok(LogIndex(at)) });
    assert_eq!(leader.reads, expected);
}

#[test]
fn overlapping_rounds_need_both_majorities_of_a_change() {
    let mut leader = on_long_link(Replica::leader_of(3));
    leader.change_to(&Configuration::new([1, 2].map(NodeId), [])).unwrap();
    assert!(leader.node.configuration().is_joint());
    leader.sent.clear();
    let reads = spaced_reads(&mut leader, 3);
    let rounds = rounds_to(&leader, 2);
    answer(&mut leader, 3, rounds[2]);
    assert_eq!(confirmed(&mut leader), []);
    answer(&mut leader, 2, rounds[1]);
    assert_eq!(confirmed(&mut leader), reads[..2]);
}

#[test]
fn leader_asks_for_an_early_tick_only_while_a_read_waits() {
    let mut leader = on_long_link(Replica::leader_of(3));
    let periodic = leader.node.next_tick();
    leader.read();
    assert_eq!(leader.node.next_tick(), periodic);
    leader.tick(1);
    leader.receive(3, Message::ReadIndex { context: 70 });
    assert_eq!((leader.node.next_tick(), rounds_to(&leader, 2).len()), (leader.now + ms(1), 1));
    leader.tick(1);
    assert_eq!((leader.node.next_tick(), rounds_to(&leader, 2).len()), (periodic, 2));
}

#[test]
fn silent_followers_get_a_limited_number_of_rounds() {
    let mut leader = on_long_link(Replica::leader_of(3));
    spaced_reads(&mut leader, 200);
    assert_eq!(rounds_to(&leader, 2).len(), 32 + 4, "four rounds are periodic");
    assert!(leader.node.next_tick() > leader.now);
}

#[test]
fn rounds_do_not_overlap_while_entries_fill_the_send_window() {
    let mut leader = on_long_link(Replica::leader_of(3));
    (0..100).for_each(|_| _ = leader.propose(&"a".repeat(1000)));
    leader.sent.clear();
    spaced_reads(&mut leader, 10);
    assert_eq!(rounds_to(&leader, 2).len(), 1);
}

#[test]
fn lease_counts_from_the_start_of_the_answered_round() {
    let options = Options { lease: Some(Lease { clock_drift_ppm: 0 }), ..Options::new(NodeId(1)) };
    let leader = Replica::leader(options, Disk::empty(voters(3))).counting_suspension();
    let mut leader = on_long_link(leader);
    spaced_reads(&mut leader, 10);
    let second = rounds_to(&leader, 2)[1];
    answer(&mut leader, 2, second);
    // The second round has started 16 ms ago, and the lease lasts 500 ms.
    leader.tick(483);
    assert!(leader.node.read_by_lease().is_some());
    leader.tick(1);
    assert_eq!(leader.node.read_by_lease(), None);
}
