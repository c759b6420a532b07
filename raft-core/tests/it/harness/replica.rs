//! One replica with its disk and its sent messages.

use std::time::Duration;

use raft_core::{
    AppendOutcome, Applies, ChangeOutcome, Effects, Entry, EntryId, Envelope, Fetch, Input, Limits,
    LogIndex, Message, Node, NodeId, Options, Read, ReadId, Role, SendSnapshot, SnapshotMeta,
    SnapshotOutcome, Term, TransferError, Write,
};

use super::{Disk, GRANTED, accepted, envelope, ms, snapshot, voters, with_limits};

/// A node with its disk, and the effects that the node has returned. A test can remove the effects
/// that it has checked.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) options: Options,
    pub(crate) node: Node,
    pub(crate) disk: Disk,
    pub(crate) now: Duration,
    /// The write that the node has requested and that is not durable yet.
    pub(crate) write: Option<Write>,
    pub(crate) sent: Vec<Envelope>,
    /// All entries that the state machine has received since the process started.
    pub(crate) applied: Vec<Entry>,
    pub(crate) restores: Vec<SnapshotMeta>,
    pub(crate) fetches: Vec<Fetch>,
    pub(crate) snapshots: Vec<SendSnapshot>,
    pub(crate) reads: Vec<Read>,
    pub(crate) changes: Vec<ChangeOutcome>,
    /// Whether the replica tells the node at once that a batch of entries is applied. Otherwise the
    /// test must do so.
    pub(crate) applies_at_once: bool,
    /// Whether the replica's clock also runs while its machine is suspended.
    counts_suspension: bool,
    effects: Effects,
}

impl Replica {
    pub(crate) fn start(options: Options, disk: Disk) -> Replica {
        Replica::start_at(ms(1000), options, disk)
    }

    fn start_at(now: Duration, options: Options, disk: Disk) -> Replica {
        let node = Node::new(options.clone(), disk.restored()).expect("a sound disk");
        let mut replica = Replica {
            options,
            node,
            disk,
            now,
            write: None,
            sent: Vec::new(),
            applied: Vec::new(),
            restores: Vec::new(),
            fetches: Vec::new(),
            snapshots: Vec::new(),
            reads: Vec::new(),
            changes: Vec::new(),
            applies_at_once: true,
            counts_suspension: false,
            effects: Effects::default(),
        };
        replica.tick(0);
        replica
    }

    /// Tells the node, now and after each restart, that its clock also runs while the machine is
    /// suspended. Without such a clock, a lease ends with the next tick.
    pub(crate) fn counting_suspension(mut self) -> Replica {
        self.counts_suspension = true;
        self.node.set_clock_counts_suspension(true);
        self
    }

    /// Replica 1 of `count` voters, with an empty log.
    pub(crate) fn first_of(count: u64) -> Replica {
        Replica::start(Options::new(NodeId(1)), Disk::empty(voters(count)))
    }

    /// Replica 1 of 3 voters, in `term`. The log on its disk has one entry for each of `terms`.
    pub(crate) fn with_log(terms: &[u64], term: u64, commit: u64) -> Replica {
        Replica::start(Options::new(NodeId(1)), Disk::with_log(voters(3), terms, term, commit))
    }

    /// Replica 1 of `count` voters, the leader of term 1. Its first entry, at index 1, is
    /// committed.
    pub(crate) fn leader_of(count: u64) -> Replica {
        Replica::leader(Options::new(NodeId(1)), Disk::empty(voters(count)))
    }

    /// Like [`Replica::leader_of`], with three voters and changed limits.
    pub(crate) fn leader_with(change: impl Fn(&mut Limits)) -> Replica {
        Replica::leader(with_limits(change), Disk::empty(voters(3)))
    }

    /// Starts a replica that wins an election. All peers have acknowledged its first entry.
    pub(crate) fn leader(options: Options, disk: Disk) -> Replica {
        let mut replica = Replica::start(options, disk);
        replica.elect();
        replica.persist_all();
        let last = replica.node.last().index.0;
        for peer in replica.peers() {
            replica.receive(peer, accepted(last));
        }
        replica.persist_all();
        assert_eq!(replica.node.commit(), replica.node.last().index);
        replica.sent.clear();
        replica
    }

    /// Wins an election with the votes of all peers. The leader's first entry is not durable yet.
    pub(crate) fn elect(&mut self) {
        self.time_out();
        for peer in self.peers() {
            let campaign = self.node.term().next();
            if self.node.role() == Role::PreCandidate {
                self.receive(peer, Message::PreVoteResponse { campaign, granted: true });
            }
        }
        self.persist_all();
        for peer in self.peers() {
            if self.node.role() == Role::Candidate {
                self.receive(peer, GRANTED);
            }
        }
        assert_eq!(self.node.role(), Role::Leader);
        self.sent.clear();
    }

    /// Lets the election timeout pass.
    pub(crate) fn time_out(&mut self) {
        let wait = match self.node.role() {
            Role::Follower => self.node.next_tick().saturating_sub(self.now),
            Role::PreCandidate | Role::Candidate | Role::Leader => {
                2 * self.options.election_timeout
            }
        };
        self.now += wait;
        self.tick(0);
    }

    pub(crate) fn peers(&self) -> Vec<u64> {
        let own = self.node.id();
        let members = self.node.configuration().members();
        members.into_iter().map(|member| member.id).filter(|id| *id != own).map(|id| id.0).collect()
    }

    pub(crate) fn tick(&mut self, milliseconds: u64) {
        self.now += ms(milliseconds);
        self.step(Input::Tick(self.now));
    }

    pub(crate) fn step(&mut self, input: Input) {
        self.node.step(input);
        self.drain();
    }

    /// Delivers a message of the replica's current term.
    pub(crate) fn receive(&mut self, from: u64, message: Message) {
        self.receive_in(self.node.term().0, from, message);
    }

    pub(crate) fn receive_in(&mut self, term: u64, from: u64, message: Message) {
        let from = NodeId(from);
        let to = self.node.id();
        self.step(Input::Receive(envelope(from, to, Term(term), message)));
    }

    pub(crate) fn propose(&mut self, command: &str) -> EntryId {
        let id = self.node.propose(command.to_owned().into()).expect("a leader with room");
        self.drain();
        id
    }

    pub(crate) fn read(&mut self) -> ReadId {
        let id = self.node.read_index().expect("the node accepts the read");
        self.drain();
        id
    }

    pub(crate) fn transfer(&mut self, to: Option<u64>) -> Result<NodeId, TransferError> {
        let begun = self.node.transfer_leadership(to.map(NodeId));
        self.drain();
        begun
    }

    pub(crate) fn drain(&mut self) {
        self.node.drain(&mut self.effects);
        let Effects { write, messages, restore, applies, fetches, snapshots, reads, change } =
            &mut self.effects;
        if let Some(write) = write.take() {
            assert!(self.write.is_none(), "at most one write is out");
            self.write = Some(write);
        }
        self.sent.append(messages);
        self.restores.extend(restore.take());
        self.fetches.append(fetches);
        self.snapshots.append(snapshots);
        self.reads.append(reads);
        self.changes.extend(change.take());
        let Some(Applies { entries, .. }) = applies.take() else { return };
        let last = entries.last().expect("a batch is never empty").id.index;
        self.applied.extend(entries.iter().cloned());
        if self.applies_at_once {
            self.step(Input::Applied(last));
        }
    }

    /// Completes the outstanding write. Returns whether there was one.
    pub(crate) fn persist(&mut self) -> bool {
        let Some(write) = self.write.take() else { return false };
        self.disk.write(&write);
        self.step(Input::Persisted(write.id));
        true
    }

    pub(crate) fn persist_all(&mut self) {
        while self.persist() {}
    }

    pub(crate) fn read_all(&mut self) {
        while let Some(fetch) = self.fetches.pop() {
            let result = self.disk.read(&fetch);
            self.step(Input::Fetched { id: fetch.id, result });
        }
    }

    /// Reports to the node that a snapshot of its own state machine, up to `index`, is durable.
    pub(crate) fn take_snapshot(&mut self, index: u64) {
        let at = LogIndex(index);
        let found = self.disk.entries.iter().find(|entry| entry.id.index == at);
        let last = found.expect("the log holds what its snapshot ends with").id;
        let meta = snapshot(last, self.node.configuration());
        self.disk.snapshot = Some(meta.clone());
        self.step(Input::SnapshotTaken(meta));
    }

    /// Reports to the node that a snapshot from the leader is durable.
    pub(crate) fn receive_snapshot(&mut self, last: EntryId) {
        let meta = snapshot(last, self.node.configuration());
        if self.disk.snapshot.as_ref().is_none_or(|old| old.last.index < last.index) {
            self.disk.snapshot = Some(meta.clone());
        }
        self.step(Input::SnapshotReceived(meta));
    }

    /// Reports to the node how its snapshot transfer to `to` has ended.
    pub(crate) fn snapshot_sent(&mut self, to: u64, outcome: SnapshotOutcome) {
        self.step(Input::SnapshotSent { to: NodeId(to), outcome });
    }

    /// Stops the process and starts it again from its disk. An outstanding write is lost.
    pub(crate) fn crash(&mut self) {
        let counts_suspension = self.counts_suspension;
        *self = Replica::start_at(self.now, self.options.clone(), self.disk.clone());
        if counts_suspension {
            self.counts_suspension = true;
            self.node.set_clock_counts_suspension(true);
        }
    }

    /// Takes the messages that were sent since the previous call.
    pub(crate) fn take_sent(&mut self) -> Vec<Envelope> {
        core::mem::take(&mut self.sent)
    }

    /// The messages to `to` since the last `take_sent`.
    pub(crate) fn sent_to(&self, to: u64) -> Vec<Message> {
        let sent = self.sent.iter().filter(|envelope| envelope.to == NodeId(to));
        sent.map(|envelope| envelope.message.clone()).collect()
    }

    /// The indexes of the entries in each AppendEntries to `to`.
    pub(crate) fn appends_to(&self, to: u64) -> Vec<Vec<u64>> {
        let appends = self.sent_to(to).into_iter().filter_map(|message| {
            let Message::AppendEntries { entries, .. } = message else { return None };
            Some(entries.iter().map(|entry| entry.id.index.0).collect())
        });
        appends.collect()
    }

    /// Whether the replica has sent `to` an acknowledgement that covers `index`.
    pub(crate) fn has_acknowledged(&self, to: u64, index: u64) -> bool {
        self.sent_to(to).iter().any(|message| {
            matches!(message, Message::AppendResponse(AppendOutcome::Accepted { matched })
                if matched.0 >= index)
        })
    }

    pub(crate) fn applied_ids(&self) -> Vec<EntryId> {
        self.applied.iter().map(|entry| entry.id).collect()
    }

    /// The round number in the latest heartbeat to `to`. The heartbeats that a leader sends to all
    /// peers at the same time have the same number.
    pub(crate) fn last_round(&self, to: u64) -> Option<u64> {
        self.sent_to(to).into_iter().rev().find_map(|message| {
            let Message::Heartbeat { round, .. } = message else { return None };
            round
        })
    }

    pub(crate) fn peer(&self, id: u64) -> raft_core::PeerStatus {
        let peers = self.node.status().peers;
        *peers.iter().find(|peer| peer.id == NodeId(id)).expect("a peer of a leader")
    }
}
