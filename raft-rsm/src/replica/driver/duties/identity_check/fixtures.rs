//! Configurations and statuses for the tests of this folder.

use raft_core::{Configuration, EntryId, Incarnation, LogIndex, Member, NodeId, Term};

use crate::Status;
use crate::testing::status::new_status;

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
    let status = new_status(member(number).id, Configuration::default());
    Status { incarnation: Incarnation(number), configuration: configuration.clone(), ..status }
}
