//! A state of the whole cluster, with the part of its history that the checks need.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use raft_core::{EntryId, NodeId, ReadId, Term};

use crate::bounds::Bounds;
use crate::disk::Disk;
use crate::network::Network;
use crate::properties::Broken;
use crate::server::{Done, Server};

/// A state of the cluster: the servers, the messages, and how often limited events can still
/// happen.
#[derive(Clone, Debug)]
pub struct State {
    /// The servers, sorted by their ids, which start at 1.
    pub(crate) servers: Vec<Arc<Server>>,
    pub(crate) network: Network,
    pub(crate) past: Past,
    pub(crate) left: Left,
    pub(crate) broken: Broken,
    /// The old copy of a disk. `None` once the server has restarted from the copy. Until then, the copy is
    /// the same in all states.
    pub(crate) copy: Option<Arc<Disk>>,
}

/// The part of the history that the checks need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Past {
    /// Each term with its leader. A term is removed when no other node can become that term's leader any
    /// more.
    pub(crate) leaders: Vec<(Term, NodeId)>,
    /// All committed entries, in log order. The second value is the term of the node that was the
    /// first to consider the entry committed.
    pub(crate) committed: Vec<(EntryId, Term)>,
    /// The terms of the entries that the disk had before it was replaced by the old copy.
    pub(crate) forgotten: Option<Vec<Term>>,
    /// The pending reads, each with its server and the number of committed entries when it began.
    pub(crate) reads: Vec<(NodeId, ReadId, u64)>,
}

/// How often each limited event can still happen.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Left {
    pub(crate) proposals: u8,
    pub(crate) crashes: u8,
    pub(crate) heartbeats: u8,
    pub(crate) changes: u8,
    pub(crate) snapshots: u8,
    pub(crate) compactions: u8,
    pub(crate) reads: u8,
}

impl State {
    /// Returns the first state, in which all servers have just started. Returns `None` if a node
    /// cannot start.
    pub(crate) fn first(bounds: &Bounds) -> Option<State> {
        let mut servers = Vec::new();
        for id in bounds.ids() {
            let mut server = Server::start(bounds, id, Disk::empty(), false)?;
            server.carry_out(bounds, &mut Done::default());
            server.canonicalize(bounds);
            servers.push(Arc::new(server));
        }
        Some(State::of(servers, bounds))
    }

    /// Returns a state of these servers, without messages and without a history.
    pub(crate) fn of(servers: Vec<Arc<Server>>, bounds: &Bounds) -> State {
        let left = Left {
            proposals: bounds.proposals,
            crashes: bounds.crashes,
            heartbeats: bounds.heartbeats,
            changes: u8::from(bounds.change_to.is_some()),
            snapshots: bounds.snapshots,
            compactions: bounds.compactions,
            reads: bounds.reads,
        };
        let network = Network::default();
        let past = Past::default();
        let broken = Broken::default();
        State { servers, network, past, left, broken, copy: None }
    }

    pub(crate) fn server(&self, id: NodeId) -> Option<&Arc<Server>> {
        self.servers.get(place(id)?)
    }

    pub(crate) fn server_mut(&mut self, id: NodeId) -> Option<&mut Server> {
        self.servers.get_mut(place(id)?).map(Arc::make_mut)
    }

    /// Forgets the leaders of terms that no node can enter any more, even after a crash.
    pub(crate) fn forget(&mut self) {
        let over = self.servers.iter().map(|server| server.disk.term()).min();
        let leads = |term| self.servers.iter().any(|server| server.leads_in(term));
        self.past.leaders.retain(|(term, _)| Some(*term) >= over || leads(*term));
    }

    /// Returns whether no event has happened yet.
    pub(crate) fn is_first(&self) -> bool {
        self.servers.iter().all(|server| server.node.term() == Term(0))
            && self.network.prints().count() == 0
    }
}

fn place(id: NodeId) -> Option<usize> {
    usize::try_from(id.0.checked_sub(1)?).ok()
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for server in &self.servers {
            state.write_u64(server.print);
        }
        for print in self.network.prints() {
            state.write_u64(print);
        }
        (&self.past, self.left, self.broken).hash(state);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        let same = |(a, b): (&Arc<Server>, &Arc<Server>)| a.print == b.print;
        self.servers.iter().zip(&other.servers).all(same)
            && self.network.prints().eq(other.network.prints())
            && (&self.past, self.left, self.broken) == (&other.past, other.left, other.broken)
    }
}
