//! The host's own data about each group that it has, or once had. The shared log stores this data as the
//! *group label*, encoded with postcard. So the order of the variants and fields is part of the on-disk
//! format. A reader ignores the bytes after a [`Record`], so newer data follows there, and a host can still
//! be rolled back.

use raft_core::{Configuration, Incarnation, NodeId};
use serde::{Deserialize, Serialize};

use crate::Identity;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Record {
    /// The host has a replica of the group.
    Replica(Stored),
    /// The host has deleted its replica, because the group has moved to other hosts.
    Moved,
    /// The group was destroyed, so the host never accepts this group id again.
    Destroyed(#[serde(skip)] Tombstone),
}

/// A host's memory of a destroyed group.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tombstone {
    /// The [`Stored::origin`] of the destroyed group. It is unknown if the tombstone comes from a backup or from
    /// release 0.1.3 or earlier, or if no replica answered at the destruction.
    pub(crate) origin: Option<u64>,
}

impl Tombstone {
    /// Returns whether this tombstone proves that the group with this origin was destroyed, and not merely
    /// another group with the same id.
    pub(crate) fn covers(self, origin: u64) -> bool {
        self.origin == Some(origin)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    /// The [`crate::StateMachine::service_name`] of the group's state machine.
    pub(crate) machine: String,
    /// A number that is chosen when the group is created, and shared by all its replicas. It distinguishes
    /// two groups that were given the same id by mistake.
    pub(crate) origin: u64,
    pub(crate) identity: Identity,
    /// The first configuration of the group, if this replica is a *founder*: one of the voters with which the
    /// group was created.
    pub(crate) first: Option<Configuration>,
    /// A voter at the time when this replica joined, unless release 0.1.3 or earlier has added the replica. An
    /// empty replica has no other way to tell its group from another group with the same id.
    #[serde(skip)]
    pub(crate) known_voter: Option<KnownVoter>,
}

/// One voter of a group. No other group has a member with this incarnation, so the pair identifies the group.
pub(crate) type KnownVoter = (NodeId, Incarnation);

impl Record {
    pub(crate) fn encode(&self) -> Vec<u8> {
        // The serialization cannot fail for these types.
        match self {
            Record::Destroyed(tombstone) => postcard::to_allocvec(&(self, tombstone)),
            Record::Replica(Stored { known_voter: Some(voter), .. }) => {
                postcard::to_allocvec(&(self, voter))
            }
            Record::Replica(_) | Record::Moved => postcard::to_allocvec(self),
        }
        .unwrap_or_default()
    }

    pub(crate) fn decode(label: &[u8]) -> Option<Record> {
        Some(match postcard::take_from_bytes(label).ok()? {
            (Record::Destroyed(_), rest) => {
                Record::Destroyed(postcard::from_bytes(rest).unwrap_or_default())
            }
            (Record::Replica(stored), rest) => {
                Record::Replica(Stored { known_voter: postcard::from_bytes(rest).ok(), ..stored })
            }
            (Record::Moved, _) => Record::Moved,
        })
    }
}

#[test]
fn tombstone_extends_the_label_of_earlier_releases() {
    let tombstone = Tombstone { origin: Some(9) };
    assert_eq!(Record::Destroyed(tombstone).encode(), [2, 1, 9]);
    std::assert_matches!(Record::decode(&[2, 1, 9]), Some(Record::Destroyed(it)) if it == tombstone);
    std::assert_matches!(Record::decode(&[2]), Some(Record::Destroyed(Tombstone { origin: None })));
}

#[test]
fn known_voter_extends_the_label_of_earlier_releases() {
    let identity =
        Identity { cluster: crate::ClusterId(1), node: NodeId(2), incarnation: Incarnation(3) };
    let label = |known_voter| {
        Record::Replica(Stored {
            machine: "m".to_owned(),
            origin: 4,
            identity,
            first: None,
            known_voter,
        })
        .encode()
    };
    let voter = Some((NodeId(5), Incarnation(6)));
    assert_eq!(label(voter), [label(None), vec![5, 6]].concat());
    for known in [None, voter] {
        std::assert_matches!(Record::decode(&label(known)), Some(Record::Replica(it)) if it.known_voter == known);
    }
}
