//! Keeps a node without entries, a *newcomer*, away from peers that have another program.
//!
//! Invariant: while a newcomer knows of such a peer, it gets no entry and casts no vote that could put both into
//! one cluster. So its directory stays unused, and the right program can start there. It does not suffice to
//! ignore that one peer, because a witness could pass the peer's entries on.
//!
//! A peer that reports no program, or that never answers, refuses nothing.

use std::sync::Arc;

use raft_core::{Configuration, Envelope, Message, NodeId};

use super::call_schedule::CallSchedule;
use crate::maps::SmallMap;
use crate::program::{Program, has_entries};
use crate::replica::program_match::ProgramMatch;
use crate::status::Status;
use crate::transport::Packet;

/// Further peers are not compared.
const PEERS_MAX: usize = 4 * Configuration::MEMBERS_MAX;

/// A sender is trusted after this many failed calls. The first call may have begun before the sender was reachable.
const FAILURES_MAX: u8 = 2;

pub(super) struct Newcomer {
    id: NodeId,
    program: Arc<Program>,
    peers: SmallMap<NodeId, Peer>,
}

enum Peer {
    /// A call has failed, and the peer has sent nothing since.
    Silent,
    /// The peer has sent a packet, but no status. Holds the number of calls that have failed since.
    Heard(u8),
    /// The peer has no entries either.
    New(ProgramMatch),
    Established(ProgramMatch),
}

impl Newcomer {
    pub(super) fn new(id: NodeId, program: Arc<Program>) -> Newcomer {
        Newcomer { id, program, peers: SmallMap::new() }
    }

    pub(super) fn answered(&mut self, status: &Status) {
        let program_match = self.program.compare(self.id, status.id, status.program.as_deref());
        let peer = if has_entries(status.last.index) { Peer::Established } else { Peer::New };
        self.record(status.id, peer(program_match));
    }

    pub(super) fn failed(&mut self, id: NodeId) {
        match self.peers.get_mut(&id) {
            Some(Peer::Heard(failures)) => *failures = failures.saturating_add(1),
            // The entries of this peer may be on other nodes too, so its program still counts.
            Some(Peer::Established(_)) => {}
            Some(Peer::Silent | Peer::New(_)) | None => self.record(id, Peer::Silent),
        }
    }

    fn record(&mut self, id: NodeId, peer: Peer) {
        if self.peers.len() < PEERS_MAX || self.peers.contains_key(&id) {
            self.peers.insert(id, peer);
        }
    }

    fn established(&self) -> impl Iterator<Item = &ProgramMatch> + Clone {
        self.peers.values().filter_map(|peer| match peer {
            Peer::Established(program_match) => Some(program_match),
            Peer::Silent | Peer::Heard(_) | Peer::New(_) => None,
        })
    }

    /// Whether the cluster has entries that this program can apply.
    fn is_confirmed(&self) -> bool {
        self.established().any(|it| *it == ProgramMatch::Same)
    }

    /// Returns the reason to wait, if another newcomer has another program.
    fn rival(&self) -> Option<String> {
        self.peers.values().find_map(|peer| match peer {
            Peer::New(program_match) => program_match.wait(),
            Peer::Silent | Peer::Heard(_) | Peer::Established(_) => None,
        })
    }

    pub(super) fn wait(&self) -> Option<String> {
        ProgramMatch::objection(self.established())
            .or_else(|| self.rival().filter(|_| !self.is_confirmed()))
    }

    /// Returns the peers to ask again and again, because an operator may correct their programs.
    pub(super) fn watched(&self) -> Vec<NodeId> {
        self.wait().map_or_default(|_| self.peers.keys().copied().collect())
    }

    pub(super) fn admits(&mut self, packet: &Packet, calls: &mut CallSchedule) -> bool {
        let from = packet.from();
        let has_rival = self.rival().is_some();
        if ProgramMatch::objection(self.established()).is_some() {
            calls.want(from);
            return false;
        }
        let is_admitted = match self.peers.get(&from) {
            _ if self.is_confirmed() => true,
            // The newcomers with the same program may be a majority, and can then begin without the rival.
            Some(Peer::New(program_match) | Peer::Established(program_match)) => {
                !has_rival || *program_match == ProgramMatch::Same
            }
            Some(Peer::Heard(failures)) if *failures >= FAILURES_MAX => !has_rival,
            _ if is_response(packet) => !has_rival,
            Some(Peer::Heard(_)) => false,
            None if self.peers.len() >= PEERS_MAX => !has_rival,
            Some(Peer::Silent) | None => {
                self.peers.insert(from, Peer::Heard(0));
                calls.end_pause(from);
                false
            }
        };
        if !is_admitted {
            calls.want(from);
        }
        is_admitted
    }
}

/// A peer compares the programs before it responds, so this node need not wait for that peer's status.
fn is_response(packet: &Packet) -> bool {
    matches!(
        packet,
        Packet::Raft(Envelope {
            message: Message::PreVoteResponse { .. }
                | Message::VoteResponse { .. }
                | Message::AppendResponse(_)
                | Message::HeartbeatResponse { .. },
            ..
        })
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raft_core::{EntryId, LogIndex, Term};
    use test_cluster::envelope;

    use super::*;
    use crate::testing::status::new_status;

    fn program(name: &str) -> Program {
        Program {
            service: Some(name.to_owned()),
            migrations: Vec::new(),
            commands: None,
            ..Program::default()
        }
    }

    fn newcomer() -> Newcomer {
        Newcomer::new(NodeId(1), Arc::new(program("apples")))
    }

    fn status(id: u64, name: Option<&str>, last: u64) -> Status {
        Status {
            last: EntryId::new(Term(1), LogIndex(last)),
            program: name.map(|name| Box::new(program(name))),
            ..new_status(NodeId(id), Configuration::default())
        }
    }

    fn admits(newcomer: &mut Newcomer, from: u64) -> bool {
        let packet = Packet::Raft(envelope(NodeId(from), NodeId(1), 1, Message::TimeoutNow));
        newcomer.admits(&packet, &mut CallSchedule::new(Duration::ZERO))
    }

    #[test]
    fn member_of_another_service_bars_the_witness_too() {
        let mut newcomer = newcomer();
        newcomer.answered(&status(3, None, 9));
        assert!(admits(&mut newcomer, 3));
        newcomer.answered(&status(2, Some("pears"), 9));
        newcomer.failed(NodeId(2));
        assert!(!admits(&mut newcomer, 2) && !admits(&mut newcomer, 3));
        assert_eq!(newcomer.watched(), [2, 3].map(NodeId));
    }

    #[test]
    fn newcomer_follows_either_name_during_a_rename() {
        let mut newcomer = newcomer();
        newcomer.answered(&status(2, Some("pears"), 9));
        newcomer.answered(&status(3, Some("apples"), 9));
        assert!(admits(&mut newcomer, 2) && newcomer.wait().is_none());
    }

    #[test]
    fn rival_leaves_only_peers_with_the_same_program() {
        let mut newcomer = newcomer();
        for (id, name) in [(2, Some("pears")), (3, Some("apples")), (4, None)] {
            newcomer.answered(&status(id, name, 0));
        }
        assert_eq!([2, 3, 4].map(|id| admits(&mut newcomer, id)), [false, true, false]);
        newcomer.failed(NodeId(2));
        assert!(admits(&mut newcomer, 4) && newcomer.wait().is_none());
    }

    #[test]
    fn sender_is_asked_first_but_not_for_ever() {
        let mut newcomer = newcomer();
        (0..9).for_each(|_| newcomer.failed(NodeId(2)));
        for _ in 0..FAILURES_MAX {
            assert!(!admits(&mut newcomer, 2));
            newcomer.failed(NodeId(2));
        }
        assert!(admits(&mut newcomer, 2));
    }
}
