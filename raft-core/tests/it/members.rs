//! Helpers for tests of membership changes, with configurations written as text.

use raft_core::{
    ChangeError, Configuration, Entry, Envelope, Incarnation, Input, LogIndex, Member, Message,
    NodeId, Options, Payload, Role, Term,
};

use crate::harness::*;

/// Parses a configuration in the form that [`members`] prints, for example `1 2 <1 <3 +4`: the
/// voters, the old voters of a joint configuration with `<`, and the learners with `+`. All members
/// have incarnation 0, which means their first data directory.
pub(crate) fn configuration(text: &str) -> Configuration {
    let mut sets: [Vec<NodeId>; 3] = Default::default();
    for word in text.split_whitespace() {
        let (set, id) = match word.split_at(1) {
            ("<", id) => (1, id),
            ("+", id) => (2, id),
            _ => (0, word),
        };
        sets[set].push(NodeId(id.parse().expect("an id")));
    }
    let [voters, outgoing, learners] = sets;
    Configuration::joint(voters, outgoing, learners)
}

/// A configuration entry.
pub(crate) fn change_entry(term: u64, index: u64, text: &str) -> Entry {
    Entry { id: id(term, index), payload: Payload::Configuration(configuration(text)) }
}

pub(crate) fn incarnated(id: u64, incarnation: u64) -> Member {
    Member::of_incarnation(NodeId(id), Incarnation(incarnation), "")
}

/// The configuration with which a new cluster starts. It does not say yet which incarnation (data
/// directory) of each member may vote.
pub(crate) fn unnamed(ids: &[u64]) -> Configuration {
    Configuration::of_members(ids.iter().map(|id| Member::new(NodeId(*id), "")), [], [])
}

impl Replica {
    /// Replica 1 as the leader of term 1, with this configuration. The leader's first entry, at
    /// index 1, is committed.
    pub(crate) fn leader_in(text: &str) -> Replica {
        Replica::leader(Options::new(NodeId(1)), Disk::empty(configuration(text)))
    }

    /// Replica `id` with an empty log and this configuration.
    pub(crate) fn first_in(id: u64, text: &str) -> Replica {
        Replica::start(Options::new(NodeId(id)), Disk::empty(configuration(text)))
    }

    /// Replica 1, a candidate of term 1 in this configuration. Its vote for itself is durable.
    pub(crate) fn candidate_in(text: &str) -> Replica {
        let mut replica = Replica::start(no_pre_vote(), Disk::empty(configuration(text)));
        replica.time_out();
        replica.persist_all();
        replica
    }

    pub(crate) fn change(&mut self, target: &str) -> Result<(), ChangeError> {
        self.change_to(&configuration(target))
    }

    pub(crate) fn change_to(&mut self, target: &Configuration) -> Result<(), ChangeError> {
        let begun = self.node.change_membership(target);
        self.drain();
        begun
    }

    /// The configuration in force, as text.
    pub(crate) fn in_force(&self) -> String {
        members(self.node.configuration())
    }

    /// Completes the leader's writes and lets `peers` acknowledge the log up to `index`.
    pub(crate) fn acknowledge_up_to(&mut self, peers: &[u64], index: u64) {
        self.persist_all();
        for peer in peers {
            self.receive(*peer, accepted(index));
        }
    }

    /// Completes the leader's writes and lets `peers` acknowledge the whole log.
    pub(crate) fn acknowledge(&mut self, peers: &[u64]) {
        self.acknowledge_up_to(peers, self.node.last().index.0);
    }

    /// Delivers a message of the replica's term. Its sender is node `from` with the data directory
    /// `incarnation`.
    pub(crate) fn receive_as(&mut self, from: u64, incarnation: u64, message: Message) {
        self.receive_from(from, incarnation, true, message);
    }

    /// Like `receive_as`, but the sender started with an empty disk and no configuration. Its
    /// messages therefore have `is_meant: false`, which means that its votes count only if the
    /// receiver's configuration names its incarnation.
    pub(crate) fn receive_from_new(&mut self, from: u64, incarnation: u64, message: Message) {
        self.receive_from(from, incarnation, false, message);
    }

    fn receive_from(&mut self, from: u64, incarnation: u64, is_meant: bool, message: Message) {
        let from = NodeId(from);
        let to = self.node.id();
        let term = self.node.term();
        let incarnation = Incarnation(incarnation);
        self.step(Input::Receive(Envelope { from, incarnation, is_meant, to, term, message }));
    }

    pub(crate) fn commit(&self) -> u64 {
        self.node.commit().0
    }

    /// The outcomes of membership changes since the previous call: the configuration or the error,
    /// as text.
    pub(crate) fn outcomes(&mut self) -> Vec<Result<String, String>> {
        let outcomes = core::mem::take(&mut self.changes).into_iter();
        outcomes.map(|o| o.map(|c| members(&c)).map_err(|error| error.to_string())).collect()
    }
}

impl Cluster {
    /// A cluster of the members of this configuration, and of the nodes `spares`, which start
    /// without a configuration.
    pub(crate) fn in_configuration(text: &str, spares: &[u64]) -> Cluster {
        let ids: Vec<u64> = configuration(text).members().iter().map(|m| m.id.0).collect();
        let members = ids.into_iter().map(|id| Replica::first_in(id, text));
        Cluster::new(members.chain(spares.iter().map(|id| Replica::first_in(*id, ""))))
    }

    /// Like [`Cluster::in_configuration`], after the election of node 1.
    pub(crate) fn led_by_1_in(text: &str, spares: &[u64]) -> Cluster {
        let mut cluster = Cluster::in_configuration(text, spares);
        cluster.elect(1);
        cluster
    }

    /// Requests a membership change from the leader `id`, and lets the cluster carry it out.
    pub(crate) fn change(&mut self, id: u64, target: &str) {
        self.at(id).change(target).expect("the leader accepts the change");
        self.settle();
    }

    /// Restarts the node with an empty disk, which has a new incarnation.
    pub(crate) fn wipe(&mut self, id: u64) {
        self.kill(id);
        let incarnation = Incarnation(self.at(id).disk.incarnation.0 + 1);
        self.at(id).disk = Disk { incarnation, ..Disk::empty(Configuration::default()) };
        self.restart(id);
    }

    /// The leader with the highest term.
    pub(crate) fn newest_leader(&self) -> u64 {
        let leaders = self.leaders().into_iter();
        leaders.max_by_key(|id| self.replicas[id].node.term()).expect("a leader")
    }

    pub(crate) fn role(&self, id: u64) -> Role {
        self.replicas[&id].node.role()
    }

    pub(crate) fn term(&self, id: u64) -> Term {
        self.replicas[&id].node.term()
    }

    pub(crate) fn in_force(&self, id: u64) -> String {
        self.replicas[&id].in_force()
    }
}

pub(crate) fn index(index: u64) -> LogIndex {
    LogIndex(index)
}
