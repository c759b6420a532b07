//! Elections (§5.2, §5.4.1) and pre-votes (diss. §9.6).
//!
//! `Node::receive_request_vote` grants votes. `Node::reset_election_timer` sets the election
//! timeout. `Node::count_votes` decides when a candidate has won.
//!
//! `election/contact.rs` tracks the contact with the leader, and enters new terms.

mod contact;

use alloc::vec::Vec;
use core::time::Duration;

use crate::configuration::Sender;
use crate::node::RoleState;
use crate::quorum::Tally;
use crate::{
    Configuration, Effects, EntryId, Incarnation, Member, Message, Node, NodeId, Term, Vote,
};

/// The state of an election or a pre-vote: the answers that this node has received, and when it
/// asks again.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Votes {
    answers: Vec<Answer>,
    /// Voters that asked for pre-votes during this node's own pre-vote. The node repeats its request to such
    /// a voter immediately, but only once. Without this limit, two nodes that refuse each other would
    /// exchange requests without a pause.
    rivals: Vec<NodeId>,
    /// The voters that abstain because they run on an old copy of their disk: see `loss.rs`.
    abstaining: Vec<NodeId>,
    /// When the node started to ask for votes.
    pub(crate) since: Duration,
    /// Whether the leader told this node to campaign (diss. §3.10).
    transfer: bool,
    /// Whether the next [`Node::drain`] sends requests to the voters that have not answered.
    ask: bool,
    /// When to repeat the requests to the voters that have not answered.
    pub(crate) ask_again_at: Duration,
}

#[derive(Copy, Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
struct Answer {
    from: Sender,
    granted: bool,
}

impl Votes {
    /// Creates the state at the start of an election, without answers. The next [`Node::drain`]
    /// sends the first requests. The node repeats them after `interval`.
    fn new(now: Duration, interval: Duration) -> Votes {
        let ask_again_at = now.saturating_add(interval);
        let answers = Vec::new();
        let rivals = Vec::new();
        let abstaining = Vec::new();
        Votes { answers, rivals, abstaining, since: now, transfer: false, ask: true, ask_again_at }
    }

    /// Records an answer. A grant replaces a refusal. A refusal never replaces a grant, because the
    /// refusal may be the older answer, delivered late.
    fn record(&mut self, from: Sender, granted: bool) {
        match self.answers.iter_mut().find(|answer| answer.from.id == from.id) {
            Some(answer) if granted => *answer = Answer { from, granted },
            Some(_) => {}
            None => self.answers.push(Answer { from, granted }),
        }
    }

    fn by(&self, id: NodeId) -> Option<bool> {
        self.answers.iter().find(|answer| answer.from.id == id).map(|answer| answer.granted)
    }

    /// Returns the answer that counts as that of `voter`. An answer of another incarnation of the
    /// same node does not count.
    fn of(&self, voter: &Member) -> Option<bool> {
        let answer = self.answers.iter().find(|answer| voter.matches_sender(answer.from));
        answer.map(|answer| answer.granted)
    }

    /// Returns whether the election is won, lost or still open. Voters that have forgotten entries abstain
    /// (`loss.rs`). If at most half of the voters abstain, the votes of all the others are enough to win,
    /// even without a quorum. No other node can win then, because each quorum contains one of those others.
    fn tally(&self, configuration: &Configuration) -> Tally {
        let abstains = |voter: &Member| self.abstaining.contains(&voter.id);
        let is_unanimous = |voters: &[Member]| {
            voters.iter().all(|voter| abstains(voter) || self.of(voter) == Some(true))
                && voters.iter().filter(|voter| abstains(voter)).count() <= voters.len() / 2
        };
        let sets = [configuration.voters(), configuration.outgoing()];
        match !self.abstaining.is_empty() && sets.into_iter().all(is_unanimous) {
            true => Tally::Won,
            false => configuration.tally(|voter| self.of(voter)),
        }
    }

    /// Sorts the answers. Their order has no effect, so the model checker should treat states that
    /// differ only in this order as equal.
    #[cfg(feature = "model")]
    pub(crate) fn canonicalize(&mut self) {
        self.answers.sort_by_key(|answer| answer.from.id);
        self.rivals.sort();
        self.abstaining.sort();
    }

    /// Asks node `id` again, since that node may now grant the request that it refused before. Only the first
    /// call for `id` makes the next [`Node::drain`] send the request. After a later call, the request waits
    /// until this node next repeats its requests to all voters that have not answered.
    fn ask_again(&mut self, id: NodeId) {
        self.answers.retain(|answer| answer.from.id != id || answer.granted);
        if !self.rivals.contains(&id) {
            self.rivals.push(id);
            self.ask = true;
        }
    }
}

impl Node {
    /// Whether this node may become leader: it is a voter in the latest configuration, or in an
    /// earlier one that may still be in force.
    ///
    /// If the latest configuration removes this node, but is not known to be committed, this node
    /// may still lead. It may be the only node that can complete the change (diss. §4.2.2). As a
    /// leader, it does not count itself towards a majority of the new voters.
    pub(crate) fn is_electable(&self) -> bool {
        let votes = |configuration: &Configuration| self.configurations.has_vote_in(configuration);
        // `has_vote` is only a fast path for the usual case: `since` includes the latest configuration too.
        (self.configurations.has_vote() || self.configurations.since(self.commit).any(votes))
            && self.can_campaign()
    }

    /// Whether this node can start an election: its term can still grow, and its log has all
    /// entries that it has acknowledged.
    fn can_campaign(&self) -> bool {
        self.term.next() < Term(u64::MAX)
            && self.lost().is_none()
            && !self.abstains()
            && self.vote_limits.allow_log(self.log.last())
    }

    /// Whether a log that ends with `last` is at least as up-to-date as this node's log (§5.4.1). The
    /// comparison treats entries that this node's disk has lost as if they were still in the log.
    fn is_up_to_date(&self, last: EntryId) -> bool {
        last >= self.log.last().max(self.last_before_damage) && self.vote_limits.allow_log(last)
    }

    /// Whether this node may have to lead for a short time although it is a learner.
    ///
    /// After an unfinished change of membership, this node may be a voter in a candidate's configuration, but
    /// only a learner in its own. The candidate may then need this node's vote to win. But this node must
    /// refuse the vote if its own log is more up-to-date than the candidate's (§5.4.1). If no other voter can
    /// win either, this learner has to lead first.
    pub(crate) fn is_needed(&self) -> bool {
        let learners = self.configuration().learners();
        self.log.last().index > self.commit
            && learners.iter().any(|learner| self.configurations.is_own(learner))
            && self.can_campaign()
    }

    /// When the election timer of a learner that may have to lead (`is_needed`) expires, the learner starts
    /// an election with a probability of 1 / `LEARNER_ONE_IN`.
    pub(crate) const LEARNER_ONE_IN: u64 = 8;

    /// Whether to start an election now that the election timer has expired. A learner skips most of its
    /// timeouts at random, so that a voter usually starts an election first.
    fn campaigns(&mut self) -> bool {
        self.is_electable()
            || (self.is_needed() && self.random.next().is_multiple_of(Node::LEARNER_ONE_IN))
    }

    fn as_sender(&self) -> Sender {
        let id = self.options.id;
        let incarnation = self.incarnation;
        Sender { id, incarnation, is_meant: self.configurations.is_known() }
    }

    pub(crate) fn own_vote(&self) -> Vote {
        Vote { candidate: self.options.id, incarnation: self.incarnation }
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        let configuration = self.configuration();
        let [voter] = configuration.voters() else { return false };
        !configuration.is_joint() && self.configurations.is_own(voter)
    }

    /// Whether no other node can be the leader: this node is the only voter, and the configuration that says
    /// so is committed. Until that commit, the leader that proposed the configuration may still lead. The
    /// answer is `false` if this node has lost entries, because those entries may have added voters. It is
    /// also `false` while this node knows a leader, because the existence of a leader suggests that this node
    /// has forgotten such entries without noticing.
    fn has_no_other_leader(&self) -> bool {
        self.is_sole_voter()
            && self.configuration_is_committed()
            && self.lost().is_none()
            && self.leader.is_none()
    }

    /// Restarts the election timer with a random timeout of one to two times
    /// `Options::election_timeout` (§5.2). If a follower is the only voter, the timeout is zero,
    /// since it has no leader to wait for.
    pub(crate) fn reset_election_timer(&mut self) {
        let alone = self.has_no_other_leader();
        self.election_timeout = match alone && matches!(self.role, RoleState::Follower) {
            true => Duration::ZERO,
            false => self.random.timeout(self.options.election_timeout),
        };
        self.election_deadline = self.now().saturating_add(self.election_timeout);
    }

    /// Handles a tick of a node that is not the leader. Starts an election if the election timer
    /// has expired.
    pub(crate) fn tick_election(&mut self) {
        let now = self.now();
        if now >= self.election_deadline {
            // The status must not show a leader that this node has not heard for an election
            // timeout.
            self.leader = None;
            let campaigns = matches!(self.role, RoleState::Candidate(_));
            if campaigns && !self.disk.holds_vote(self.term, self.own_vote()) {
                // This candidate's vote for itself is not durable yet, so the candidate stays in its term. In
                // a new term, it would have to write a new vote. With a slow disk, each term would then end
                // before its vote is durable.
                self.reset_election_timer();
                return;
            }
            match self.campaigns() {
                // A learner always starts with a pre-vote, so that its term does not grow while it
                // is cut off (diss. §9.6).
                true if self.options.pre_vote || !self.is_electable() => self.pre_campaign(),
                true => self.campaign(false),
                false => self.reset_election_timer(),
            }
            return;
        }
        let again = now.saturating_add(self.options.heartbeat_interval);
        match &mut self.role {
            RoleState::PreCandidate(votes) | RoleState::Candidate(votes)
                if now >= votes.ask_again_at =>
            {
                votes.ask = true;
                votes.ask_again_at = again;
            }
            RoleState::PreCandidate(_)
            | RoleState::Candidate(_)
            | RoleState::Follower
            | RoleState::Leader(_) => {}
        }
    }

    /// Starts a pre-vote: asks the other voters whether this node could win an election. Its term
    /// and vote do not change (diss. §9.6).
    fn pre_campaign(&mut self) {
        let mut votes = Votes::new(self.now(), self.options.heartbeat_interval);
        votes.record(self.as_sender(), true);
        self.role = RoleState::PreCandidate(votes);
        self.reset_election_timer();
        self.count_pre_votes();
    }

    /// Starts an election: enters the next term and votes for itself (§5.2). The node sends
    /// requests and counts its own vote only after the term and the vote are durable.
    pub(crate) fn campaign(&mut self, transfer: bool) {
        self.enter_term(self.term.next());
        self.vote = Some(self.own_vote());
        let votes = Votes::new(self.now(), self.options.heartbeat_interval);
        self.role = RoleState::Candidate(Votes { transfer, ..votes });
        self.reset_election_timer();
    }

    /// Counts the candidate's vote for itself, if that vote is durable.
    #[cold]
    pub(crate) fn own_vote_may_count(&mut self) {
        let term = self.term;
        let own = self.as_sender();
        let own_vote = self.own_vote();
        if let RoleState::Candidate(votes) = &mut self.role
            && self.disk.holds_vote(term, own_vote)
        {
            votes.record(own, true);
            self.count_votes();
        }
    }

    /// Records that a voter abstains from this node's election or pre-vote.
    pub(crate) fn count_abstention(&mut self, from: Sender) {
        let counts = self.vote_counts(from);
        if let RoleState::PreCandidate(votes) | RoleState::Candidate(votes) = &mut self.role
            && counts
            && !votes.abstaining.contains(&from.id)
        {
            votes.abstaining.push(from.id);
            self.count_votes();
            self.count_pre_votes();
        }
    }

    fn count_pre_votes(&mut self) {
        let RoleState::PreCandidate(votes) = &self.role else { return };
        match votes.tally(self.configuration()) {
            Tally::Won => self.campaign(false),
            Tally::Lost => self.role = RoleState::Follower,
            Tally::Open => {}
        }
    }

    fn count_votes(&mut self) {
        let RoleState::Candidate(votes) = &self.role else { return };
        match votes.tally(self.configuration()) {
            // The candidate waits until its own vote is durable, even if the votes of the other
            // nodes are already a majority. Otherwise it could crash, forget this term, and win it
            // a second time.
            Tally::Won if votes.by(self.options.id) == Some(true) => self.lead(),
            Tally::Lost => self.role = RoleState::Follower,
            Tally::Won | Tally::Open => {}
        }
    }

    /// Sends vote requests to the voters that have not answered.
    #[cold]
    pub(crate) fn drain_election(&mut self, effects: &mut Effects) {
        let id = self.options.id;
        let own_vote = self.own_vote();
        let campaign = self.term.next();
        let last = self.log.last();
        let (votes, message) = match &mut self.role {
            RoleState::PreCandidate(votes) => (votes, Message::PreVote { campaign, last }),
            RoleState::Candidate(votes) if self.disk.holds_vote(self.term, own_vote) => {
                let transfer = votes.transfer;
                (votes, Message::RequestVote { last, transfer })
            }
            RoleState::Candidate(_) | RoleState::Follower | RoleState::Leader(_) => return,
        };
        if !core::mem::take(&mut votes.ask) {
            return;
        }
        let configuration = self.configurations.latest();
        let waiting = configuration.members().into_iter().map(|member| member.id).filter(|other| {
            *other != id && configuration.is_voter(*other) && votes.by(*other).is_none()
        });
        for voter in waiting.collect::<Vec<_>>() {
            effects.messages.push(self.envelope(voter, message.clone()));
        }
    }

    /// Answers a [`Message::PreVote`]. The message does not change this node's term, and does not
    /// restart its election timer.
    #[cold]
    pub(crate) fn receive_pre_vote(&mut self, from: NodeId, campaign: Term, last: EntryId) {
        if self.abstains() && campaign > self.term && self.is_up_to_date(last) {
            return self.declare_abstention(from);
        }
        let own = (self.log.last(), self.options.id);
        let mut granted = campaign > self.term
            && self.is_up_to_date(last)
            && !self.hears_a_leader()
            && self.has_joined();
        // If this node is asking for pre-votes too, the two nodes are rivals: if both started an
        // election, they could split the votes. So the node with the more up-to-date log goes first
        // or, if the logs are equal, the node with the greater id. The other node gives up its own
        // pre-vote.
        //
        // In a cluster of three nodes, one of two rivals then always wins, in every order of
        // events. In a cluster of five, reordered messages can still split the votes. The cluster
        // then elects a leader after the next election timeout.
        let is_rival = campaign == self.term.next() && self.configuration().is_voter(from);
        let now = self.now();
        let interval = self.options.heartbeat_interval;
        let mut yields = false;
        if let RoleState::PreCandidate(votes) = &mut self.role
            && is_rival
        {
            let goes_first = own >= (last, from);
            // Suppose that this node goes first, but is not elected within a heartbeat interval.
            // Perhaps only the rival can win, so this node grants the request anyway. It also
            // continues its own pre-vote: if both nodes gave up, neither would ask for votes.
            granted &= !goes_first || now >= votes.since.saturating_add(interval);
            yields = granted && !goes_first;
            if !yields {
                // The rival has just asked for pre-votes, so it hears no leader any more. It may
                // now grant a request that it refused before.
                votes.ask_again(from);
            }
        }
        if yields {
            self.role = RoleState::Follower;
            self.reset_election_timer();
        }
        let answer = self.envelope(from, Message::PreVoteResponse { campaign, granted });
        self.answers.push(answer);
    }

    /// Counts the answer to this node's pre-vote request. The answer counts only if `campaign`, the term that
    /// the request asked about, is the one after this node's current term. The sender's own term does not
    /// matter, since a pre-vote changes no term.
    #[cold]
    pub(crate) fn receive_pre_vote_response(
        &mut self,
        from: Sender,
        campaign: Term,
        granted: bool,
    ) {
        let counts = self.vote_counts(from);
        if let RoleState::PreCandidate(votes) = &mut self.role
            && campaign == self.term.next()
            && counts
        {
            votes.record(from, granted);
            self.count_pre_votes();
        }
    }

    /// Whether the sender's vote counts. If the configuration names another incarnation of the sender, the
    /// vote does not count: the sender may have lost its disk, and so may have forgotten its earlier votes.
    fn vote_counts(&mut self, from: Sender) -> bool {
        let counts = self.configuration().matches_sender(from);
        let is_forgotten = !counts && self.configuration().is_voter(from.id);
        self.counters.forgotten_incarnations += u64::from(is_forgotten);
        counts
    }

    /// Whether this node must ignore a [`Message::RequestVote`] completely, including its term. As long as
    /// this node hears a leader, the candidate is probably a node that was removed or cut off. The
    /// candidate's higher term would depose the leader (§6, diss. §4.2.3).
    pub(crate) fn is_disruption(&self) -> bool {
        self.options.check_quorum && self.hears_a_leader()
    }

    /// Answers a [`Message::RequestVote`] of the current term.
    ///
    /// The node grants its vote if it has not voted for another candidate or followed a leader in
    /// this term, and if the candidate's log is at least as up-to-date as its own (§5.2, §5.4.1).
    ///
    /// Two incarnations of a node are two candidates. Both may be running: one as a voter of the
    /// configuration before a change, the other as a voter of the configuration after it. The node
    /// also votes for a candidate that is not a voter in the configuration that the node knows,
    /// since the candidate may know a newer configuration.
    #[cold]
    pub(crate) fn receive_request_vote(&mut self, from: Sender, last: EntryId) {
        if self.abstains() && self.is_up_to_date(last) {
            return self.declare_abstention(from.id);
        }
        let asked = Vote { candidate: from.id, incarnation: from.incarnation };
        let free = match self.vote {
            Some(vote) => vote == asked,
            None => self.leader.is_none() && self.vote_limits.allow_new_vote_in(self.term),
        };
        let granted = free && self.is_up_to_date(last) && self.has_joined();
        if granted {
            self.vote = Some(asked);
            // `drain_vote` sends the vote once the vote is durable.
            self.follower.vote_owed = true;
            // A pre-candidate gives up its own attempt when it votes for another candidate.
            self.role = RoleState::Follower;
            self.reset_election_timer();
        } else {
            let is_rival = self.vote == Some(self.own_vote()) && self.leader.is_none();
            if is_rival && last > self.log.last() && !self.configuration().is_voter(from.id) {
                // Wait longer than any election timeout, so that the candidate, whose log is more up-to-date,
                // starts the next election first. The candidate is not a voter in this node's configuration,
                // so it gets no vote requests from which to learn this node's new terms. Without the wait,
                // the candidate might enter each term only after this node has voted for itself in that term.
                let wait = self.election_timeout.saturating_add(self.options.election_timeout);
                self.election_deadline = self.now().saturating_add(wait);
            }
            let answer = Message::VoteResponse { candidate: from.incarnation, granted };
            let answer = self.envelope(from.id, answer);
            self.answers.push(answer);
        }
    }

    /// Whether this node may vote. Its latest configuration must have voters. If that configuration
    /// contains this node's id, it must also contain the node's current incarnation. A node that
    /// knows that it lacks entries is exempt from both conditions.
    ///
    /// A node that fails these conditions is about to join as a learner, or has lost its disk, and
    /// with it its earlier votes and acknowledgements.
    ///
    /// While a voter is being replaced, the configuration contains two incarnations of it: the old
    /// one as a voter and the new one as a learner. The old incarnation may still vote. It has
    /// forgotten nothing, and the cluster needs its vote if the new incarnation never becomes a
    /// voter.
    fn has_joined(&self) -> bool {
        if self.lost().is_some() || self.vote_limits.replace_log(self.log.last()) {
            // This node lacks entries, perhaps including the configuration that admitted it. It may vote
            // anyway, because the vote counts only if the candidate's configuration accepts this node's
            // incarnation.
            return true;
        }
        let configuration = self.configuration();
        !configuration.voters().is_empty()
            && (!configuration.contains(self.options.id)
                || configuration
                    .every_incarnation()
                    .any(|member| self.configurations.is_own(member)))
    }

    /// Sends a granted vote once the vote is durable.
    #[cold]
    pub(crate) fn drain_vote(&mut self, effects: &mut Effects) {
        if let Some(vote) = self.vote
            && self.disk.holds_vote(self.term, vote)
        {
            self.follower.vote_owed = false;
            let Vote { candidate, incarnation } = vote;
            let answer = Message::VoteResponse { candidate: incarnation, granted: true };
            effects.messages.push(self.envelope(candidate, answer));
        }
    }

    #[cold]
    pub(crate) fn receive_vote_response(
        &mut self,
        from: Sender,
        candidate: Incarnation,
        granted: bool,
    ) {
        if candidate != self.incarnation {
            self.counters.misaddressed += 1;
            return;
        }
        let counts = self.vote_counts(from);
        if let RoleState::Candidate(votes) = &mut self.role
            && counts
        {
            votes.record(from, granted);
            self.count_votes();
        }
    }
}
