//! The check of a starting node, whose data directory may be an old copy.
//!
//! Such a node has forgotten votes and acknowledgements. Suppose that nodes A and B of three have stored a
//! committed entry, and that A then starts from a copy without this entry. If A voted at once, it could elect
//! C, which lacks the entry too, and the entry would be lost.
//!
//! Only the other nodes can know what the node has forgotten. So the node asks each of them for its status,
//! and takes no part in Raft until each call has been answered or has failed. A node that answers and belongs
//! to this cluster is a *respondent*. From the answers, the node computes its *vote limit*: this node votes only
//! for candidates whose log reaches that limit. The limit has two parts:
//!
//! - The greatest commit index of a respondent. This part holds until the node stops. It blocks no election,
//!   because each future leader has all committed entries.
//! - The last entry of each respondent that is a voter, because this entry may be committed although the respondent
//!   does not know that yet. This part holds only for a few election timeouts. Otherwise, if the respondent failed
//!   and no other node had its last entry, the remaining majority could elect no leader. With
//!   [`crate::Options::verify_start`], this part holds until the node's own log has reached the entry.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::{Configuration, EntryId, Incarnation, LogIndex, Member, NodeId, Term};

use super::sole_voter::{DIALED_WITHIN, votes_alone};
use crate::maps::SmallMap;
use crate::status::Status;

/// For this many election timeouts after another voter has answered, this node votes only for candidates whose
/// log is at least as up to date as that voter's. The other voter may need this long to start an election,
/// because it may be starting too: it first waits for the nodes that do not answer, and then for its election
/// timer.
const PREFERRED_TIMEOUTS: u32 = 4;

pub(super) struct StartCheck {
    own: NodeId,
    /// This node's last entry at startup.
    start_last: EntryId,
    /// This node's configuration at startup.
    start_configuration: Configuration,
    /// The nodes that the connector was created with.
    listed: Vec<NodeId>,
    /// Only if this node is a sole voter: the peers that have sent packets to this node, and the time of each
    /// peer's last packet.
    dialers: SmallMap<NodeId, Duration>,
    /// When the node stops waiting for silent nodes. `None` with `verify_start`, which waits indefinitely.
    wait_until: Option<Duration>,
    /// The node waits at least until this time, even if no answer is missing.
    not_before: Duration,
    /// How long the last entry of a respondent raises the vote limit: see [`PREFERRED_TIMEOUTS`].
    preferred_for: Duration,
    phase: Phase,
    respondents: SmallMap<NodeId, Respondent>,
    /// The nodes that a sole voter has counted as respondents, although they may belong to another cluster.
    /// They are asked again, because this cluster's real member may later return to the same address.
    strangers: BTreeSet<NodeId>,
    /// The nodes to which at least one status call has ended. The value is the incarnation that has answered,
    /// if any. Once the start is verified, a failed call resets the value to `None`, so that
    /// [`StartCheck::failed_holders`] can tell which nodes no longer answer.
    asked: SmallMap<NodeId, Option<Incarnation>>,
    /// Only for a replica on a host: the other hosts that have answered, and whether each has a replica of
    /// this group.
    hosts: SmallMap<NodeId, bool>,
    /// Whether a call has ended since the last [`StartCheck::advance`].
    has_news: bool,
    /// The nodes to ask. [`StartCheck::advance`] computes this field and the next two.
    unanswered: Vec<NodeId>,
    vote_limit: (EntryId, LogIndex),
    next_deadline: Duration,
}

/// The facts from the latest status of a respondent.
struct Respondent {
    incarnation: Incarnation,
    configuration: Configuration,
    commit: LogIndex,
    /// The last entry that is known to be committed.
    committed: Option<EntryId>,
    last: EntryId,
    /// The last entry that the respondent has, or had before its log was damaged.
    reached: EntryId,
    /// Until when `reached` raises the vote limit.
    preferred_until: Duration,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// The node takes no part in Raft.
    Waiting,
    /// The node takes part in Raft, but keeps asking the other nodes, because a late answer can still raise
    /// the vote limit before the next election.
    Asking,
    /// Only the answers to calls in progress still count.
    Done,
}

impl StartCheck {
    pub(super) fn new(
        own: NodeId,
        log: (EntryId, Configuration),
        listed: Vec<NodeId>,
        wait_until: Option<Duration>,
        election_timeout: Duration,
    ) -> StartCheck {
        let (last, start_configuration) = log;
        let mut check = StartCheck {
            own,
            start_last: last,
            start_configuration,
            listed,
            dialers: SmallMap::new(),
            wait_until,
            not_before: Duration::ZERO,
            preferred_for: election_timeout.saturating_mul(PREFERRED_TIMEOUTS),
            phase: Phase::Waiting,
            respondents: SmallMap::default(),
            strangers: BTreeSet::new(),
            asked: SmallMap::default(),
            hosts: SmallMap::new(),
            has_news: true,
            unanswered: Vec::new(),
            vote_limit: (EntryId::ZERO, LogIndex::ZERO),
            next_deadline: Duration::MAX,
        };
        check.advance(last, false, Duration::ZERO);
        check
    }

    /// Keeps the node out of Raft until the time `until` at least.
    pub(super) fn hold_until(&mut self, until: Duration) {
        self.phase = Phase::Waiting;
        self.not_before = until;
        self.has_news = true;
        self.vote_limit = self.limit_at(Duration::ZERO);
        self.next_deadline = self.next_deadline.min(until);
    }

    /// Records that `peer` has sent a packet. If this node is the sole voter in its own log, the check then
    /// asks `peer` too. The connector's list of nodes may be as old as the data, and so may lack members that
    /// were added later.
    pub(super) fn heard(&mut self, peer: NodeId, now: Duration) {
        if votes_alone(&self.start_configuration, self.own)
            && self.dialers.len() < Configuration::MEMBERS_MAX
        {
            let is_new = self.dialers.insert(peer, now).is_none();
            self.has_news |= is_new;
        }
    }

    /// Whether `verify_start` is set and all other voters have answered. The node keeps asking these voters
    /// until its own log reaches the vote limit.
    pub(super) fn is_verified(&self) -> bool {
        self.wait_until.is_none() && !self.is_waiting()
    }

    /// Whether the node must ignore all packets.
    pub(super) fn is_waiting(&self) -> bool {
        self.phase == Phase::Waiting
    }

    pub(super) fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    pub(super) fn unanswered(&self) -> &[NodeId] {
        &self.unanswered
    }

    /// Returns the arguments for [`raft_core::Node::set_vote_limit`].
    pub(super) fn vote_limit(&self) -> (EntryId, LogIndex) {
        self.vote_limit
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.next_deadline
    }

    /// Returns the members according to the most up-to-date log that is known.
    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        self.newest().members().into_iter()
    }

    /// Returns the nodes whose answer `verify_start` requires, but that did not answer when they were asked.
    pub(super) fn overdue(&self) -> Vec<NodeId> {
        if !self.is_waiting() || self.wait_until.is_some() {
            return Vec::new();
        }
        self.missing().into_iter().filter(|id| self.asked.contains_key(id)).collect()
    }

    /// Returns the voters that no longer answer, but hold entries that are not available elsewhere: not on
    /// this node, and not on any voter that still answers. Because of `verify_start`, this node refuses all
    /// candidates until one of these voters returns. `last` is the last entry of this node.
    pub(super) fn failed_holders(&self, last: EntryId, now: Duration) -> Vec<NodeId> {
        if self.is_waiting() || !self.is_verifying() {
            return Vec::new();
        }
        let voters =
            self.respondents.iter().filter(|(id, respondent)| self.is_voter(**id, respondent));
        let (answering, failed): (Vec<_>, Vec<_>) = voters
            .partition(|(id, respondent)| self.answered_by(**id) == Some(respondent.incarnation));
        let available =
            answering.iter().map(|(_, respondent)| respondent.reached).fold(last, Ord::max);
        let is_needed = |respondent: &Respondent| {
            respondent.reached > available && respondent.preferred_until <= now
        };
        failed.iter().filter(|(_, respondent)| is_needed(respondent)).map(|(id, _)| **id).collect()
    }

    pub(super) fn host_answered(&mut self, host: NodeId, has_replica: bool) {
        if self.is_verifying() && self.targets().contains(&host) {
            self.hosts.insert(host, has_replica);
        }
    }

    pub(super) fn failed(&mut self, peer: NodeId) {
        if self.phase != Phase::Done {
            let answer = if self.is_verified() { None } else { self.answered_by(peer) };
            self.asked.insert(peer, answer);
            self.has_news = true;
        }
    }

    /// Takes the status of a peer. Returns the peer's term if this node may have voted in that term and
    /// forgotten the vote.
    pub(super) fn answered(
        &mut self,
        status: Status,
        is_respondent: bool,
        now: Duration,
    ) -> Option<Term> {
        let peer = status.id;
        let term = status.term;
        let is_first = self.is_unanswered(peer);
        if !self.targets().contains(&peer) || !(is_first || self.is_verifying()) {
            return None;
        }
        self.asked.insert(peer, Some(status.incarnation));
        self.has_news = true;
        // A peer that seems to be in another cluster does not count, but a waiting sole voter still uses the
        // peer's status. If this node's data is old, all voters may have been replaced since, so its own
        // cluster looks like another one. Ignoring the peer could let the node elect itself on old data.
        let leads_alone = votes_alone(&self.start_configuration, self.own) && self.is_waiting();
        if !is_respondent && !leads_alone {
            return None;
        }
        if !is_respondent {
            self.strangers.insert(peer);
        } else if self.strangers.remove(&peer) {
            self.respondents.remove(&peer);
        }
        // Once this node has stopped waiting, a later status of a known respondent does not raise the vote
        // limit. Any terms and entries that are new in that status reached the respondent after this node's
        // start, so this node cannot have forgotten them.
        let before = self.respondents.get(&peer).filter(|_| !self.is_waiting());
        // A new incarnation means that the respondent has lost its disk since its earlier answer. The new status
        // says nothing about the entries that the respondent had, so the earlier answer stays.
        if before.is_some_and(|before| before.incarnation != status.incarnation) {
            return None;
        }
        let before = before.map(|before| before.reached);
        let Status { incarnation, configuration, commit, last, .. } = status;
        let reached = last.max(status.lost.unwrap_or_default());
        if before.is_none_or(|before| reached < before) {
            let respondent = Respondent {
                incarnation,
                // Clones share their memory, so an equal configuration is stored only once.
                configuration: if configuration == self.start_configuration {
                    self.start_configuration.clone()
                } else {
                    configuration
                },
                commit,
                committed: if commit == last.index { Some(last) } else { status.snapshot },
                last,
                reached,
                preferred_until: now.saturating_add(self.preferred_for),
            };
            self.respondents.insert(peer, respondent);
        }
        before.is_none().then_some(term)
    }

    /// Updates the phase, the nodes to ask and the vote limit. Returns whether any of them may have
    /// changed. `last` is the last entry of this node.
    pub(super) fn advance(&mut self, last: EntryId, has_leader: bool, now: Duration) -> bool {
        let (limit, _) = self.vote_limit;
        let is_done = match self.wait_until {
            Some(_) => has_leader,
            None => last >= limit,
        };
        if self.phase == Phase::Asking && is_done && !self.has_news {
            self.phase = Phase::Done;
        } else if !self.has_news && now < self.next_deadline {
            return false;
        }
        self.has_news = false;
        // Stops waiting for the `dialers` that no longer send packets. Such a node may have been removed and
        // shut down, and would then never answer.
        self.dialers.retain(|_, heard_at| now < heard_at.saturating_add(DIALED_WITHIN));
        let targets = self.targets();
        let has_waited = match self.wait_until {
            Some(until) => until <= now || targets.iter().all(|id| self.asked.contains_key(id)),
            None => self.missing().is_empty(),
        };
        if self.is_waiting() && has_waited && now >= self.not_before {
            self.phase = Phase::Asking;
        }
        let is_open = |id: &NodeId| {
            self.phase != Phase::Done && (self.is_verifying() || self.is_unanswered(*id))
        };
        self.unanswered = targets.into_iter().filter(is_open).collect();
        self.vote_limit = self.limit_at(now);
        let preferred =
            self.respondents.values().map(|it| it.preferred_until).filter(|at| *at > now);
        let waits = self.wait_until.into_iter().chain([self.not_before]);
        let waits = waits.filter(|at| self.is_waiting() && *at > now);
        self.next_deadline = preferred.chain(waits).min().unwrap_or(Duration::MAX);
        true
    }

    fn is_unanswered(&self, peer: NodeId) -> bool {
        self.answered_by(peer).is_none() || self.strangers.contains(&peer)
    }

    fn answered_by(&self, peer: NodeId) -> Option<Incarnation> {
        self.asked.get(&peer).copied().flatten()
    }

    /// Whether the node verifies its start, and so keeps asking all nodes, even those that have answered. A
    /// later answer can end the wait in two ways. It can show that the cluster has removed a dead member. Or it
    /// can lower the vote limit, if a respondent has crashed and lost a last entry that was not durable yet.
    pub(super) fn is_verifying(&self) -> bool {
        self.wait_until.is_none() && self.phase != Phase::Done
    }

    /// Computes the vote limit. While the node waits, the limit is so high that no candidate can reach it.
    fn limit_at(&self, now: Duration) -> (EntryId, LogIndex) {
        if self.is_waiting() {
            return (EntryId::ZERO, LogIndex(u64::MAX));
        }
        let mut last = EntryId::ZERO;
        let mut index = LogIndex::ZERO;
        for (id, respondent) in self.respondents.iter() {
            index = index.max(respondent.commit);
            last = last.max(respondent.committed.unwrap_or_default());
            let is_preferred = self.is_verifying() || now < respondent.preferred_until;
            if is_preferred && self.is_voter(*id, respondent) {
                last = last.max(respondent.reached);
            }
        }
        (last, index)
    }

    /// Whether the respondent `id` is a voter according to its own log, or according to the most up-to-date log
    /// that this node knows of.
    fn is_voter(&self, id: NodeId, respondent: &Respondent) -> bool {
        let votes = |known: &Configuration| known.is_voter_as(id, respondent.incarnation);
        votes(self.newest()) || votes(&respondent.configuration)
    }

    /// Returns the configuration from the most up-to-date log, comparing this node's log and the respondents'
    /// logs.
    fn newest(&self) -> &Configuration {
        let theirs = self.respondents.values().map(|it| (it.last, &it.configuration));
        let all = theirs.chain([(self.start_last, &self.start_configuration)]);
        let known = all.filter(|(_, configuration)| !configuration.voters().is_empty());
        known
            .max_by_key(|(last, _)| *last)
            .map_or(&self.start_configuration, |(_, configuration)| configuration)
    }

    /// Returns all nodes that the check asks.
    fn targets(&self) -> BTreeSet<NodeId> {
        let members =
            self.members().chain(self.start_configuration.members()).map(|member| member.id);
        members
            .chain(self.listed.iter().chain(self.dialers.keys()).copied())
            .filter(|id| *id != self.own)
            .collect()
    }

    /// Returns the nodes that must still answer before the start is verified. All other voters must answer, and
    /// not only a majority. This node may have forgotten a vote for a candidate, and that candidate may be the
    /// only node that knows the term of the vote. Learners must answer too: a candidate is still listed as a
    /// learner if no other node knows of its promotion.
    fn missing(&self) -> Vec<NodeId> {
        let newest = self.newest();
        if newest.voters().is_empty() || votes_alone(newest, self.own) {
            return self
                .targets()
                .into_iter()
                .filter(|id| {
                    !self.respondents.contains_key(id) && self.hosts.get(id) != Some(&false)
                })
                .collect();
        }
        let is_missing = |member: &&Member| {
            let respondent = self.respondents.get(&member.id).map(|it| it.incarnation);
            let has_answered = match newest.is_voter(member.id) {
                true => respondent.is_some_and(|respondent| member.is(member.id, respondent)),
                // A learner can be promoted only after the configuration names its incarnation. So a learner
                // without a named incarnation cannot be a candidate, and need not answer. For other learners,
                // any answer of the named incarnation counts, even if the learner is not a respondent. A learner
                // that catches up may have such an old log that it looks like a node of another cluster.
                false => {
                    // On hosts, any answer of the learner's host is enough, because a host has only one replica
                    // of the group. If that replica is not the named incarnation, the learner was deleted, or
                    // was created after this node's start.
                    self.hosts.contains_key(&member.id)
                        || member
                            .incarnation
                            .is_none_or(|it| self.answered_by(member.id) == Some(it))
                }
            };
            member.id != self.own
                && member.incarnation != Some(Incarnation::NOBODY)
                && !has_answered
        };
        self.members().filter(is_missing).map(|member| member.id).collect()
    }
}

#[cfg(test)]
mod tests;
