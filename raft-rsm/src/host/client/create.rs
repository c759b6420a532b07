//! Creates groups. `groups/founders.rs` has the hosts' side.
//!
//! Invariant: **a group never gets two first configurations**, even if attempts to create it overlap and
//! disks are lost. Otherwise two sets of voters could each elect a leader, and commit different entries.
//!
//! A creation therefore has two phases, like Paxos with all hosts of the group as the quorum:
//!
//! 1. The client *reserves* a replica on each host. If one of the hosts has already stored a first configuration,
//!    the client adopts it. Otherwise it builds one from the reserved replicas.
//! 2. The client starts these replicas, which are the group's *founders*. A host accepts this step only with the
//!    token of its latest reservation.
//!
//! Both phases visit the hosts in ascending order of id, and stop at the first error. So each attempt starts
//! its first founder on the same host. That host stores the configuration, and later attempts adopt it. Two
//! attempts can thus start founders with different configurations only if the first host loses its disk
//! between them, or starts from an old copy.
//!
//! Even then, only the later attempt can start founders on the remaining hosts. The later attempt has built
//! its own configuration, so it must have reserved a replica on every host and found no founder there. These
//! newer reservations have invalidated all of the earlier attempt's tokens, so the earlier attempt can start
//! no further founder.

use futures::future::{BoxFuture, join_all};
use raft_core::{Configuration, Member, NodeId};

use super::{HostClient, interfered};
use crate::StateMachine;
use crate::host::protocol::{Answer, Change, Request, Reservation, no_host};
use crate::host::{GroupError, GroupId, name_of};

impl HostClient {
    /// Creates a group with the state machine `M`, and with a voter on each of `hosts`. All of these hosts
    /// must be up. The caller chooses the id, and must never use it for another group.
    ///
    /// # Errors
    /// A host is not available, lacks the state machine, or has reached its limit of groups. The call also
    /// fails if the id belongs to a destroyed group or to a different group, such as one that was created on
    /// other hosts.
    pub async fn create<M: StateMachine>(
        &self,
        id: GroupId,
        hosts: &[NodeId],
    ) -> Result<(), GroupError> {
        self.create_named(id, name_of::<M>()?, hosts).await
    }

    /// Like [`HostClient::create`], for a program that knows only the state machine's name.
    #[doc(hidden)]
    pub async fn create_named(
        &self,
        id: GroupId,
        machine: &str,
        hosts: &[NodeId],
    ) -> Result<(), GroupError> {
        let hosts = self.sorted(hosts)?;
        self.repeat(|| self.try_create(id, machine, &hosts)).await
    }

    /// One attempt at both phases of a creation. `hosts` is sorted.
    fn try_create<'a>(
        &'a self,
        id: GroupId,
        machine: &'a str,
        hosts: &'a [NodeId],
    ) -> BoxFuture<'a, Result<(), GroupError>> {
        Box::pin(async move {
            let mut reserved = Vec::new();
            let mut has_moved = false;
            for host in hosts {
                let reserve =
                    Change::Reserve { machine: machine.to_owned(), hosts: hosts.to_vec() };
                match self.change(*host, id, reserve).await? {
                    Answer::Reserved(reservation) => reserved.push(reservation),
                    // The group already exists. Continue anyway, because an interrupted creation may not have
                    // started the founder on one of the other hosts.
                    Answer::Moved => has_moved = true,
                    Answer::Done
                    | Answer::Statuses(_)
                    | Answer::Joined(_)
                    | Answer::Host(_)
                    | Answer::Tombstones(_) => {
                        return Err(no_host(*host));
                    }
                }
            }
            let first = match reserved.iter().find_map(|it| it.first.clone()) {
                Some(stored) => {
                    self.skip_removed_founders(id, &stored, has_moved, &mut reserved).await?;
                    stored
                }
                None if has_moved => return self.refuse_vanished(id).await,
                None => {
                    self.refuse_used_id(id, hosts).await?;
                    Configuration::of_members(reserved.iter().map(|it| it.member.clone()), [], [])
                }
            };
            for reservation in reserved {
                let machine = machine.to_owned();
                let first = first.clone();
                let token = reservation.token;
                self.change(reservation.member.id, id, Change::Bootstrap { machine, first, token })
                    .await?;
            }
            Ok(())
        })
    }

    /// Fails if a group that has moved away from its first hosts is destroyed, or if no host has it any more.
    async fn refuse_vanished(&self, id: GroupId) -> Result<(), GroupError> {
        let (replicas, silent) = self.replicas(id).await?;
        if replicas.is_empty() && silent.is_empty() {
            return Err(GroupError::Refused(format!(
                "the id {id} was used for a group that no host has any more; choose a new id"
            )));
        }
        Ok(())
    }

    /// Removes from `reserved` each founder that is no longer a voter of the group.
    ///
    /// Suppose that a group has moved away from a host, and that the host then restarts from a disk copy that
    /// is older than the group. The host has forgotten that it ran a founder and that the group has moved, so
    /// a repeated `create` would start the founder again. Together with a replica that has missed the move,
    /// the founder could form a second majority.
    async fn skip_removed_founders(
        &self,
        id: GroupId,
        first: &Configuration,
        has_moved: bool,
        reserved: &mut Vec<Reservation>,
    ) -> Result<(), GroupError> {
        if reserved.iter().all(|it| it.first.is_some()) {
            return Ok(());
        }
        let (replicas, mut silent) = self.replicas(id).await?;
        if let Some(newest) = replicas.into_values().max_by_key(|it| it.last)
            && newest.configuration != *first
            && !newest.configuration.voters().is_empty()
        {
            let votes = |it: &Member| {
                it.incarnation.is_some_and(|own| newest.configuration.is_voter_as(it.id, own))
            };
            reserved.retain(|it| first.member(it.member.id).is_some_and(votes));
        } else if let Some((host, problem)) = silent.pop_first().filter(|_| has_moved) {
            return Err(GroupError::Unavailable(
                format!("group {id} may have moved to host {host}: {problem}"),
                problem.cause(),
            ));
        }
        Ok(())
    }

    /// Fails if any reachable host has a replica of this group, or knows that the group has moved or was
    /// destroyed.
    ///
    /// `reserved` lists the hosts on which the caller has just made reservations, and which had no replica
    /// then. If one of them has a replica now, a concurrent creation has started it. In that case the error
    /// is `Unavailable` instead of `Refused`, so that the caller tries again.
    pub(crate) fn refuse_used_id<'a>(
        &'a self,
        id: GroupId,
        reserved: &'a [NodeId],
    ) -> BoxFuture<'a, Result<(), GroupError>> {
        Box::pin(async move {
            let ask =
                |host| async move { (host, self.statuses(host, Request::Describe(id)).await) };
            let mut result = Ok(());
            for (host, answer) in join_all(self.hosts.connector.nodes().into_iter().map(ask)).await
            {
                match answer {
                    Ok(_) if reserved.contains(&host) => return Err(interfered(id)),
                    Ok(_) => {
                        result = Err(GroupError::Refused(format!(
                            "group {id} exists already, as host {host} knows; choose a new id"
                        )))
                    }
                    Err(GroupError::Unknown(_) | GroupError::Unavailable(..)) => {}
                    Err(error @ (GroupError::Destroyed(_) | GroupError::Refused(_))) => {
                        return Err(error);
                    }
                }
            }
            result
        })
    }
}
