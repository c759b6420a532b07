//! Configurations and statuses for the tests of this folder.

use raft_core::{
    Configuration, EntryId, Incarnation, LogIndex, Member, Node, NodeId, Restored, Term,
};

use crate::replica::raft::first_status;
use crate::{Options, Status};

/// `member(21)` is the incarnation 21 of node 2. `member(2)` is node 2 without an incarnation.
pub(super) fn member(number: u64) -> Member {
    match number {
        0..10 => Member::new(NodeId(number), ""),
        10.. => Member::of_incarnation(NodeId(number / 10), Incarnation(number), ""),
    }
}

pub(super) fn members(voters: &[u64], learners: &[u64]) -> Configuration {
    let voters = voters.iter().copied();
    let learners = learners.iter().copied();
    Configuration::of_members(voters.map(member), [], learners.map(member))
}

pub(super) fn entry(term: u64, index: u64) -> EntryId {
    EntryId::new(Term(term), LogIndex(index))
}

/// The status of `member(number)`, with an empty log.
pub(super) fn status(number: u64, configuration: &Configuration) -> Status {
    let options = Options::new(member(number).id);
    let restored = Restored::first_start(Configuration::default());
    let node = Node::new(options.core.clone(), restored).unwrap();
    let incarnation = Incarnation(number);
    let configuration = configuration.clone();
    Status { incarnation, configuration, ..first_status(&node, None, 0, &options) }
}
