//! Three nodes in one process. Each node's disk is a few vectors, and the network is a queue.
//!
//! A driver is the code around a [`Node`] that does its I/O. `Replica::round` shows everything that
//! a driver has to do:
//!
//! 1. Take the inputs that have arrived, *then* read the clock. Pass the tick to `Node::step`
//!    first, so that a node that was paused learns the time before it answers any message.
//! 2. Pass the other inputs to `Node::step`. This cannot fail.
//! 3. Call `Node::drain` once. All [`Effects`] may start at once and in parallel, because the node
//!    holds back everything that must wait for the disk. The only exception: `restore` comes before
//!    `applies`, and both are carried out in the order of the drains.
//! 4. Report finished work with the inputs `Persisted`, `Applied` and `Fetched`.
//!
//! Run it with `cargo run -p raft-core --example three_nodes`.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::time::Duration;

use raft_core::{
    Configuration, Effects, Entry, EntryId, Envelope, Fetched, HardState, Incarnation, Input, Node,
    NodeId, Options, Payload, Restored, Role, SnapshotMeta, TermRuns, Write,
};

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> Outcome<()> {
    let mut world = World::new()?;
    run(&mut world, &mut |line| println!("{line}"))
}

/// Runs the example: an election, three commands, a read, and a crash and restart of the leader.
fn run(world: &mut World, say: &mut dyn FnMut(String)) -> Outcome<()> {
    let leader = world.elect()?;
    say(format!("node {leader} leads {}", world.term(leader)?));

    for command in ["set x 1", "set y 2", "set x 3"] {
        let id = world.replica(leader)?.node.propose(command.into())?;
        say(format!("{command:?} is entry {id} of its log"));
    }
    world.run_until("all nodes have applied three commands", |world| world.have_applied(3))?;
    say(format!("all three have applied {:?}", world.replica(leader)?.machine));

    // A read adds no log entry. Instead, the leader confirms with a majority that it still leads. A
    // read can also start at a follower, which asks the leader.
    let follower = world.others(leader).next().ok_or("there is no follower")?;
    let read = world.replica(follower)?.node.read_index()?;
    world.run_until("the read has an outcome", |world| world.reads.contains_key(&read.0))?;
    let index = &world.reads[&read.0];
    say(format!("node {follower} may answer a read once it has applied {index}"));

    let disk = world.kill(leader)?;
    say(format!("node {leader} has crashed, and its connections are closed"));
    let next = world.elect()?;
    say(format!("node {next} leads {}", world.term(next)?));
    world.replica(next)?.node.propose("set y 4".into())?;
    world.run_until("both nodes have applied four commands", |world| world.have_applied(4))?;
    say(format!("the other two nodes continue: {:?}", world.replica(next)?.machine));

    world.start(leader, disk)?;
    world.run_until("the restarted node has caught up", |world| world.have_applied(4))?;
    say(format!("node {leader} has restarted and caught up: {:?}", world.replica(leader)?.machine));
    Ok(())
}

/// The state that survives a crash of the process.
#[derive(Clone, Default)]
struct Disk {
    hard_state: HardState,
    log: Vec<Entry>,
}

impl Disk {
    /// Carries out a write. A real driver must make each write atomic: after a crash, the disk has
    /// either the whole write or nothing of it. It must report the write only when the write is
    /// durable.
    fn write(&mut self, write: &Write) {
        if let Some(first) = write.entries.first() {
            // The new entries replace all entries of the log from the first new index on.
            self.log.retain(|entry| entry.id.index < first.id.index);
            self.log.extend(write.entries.iter().cloned());
        }
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
        // The fields `reset` and `compact` are only set if the driver takes snapshots, which this
        // example does not do.
    }

    /// Returns the state from which a node restarts.
    fn restored(&self) -> Restored {
        let mut terms = TermRuns::new(EntryId::ZERO);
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
            start: SnapshotMeta::new(EntryId::ZERO, members()),
            terms,
            configurations,
            snapshot: None,
        }
    }
}

fn members() -> Configuration {
    Configuration::new([1, 2, 3].map(NodeId), [])
}

/// One process: a node and its driver.
struct Replica {
    node: Node,
    disk: Disk,
    /// The state machine: a list of the applied commands.
    machine: Vec<String>,
    /// The inputs that the next call of `round` passes to the node.
    inbox: Vec<Input>,
    effects: Effects,
}

impl Replica {
    /// Runs one round of the driver. Adds messages to `network`, and the outcomes of reads to
    /// `reads`.
    fn round(
        &mut self,
        now: Duration,
        network: &mut VecDeque<Envelope>,
        reads: &mut BTreeMap<u64, String>,
    ) {
        let inbox = std::mem::take(&mut self.inbox);
        self.node.step(Input::Tick(now));
        for input in inbox {
            self.node.step(input);
        }
        self.node.drain(&mut self.effects);

        // A real driver can process the effects in parallel while the node goes on. The node makes
        // sure that at most one write is outstanding.
        if let Some(write) = self.effects.write.take() {
            self.disk.write(&write);
            self.inbox.push(Input::Persisted(write.id));
        }
        // The network may lose a message, or deliver it late or twice.
        network.extend(self.effects.messages.drain(..));
        // These entries are committed, and durable at this node.
        if let Some(applies) = self.effects.applies.take() {
            for entry in applies.entries.iter() {
                match &entry.payload {
                    Payload::Command(bytes) => {
                        self.machine.push(String::from_utf8_lossy(bytes).into_owned());
                    }
                    // Entries of the protocol itself: the first entry of a leader, and changes of
                    // membership.
                    Payload::Empty | Payload::Configuration(_) => {}
                }
            }
            self.inbox.extend(applies.entries.last().map(|last| Input::Applied(last.id.index)));
        }
        // The node keeps only the end of the log in memory. It asks the driver for older entries.
        for fetch in self.effects.fetches.drain(..) {
            let wanted = fetch.first..=fetch.last;
            let found = self.disk.log.iter().filter(|entry| wanted.contains(&entry.id.index));
            let result = Fetched::Entries(found.cloned().collect());
            self.inbox.push(Input::Fetched { id: fetch.id, result });
        }
        for read in self.effects.reads.drain(..) {
            let index =
                read.index.map_or_else(|why| why.to_string(), |index| format!("entry {index}"));
            reads.insert(read.id.0, index);
        }
        // The effects `restore` and `snapshots` stay empty, because this driver never reports
        // `SnapshotTaken`. If your driver takes snapshots, it must carry out `restore` before
        // `applies`, and send a snapshot to each peer that `snapshots` names.
    }
}

/// The processes, the network and the clock.
struct World {
    replicas: BTreeMap<NodeId, Replica>,
    network: VecDeque<Envelope>,
    reads: BTreeMap<u64, String>,
    now: Duration,
    lives: u64,
}

impl World {
    fn new() -> Outcome<World> {
        let (replicas, network, reads) = Default::default();
        let mut world = World { replicas, network, reads, now: Duration::ZERO, lives: 0 };
        for id in [1, 2, 3].map(NodeId) {
            world.start(id, Disk::default())?;
        }
        Ok(world)
    }

    fn start(&mut self, id: NodeId, disk: Disk) -> Outcome<()> {
        self.lives += 1;
        // Each node needs a different seed at each start.
        let options = Options { seed: self.lives, ..Options::new(id) };
        let node = Node::new(options, disk.restored())?;
        let (machine, inbox, effects) = Default::default();
        self.replicas.insert(id, Replica { node, disk, machine, inbox, effects });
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
    fn pass(&mut self) {
        self.now += Duration::from_millis(10);
        for envelope in self.network.drain(..) {
            if let Some(replica) = self.replicas.get_mut(&envelope.to) {
                replica.inbox.push(Input::Receive(envelope));
            }
        }
        for replica in self.replicas.values_mut() {
            replica.round(self.now, &mut self.network, &mut self.reads);
        }
    }

    fn run_until(&mut self, what: &str, is_so: impl Fn(&World) -> bool) -> Outcome<()> {
        for _ in 0..1000 {
            if is_so(self) {
                return Ok(());
            }
            self.pass();
        }
        Err(format!("timed out: after ten seconds it is still not true that {what}").into())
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
        self.replicas.values().all(|replica| replica.machine.len() == commands)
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
            assert_eq!(replica.machine, ["set x 1", "set y 2", "set x 3", "set y 4"]);
        }
        assert_eq!(world.replicas.len(), 3);
        assert!(told.iter().any(|line| line.contains("once it has applied entry")), "{told:#?}");
        Ok(())
    }
}
