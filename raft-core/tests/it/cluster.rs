//! A cluster that a test drives without a network, a disk or a clock. After each step the cluster
//! checks the five properties of the paper's Figure 3, and that no message claims more than the
//! sender's disk holds.

mod calls;
mod checker;
mod members;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{
    Configuration, Effects, EntryId, Envelope, Fetch, Incarnation, Input, LogIndex, Node, NodeId,
    Options, Role, SnapshotMeta, SnapshotOutcome, Write,
};

pub(crate) use crate::cluster::calls::Call;
use crate::cluster::checker::{Checker, check_promise};
use crate::harness::{Disk, MachineState};

/// One server: its disk, and its node while the node is running.
pub(crate) struct Server {
    pub(crate) node: Option<Node>,
    pub(crate) disk: Disk,
    pub(crate) state: MachineState,
    write: Option<Write>,
    fetches: Vec<Fetch>,
    /// The index of the last entry that the state machine has applied. `None` if the test has
    /// already reported this index to the node.
    applying: Option<LogIndex>,
    /// The configuration in force at the last applied entry.
    configuration: Configuration,
    /// The target of the pending membership change that the test has requested from this server.
    change: Option<Configuration>,
    /// The time that the node's latest tick reported.
    ticked: Duration,
    lives: u64,
    /// Whether the process applies early while it leads. Two of three processes do.
    applies_early: bool,
    /// Whether this machine has taken over the node id from another one. Such a machine may have
    /// run earlier, and the checker has forgotten its pending reads. The checker therefore ignores
    /// the outcomes of reads that it does not know.
    was_away: bool,
}

pub(crate) struct Cluster {
    pub(crate) now: Duration,
    pub(crate) servers: BTreeMap<NodeId, Server>,
    /// Messages in transit, oldest first.
    pub(crate) network: Vec<Envelope>,
    /// Snapshot transfers in progress, as (sender, receiver).
    pub(crate) transfers: Vec<(NodeId, NodeId)>,
    /// Links on which messages are lost, as (sender, receiver).
    pub(crate) cut: Vec<(NodeId, NodeId)>,
    /// The node whose writes do not complete.
    pub(crate) stalled: Option<NodeId>,
    /// Whether changes of membership use `Node::change_membership_checked`.
    pub(crate) checks_changes: bool,
    /// The last entry that each damaged disk had before its damage.
    lost: BTreeMap<(NodeId, Incarnation), EntryId>,
    /// Machines that were replaced while they were running, in the state that they had when they
    /// were replaced.
    away: BTreeMap<(NodeId, Incarnation), Server>,
    options: BTreeMap<NodeId, Options>,
    checker: Checker,
    proposed: u64,
    /// Counts of events. They show whether a run has tested each kind of event.
    pub(crate) happened: Happened,
}

macro_rules! happened {
    ($($(#[doc = $doc:literal])* $kind:ident,)+) => {
        /// Counts of the events in a run.
        #[derive(Copy, Clone, Debug, Default)]
        pub(crate) struct Happened {
            $($(#[doc = $doc])* pub(crate) $kind: u64,)+
        }

        impl Happened {
            pub(crate) fn add(&mut self, other: &Happened) {
                $(self.$kind += other.$kind;)+
            }

            /// Each count with its name.
            pub(crate) fn kinds(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($kind), self.$kind)),+]
            }
        }
    };
}

happened! {
    messages,
    elections,
    applied,
    /// Entries that a leader has applied before they were on its own disk.
    applied_early,
    restored,
    compacted,
    fetched,
    crashed,
    truncated,
    /// Membership changes that succeeded. The next two fields count failed changes by cause.
    changed,
    not_caught_up,
    lost_lead,
    /// Membership changes that one leader started and a later leader completed.
    finished_by_the_next,
    /// Configuration entries that were overwritten.
    rolled_back,
    /// Leaders that stepped down because they were removed.
    retired,
    /// Vote requests that were sent because a leader had transferred its leadership.
    transferred,
    reads,
    reads_refused,
    lease_reads,
    wiped,
    /// Disks that were considered lost and came back.
    came_back,
    /// Replaced machines that came back with their old process still running.
    exchanged,
    /// Completed membership changes after which at least one voter has a new disk, because its old
    /// disk was lost.
    readmitted,
    cancelled,
    odd_inputs,
    /// Disks that lost their last entry.
    damaged,
}

const NETWORK_MAX: usize = 400;

impl Server {
    /// A server with a node that is not started yet.
    fn new(disk: Disk, lives: u64) -> Server {
        Server {
            node: None,
            configuration: disk.start.configuration.clone(),
            disk,
            state: MachineState { applied: LogIndex::ZERO, check: 0 },
            write: None,
            fetches: Vec::new(),
            applying: None,
            change: None,
            ticked: Duration::ZERO,
            lives,
            applies_early: false,
            was_away: false,
        }
    }
}

impl Cluster {
    /// A cluster of the members of `configuration` and `spares` more nodes without a configuration.
    pub(crate) fn new(
        configuration: Configuration,
        spares: u64,
        options: impl Fn(NodeId) -> Options,
    ) -> Cluster {
        let mut members: Vec<NodeId> =
            configuration.members().into_iter().map(|member| member.id).collect();
        let last = members.last().map_or(0, |id| id.0);
        members.extend((last + 1..=last + spares).map(NodeId));
        let mut cluster = Cluster {
            now: Duration::ZERO,
            servers: BTreeMap::new(),
            network: Vec::new(),
            transfers: Vec::new(),
            cut: Vec::new(),
            stalled: None,
            checks_changes: false,
            lost: BTreeMap::new(),
            away: BTreeMap::new(),
            options: members.iter().map(|id| (*id, options(*id))).collect(),
            checker: Checker::default(),
            proposed: 0,
            happened: Happened::default(),
        };
        for id in members {
            let configuration = match configuration.contains(id) {
                true => configuration.clone(),
                false => Configuration::default(),
            };
            let server = Server::new(Disk::empty(configuration), 0);
            cluster.servers.insert(id, server);
            cluster.start(id);
        }
        cluster
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.servers.keys().copied().collect()
    }

    /// The running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let nodes = self.servers.values().filter_map(|server| server.node.as_ref());
        let leaders = nodes.filter(|node| node.role() == Role::Leader);
        leaders.max_by_key(|node| node.term()).map(Node::id)
    }

    pub(crate) fn start(&mut self, id: NodeId) {
        let mut options = self.options[&id].clone();
        let now = self.now;
        let server = self.servers.get_mut(&id).unwrap();
        if server.node.is_some() {
            return;
        }
        server.lives += 1;
        options.seed = id.0 * 1_000 + server.lives;
        let mut node = Node::new(options, server.disk.restored()).expect("the disk is consistent");
        assert_eq!(node.counters().snapshots_refused, 0, "the snapshot agrees with the log");
        if let Some(last) = self.lost.get(&(id, server.disk.incarnation)) {
            node.set_lost(*last);
        }
        node.set_clock_counts_suspension(true);
        server.applies_early = !(id.0 + server.lives).is_multiple_of(3);
        node.set_early_apply(server.applies_early);
        server.state = MachineState { applied: LogIndex::ZERO, check: 0 };
        node.step(Input::Tick(now));
        server.ticked = now;
        server.node = Some(node);
        self.drain(id);
    }

    /// Stops the node. Only its disk survives.
    pub(crate) fn crash(&mut self, id: NodeId) {
        let server = self.servers.get_mut(&id).unwrap();
        self.happened.crashed += u64::from(server.node.is_some());
        server.node = None;
        server.write = None;
        server.fetches.clear();
        server.applying = None;
        server.change = None;
        self.checker.life_ended(id);
        // Snapshot transfers to `id` stay in the list, so that their senders still get an outcome.
        self.transfers.retain(|(from, _)| *from != id);
    }

    pub(crate) fn step(&mut self, id: NodeId, input: Input, drain: bool) {
        let server = self.servers.get_mut(&id).unwrap();
        let Some(node) = &mut server.node else { return };
        if let Input::Tick(now) = input {
            server.ticked = now;
        }
        let commit = node.commit();
        let before = *node.counters();
        let may_be_late = matches!(input, Input::Receive(_));
        let may_be_refused = if let Input::SnapshotTaken(meta) = &input {
            meta.last.index > node.durable()
        } else {
            node.role() == Role::Leader
        };
        node.step(input);
        let after = node.counters();
        assert!(may_be_late || after.malformed == before.malformed, "the driver is right");
        assert!(may_be_refused || after.snapshots_refused == before.snapshots_refused);
        assert_eq!(node.stop_reason(), None);
        assert!(node.commit() >= commit, "the commit index never goes back");
        self.checker.check(&self.servers, id, &mut self.happened);
        self.checker.check_leases(&self.servers, self.now, &mut self.happened);
        if drain {
            self.drain(id);
        }
    }

    pub(crate) fn tick(&mut self, by: Duration, drain: bool) {
        self.now += by;
        for id in self.ids() {
            self.step(id, Input::Tick(self.now), drain);
        }
    }

    pub(crate) fn propose(&mut self, id: NodeId, bytes: usize) -> Option<EntryId> {
        self.proposed += 1;
        let mut command = vec![0; bytes.max(8)];
        command[..8].copy_from_slice(&self.proposed.to_le_bytes());
        let node = self.servers.get_mut(&id)?.node.as_mut()?;
        node.propose(Bytes::from(command)).ok()
    }

    /// Delivers the message at position `at` of `network`, modulo the number of messages. If the
    /// link between its sender and receiver is cut, the message is lost. With `keep`, a copy stays
    /// in transit.
    pub(crate) fn deliver(&mut self, at: usize, keep: bool, drain: bool) {
        if self.network.is_empty() {
            return;
        }
        let at = at % self.network.len();
        let envelope = match keep {
            true => self.network[at].clone(),
            false => self.network.remove(at),
        };
        if self.cut.contains(&(envelope.from, envelope.to)) {
            return;
        }
        self.happened.messages += 1;
        self.step(envelope.to, Input::Receive(envelope), drain);
    }

    /// Completes the outstanding write of the disk.
    pub(crate) fn persist(&mut self, id: NodeId, drain: bool) {
        let server = self.servers.get_mut(&id).unwrap();
        let Some(write) = server.write.take_if(|_| self.stalled != Some(id)) else { return };
        let last = server.disk.last().index;
        let in_force = server.disk.configuration_index();
        assert!(
            write.reset.iter().all(|meta| server.disk.states.contains_key(&meta.last.index)),
            "the snapshot is durable before the log is reset"
        );
        server.disk.write(&write);
        let first = write.entries.first().map_or(LogIndex(u64::MAX), |entry| entry.id.index);
        self.happened.truncated += u64::from(first <= last);
        self.happened.rolled_back += u64::from(first <= in_force);
        self.happened.compacted += u64::from(write.compact.is_some());
        for meta in write.reset.iter().chain(&write.compact) {
            self.checker.check_meta(meta);
        }
        Checker::check_log_matching(&self.servers, id);
        self.step(id, Input::Persisted(write.id), drain);
    }

    pub(crate) fn answer_fetch(&mut self, id: NodeId, drain: bool) {
        let server = self.servers.get_mut(&id).unwrap();
        if server.fetches.is_empty() {
            return;
        }
        let fetch = server.fetches.remove(0);
        let result = server.disk.read(&fetch);
        self.happened.fetched += 1;
        self.step(id, Input::Fetched { id: fetch.id, result }, drain);
    }

    pub(crate) fn report_applied(&mut self, id: NodeId, drain: bool) {
        if let Some(index) = self.servers.get_mut(&id).unwrap().applying.take() {
            self.step(id, Input::Applied(index), drain);
        }
    }

    /// Takes a snapshot of the state machine at its last applied index. If the disk lacks that
    /// entry, the snapshot is not stored, and the node must ignore it.
    pub(crate) fn take_snapshot(&mut self, id: NodeId, drain: bool) {
        let checker = &self.checker;
        let server = self.servers.get_mut(&id).unwrap();
        let index = server.state.applied;
        let (Some(_), Some((entry, ..))) = (&server.node, checker.applied.get(&index)) else {
            return;
        };
        let meta = SnapshotMeta::new(entry.id, server.configuration.clone());
        checker.check_meta(&meta);
        let newest = server.disk.snapshot.as_ref().map_or(LogIndex::ZERO, |meta| meta.last.index);
        let is_early = index > newest && !server.disk.holds(meta.last);
        if index > newest && !is_early {
            server.disk.save_snapshot(&meta, server.state);
        }
        self.step(id, Input::SnapshotTaken(meta), drain);
        let known = self.servers[&id].node.as_ref().unwrap().status().snapshot;
        assert!(!is_early || known.index < index, "a snapshot is ahead of the durable log");
    }

    /// Ends the oldest snapshot transfer.
    pub(crate) fn finish_transfer(&mut self, succeed: bool, drain: bool) {
        if self.transfers.is_empty() {
            return;
        }
        let (from, to) = self.transfers.remove(0);
        let disk = &self.servers[&from].disk;
        let meta = disk.snapshot.clone().expect("the sender has a snapshot");
        let state = disk.states[&meta.last.index];
        let connected = !self.cut.contains(&(from, to)) && self.servers[&to].node.is_some();
        let outcome = match succeed && connected {
            true => {
                let receiver = self.servers.get_mut(&to).unwrap();
                receiver.disk.save_snapshot(&meta, state);
                let last = meta.last;
                self.step(to, Input::SnapshotReceived(meta), drain);
                SnapshotOutcome::Delivered(last)
            }
            false => SnapshotOutcome::Failed,
        };
        self.step(from, Input::SnapshotSent { to, outcome }, drain);
    }

    /// Runs the cluster for `time` without new faults: messages arrive in order, and writes
    /// complete.
    pub(crate) fn run(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.settle();
            self.tick(Duration::from_millis(10), true);
        }
        self.settle();
    }

    /// Delivers messages and completes disk work until nothing is left to do at the current time.
    pub(crate) fn settle(&mut self) {
        for _ in 0..10_000 {
            let busy = |(id, server): (&NodeId, &Server)| {
                let writes = server.write.is_some() && self.stalled != Some(*id);
                writes || !server.fetches.is_empty() || server.applying.is_some()
            };
            if self.network.is_empty()
                && self.transfers.is_empty()
                && !self.servers.iter().any(busy)
            {
                return;
            }
            self.advance();
        }
        panic!("the cluster does not come to rest: {} messages", self.network.len());
    }

    /// Delivers the messages in transit, but not their answers, and completes one piece of work of each kind.
    pub(crate) fn advance(&mut self) {
        for _ in 0..self.network.len() {
            self.deliver(0, false, true);
        }
        self.finish_transfer(true, true);
        for id in self.ids() {
            self.persist(id, true);
            self.answer_fetch(id, true);
            self.report_applied(id, true);
        }
    }

    pub(crate) fn drain(&mut self, id: NodeId) {
        let server = self.servers.get_mut(&id).unwrap();
        let applies_early = server.applies_early;
        let Some(node) = &mut server.node else { return };
        let mut effects = Effects::default();
        let role = node.role();
        let was_joint = role == Role::Leader && node.configuration().is_joint();
        node.drain(&mut effects);
        let left_joint = was_joint && !node.configuration().is_joint();
        self.happened.finished_by_the_next += u64::from(left_joint && server.change.is_none());
        // Within `drain`, a leader steps down only if it was removed from the configuration.
        self.happened.retired += u64::from((role, node.role()) == (Role::Leader, Role::Follower));
        let term = node.term();
        if let Some(write) = effects.write {
            assert!(server.write.is_none(), "one write out at a time");
            server.write = Some(write);
        }
        for envelope in effects.messages {
            check_promise(&envelope, &server.disk, term);
            self.checker.leader_completeness(&envelope);
            self.happened.transferred += u64::from(members::is_told_to_campaign(&envelope));
            self.network.push(envelope);
        }
        if self.network.len() > NETWORK_MAX {
            self.network.drain(..self.network.len() - NETWORK_MAX);
        }
        if let Some(meta) = effects.restore {
            self.happened.restored += 1;
            server.state = server.disk.states[&meta.last.index];
            server.configuration = meta.configuration;
            assert!(server.disk.holds(meta.last), "the log is reset before the restore");
        }
        if let Some(applies) = effects.applies {
            self.happened.applied += applies.entries.len() as u64;
            for entry in &applies.entries {
                if !server.disk.holds(entry.id) {
                    assert!(
                        applies_early && node.role() == Role::Leader && entry.id.term == term,
                        "the entry is applied before it is durable on this node"
                    );
                    self.happened.applied_early += 1;
                }
                server.state = self.checker.apply(server.state, entry, term);
            }
            server.configuration = applies.configuration;
            server.applying = Some(server.state.applied);
        }
        server.fetches.extend(effects.fetches);
        for read in effects.reads {
            let asker = (id, server.lives, server.was_away);
            self.checker.read_done(asker, read, &mut self.happened);
        }
        if let Some(outcome) = effects.change {
            members::check_outcome(server, &outcome, &mut self.happened);
        }
        self.transfers.extend(effects.snapshots.iter().map(|send| (id, send.to)));
    }
}
