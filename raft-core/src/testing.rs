//! A [`Cluster`] of nodes in memory, for unit tests.

mod checker;
mod disk;
mod replica;

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;

use self::checker::Checker;
use self::disk::Disk;
use self::replica::Replica;
use crate::{
    ChangeOutcome, Configuration, Entry, Envelope, Input, Message, Node, NodeId, Options, Read,
    Role, SnapshotOutcome,
};

/// An election can need several attempts: an old leader has to step down, and the candidate has to learn
/// the current term.
const ELECTION_ATTEMPTS_MAX: usize = 5;

/// Ends a test whose nodes answer each other for ever.
const DELIVERIES_MAX: usize = 10_000_000;

/// Nodes with their disks, a network and a clock, all in memory. The same calls give the same results.
///
/// Time passes and messages arrive only when the test says so. Make requests through [`Cluster::node_mut`].
/// The next call of [`deliver`](Cluster::deliver), [`drop_messages`](Cluster::drop_messages),
/// [`pass`](Cluster::pass) or [`elect`](Cluster::elect) carries out their effects. Writes, fetches and
/// transfers of snapshots take no time.
///
/// ```
/// use raft_core::{NodeId, testing::Cluster};
///
/// let [a, b, c] = [1, 2, 3].map(NodeId);
/// let mut cluster = Cluster::new(3);
/// assert!(cluster.elect(a));
/// let entry = cluster.node_mut(a).propose("x".into())?;
///
/// // Two of three nodes commit the entry, while the messages to the third are delayed.
/// cluster.deliver(|envelope| envelope.to != c);
/// assert_eq!(cluster.node(b).commit(), entry.index);
/// assert!(cluster.log(c).is_empty());
///
/// // The third node lacks a committed entry, so it cannot lead.
/// cluster.crash(a);
/// assert!(!cluster.elect(c));
/// assert!(cluster.elect(b));
/// # Ok::<(), raft_core::ProposeError>(())
/// ```
///
/// # Panics
///
/// Whenever the cluster carries out effects, it checks the properties of Figure 3 of the Raft paper: Election
/// Safety, Leader Append-Only, Log Matching, Leader Completeness and State Machine Safety. It also checks that
/// no node takes back its stored term, vote or commit index. A violation causes a panic that names the property.
///
/// The methods also panic if the cluster has no node with the given id. A node that has crashed has only its
/// [`log`](Cluster::log), so the other methods that look into a node panic until its restart.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Cluster {
    /// Sorted by id.
    replicas: Vec<Replica>,
    /// The messages in transit, oldest first.
    messages: VecDeque<Envelope>,
    /// The links that lose all messages, as (sender, receiver).
    cut: BTreeSet<(NodeId, NodeId)>,
    now: Duration,
    checker: Checker,
}

impl Cluster {
    /// Starts voters with the ids 1 to `voters` and the default options. For other options or members, begin
    /// with the empty [`Cluster::default`], and [`add`](Cluster::add) each node.
    #[must_use]
    pub fn new(voters: u64) -> Cluster {
        let configuration = Configuration::new((1..=voters).map(NodeId), []);
        let mut cluster = Cluster::default();
        for voter in configuration.voters() {
            cluster.add(Options::new(voter.id), configuration.clone());
        }
        cluster
    }

    /// Starts a node with an empty disk. `configuration` has the first members of the cluster. It must be empty
    /// for a node that is to join by a change of membership. The node can reach all others.
    ///
    /// # Panics
    /// Panics if the id is in use, or if [`Node::new`] refuses the arguments.
    #[track_caller]
    pub fn add(&mut self, options: Options, configuration: Configuration) {
        let Err(position) = self.search(options.id) else {
            panic!("the cluster already has a node {}", options.id);
        };
        let replica = Replica::start(options, Disk::new(configuration), self.now);
        self.replicas.insert(position, replica);
        self.drive(position);
    }

    /// Returns a node.
    #[must_use]
    #[track_caller]
    pub fn node(&self, id: NodeId) -> &Node {
        &self.replicas[self.running(id)].node
    }

    /// Returns a node for a request such as [`Node::propose`], or for an input such as [`Input::Disconnected`].
    /// Leave [`Node::drain`], the ticks and the reports on disks and snapshots to the cluster.
    #[track_caller]
    pub fn node_mut(&mut self, id: NodeId) -> &mut Node {
        let position = self.running(id);
        &mut self.replicas[position].node
    }

    /// Returns the running nodes that consider themselves leaders, sorted by id. There can be several, because
    /// a leader that is cut off does not learn of later terms.
    #[must_use]
    pub fn leaders(&self) -> Vec<NodeId> {
        self.nodes().filter(|node| node.role() == Role::Leader).map(Node::id).collect()
    }

    /// Returns the entries on a node's disk, committed or not, without the compacted ones.
    #[must_use]
    #[track_caller]
    pub fn log(&self, id: NodeId) -> &[Entry] {
        &self.replicas[self.position(id)].disk.log
    }

    /// Returns the entries that a node has applied, from index 1 on, including those in a restored snapshot.
    #[must_use]
    #[track_caller]
    pub fn applied(&self, id: NodeId) -> &[Entry] {
        &self.replicas[self.running(id)].applied
    }

    /// Returns the outcomes of [`Node::read_index`] since the node's last start.
    #[must_use]
    #[track_caller]
    pub fn reads(&self, id: NodeId) -> &[Read] {
        &self.replicas[self.running(id)].reads
    }

    /// Returns the outcomes of the changes of membership that were requested at a node since its last start.
    #[track_caller]
    pub fn changes(&self, id: NodeId) -> &[ChangeOutcome] {
        &self.replicas[self.running(id)].changes
    }

    /// Lets a node time out before all others, and returns whether it then leads, with no leader of a later term.
    ///
    /// A few election timeouts may pass, in which only this node's requests for votes and their answers arrive.
    /// So a new leader has stored the empty entry that begins its term, but has not replicated it yet.
    #[must_use = "the node may lose the election"]
    #[track_caller]
    pub fn elect(&mut self, id: NodeId) -> bool {
        let candidate = self.running(id);
        self.drive_all();
        for _ in 0..ELECTION_ATTEMPTS_MAX {
            if self.is_newest_leader(id) {
                break;
            }
            // After this time, all leases and all promises to a leader have ended.
            let timeouts = self.nodes().map(|node| node.options.election_timeout);
            let wait = timeouts.max().unwrap_or_default();
            // Safety does not depend on election timers, so the test may choose when they expire.
            for Replica { node, .. } in &mut self.replicas {
                node.election_deadline = node.election_deadline.saturating_add(wait);
            }
            self.replicas[candidate].node.election_deadline = self.now;
            self.tick(self.now + wait);
            self.deliver(|envelope| candidate_of(envelope) == Some(id));
        }
        self.is_newest_leader(id)
    }

    /// Delivers the messages that `filter` accepts, and then the answers that it accepts, until none is left.
    /// The other messages stay in transit. No time passes.
    ///
    /// `filter` sees each message once, oldest first. Pass `|_| true` to deliver everything.
    pub fn deliver(&mut self, mut filter: impl FnMut(&Envelope) -> bool) {
        self.deliver_accepted(&mut filter);
    }

    /// Loses the messages in transit that `filter` accepts.
    pub fn drop_messages(&mut self, mut filter: impl FnMut(&Envelope) -> bool) {
        self.drive_all();
        self.messages.retain(|envelope| !filter(envelope));
    }

    /// Lets time pass. All messages arrive without delay, beginning with those in transit.
    pub fn pass(&mut self, duration: Duration) {
        let end = self.now + duration;
        self.deliver(|_| true);
        while self.now < end {
            let due = self.nodes().map(Node::next_tick).min().unwrap_or(end);
            self.tick(due.max(self.now + Duration::from_micros(1)).min(end));
            self.deliver(|_| true);
        }
    }

    /// Cuts the links between `side` and all other nodes, in addition to those that are cut already. Messages
    /// on these links are lost, including those in transit.
    #[track_caller]
    pub fn partition(&mut self, side: &[NodeId]) {
        for id in side {
            let inside = self.replicas[self.position(*id)].node.id();
            let ids = self.replicas.iter().map(|replica| replica.node.id());
            for outside in ids.filter(|other| !side.contains(other)) {
                self.cut.extend([(inside, outside), (outside, inside)]);
            }
        }
        self.messages.retain(|envelope| !self.cut.contains(&(envelope.from, envelope.to)));
    }

    /// Repairs all links.
    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Stops a node, which keeps only its disk. Messages to the node are lost, and so are requests whose effects
    /// have not been carried out. The messages that it has sent stay in transit.
    #[track_caller]
    pub fn crash(&mut self, id: NodeId) {
        let position = self.position(id);
        self.replicas[position].is_running = false;
        self.messages.retain(|envelope| envelope.to != id);
    }

    /// Starts a node again from its disk. A running node crashes first.
    #[track_caller]
    pub fn restart(&mut self, id: NodeId) {
        self.crash(id);
        let position = self.position(id);
        self.replicas[position].restart(self.now);
        self.drive(position);
    }

    /// Takes a snapshot of all entries that a node has applied. The node compacts its log, except for
    /// [`crate::Limits::kept_entries_max`] entries.
    #[track_caller]
    pub fn take_snapshot(&mut self, id: NodeId) {
        let position = self.running(id);
        self.replicas[position].take_snapshot();
        self.drive(position);
    }

    fn search(&self, id: NodeId) -> Result<usize, usize> {
        self.replicas.binary_search_by_key(&id, |replica| replica.node.id())
    }

    #[track_caller]
    fn position(&self, id: NodeId) -> usize {
        let Ok(position) = self.search(id) else { panic!("the cluster has no node {id}") };
        position
    }

    #[track_caller]
    fn running(&self, id: NodeId) -> usize {
        let position = self.position(id);
        assert!(self.replicas[position].is_running, "node {id} has crashed");
        position
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.replicas.iter().filter(|replica| replica.is_running).map(|replica| &replica.node)
    }

    fn is_newest_leader(&self, id: NodeId) -> bool {
        let leaders = self.nodes().filter(|node| node.role() == Role::Leader);
        leaders.max_by_key(|node| node.term()).map(Node::id) == Some(id)
    }

    fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        !self.cut.contains(&(from, to)) && self.nodes().any(|node| node.id() == to)
    }

    fn tick(&mut self, now: Duration) {
        self.now = now;
        for replica in self.replicas.iter_mut().filter(|replica| replica.is_running) {
            replica.node.step(Input::Tick(now));
        }
    }

    fn deliver_accepted(&mut self, filter: &mut dyn FnMut(&Envelope) -> bool) {
        self.drive_all();
        let mut delayed = VecDeque::new();
        for _ in 0..DELIVERIES_MAX {
            let Some(envelope) = self.messages.pop_front() else {
                self.messages = delayed;
                return;
            };
            if filter(&envelope) {
                let receiver = self.running(envelope.to);
                self.replicas[receiver].node.step(Input::Receive(envelope));
                self.drive(receiver);
            } else {
                delayed.push_back(envelope);
            }
        }
        panic!("the nodes still send messages after {DELIVERIES_MAX} deliveries");
    }

    fn drive_all(&mut self) {
        for position in 0..self.replicas.len() {
            self.drive(position);
        }
    }

    /// Carries out the effects of one node until it has no more.
    fn drive(&mut self, position: usize) {
        while let Some((messages, snapshots)) = self.replicas[position].round(&mut self.checker) {
            for envelope in messages {
                if self.reaches(envelope.from, envelope.to) {
                    self.messages.push_back(envelope);
                }
            }
            for request in snapshots {
                let outcome = self.send_snapshot(position, request.to);
                self.replicas[position].node.step(Input::SnapshotSent { to: request.to, outcome });
            }
        }
    }

    fn send_snapshot(&mut self, sender: usize, to: NodeId) -> SnapshotOutcome {
        let Replica { node, disk, .. } = &self.replicas[sender];
        let arriving = disk.snapshot.as_ref().filter(|_| self.reaches(node.id(), to));
        let Some(snapshot) = arriving.cloned() else { return SnapshotOutcome::Failed };
        let last = snapshot.meta.last;
        let receiver = self.running(to);
        self.replicas[receiver].receive_snapshot(snapshot);
        self.drive(receiver);
        SnapshotOutcome::Delivered(last)
    }
}

/// Returns the candidate, if the message belongs to an election.
fn candidate_of(envelope: &Envelope) -> Option<NodeId> {
    match envelope.message {
        Message::PreVote { .. } | Message::RequestVote { .. } => Some(envelope.from),
        Message::PreVoteResponse { .. } | Message::VoteResponse { .. } => Some(envelope.to),
        Message::AppendEntries { .. }
        | Message::AppendResponse(_)
        | Message::Heartbeat { .. }
        | Message::HeartbeatResponse { .. }
        | Message::TimeoutNow
        | Message::ReadIndex { .. }
        | Message::ReadIndexResponse { .. } => None,
    }
}
