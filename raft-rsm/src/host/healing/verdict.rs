//! Decides, from the other hosts' answers, whether this host must create, keep or delete its replica of a
//! group. It performs no I/O.
//!
//! Invariant: **healing never creates or deletes a replica without a live majority**, unless a tombstone
//! names the origin of the group. A *live majority* is a leader together with a majority of its voters that
//! follow it at this moment. Suppose that the answer of any single replica were enough. A replica that has
//! missed a move still has the former members in its configuration, so their hosts would recreate their
//! replicas. Together, those replicas could elect a second leader.
//!
//! A live majority is not enough to delete a voter. Suppose that a group has moved from host 1 to hosts 2, 3
//! and 4, and host 1 then starts on an old copy of its directory. Its replica is the sole voter in its
//! outdated configuration, so it elects itself and has a live majority. If that were enough, hosts 2, 3 and 4
//! would conclude that their voters had been removed, and would delete them. So a host deletes a voter only
//! if this voter can never again get a majority in its own configuration: see [`Findings::is_given_up`].

use std::collections::{BTreeMap, BTreeSet};

use raft_core::{Configuration, EntryId, Incarnation, Member, NodeId};

use crate::host::groups::record::Tombstone;
use crate::host::status::health::Warning;
use crate::host::{GroupError, GroupStatus};
use crate::maps::map_of;
use crate::status::has_member;

/// The replica on this host.
pub(super) struct Own {
    pub(super) incarnation: Incarnation,
    pub(super) status: GroupStatus,
}

/// The results of one examination of a group.
pub(super) struct Findings {
    /// This host.
    host: NodeId,
    own: Option<Own>,
    /// Whether this host has deleted its replica after the group committed that replica's removal.
    has_left: bool,
    /// The other hosts' answers. Omits the hosts in `left`, and any replica that belongs to a different group
    /// with the same id.
    answers: BTreeMap<NodeId, Result<GroupStatus, GroupError>>,
    /// The other hosts that have deleted their replicas after the group committed their removal.
    left: BTreeSet<NodeId>,
    /// The replicas of other groups with the same id, by host.
    namesakes: BTreeMap<NodeId, GroupStatus>,
    /// The tombstones for this id, by host. This host's own is among them.
    tombstones: BTreeMap<NodeId, Tombstone>,
}

/// Another host's answer. `Ok(None)` means that the group has removed that host's replica, and that the host
/// has deleted it.
pub(super) type Answer = Result<Option<GroupStatus>, GroupError>;

/// A leader with a live majority.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Leader<'f> {
    pub(super) host: NodeId,
    pub(super) status: &'f GroupStatus,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict<'f> {
    /// Nothing needs to change. Either the replica on this host is a member, or the host has no replica and
    /// is not in the group's configuration. In the second case, `leader` is `None`.
    Member { leader: Option<Leader<'f>> },
    /// The group's configuration has a member on this host, but that member's replica no longer exists. A new
    /// replica must take its place.
    Awaited { leader: Leader<'f> },
    /// The replica on this host must be deleted, usually because it is no longer a member. The caller must
    /// first wait until the leader's configuration is committed.
    Removed { leader: Leader<'f> },
    /// The group was destroyed, so this host must have the tombstone instead of a replica.
    Destroyed(Tombstone),
    /// The answers do not allow a safe decision, for example because there is no live majority.
    Undecided,
}

impl Findings {
    pub(super) fn new(
        host: NodeId,
        own: Option<Own>,
        has_left: bool,
        all: Vec<(NodeId, Answer)>,
        tombstones: BTreeMap<NodeId, Tombstone>,
    ) -> Findings {
        let left =
            all.iter().filter(|(_, it)| matches!(it, Ok(None))).map(|(host, _)| *host).collect();
        let others = all.into_iter().filter_map(|(host, it)| Some((host, it.transpose()?)));
        let mut answers = map_of(others);
        // Two groups can be given the same id by mistake. They can be told apart by `origin`, a number that
        // is chosen when a group is created and is shared by all its replicas. If this host has a replica,
        // ignore the replicas with a different `origin`. If it has none, choose the group that names this host.
        // If that leaves several, ignore them all, because the host can have a replica of only one of them.
        let is_named = answers.values().flatten().any(|it| it.configuration.contains(host));
        let candidates =
            answers.values().flatten().filter(|it| !is_named || it.configuration.contains(host));
        let mut origins = candidates.map(|status| status.origin);
        let origin = own.as_ref().map(|own| own.status.origin).or_else(|| origins.next());
        let is_ambiguous = own.is_none() && origins.any(|other| Some(other) != origin);
        let belongs = |status: &GroupStatus| Some(status.origin) == origin && !is_ambiguous;
        let replicas = answers.iter().filter_map(|(host, it)| Some((*host, it.as_ref().ok()?)));
        let namesakes =
            map_of(replicas.filter(|(_, it)| !belongs(it)).map(|(host, it)| (host, it.clone())));
        answers.retain(|_, answer| answer.as_ref().ok().is_none_or(belongs));
        Findings { host, own, has_left, answers, left, namesakes, tombstones }
    }

    fn replicas(&self) -> impl Iterator<Item = (NodeId, &GroupStatus)> {
        let others = self.answers.iter().filter_map(|(host, it)| Some((*host, it.as_ref().ok()?)));
        others.chain(self.own.iter().map(|own| (self.host, &own.status)))
    }

    /// Returns the leader with the latest term, if it has a live majority.
    fn leader(&self) -> Option<Leader<'_>> {
        let leaders = self.replicas().filter(|(host, status)| status.leader == Some(*host));
        let (host, status) = leaders.max_by_key(|(_, status)| status.term)?;
        let leader = Leader { host, status };
        let votes_for_it = |voter: &Member| {
            self.replicas().any(|(host, it)| {
                host == voter.id && follows(it, leader) && it.is_voter && names(it, voter)
            })
        };
        has_majority(&status.configuration, votes_for_it).then_some(leader)
    }

    /// Returns the leader's configuration. If no leader has a live majority, returns the configuration of the
    /// replica with the most up-to-date log.
    fn members(&self) -> Option<&Configuration> {
        let newest = || self.replicas().map(|(_, status)| status).max_by_key(|it| it.last);
        let status = self.leader().map(|leader| leader.status).or_else(newest)?;
        Some(&status.configuration)
    }

    pub(super) fn voters(&self) -> &[Member] {
        self.members().map_or(&[], Configuration::voters)
    }

    fn is_own(&self, member: &Member) -> bool {
        self.own.as_ref().is_some_and(|own| member.is(self.host, own.incarnation))
    }

    /// Returns whether the group expects a voter on this host, but the host does not have that replica.
    pub(super) fn lacks_voter(&self) -> bool {
        let Some(members) = self.members() else { return false };
        let is_lost = |voter: &Member| voter.id == self.host && !self.is_own(voter);
        // Suppose that this host has deleted its replica after a committed removal, and that the group has no
        // leader. A configuration that still includes this host then probably comes from a replica that has
        // missed the move, so that configuration is ignored.
        let is_outdated = self.has_left && self.leader().is_none();
        let stays = members.voters().iter().any(|voter| voter.id == self.host);
        let mut all = members.voters().iter().chain(members.outgoing());
        stays && all.any(is_lost) && !is_outdated && self.destruction().is_none()
    }

    pub(super) fn is_awaited_by_leader(&self) -> bool {
        self.lacks_voter() && self.leader().is_some()
    }

    /// Returns the hosts that have not answered.
    pub(super) fn silent(&self) -> impl Iterator<Item = NodeId> {
        let is_silent = |it: &Result<_, _>| matches!(it, Err(GroupError::Unavailable(..)));
        self.answers.iter().filter(move |(_, it)| is_silent(it)).map(|(host, _)| *host)
    }

    /// Returns whether the answers are inconclusive: at least one host has not answered, and none of the
    /// other hosts has reported any voters for the group.
    pub(super) fn is_blind(&self) -> bool {
        let is_informed = |it: &GroupStatus| !it.configuration.voters().is_empty();
        self.silent().next().is_some() && !self.answers.values().flatten().any(is_informed)
    }

    /// If the local replica is a sole voter, returns another host whose replica also leads the group, with a
    /// configuration that excludes this host. If such a host exists, either it or this host is running on an
    /// old copy of its directory, and only an operator knows which.
    ///
    /// `known` is the host that the previous examination found. `Warning::OtherLeader` must not disappear
    /// just because that host is in an election. So `known` is returned again if its configuration still
    /// excludes this host, and also if it does not answer.
    pub(super) fn other_leader(&self, known: Option<NodeId>) -> Option<NodeId> {
        let own = &self.own.as_ref()?.status.configuration;
        let is_sole = !own.is_joint() && matches!(own.voters(), [voter] if self.is_own(voter));
        let is_apart = |(host, status): &(NodeId, &GroupStatus)| {
            status.leader == Some(*host) && !status.configuration.contains(self.host)
        };
        let stays_apart = |host: &NodeId| match self.answers.get(host) {
            Some(Ok(status)) => !status.configuration.contains(self.host),
            Some(Err(error)) => matches!(error, GroupError::Unavailable(..)),
            None => false,
        };
        let found = self.replicas().find(is_apart).map(|(host, _)| host);
        found.or(known.filter(stays_apart)).filter(|_| is_sole)
    }

    /// Returns whether a running replica on another host depends on the local replica's vote.
    pub(super) fn is_needed(&self) -> bool {
        let has_partner = self.answers.values().flatten().any(|status| status.problem.is_none());
        has_partner && self.voters().iter().any(|voter| self.is_own(voter))
    }

    /// Returns the tombstone that this host must store. It has to cover the local replica. Without a local replica,
    /// tombstones have to cover all replicas that have answered, because this host could never join their group
    /// afterwards.
    fn destruction(&self) -> Option<Tombstone> {
        let tombstones = || self.tombstones.values().copied();
        let proof = |replica: &GroupStatus| tombstones().find(|it| it.covers(replica.origin));
        if let Some(own) = &self.own {
            return proof(&own.status);
        }
        let mut replicas = self.answers.values().flatten().chain(self.namesakes.values());
        tombstones().max_by_key(|it| it.origin).filter(|_| replicas.all(|it| proof(it).is_some()))
    }

    /// Returns whether this host has a tombstone for the id of a live group, or whether two groups with this id
    /// count on a voter here.
    pub(super) fn is_disputed(&self) -> bool {
        let is_buried = self.tombstones.contains_key(&self.host)
            && (self.lacks_voter() || self.leader().is_some());
        // Beside a local replica, only a leader counts. Otherwise one old copy would make all other hosts unready.
        let is_named_twice = self.namesakes.iter().any(|(host, it)| {
            it.configuration.is_voter(self.host) && (self.own.is_none() || it.leader == Some(*host))
        });
        (is_buried || is_named_twice) && self.destruction().is_none()
    }

    /// Returns the warning for a local replica whose id another host knows for another group. The `known` warning
    /// stays while a host that is in contact does not answer.
    pub(super) fn conflict(
        &self,
        known: Option<Warning>,
        is_in_contact: impl Fn(NodeId) -> bool,
    ) -> Option<Warning> {
        let namesake = self.namesakes.keys().next().copied().map(Warning::SameId);
        let tombstone = self.tombstones.keys().next().copied().map(Warning::Tombstone);
        let unrefuted = known.filter(|_| self.silent().any(is_in_contact));
        namesake.or(tombstone).or(unrefuted).filter(|_| self.destruction().is_none())
    }

    /// Returns whether a majority of the voters runs, so that an election will bring a leader.
    pub(super) fn can_elect(&self) -> bool {
        let runs = |voter: &Member| {
            self.replicas().any(|(host, it)| {
                host == voter.id && it.problem.is_none() && it.is_voter && names(it, voter)
            })
        };
        self.members().is_some_and(|members| has_majority(members, runs))
    }

    /// Returns whether the local replica follows a leader with a live majority, and has all its entries.
    pub(super) fn has_caught_up(&self) -> bool {
        let both = self.own.as_ref().zip(self.leader());
        both.is_some_and(|(own, leader)| {
            follows(&own.status, leader) && own.status.last >= leader.status.last
        })
    }

    /// Returns whether a voter on another host could send the data of the local replica again.
    pub(super) fn has_source(&self) -> bool {
        let commit = self.own.as_ref().map_or_default(|own| own.status.commit);
        let mut voters =
            self.answers.values().flatten().filter(|it| it.is_voter && it.last.index >= commit);
        self.leader().is_some_and(|leader| voters.any(|it| follows(it, leader)))
    }

    pub(super) fn verdict(&self) -> Verdict<'_> {
        if let Some(tombstone) = self.destruction() {
            return Verdict::Destroyed(tombstone);
        }
        if self.tombstones.contains_key(&self.host) {
            return Verdict::Undecided;
        }
        let Some(leader) = self.leader() else { return Verdict::Undecided };
        let members = &leader.status.configuration;
        let Some(own) = &self.own else {
            return match members.contains(self.host) {
                true => Verdict::Awaited { leader },
                false => Verdict::Member { leader: None },
            };
        };
        if has_member(members, self.host, own.incarnation) {
            if self.is_estranged(own, leader) {
                return Verdict::Removed { leader };
            }
            return match self.lacks_voter() {
                true => Verdict::Awaited { leader },
                false => Verdict::Member { leader: Some(leader) },
            };
        }
        if members.contains(self.host) && own.status.last == EntryId::ZERO {
            return Verdict::Awaited { leader };
        }
        match self.is_given_up(own, leader) {
            true => Verdict::Removed { leader },
            false => Verdict::Undecided,
        }
    }

    /// Returns whether the replica is a member, but can never follow this leader, and must therefore be
    /// replaced.
    ///
    /// Suppose that a voter has missed the replacement of all other voters, and that the group has since made
    /// it a learner. The replica knows none of the current voters, so it mistakes the leader for a node of
    /// another cluster, and rejects the leader's entries.
    fn is_estranged(&self, own: &Own, leader: Leader<'_>) -> bool {
        let members = &leader.status.configuration;
        own.status.is_voter
            && !members.is_voter_as(self.host, own.incarnation)
            && members
                .voters()
                .iter()
                .all(|voter| voter.id == self.host || !names(&own.status, voter))
            && self.is_given_up(own, leader)
    }

    /// Returns whether the replica can never again win a majority in its own configuration, or is not a voter
    /// in that configuration at all.
    ///
    /// A majority is out of reach once at least half of the voters in that configuration have *given the
    /// replica up*. A voter has done so if it follows `leader`, if that voter was removed and then deleted by
    /// its host, or if its host does not know the group.
    fn is_given_up(&self, own: &Own, leader: Leader<'_>) -> bool {
        let voters = own.status.configuration.voters();
        if !voters.iter().any(|voter| self.is_own(voter)) {
            return true;
        }
        // A leader that is the sole voter in its own configuration may itself run on an old copy of its
        // directory, so two stricter rules apply. First, the leader must not be the only one of the local
        // replica's `voters` that has given the replica up. A leader always follows itself, even on an old
        // copy, so its answer alone is no evidence. Second, a voter is not counted just because its host does
        // not know the group, since that host may merely have lost its disk.
        let leads_alone = leader.status.configuration.voters().len() == 1;
        let has_given_up = |voter: &&Member| match self.answers.get(&voter.id) {
            Some(Ok(status)) => follows(status, leader),
            Some(Err(error)) => matches!(error, GroupError::Unknown(_)) && !leads_alone,
            None => self.left.contains(&voter.id),
        };
        let agreeing = Vec::from_iter(voters.iter().filter(has_given_up).map(|voter| voter.id));
        let is_own_word = leads_alone && agreeing == [leader.host];
        agreeing.len() * 2 >= voters.len() && !is_own_word
    }
}

fn follows(status: &GroupStatus, leader: Leader<'_>) -> bool {
    status.problem.is_none()
        && status.term == leader.status.term
        && status.leader == Some(leader.host)
}

/// Returns whether the configuration in `status` has this voter, with the same incarnation. Always returns
/// `true` for a voter without an incarnation.
fn names(status: &GroupStatus, voter: &Member) -> bool {
    voter.incarnation.is_none_or(|it| status.configuration.is_voter_as(voter.id, it))
}

fn has_majority(members: &Configuration, agrees: impl Fn(&Member) -> bool) -> bool {
    let is_majority =
        |voters: &[Member]| voters.iter().filter(|it| agrees(it)).count() * 2 > voters.len();
    is_majority(members.voters()) && (!members.is_joint() || is_majority(members.outgoing()))
}

#[cfg(test)]
mod tests;
