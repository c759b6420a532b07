//! Random tests with lost, duplicated and reordered messages, crashes that keep only durable state,
//! slow and stalled disks, and all calls and options. After each step [`crate::cluster`] checks the
//! properties of Figure 3. At the end all faults are repaired, and the cluster must make progress.

mod any_input;
mod fixed_stories;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quickcheck::{Arbitrary, Gen};
use raft_core::{
    AppendOutcome, Configuration, Effects, Entry, EntryId, Envelope, Incarnation, Input, Lease,
    LogIndex, Member, Message, Node, NodeId, Options, Payload, ReadOutcome, Restored, Term,
};

use crate::cluster::{Call, Cluster, Happened};

/// An event of a random test. The fields `node`, `peer`, `from`, `to` and `at` select a node, a
/// message or a disk by its position in a list. A position beyond the end wraps around.
#[derive(Clone, Debug)]
enum Event {
    Tick {
        ms: u8,
    },
    Deliver {
        at: u8,
    },
    Duplicate {
        at: u8,
    },
    Lose {
        at: u8,
    },
    Persist {
        node: u8,
    },
    Propose {
        node: u8,
        bytes: u8,
    },
    Applied {
        node: u8,
    },
    Fetched {
        node: u8,
    },
    Snapshot {
        node: u8,
    },
    Transfer {
        succeed: bool,
    },
    Disconnect {
        node: u8,
        peer: u8,
    },
    Crash {
        node: u8,
    },
    Start {
        node: u8,
    },
    Cut {
        from: u8,
        to: u8,
    },
    Heal,
    /// Asks for a membership change. `voters`, `learners` and `named` are sets with one bit for
    /// each node. `named` contains the nodes whose incarnation (data directory) the request names.
    Change {
        node: u8,
        voters: u8,
        learners: u8,
        named: u8,
    },
    /// Asks the leader to replace each member that has lost its disk by the same node with its new
    /// disk.
    Readmit {
        as_learner: bool,
    },
    /// A node loses its disk. With `runs_on`, the node's machine is replaced instead, and the old
    /// machine still runs.
    Wipe {
        node: u8,
        runs_on: bool,
    },
    /// A node gets a lost disk back. With `as_it_was`, the replaced machine itself comes back, with
    /// its process still running.
    BringBack {
        at: u8,
        as_it_was: bool,
    },
    TransferLeadership {
        node: u8,
        to: Option<u8>,
    },
    Read {
        node: u8,
    },
    /// The leader gets a command, and the other nodes store it first.
    SlowLeaderDisk,
    /// The disk of this node, and of no other, completes no write from now on.
    Stall {
        node: Option<u8>,
    },
    /// A node's disk loses its last entry.
    Damage {
        node: u8,
    },
    Call {
        node: u8,
        call: Call,
    },
    /// The leader gets impossible inputs and a tick between a proposal and its drain.
    OddInputs {
        kind: u8,
        ms: u8,
    },
    /// For four times `ms` milliseconds, messages arrive in order and writes complete. Cut links
    /// and stopped nodes stay as they are.
    Calm {
        ms: u8,
    },
}

impl Arbitrary for Event {
    fn arbitrary(g: &mut Gen) -> Event {
        let byte = u8::arbitrary;
        match u16::arbitrary(g) % 124 {
            0..7 => Event::Tick { ms: byte(g) % 64 },
            7 => Event::Tick { ms: byte(g) },
            8 => Event::Calm { ms: byte(g) },
            9..52 => Event::Deliver { at: byte(g) },
            52..54 => Event::Duplicate { at: byte(g) },
            54..57 => Event::Lose { at: byte(g) },
            57..75 => Event::Persist { node: byte(g) },
            75..84 => Event::Propose { node: byte(g), bytes: byte(g) },
            84..88 => Event::Applied { node: byte(g) },
            88..90 => Event::Fetched { node: byte(g) },
            90..92 => Event::Snapshot { node: byte(g) },
            92..94 => Event::Transfer { succeed: bool::arbitrary(g) },
            94 => Event::Disconnect { node: byte(g), peer: byte(g) },
            95 => Event::Crash { node: byte(g) },
            96..98 => Event::Start { node: byte(g) },
            98 => Event::Cut { from: byte(g), to: byte(g) },
            99 => Event::Heal,
            100..103 => {
                Event::Change { node: byte(g), voters: byte(g), learners: byte(g), named: byte(g) }
            }
            103 => Event::Readmit { as_learner: bool::arbitrary(g) },
            104 => Event::Wipe { node: byte(g), runs_on: bool::arbitrary(g) },
            105 => Event::BringBack { at: byte(g), as_it_was: bool::arbitrary(g) },
            106..109 => Event::TransferLeadership { node: byte(g), to: Option::arbitrary(g) },
            109 => Event::SlowLeaderDisk,
            110 => Event::Stall { node: (byte(g) % 4 == 1).then(|| byte(g)) },
            111 => Event::Damage { node: byte(g) },
            112..117 => Event::Call { node: byte(g), call: Call::arbitrary(g) },
            117 => Event::OddInputs { kind: byte(g), ms: byte(g) },
            _ => Event::Read { node: byte(g) },
        }
    }
}

impl Arbitrary for Call {
    fn arbitrary(g: &mut Gen) -> Call {
        let is_on = bool::arbitrary(g);
        match u8::arbitrary(g) % 11 {
            0 | 1 => Call::EarlyApply(is_on),
            2 => Call::CountsSuspension(is_on),
            3 => Call::HoldChange(is_on),
            4 => Call::ExtendCatchUp,
            5 => Call::CancelChange,
            6 => Call::LimitVotes { is_trusted: is_on },
            7 => Call::SkipTerm,
            _ => Call::PreferSuccessor(Option::arbitrary(g)),
        }
    }
}

/// A random test: the settings of a cluster, and the events that happen to it.
#[derive(Clone, Debug)]
struct Story {
    settings: u32,
    /// Omits some calls of `Node::drain`, so that a node handles several inputs before the next
    /// call. The test does not call `drain` after an event whose index is a multiple of this
    /// number. With 0, it calls `drain` after each event.
    lazy: u8,
    events: Vec<Event>,
}

impl Arbitrary for Story {
    fn arbitrary(g: &mut Gen) -> Story {
        let length = 200 + usize::arbitrary(g) % 1_950;
        let events = (0..length).map(|_| Event::arbitrary(g)).collect();
        Story { settings: u32::arbitrary(g), lazy: u8::arbitrary(g), events }
    }

    fn shrink(&self) -> Box<dyn Iterator<Item = Story>> {
        let Story { settings, lazy, events } = self.clone();
        Box::new(events.shrink().map(move |events| Story { settings, lazy, events }))
    }
}

fn options(id: NodeId, settings: u32) -> Options {
    let on = |bit: u32| settings & (1 << bit) != 0;
    let mut options = Options::new(id);
    // PreVote and CheckQuorum are on for all nodes, for none, or for every second one.
    options.pre_vote = on(0) || (on(1) && id.0.is_multiple_of(2));
    options.check_quorum = on(2) || (on(3) && id.0.is_multiple_of(2));
    let limits = &mut options.limits;
    if on(4) {
        limits.tail_bytes_max = 700;
        limits.uncommitted_bytes_max = 500;
    }
    if on(5) {
        limits.message_bytes_max = 200;
        limits.inflight_messages_max = 2;
    }
    if on(6) {
        limits.applying_entries_max = 2;
        limits.write_bytes_max = 200;
    }
    if on(16) && on(17) {
        limits.message_entries_max = 1;
        limits.inflight_bytes_max = 1;
        limits.applying_bytes_max = 1;
    }
    if on(18) && on(19) {
        limits.command_bytes_max = 200;
        limits.uncommitted_entries_max = 3;
        limits.kept_bytes_max = 200;
        limits.reads_pending_max = 1;
    }
    limits.kept_entries_max = if on(7) { 0 } else { 3 };
    if on(20) && on(21) {
        options.election_timeout = Duration::from_millis(300);
        options.heartbeat_interval = Duration::from_millis(140);
    }
    if on(22) {
        options.write_stall_max = options.election_timeout * 2;
    }
    let clock_drift_ppm = if on(23) { 100_000 } else { 0 };
    // A lease needs CheckQuorum on all nodes.
    options.lease = (on(2) && on(8)).then_some(Lease { clock_drift_ppm });
    options.catch_up_max = Duration::from_millis(if on(9) { 200 } else { 3_000 });
    options
}

/// Returns `true` if all nodes use PreVote or all use CheckQuorum. A removed node that does not
/// know of its removal then cannot disturb the others.
fn removed_nodes_are_harmless(settings: u32) -> bool {
    settings & 0b101 != 0
}

/// The configuration with which the cluster starts. If bit 10 of `settings` is set, it does not
/// name the incarnations of its members.
fn beginning(configuration: &Configuration, settings: u32) -> Configuration {
    if settings & (1 << 10) == 0 {
        return configuration.clone();
    }
    let unnamed = |member: &Member| Member::new(member.id, "");
    let voters = configuration.voters().iter().map(unnamed);
    let learners = configuration.learners().iter().map(unnamed);
    Configuration::of_members(voters, [], learners)
}

/// A configuration of the given voters and learners. It names the incarnations of the nodes in
/// `named`. The three numbers are sets with one bit for each node. If `voters` contains no node,
/// the first node is the voter.
fn target(cluster: &Cluster, voters: u8, learners: u8, named: u8) -> Configuration {
    let mut voting = Vec::new();
    let mut learning = Vec::new();
    for (at, id) in cluster.ids().into_iter().enumerate() {
        let on = |bits: u8| bits & (1 << (at % 8)) != 0;
        let member = cluster.member(id, on(named));
        if on(voters) {
            voting.push(member);
        } else if on(learners) {
            learning.push(member);
        }
    }
    if voting.is_empty() {
        let first = cluster.ids()[0];
        voting.push(cluster.member(first, false));
        learning.retain(|member| member.id != first);
    }
    Configuration::of_members(voting, [], learning)
}

fn tell(story: &Story, configuration: &Configuration, spares: u64) -> Happened {
    let configuration = beginning(configuration, story.settings);
    let mut cluster = Cluster::new(configuration, spares, |id| options(id, story.settings));
    let on = |bit: u32| story.settings & (1 << bit) != 0;
    cluster.checks_changes = on(24);
    let ids = cluster.ids();
    let node = |n: &u8| ids[usize::from(*n) % ids.len()];
    // Three of four requests go to the leader, because other nodes refuse them.
    let asked = |cluster: &Cluster, n: &u8| match n % 4 {
        0 => node(&(n / 4)),
        _ => cluster.leader().unwrap_or(node(&(n / 4))),
    };
    for (at, event) in story.events.iter().enumerate() {
        let drain = story.lazy == 0 || at % usize::from(story.lazy) != 0;
        match event {
            Event::Tick { ms } => cluster.tick(Duration::from_millis((*ms).into()), drain),
            Event::Deliver { at } => cluster.deliver((*at).into(), false, drain),
            Event::Duplicate { at } => cluster.deliver((*at).into(), true, drain),
            Event::Lose { at } if !cluster.network.is_empty() => {
                let at = usize::from(*at) % cluster.network.len();
                cluster.network.remove(at);
            }
            Event::Lose { .. } => {}
            Event::Persist { node: n } => cluster.persist(node(n), drain),
            Event::Propose { node: n, bytes } => {
                cluster.propose(node(n), (*bytes).into());
                if drain {
                    cluster.drain(node(n));
                }
            }
            Event::Applied { node: n } => cluster.report_applied(node(n), drain),
            Event::Fetched { node: n } => cluster.answer_fetch(node(n), drain),
            Event::Snapshot { node: n } => cluster.take_snapshot(node(n), drain),
            Event::Transfer { succeed } => cluster.finish_transfer(*succeed, drain),
            Event::Disconnect { node: n, peer } => {
                cluster.step(node(n), Input::Disconnected(node(peer)), drain);
            }
            Event::Crash { node: n } => cluster.crash(node(n)),
            Event::Start { node: n } => cluster.start(node(n)),
            Event::Cut { from, to } => cluster.cut.push((node(from), node(to))),
            Event::Heal => cluster.cut.clear(),
            Event::Change { node: n, voters, learners, named } => {
                let target = target(&cluster, *voters, *learners, *named);
                cluster.change(asked(&cluster, n), &target);
            }
            Event::Readmit { as_learner } => {
                if let Some(leader) = cluster.leader() {
                    cluster.readmit(leader, *as_learner);
                }
            }
            Event::Wipe { node: n, runs_on } => cluster.wipe(node(n), *runs_on),
            Event::BringBack { at, as_it_was } => cluster.bring_back((*at).into(), *as_it_was),
            Event::TransferLeadership { node: n, to } => {
                cluster.transfer_leadership(asked(&cluster, n), to.as_ref().map(node));
            }
            Event::Read { node: n } => cluster.read(node(n)),
            Event::SlowLeaderDisk => propose_with_slow_disk(&mut cluster),
            Event::Stall { node: n } => cluster.stalled = n.as_ref().map(node),
            Event::Damage { node: n } => cluster.damage(node(n)),
            Event::Call { node: n, call } => cluster.call(asked(&cluster, n), *call, drain),
            Event::OddInputs { kind, ms } => {
                cluster.propose_with_odd_inputs(*kind, Duration::from_millis((*ms).into()));
            }
            Event::Calm { ms } => cluster.run(Duration::from_millis(u64::from(*ms) * 4)),
        }
    }
    heal_and_go_on(&mut cluster, story.settings);
    if on(25) && on(26) && ids.len() > 3 {
        demote_leader_under_load(&mut cluster, on(27));
    }
    cluster.happened
}

/// Replaces the leader of three voters by the fourth node. The leader must hand over although it gets commands
/// all the time, and even if the disk of its preferred successor `stalls`.
fn demote_leader_under_load(cluster: &mut Cluster, stalls: bool) {
    let leader = cluster.leader().unwrap();
    let ids = cluster.ids();
    let at = (0..3).find(|at: &u8| ids[usize::from(*at)] == leader).unwrap();
    let successor = (at + 1) % 3;
    cluster.call(leader, Call::PreferSuccessor(Some(successor)), true);
    cluster.stalled = stalls.then_some(ids[usize::from(successor)]);
    assert!(cluster.change(leader, &target(cluster, 0b1111 & !(1 << at), 0xff, 0xff)));
    let has_left = (0..100).any(|_| {
        cluster.propose(leader, 8);
        cluster.tick(Duration::from_millis(20), true);
        cluster.advance();
        cluster.leader() != Some(leader)
    });
    assert!(has_left, "a demoted leader hands over within 2 s");
}

fn propose_with_slow_disk(cluster: &mut Cluster) {
    let Some(leader) = cluster.leader() else { return };
    cluster.propose(leader, 8);
    cluster.drain(leader);
    // The first pass delivers the entry, and the second one its acknowledgements.
    for _ in 0..2 {
        for _ in 0..cluster.network.len() {
            cluster.deliver(0, false, true);
        }
        for id in cluster.ids().into_iter().filter(|id| *id != leader) {
            cluster.persist(id, true);
        }
    }
}

/// Repairs all faults, and checks that the cluster works again: it has a leader within 10 s of
/// simulated time, it can change its members, and every member applies a new command.
fn heal_and_go_on(cluster: &mut Cluster, settings: u32) {
    cluster.cut.clear();
    cluster.stalled = None;
    for id in cluster.ids() {
        cluster.start(id);
        cluster.drain(id);
    }
    stop_disruptive_nodes(cluster, settings);
    // If some nodes do not use PreVote, votes may be split in several elections in a row. So the
    // test waits longer.
    let tries = if settings & 1 == 0 { 6 } else { 1 };
    let elected = (0..tries).any(|_| {
        cluster.run(Duration::from_secs(10));
        cluster.leader().is_some()
    });
    assert!(elected, "a leader within 10 s of healing");
    cluster.check_that_no_read_waits();
    let leader = change_all_roles(cluster, settings);
    let id = cluster.propose(leader, 8).expect("a healthy leader takes proposals");
    cluster.drain(leader);
    cluster.run(Duration::from_secs(1));
    let state = cluster.servers[&leader].state;
    assert!(state.applied >= id.index, "a command is committed after all faults are repaired");
    for (id, server) in &cluster.servers {
        let leader = cluster.servers[&leader].node.as_ref().map(Node::status);
        let status = server.node.as_ref().map(Node::status);
        assert_eq!(server.state, state, "node {id} has not caught up: {status:#?} of {leader:#?}");
    }
}

/// Stops the removed nodes if they could disturb the others.
fn stop_disruptive_nodes(cluster: &mut Cluster, settings: u32) {
    let quiet = removed_nodes_are_harmless(settings)
        || (0..60).any(|_| {
            cluster.run(Duration::from_millis(500));
            cluster.stop_removed_nodes()
        });
    assert!(quiet, "a leader within 30 s");
}

/// Makes the first three nodes voters and all others learners. Returns their leader.
fn change_all_roles(cluster: &mut Cluster, settings: u32) -> NodeId {
    for _ in 0..6 {
        stop_disruptive_nodes(cluster, settings);
        let Some(leader) = cluster.leader() else { continue };
        let target = target(cluster, 0b111, 0xff, 0xff);
        if cluster.change(leader, &target) {
            for id in cluster.ids() {
                cluster.start(id);
            }
        }
        cluster.run(Duration::from_secs(5));
        let Some(leader) = cluster.leader() else { continue };
        let node = cluster.servers[&leader].node.as_ref().unwrap();
        if *node.configuration() == target && node.configuration_is_committed() {
            return leader;
        }
    }
    let nodes = cluster.servers.values().map(|server| server.node.as_ref().map(Node::status));
    panic!("no change succeeds after all faults are repaired: {:#?}", nodes.collect::<Vec<_>>());
}

/// Runs `stories` random tests. Returns how often each kind of event has happened in all of them
/// together.
fn check(configuration: Configuration, spares: u64, stories: u64) -> Happened {
    let all = Arc::new(Mutex::new(Happened::default()));
    let happened = Arc::clone(&all);
    let property = move |story: Story| {
        let told = tell(&story, &configuration, spares);
        happened.lock().unwrap().add(&told);
    };
    let stories = std::env::var("STORIES").ok().and_then(|n| n.parse().ok()).unwrap_or(stories);
    test_support::quickcheck().tests(stories).max_tests(stories).quickcheck(Fixed(property));
    let all = *all.lock().unwrap();
    if std::env::var_os("SHOW").is_some() {
        println!("{all:#?}");
    }
    all
}

/// A property for QuickCheck. The function panics if the property does not hold.
struct Fixed<F>(F);

/// Panic messages are cut to this number of characters. They may include the state of all nodes,
/// but the list of events that leads to the panic is more useful.
const WHY_CHARS: usize = 300;

impl<F: Fn(Story) + 'static> quickcheck::Testable for Fixed<F> {
    fn result(&self, g: &mut Gen) -> quickcheck::TestResult {
        let story = Story::arbitrary(g);
        let told = |story: &Story| {
            let story = story.clone();
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| (self.0)(story)))
        };
        let holds = |story: &Story| told(story).is_ok();
        if holds(&story) {
            return quickcheck::TestResult::passed();
        }
        // Remove events from the failed test while it still fails. Removing many at once first is
        // fastest.
        let mut shortest = story;
        let mut piece = shortest.events.len() / 2;
        while piece > 0 {
            let mut at = 0;
            while at + piece <= shortest.events.len() {
                let mut shorter = shortest.clone();
                shorter.events.drain(at..at + piece);
                match holds(&shorter) {
                    true => at += piece,
                    false => shortest = shorter,
                }
            }
            piece /= 2;
        }
        while let Some(shorter) = shortest.shrink().find(|shorter| !holds(shorter)) {
            shortest = shorter;
        }
        let why = told(&shortest).err().map_or_else(String::new, |panic| {
            let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
            let text = text.or(panic.downcast_ref::<String>().cloned()).unwrap_or_default();
            text.chars().take(WHY_CHARS).collect()
        });
        quickcheck::TestResult::error(format!("{shortest:?}\nbecause {why}"))
    }
}

fn voters(n: u64) -> Configuration {
    Configuration::new((1..=n).map(NodeId), [])
}

/// Asserts that each kind of event has happened in at least one random test. Otherwise the tests do
/// not cover that kind.
fn assert_that_all_kinds_happened(happened: &Happened) {
    for (kind, count) in happened.kinds() {
        assert!(count > 0, "{kind} never happened: {happened:#?}");
    }
}

#[test]
fn three_nodes_and_two_spares_keep_the_properties_of_figure_3() {
    assert_that_all_kinds_happened(&check(voters(3), 2, 500));
}

#[test]
fn five_nodes_and_a_spare_keep_the_properties_of_figure_3() {
    check(voters(5), 1, 100);
}

#[test]
fn one_node_and_three_spares_keep_the_properties_of_figure_3() {
    check(voters(1), 3, 60);
}

#[test]
fn learners_keep_the_properties_of_figure_3() {
    check(Configuration::new([1, 2, 3].map(NodeId), [4, 5].map(NodeId)), 0, 60);
}

/// A message that may have absurd values in its fields.
#[derive(Clone, Debug)]
struct ArbitraryEnvelope(Envelope);

impl Arbitrary for ArbitraryEnvelope {
    fn arbitrary(g: &mut Gen) -> ArbitraryEnvelope {
        let number = |g: &mut Gen| *g.choose(&[0, 1, 2, 3, 5, 9, u64::MAX - 1, u64::MAX]).unwrap();
        let id = |g: &mut Gen| EntryId::new(Term(number(g)), LogIndex(number(g)));
        let message = match u8::arbitrary(g) % 12 {
            0 => Message::PreVote { campaign: Term(number(g)), last: id(g) },
            1 => {
                Message::PreVoteResponse { campaign: Term(number(g)), granted: bool::arbitrary(g) }
            }
            2 => Message::RequestVote { last: id(g), transfer: bool::arbitrary(g) },
            3 => Message::VoteResponse {
                candidate: Incarnation(number(g)),
                granted: bool::arbitrary(g),
            },
            4 => {
                let previous = id(g);
                let first = previous.index.0.wrapping_add(u64::from(u8::arbitrary(g) % 8 != 0));
                let entry = |i| {
                    let id = EntryId::new(previous.term, LogIndex(first.wrapping_add(i)));
                    let members = (0..i).map(NodeId);
                    match i % 2 {
                        0 => Entry::command(id, vec![0; 8]),
                        _ => Entry {
                            id,
                            payload: Payload::Configuration(Configuration::joint(
                                members.clone().skip(1),
                                members,
                                [NodeId(first % 3)],
                            )),
                        },
                    }
                };
                let entries = (0..u64::arbitrary(g) % 4).map(entry).collect();
                Message::AppendEntries { previous, entries, commit: LogIndex(number(g)) }
            }
            5 => Message::AppendResponse(AppendOutcome::Accepted { matched: LogIndex(number(g)) }),
            6 => Message::AppendResponse(AppendOutcome::Rejected {
                previous: LogIndex(number(g)),
                hint: id(g),
            }),
            7 => Message::Heartbeat {
                commit: LogIndex(number(g)),
                round: bool::arbitrary(g).then(|| number(g)),
            },
            8 => Message::HeartbeatResponse { round: number(g), received: LogIndex(number(g)) },
            9 => Message::TimeoutNow,
            10 => Message::ReadIndex { context: number(g) },
            _ => Message::ReadIndexResponse {
                context: number(g),
                outcome: match number(g) % 3 {
                    0 => ReadOutcome::Confirmed(LogIndex(number(g))),
                    1 => ReadOutcome::LostLeader,
                    _ => ReadOutcome::Busy,
                },
            },
        };
        let from = NodeId(u64::arbitrary(g) % 4);
        let to = NodeId(if u8::arbitrary(g) % 8 == 0 { 2 } else { 1 });
        let incarnation = Incarnation(u64::arbitrary(g) % 2);
        let term = Term(number(g));
        let is_meant = bool::arbitrary(g);
        ArbitraryEnvelope(Envelope { from, incarnation, is_meant, to, term, message })
    }
}

#[test]
fn random_absurd_messages_cause_no_panic() {
    fn survives(messages: Vec<ArbitraryEnvelope>, leads: bool) -> bool {
        let configuration = voters(if leads { 1 } else { 3 });
        let restored = Restored::first_start(configuration);
        let mut node = Node::new(Options::new(NodeId(1)), restored).unwrap();
        let mut effects = Effects::default();
        let mut now = Duration::ZERO;
        for ArbitraryEnvelope(envelope) in messages {
            now += Duration::from_millis(100);
            node.step(Input::Tick(now));
            node.step(Input::Receive(envelope));
            node.drain(&mut effects);
            if let Some(write) = effects.write.take() {
                node.step(Input::Persisted(write.id));
            }
        }
        true
    }
    test_support::quickcheck()
        .tests(2_000)
        .quickcheck(survives as fn(Vec<ArbitraryEnvelope>, bool) -> bool);
}
