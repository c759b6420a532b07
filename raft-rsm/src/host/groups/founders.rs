//! Reserves and starts the *founders* of a group, which are its first voters. `client/create.rs` has the client's
//! side.
//!
//! Invariant: two creations never get the same origin, nor a founder with the same incarnation. Suppose that the
//! hosts start from copies that are older than a group, and that its id is created there again. If the numbers
//! followed from the directories alone, a tombstone of the old group would delete the new one, and a replica of the
//! old group would count as a voter of the new one.
//!
//! So the founder on the first host gets a random incarnation. That host stores the configuration before any other
//! host sees it, so it need not remember a reservation. The other hosts must recognise their founders after a restart,
//! to complete an interrupted creation. Their incarnations are therefore hashes of the first founder's and of their
//! own directory's. The origin is a hash of all these incarnations, as in earlier releases.

use raft_core::{Configuration, Incarnation, Member, NodeId};

use super::record::Stored;
use super::{Groups, ids};
use crate::host::protocol::{Answer, Outcome, Reservation, Terms};
use crate::host::{GroupError, GroupId, hash};
use crate::sync::lock;

impl Groups {
    /// The first phase of creating a group. Answers with [`Answer::Moved`] if the group already exists and
    /// this host must not start a founder. This is the case if the host has deleted its replica after a move,
    /// or has a replica that is not a founder.
    pub(super) fn reserve(
        &self,
        group: GroupId,
        machine: &str,
        hosts: &[NodeId],
        terms: Terms,
    ) -> Outcome {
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
                let salt = match self.is_first_of(hosts) {
                    true => Some(token),
                    false => terms.known_voter.map(|(_, incarnation)| incarnation.0),
                };
                (self.incarnation_of_founder(group, hosts, salt), None)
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
        // If `first` has another incarnation for this host, the host has lost data since `first` was chosen. The
        // old founder may have voted, so the host must not start it again.
        let Some(incarnation) = self.reserved_among(group, first.voters(), token) else {
            return Ok(());
        };
        let origin = hash(first.voters().iter().filter_map(|voter| Some(voter.incarnation?.0)));
        let is_first = self.is_first_of(&ids(&first));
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
        let reservations = lock(&self.reservations);
        let is_reserved = |token| self.reserved_among(group, voters, token).is_some();
        self.is_recent(group, reservations.made_at(group))
            && reservations.token(group).is_some_and(is_reserved)
    }

    /// Returns the incarnation of this host's member of `founders`, if this host may start it. `token` is that of the
    /// latest reservation.
    fn reserved_among(
        &self,
        group: GroupId,
        founders: &[Member],
        token: u64,
    ) -> Option<Incarnation> {
        let hosts = Vec::from_iter(founders.iter().map(|it| it.id));
        let own = founders.iter().find(|it| it.id == self.parts.identity.node)?.incarnation?;
        let has_salt = |salt| own == self.incarnation_of_founder(group, &hosts, salt);
        let is_reserved = match self.is_first_of(&hosts) {
            true => has_salt(Some(token)),
            // A client or a host of release 0.1.3 or earlier has made the reservation without a salt.
            false => has_salt(founders.first()?.incarnation.map(|it| it.0)) || has_salt(None),
        };
        is_reserved.then_some(own)
    }

    fn incarnation_of_founder(
        &self,
        group: GroupId,
        hosts: &[NodeId],
        salt: Option<u64>,
    ) -> Incarnation {
        let own = [self.parts.identity.incarnation.0, group.0];
        Incarnation(hash(own.into_iter().chain(hosts.iter().map(|host| host.0)).chain(salt)))
    }

    fn is_first_of(&self, hosts: &[NodeId]) -> bool {
        hosts.first() == Some(&self.parts.identity.node)
    }
}
