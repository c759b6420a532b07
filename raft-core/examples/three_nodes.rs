//! A complete driver, with restarts, reads, snapshots and a change of members.
//!
//! A driver is the code around a [`Node`] that does its I/O. Copy `Replica`, and replace `Disk`, `Machine` and
//! `World` by your storage, your state machine and your network. The module `raft_core::guide` explains each step.
//!
//! Run it with `cargo run -p raft-core --example three_nodes`.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use raft_core::{
    Applies, ChangeOutcome, Configuration, Effects, Entry, EntryId, Envelope, Fetch, Fetched,
    HardState, Incarnation, Input, LogIndex, Node, NodeId, Options, Payload, ReadId, Restored,
    Role, SnapshotMeta, SnapshotOutcome, TermRuns, Write,
};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The number of applied entries between two snapshots. A real service would wait for thousands.
const SNAPSHOT_ENTRIES: u64 = 3;
/// The time in which a peer must have installed a snapshot and caught up.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(2);
/// The time after which a caller stops waiting.
const WAIT_MAX: Duration = Duration::from_secs(3);

fn main() -> Outcome<()> {
    let mut world = World::new()?;
    run(&mut world, &mut |line| println!("{line}"))
}

/// Runs an election, commands, a read, a crash and restart of the leader, and the replacement of a member.
fn run(world: &mut World, say: &mut dyn FnMut(String)) -> Outcome<()> {
    let leader = world.elect()?;
    say(format!("node {leader} leads {}", world.term(leader)?));

    for command in ["set x 1", "set y 2", "set x 3"] {
        let id = world.commit(leader, command)?;
        say(format!("{command:?} is entry {id} of its log"));
    }
    world.run_until("all nodes have applied three commands", |world| world.have_applied(3))?;
    say(format!("all three have applied {:?}", world.commands(leader)));

    // A read adds no log entry. Instead, the leader confirms with a majority that it still leads. A
    // read can also start at a follower, which asks the leader.
    let follower = world.others(leader).next().ok_or("there is no follower")?;
    let read = world.replica(follower)?.read()?;
    match world.answer(follower)? {
        Answer::Read(id, Some((index, commands))) if id == read => {
            say(format!("node {follower} may answer a read once it has applied entry {index}"));
            say(format!("it answers {commands:?}"));
        }
        Answer::Read(..) | Answer::Command(..) | Answer::Change(_) => {
            return Err("the read has failed".into());
        }
    }

    let disk = world.kill(leader)?;
    say(format!("node {leader} has crashed, and its connections are closed"));
    let next = world.elect()?;
    say(format!("node {next} leads {}", world.term(next)?));
    world.commit(next, "set y 4")?;
    world.run_until("both nodes have applied four commands", |world| world.have_applied(4))?;
    say(format!("the other two nodes continue: {:?}", world.commands(next)));

    world.start(leader, disk)?;
    world.run_until("the restarted node has caught up", |world| world.have_applied(4))?;
    say(format!("node {leader} has restarted and caught up: {:?}", world.commands(leader)));

    let start = world.replica(next)?.disk.start.last;
    say(format!("a snapshot has replaced the log of node {next} up to entry {start}"));
    // A new member starts without a configuration, and gets it from the leader.
    let new = NodeId(4);
    world.start(new, Disk::new(Configuration::default()))?;
    let target = Configuration::new(world.others(leader), []);
    world.replica(next)?.node.change_membership_checked(&target)?;
    world.expect(next, &Answer::Change(Ok(target)))?;
    world.kill(leader)?;
    say(format!(
        "node {new} has got that snapshot and replaced node {leader}: {:?}",
        world.commands(new)
    ));
    Ok(())
}

/// The state machine: a list of the applied commands. A snapshot is a copy of it.
#[derive(Clone)]
struct Machine {
    /// The last entry that the state contains, and the members at that entry.
    meta: SnapshotMeta,
    commands: Vec<String>,
}

impl Machine {
    fn new() -> Machine {
        Machine {
            meta: SnapshotMeta::new(EntryId::ZERO, Configuration::default()),
            commands: Vec::new(),
        }
    }

    fn index(&self) -> LogIndex {
        self.meta.last.index
    }

    fn apply(&mut self, applies: &Applies) {
        // After a restore, the state may contain some of these entries already.
        let known = applies.entries.partition_point(|entry| entry.id.index <= self.index());
        let entries = &applies.entries[known..];
        for entry in entries {
            match &entry.payload {
                Payload::Command(bytes) => {
                    self.commands.push(String::from_utf8_lossy(bytes).into())
                }
                Payload::Empty | Payload::Configuration(_) => {}
            }
        }
        if let Some(last) = entries.last() {
            self.meta = SnapshotMeta::new(last.id, applies.configuration.clone());
        }
    }
}

/// The state that survives a crash. On a real disk, `write` and `store` must be atomic and end with a sync.
struct Disk {
    hard_state: HardState,
    /// The entry before the log, and the members at that entry. The snapshot can be newer.
    start: SnapshotMeta,
    log: Vec<Entry>,
    snapshot: Option<Machine>,
}

impl Disk {
    fn new(founders: Configuration) -> Disk {
        let start = SnapshotMeta::new(EntryId::ZERO, founders);
        Disk { hard_state: HardState::default(), start, log: Vec::new(), snapshot: None }
    }

    fn write(&mut self, write: &Write) {
        if let Some(start) = &write.reset {
            self.log.clear();
            self.start = start.clone();
        }
        if let Some(start) = &write.compact {
            self.log.retain(|entry| entry.id.index > start.last.index);
            self.start = start.clone();
        }
        if let Some(first) = write.entries.first() {
            // The new entries replace all entries of the log from the first new index on.
            self.log.retain(|entry| entry.id.index < first.id.index);
            self.log.extend(write.entries.iter().cloned());
        }
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
    }

    fn read(&self, fetch: &Fetch) -> Fetched {
        let Ok(first) = self.log.binary_search_by_key(&fetch.first, |entry| entry.id.index) else {
            return Fetched::Compacted;
        };
        let mut bytes = 0;
        let wanted = self.log[first..].iter().take_while(|entry| {
            bytes += entry.cost_bytes();
            let fits = bytes <= fetch.bytes_max || entry.id.index == fetch.first;
            fits && entry.id.index <= fetch.last
        });
        Fetched::Entries(wanted.cloned().collect())
    }

    /// Keeps the snapshot with the higher index, because the log may no longer reach back to the other one.
    fn store(&mut self, snapshot: Machine) {
        if snapshot.index() > self.snapshot_index() {
            self.snapshot = Some(snapshot);
        }
    }

    fn snapshot_index(&self) -> LogIndex {
        self.snapshot.as_ref().map_or(LogIndex::ZERO, Machine::index)
    }

    /// Returns the state from which a node restarts.
    fn restored(&self) -> Restored {
        let mut terms = TermRuns::new(self.start.last);
        let mut configurations = Vec::new();
        for entry in &self.log {
            terms.push(entry.id.term);
            if let Payload::Configuration(configuration) = &entry.payload {
                configurations.push((entry.id.index, configuration.clone()));
            }
        }
        Restored {
            incarnation: Incarnation(0),
            hard_state: self.hard_state,
            start: self.start.clone(),
            terms,
            configurations,
            snapshot: self.snapshot.as_ref().map(|snapshot| snapshot.meta.clone()),
        }
    }
}

/// Data from one driver to another. The network may lose a packet, or deliver it late or twice.
#[derive(Clone)]
enum Packet {
    Message(Envelope),
    Snapshot { from: NodeId, snapshot: Machine },
    SnapshotStored { from: NodeId, last: EntryId },
}

/// The outcome of a request, for its caller.
#[derive(Debug, PartialEq)]
enum Answer {
    Command(EntryId, CommandOutcome),
    /// The read index and the state, or `None` if the read has failed.
    Read(ReadId, Option<(LogIndex, Vec<String>)>),
    Change(ChangeOutcome),
}

#[derive(Debug, PartialEq)]
enum CommandOutcome {
    Committed,
    /// The command has no effect, now or later.
    Overwritten,
    /// The command may have taken effect, or may still do so.
    Unknown,
}

struct PendingRead {
    /// The read index, once the leader has confirmed it.
    index: Option<LogIndex>,
    deadline: Duration,
}

/// A snapshot whose receiver has not caught up yet.
struct Transfer {
    last: EntryId,
    deadline: Duration,
    is_delivered: bool,
}

/// One process: a node and its driver.
struct Replica {
    node: Node,
    disk: Disk,
    machine: Machine,
    /// The time of the latest round.
    now: Duration,
    /// The inputs for the next round.
    inbox: Vec<Input>,
    /// The packets to send, each with its receiver.
    outbox: Vec<(NodeId, Packet)>,
    transfers: BTreeMap<NodeId, Transfer>,
    /// The deadline of each proposal whose caller waits.
    proposals: BTreeMap<EntryId, Duration>,
    reads: BTreeMap<ReadId, PendingRead>,
    answers: Vec<Answer>,
}

impl Replica {
    fn start(options: Options, disk: Disk, now: Duration) -> Outcome<Replica> {
        Ok(Replica {
            node: Node::new(options, disk.restored())?,
            disk,
            // The node hands out the snapshot and the later entries again.
            machine: Machine::new(),
            now,
            inbox: Vec::new(),
            outbox: Vec::new(),
            transfers: BTreeMap::new(),
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            answers: Vec::new(),
        })
    }

    fn propose(&mut self, command: &str) -> Outcome<EntryId> {
        if !self.node.configuration().is_voter(self.node.id()) {
            return Err("this node is not a voter, and might never learn the outcome".into());
        }
        let id = self.node.propose(command.to_owned().into())?;
        self.proposals.insert(id, self.now + WAIT_MAX);
        Ok(id)
    }

    fn read(&mut self) -> Outcome<ReadId> {
        let id = self.node.read_index()?;
        self.reads.insert(id, PendingRead { index: None, deadline: self.now + WAIT_MAX });
        Ok(id)
    }

    fn receive(&mut self, packet: Packet) {
        match packet {
            Packet::Message(envelope) => self.inbox.push(Input::Receive(envelope)),
            Packet::Snapshot { from, snapshot } => {
                let meta = snapshot.meta.clone();
                self.disk.store(snapshot);
                let stored = Packet::SnapshotStored { from: self.node.id(), last: meta.last };
                self.outbox.push((from, stored));
                self.inbox.push(Input::SnapshotReceived(meta));
            }
            Packet::SnapshotStored { from, last } => {
                if let Some(transfer) = self.transfers.get_mut(&from)
                    && transfer.last == last
                    && !transfer.is_delivered
                {
                    transfer.is_delivered = true;
                    let outcome = SnapshotOutcome::Delivered(last);
                    self.inbox.push(Input::SnapshotSent { to: from, outcome });
                }
            }
        }
    }

    /// Runs one round. Read `now` from the clock after the calls of `receive`. After an error, drop the replica.
    fn round(&mut self, now: Duration) -> Outcome<()> {
        self.now = now;
        self.node.step(Input::Tick(now));
        for input in self.inbox.drain(..) {
            self.node.step(input);
        }
        if let Some(reason) = self.node.stop_reason() {
            return Err(format!("node {} has stopped: {reason}", self.node.id()).into());
        }
        self.end_transfers();
        self.take_snapshot();

        let mut effects = Effects::default();
        self.node.drain(&mut effects);
        let Effects { write, messages, restore, applies, fetches, snapshots, reads, change } =
            effects;
        for envelope in messages {
            self.outbox.push((envelope.to, Packet::Message(envelope)));
        }
        if let Some(write) = write {
            self.disk.write(&write);
            self.inbox.push(Input::Persisted(write.id));
        }
        if restore.is_some_and(|meta| meta.last.index > self.machine.index()) {
            // This snapshot can be newer than the one that `restore` names: see `Machine::apply`.
            self.machine = self.disk.snapshot.clone().ok_or("the snapshot is missing")?;
        }
        if let Some(applies) = applies {
            self.machine.apply(&applies);
            self.answer_proposals(&applies.entries);
            self.inbox.extend(applies.entries.last().map(|last| Input::Applied(last.id.index)));
        }
        for fetch in fetches {
            self.inbox.push(Input::Fetched { id: fetch.id, result: self.disk.read(&fetch) });
        }
        for request in snapshots {
            self.send_snapshot(request.to)?;
        }
        for read in reads {
            let Some(pending) = self.reads.get_mut(&read.id) else { continue };
            match read.index {
                Ok(index) => pending.index = Some(index),
                // A refused read fails in this round.
                Err(_) => pending.deadline = now,
            }
        }
        self.answers.extend(change.map(Answer::Change));
        self.answer_reads();
        self.expire_proposals();
        Ok(())
    }

    fn take_snapshot(&mut self) {
        let is_due = self.machine.index().0 >= self.disk.snapshot_index().0 + SNAPSHOT_ENTRIES;
        // A compaction during a transfer would remove the entries that the peer needs next.
        if is_due && self.transfers.is_empty() {
            self.disk.store(self.machine.clone());
            self.node.step(Input::SnapshotTaken(self.machine.meta.clone()));
        }
    }

    fn send_snapshot(&mut self, to: NodeId) -> Outcome<()> {
        let snapshot = self.disk.snapshot.clone().ok_or("the snapshot is missing")?;
        let deadline = self.now + TRANSFER_TIME_MAX;
        self.transfers
            .insert(to, Transfer { last: snapshot.meta.last, deadline, is_delivered: false });
        self.outbox.push((to, Packet::Snapshot { from: self.node.id(), snapshot }));
        Ok(())
    }

    /// Ends each transfer whose peer has all applied entries or is no longer a follower, or whose time is up.
    fn end_transfers(&mut self) {
        self.transfers.retain(|to, transfer| {
            let peers = self.node.status().peers;
            let lags =
                peers.iter().any(|peer| peer.id == *to && peer.matched < self.machine.index());
            let goes_on = lags && self.now < transfer.deadline;
            if !goes_on && !transfer.is_delivered {
                self.node.step(Input::SnapshotSent { to: *to, outcome: SnapshotOutcome::Failed });
            }
            goes_on
        });
    }

    fn answer_proposals(&mut self, applied: &[Entry]) {
        self.proposals.retain(|id, _| {
            let outcome = match applied.binary_search_by_key(&id.index, |entry| entry.id.index) {
                Ok(position) if applied[position].id == *id => CommandOutcome::Committed,
                Ok(_) => CommandOutcome::Overwritten,
                Err(_) => return true,
            };
            self.answers.push(Answer::Command(*id, outcome));
            false
        });
    }

    /// Gives up each proposal whose index a restored snapshot covers, or whose time is up.
    fn expire_proposals(&mut self) {
        self.proposals.retain(|id, deadline| {
            let waits = id.index > self.machine.index() && self.now < *deadline;
            if !waits {
                self.answers.push(Answer::Command(*id, CommandOutcome::Unknown));
            }
            waits
        });
    }

    fn answer_reads(&mut self) {
        self.reads.retain(|id, read| {
            let reached = read.index.filter(|index| *index <= self.machine.index());
            let waits = reached.is_none() && self.now < read.deadline;
            if !waits {
                let result = reached.map(|index| (index, self.machine.commands.clone()));
                self.answers.push(Answer::Read(*id, result));
            }
            waits
        });
    }
}

/// The processes, the network and the clock.
#[derive(Default)]
struct World {
    replicas: BTreeMap<NodeId, Replica>,
    network: Vec<(NodeId, Packet)>,
    now: Duration,
    starts: u64,
}

impl World {
    fn new() -> Outcome<World> {
        let founders = [1, 2, 3].map(NodeId);
        let mut world = World::default();
        for id in founders {
            world.start(id, Disk::new(Configuration::new(founders, [])))?;
        }
        Ok(world)
    }

    fn start(&mut self, id: NodeId, disk: Disk) -> Outcome<()> {
        self.starts += 1;
        // Each node needs a different seed at each start.
        let mut options = Options { seed: self.starts, ..Options::new(id) };
        // By default, the log keeps 1,024 entries that a snapshot covers, for followers that lag a little.
        options.limits.kept_entries_max = 0;
        self.replicas.insert(id, Replica::start(options, disk, self.now)?);
        Ok(())
    }

    /// Removes a node, and returns its disk. The other nodes learn that their connections are
    /// closed.
    fn kill(&mut self, id: NodeId) -> Outcome<Disk> {
        let dead = self.replicas.remove(&id).ok_or("no such node")?;
        for replica in self.replicas.values_mut() {
            replica.inbox.push(Input::Disconnected(id));
        }
        Ok(dead.disk)
    }

    /// Advances the clock by ten milliseconds, and delivers the messages that were sent before.
    fn pass(&mut self) -> Outcome<()> {
        self.now += Duration::from_millis(10);
        for (to, packet) in self.network.drain(..) {
            if let Some(replica) = self.replicas.get_mut(&to) {
                replica.receive(packet);
            }
        }
        for replica in self.replicas.values_mut() {
            replica.round(self.now)?;
            self.network.append(&mut replica.outbox);
        }
        Ok(())
    }

    fn run_until(&mut self, what: &str, is_so: impl Fn(&World) -> bool) -> Outcome<()> {
        for _ in 0..1000 {
            if is_so(self) {
                return Ok(());
            }
            self.pass()?;
        }
        Err(format!("timed out: after ten seconds it is still not true that {what}").into())
    }

    fn answer(&mut self, id: NodeId) -> Outcome<Answer> {
        self.run_until("the node answers", |world| !world.replicas[&id].answers.is_empty())?;
        Ok(self.replica(id)?.answers.remove(0))
    }

    fn expect(&mut self, id: NodeId, expected: &Answer) -> Outcome<()> {
        match self.answer(id)? {
            answer if answer == *expected => Ok(()),
            answer => Err(format!("node {id} answers {answer:?}").into()),
        }
    }

    fn commit(&mut self, leader: NodeId, command: &str) -> Outcome<EntryId> {
        let id = self.replica(leader)?.propose(command)?;
        self.expect(leader, &Answer::Command(id, CommandOutcome::Committed))?;
        Ok(id)
    }

    fn commands(&self, id: NodeId) -> &[String] {
        &self.replicas[&id].machine.commands
    }

    fn elect(&mut self) -> Outcome<NodeId> {
        self.run_until("a node leads", |world| world.leader().is_some())?;
        self.leader().ok_or_else(|| "no node leads".into())
    }

    fn leader(&self) -> Option<NodeId> {
        let leads = |replica: &&Replica| replica.node.role() == Role::Leader;
        self.replicas.values().find(leads).map(|replica| replica.node.id())
    }

    fn have_applied(&self, commands: usize) -> bool {
        self.replicas.values().all(|replica| replica.machine.commands.len() == commands)
    }

    fn others(&self, id: NodeId) -> impl Iterator<Item = NodeId> {
        self.replicas.keys().copied().filter(move |other| *other != id)
    }

    fn term(&self, id: NodeId) -> Outcome<String> {
        let replica = self.replicas.get(&id).ok_or("no such node")?;
        Ok(format!("term {} after {} ms", replica.node.term(), self.now.as_millis()))
    }

    fn replica(&mut self, id: NodeId) -> Outcome<&mut Replica> {
        self.replicas.get_mut(&id).ok_or_else(|| "no such node".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_nodes_agree_after_leader_loss() -> Outcome<()> {
        let mut world = World::new()?;
        let mut told = Vec::new();
        run(&mut world, &mut |line| told.push(line))?;
        for replica in world.replicas.values() {
            assert_eq!(replica.machine.commands, ["set x 1", "set y 2", "set x 3", "set y 4"]);
            assert!(replica.disk.restored().start.last > EntryId::ZERO);
            assert!(replica.node.configuration().is_voter(NodeId(4)));
            assert_eq!(replica.node.counters().snapshots_refused, 0);
        }
        assert_eq!(world.replicas.len(), 3);
        assert!(told.iter().any(|line| line.contains("once it has applied entry")), "{told:#?}");
        Ok(())
    }

    #[test]
    fn machine_skips_the_entries_of_a_newer_snapshot() {
        let at = |index| EntryId::new(raft_core::Term(1), LogIndex(index));
        let mut machine = Machine::new();
        machine.meta.last = at(2);
        let entries = (1..=3).map(|index| Entry::command(at(index), index.to_string())).collect();
        machine.apply(&Applies { entries, configuration: Configuration::default() });
        assert_eq!(machine.commands, ["3"]);
    }

    #[test]
    fn lost_snapshot_is_sent_again_and_keeps_the_log() -> Outcome<()> {
        let mut world = World::new()?;
        let disk = world.kill(NodeId(3))?;
        let leader = world.elect()?;
        let commit_five =
            |world: &mut World| (0..5).try_for_each(|_| world.commit(leader, "x").map(drop));
        commit_five(&mut world)?;
        world.start(NodeId(3), disk)?;
        world.run_until("a transfer begins", |world| {
            !world.replicas[&leader].transfers.is_empty()
        })?;
        world.network.clear();
        let start = world.replica(leader)?.disk.start.last;
        commit_five(&mut world)?;
        assert_eq!(world.replica(leader)?.disk.start.last, start);
        world.run_until("node 3 has caught up", |world| world.have_applied(10))
    }
}
