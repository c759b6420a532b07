//! Reserves and starts the *founders* of a group, which are its first voters. `client/create.rs` has the client's
//! side.
//!
//! Invariant: two creations get different origins, and founders with different incarnations. Suppose that the
//! hosts start from copies that are older than a group, and that its id is created there again. If the numbers
//! followed from the directories alone, a tombstone of the old group would delete the new one, and a replica of the
//! old group would count as a voter of the new one.
//!
//! But a host must also recognise its own founder after a restart, to complete an interrupted creation, and must not
//! recognise it after the loss of its disk. So one part of a founder's incarnation is random, and the rest is a hash
//! of that part and of the host's directory. The origin is a hash of all founders' incarnations.

use raft_core::{Configuration, Incarnation, Member, NodeId};

use super::record::Stored;
use super::{Groups, ids};
use crate::host::protocol::{Answer, Outcome, Reservation};
use crate::host::{GroupError, GroupId, hash};
use crate::sync::lock;

/// The random bits of a founder's incarnation. The other 40 bits are the hash. So an old copy repeats a founder
/// once in 2^24 creations, and a new disk takes a lost founder for its own once in 2^40.
const RANDOM_BITS: u64 = (1 << 24) - 1;

impl Groups {
    /// The first phase of creating a group. Answers with [`Answer::Moved`] if the group already exists and
    /// this host must not start a founder. This is the case if the host has deleted its replica after a move,
    /// or has a replica that is not a founder.
    pub(super) fn reserve(&self, group: GroupId, machine: &str, hosts: &[NodeId]) -> Outcome {
        if self.has_left(group) {
            return Ok(Answer::Moved);
        }
        let lane = self.parts.lane(group);
        let token = lane.random();
        let (incarnation, first) = match self.admit(group, machine)?.as_ref().map(|it| &it.stored) {
            Some(Stored { first: None, .. }) => return Ok(Answer::Moved),
            Some(Stored { first: Some(first), .. }) if ids(first) != hosts => {
                let problem =
                    format!("group {group} was created on other hosts; move it with `place`");
                return Err(GroupError::Refused(problem));
            }
            // `bootstrap` has nothing to start, and does not check the token.
            Some(founder) => (founder.identity.incarnation, founder.first.clone()),
            None => {
                lock(&self.reservations).insert(group, token, lane.now());
                (self.incarnation_of_founder(group, hosts, token), None)
            }
        };
        Ok(Answer::Reserved(Reservation { member: self.parts.member(incarnation), token, first }))
    }

    /// The second phase of creating a group: starts this host's founder, if `token` belongs to the latest
    /// reservation.
    pub(super) async fn bootstrap(
        &self,
        group: GroupId,
        machine: String,
        first: Configuration,
        token: u64,
    ) -> Result<(), GroupError> {
        let is_done =
            self.admit(group, &machine)?.is_some_and(|it| it.stored.first.as_ref() == Some(&first));
        if is_done {
            return Ok(());
        }
        if self.slot(group).is_some() || lock(&self.reservations).token(group) != Some(token) {
            return Err(self.unavailable(
                "it has restarted, or another operation on the group has interfered",
            ));
        }
        // If `first` has another incarnation for this host, the host has lost its disk since `first` was chosen. The
        // old founder may have voted, so the host must not start it again.
        let Some(incarnation) = self.own_founder(group, first.voters()) else {
            return Ok(());
        };
        let origin = hash(first.voters().iter().filter_map(|voter| Some(voter.incarnation?.0)));
        let is_first = ids(&first).first() == Some(&self.parts.identity.node);
        let identity = self.identity_of(group, origin, incarnation);
        let founder = Stored { machine, origin, identity, first: Some(first), known_voter: None };
        self.add(group, founder).await?;
        // The client's list may lack a host that knows another group with this id.
        if is_first {
            self.healing.suspect(group);
        }
        Ok(())
    }

    /// Returns whether a client is probably about to start this host's voter in `voters`. This is the case if
    /// that voter is a founder, and the client has recently reserved it.
    pub(crate) fn awaits_creation(&self, group: GroupId, voters: &[Member]) -> bool {
        let reserved_at = lock(&self.reservations).made_at(group);
        self.is_recent(group, reserved_at) && self.own_founder(group, voters).is_some()
    }

    /// Returns the incarnation of this host's member of `founders`, if a reservation on this directory has made it.
    fn own_founder(&self, group: GroupId, founders: &[Member]) -> Option<Incarnation> {
        let hosts = Vec::from_iter(founders.iter().map(|it| it.id));
        let own = founders.iter().find(|it| it.id == self.parts.identity.node)?.incarnation?;
        // For stored data: a reservation of release 0.1.3 or earlier has no random bits.
        let lacks_random_bits = own.0 == self.hash_of_creation(group, &hosts);
        (lacks_random_bits || own == self.incarnation_of_founder(group, &hosts, own.0))
            .then_some(own)
    }

    fn incarnation_of_founder(&self, group: GroupId, hosts: &[NodeId], random: u64) -> Incarnation {
        let random = random & RANDOM_BITS;
        let check = hash([self.hash_of_creation(group, hosts), random]);
        Incarnation((check & !RANDOM_BITS) | random)
    }

    fn hash_of_creation(&self, group: GroupId, hosts: &[NodeId]) -> u64 {
        let own = [self.parts.identity.incarnation.0, group.0];
        hash(own.into_iter().chain(hosts.iter().map(|host| host.0)))
    }
}
