//! The part of the driver that only a replica on a host has. It lets the replica sleep, by the rules of
//! `raft_core::sleep`, and keeps it within the budgets of its host.

mod returns;
mod turn;

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use raft_core::sleep::{Event, Sleeper};
use raft_core::{Envelope, Message, NodeId};

use self::returns::Returns;
use self::turn::Turn;
use super::link::{Delivered, HostInputs, HostLink, Published};
use crate::Options;
use crate::replica::driver::duties::Duties;
use crate::replica::driver::peer_message::PeerMessage;
use crate::replica::driver::state::State;
use crate::replica::driver::{Hosting, RoundSummary, SnapshotLimits};
use crate::replica::intake::{Batch, Completion, Intake};
use crate::replica::request::{Refusal, Request};
use crate::sync::{Pace, Permit, lock};
use crate::transport::Packet;

/// The replicas of a host share this budget for the growth of their logs between two snapshots. The host
/// keeps the place of each write in memory, and reads the whole log at its start.
const LOG_BYTES_MAX: u64 = 256 * 1024 * 1024;
const LOG_SHARE_BYTES_MIN: u64 = 8 * 1024;

pub(super) struct OnHost {
    link: Arc<HostLink>,
    sleeper: Sleeper,
    inputs: HostInputs,
    /// The host's count of changed contacts, from before this round read them.
    changes: u64,
    turn: Turn,
    /// The permit for which the replica has waited in the queue. Its turn begins with the next round.
    granted: Option<Permit>,
    returns: Returns,
    /// The packet that [`OnHost::hold`] keeps. The signals wait too, because a follower takes a promise only from a
    /// leader that it knows.
    held: Option<Box<Packet>>,
    /// Whether a follower has promised since this leader has last asked for a confirmation.
    has_new_promise: bool,
    /// The priority in the latest promise of a leader.
    leader_priority: u32,
    offering: Offering,
    published: Published,
    /// This replica's shares of the two totals in `HostParts`.
    busy_leaders: usize,
    tail_bytes: usize,
    /// The leader whose entries this replica has dropped, because the host had no room for them.
    resend_from: Option<NodeId>,
    /// Whether the replica has had packets or requests since it last freed its memory.
    has_worked: bool,
    /// Whether this round has a request.
    has_new_request: bool,
    /// When a request has first found this replica awake without a leader.
    awaited_since: Option<Duration>,
}

/// The right to send offers (`duties/priorities.rs`).
enum Offering {
    No,
    /// The replica asks for it at this time.
    At(Duration),
    Waits(oneshot::Receiver<Permit>),
    Yes {
        _permit: Permit,
    },
}

impl Hosting for OnHost {
    fn await_start(&self, intake: Arc<Intake>) -> BoxFuture<'static, ()> {
        let link = Arc::clone(&self.link);
        Box::pin(async move { turn::await_turn(&link, &intake).await })
    }

    fn snapshot_limits(&self, options: &Options) -> SnapshotLimits {
        let host = &self.link.host;
        let pace =
            host.pace.get_or_init(|| Arc::new(Pace::new(options.snapshot_bytes_per_second_max)));
        SnapshotLimits { pace: Arc::clone(pace), senders: Arc::clone(&host.sending) }
    }

    fn attach(&mut self, state: &mut State) {
        let interval = state.options.core.heartbeat_interval;
        let timeout = state.election_timeout();
        let mut timing = lock(&self.link.host.timing);
        *timing =
            Some(timing.map_or((interval, timeout), |it| (it.0.min(interval), it.1.min(timeout))));
        drop(timing);
        state.is_on_host = true;
        state.may_offer = false;
        self.link.host.share(&mut state.options);
        self.published.priority = state.priority;
    }

    fn span(&self, host: NodeId) -> tracing::Span {
        tracing::error_span!(parent: None, "group", id = self.link.group.0, node = host.0)
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut polled = self.link.poll_take(cx, &mut self.inputs);
        if let Some(permit) = self.turn.poll_next(cx) {
            self.granted = Some(permit);
            polled = Poll::Ready(());
        }
        if let Offering::Waits(waiting) = &mut self.offering
            && let Poll::Ready(permit) = waiting.poll_unpin(cx)
        {
            self.offering = permit.map_or(Offering::No, |_permit| Offering::Yes { _permit });
            return Poll::Ready(());
        }
        polled
    }

    /// Precedes the tick. Counts the beats as messages, and adds the lost peers to `batch`.
    fn begin_round(&mut self, state: &mut State, duties: &mut Duties, batch: &mut Batch) {
        let link = &*self.link;
        let now = state.now;
        let term = state.node.term();
        if mem::replace(&mut self.changes, link.host.contacts.changes()) != self.changes {
            duties.versions.ask_again(now);
            duties.request_review();
            self.returns.contacts_changed();
        }
        let replicas = link.host.replicas.load(Ordering::Relaxed).max(1) as u64;
        state.log_share_bytes = (LOG_BYTES_MAX / replicas).max(LOG_SHARE_BYTES_MIN);
        self.has_worked |= !batch.packets.is_empty() || !batch.requests.is_empty();
        let is_awaited = batch.completions.iter().any(|it| matches!(it, Completion::Awaited));
        self.has_new_request = is_awaited || !batch.requests.is_empty();
        if self.has_new_request {
            self.published.awaited_until = state.after(state.options.request_timeout);
        }
        if self.has_new_request && state.leads() {
            for host in link.host.contacts.full_hosts() {
                duties.disk_space.heard_of_disk(host, state.is_member(host), state);
            }
        }
        if is_awaited && state.node.leader().is_none() {
            self.turn.exempt_until(self.published.awaited_until);
        }
        if link.host.tail.is_exceeded() {
            self.resend_from = refuse_entries(batch, state.leads()).or(self.resend_from);
            if self.resend_from.is_some() {
                link.host.tail.await_room(&self.link);
            }
        } else if let Some(leader) = self.resend_from.take() {
            state.send(leader, PeerMessage::Resend);
        }
        let session_of = |host| link.host.contacts.session(host);
        if let Some(permit) = self.granted.take() {
            self.turn.begin(permit, state);
        }
        if let Some(permit) = self.inputs.waking.take() {
            // A replica that is busy anyway would keep the permit for a whole turn, and so delay the others.
            let Published { is_asleep, is_throttled, peers, .. } = self.published;
            let was_idle = is_asleep || is_throttled || peers.is_empty();
            if was_idle || returns::has_returned_peer(&self.sleeper, session_of) {
                self.turn.begin(permit, state);
            }
            self.returns.accept();
        }
        if self.returns != Returns::Seen {
            let has_news =
                !self.inputs.signals.is_empty() || !link.host.contacts.full_hosts().is_empty();
            self.returns.decide(&self.sleeper, state, batch, has_news, session_of);
        }
        let was_throttled = self.published.is_throttled;
        if self.has_new_request
            || (was_throttled && batch.packets.iter().any(|it| is_futile_campaign(it, state)))
        {
            self.turn.exempt_briefly();
        } else if self.sleeper.next_tick(&state.node) <= now {
            self.turn.timer_expired();
        }
        state.is_throttled = was_throttled && !self.turn.may_run_timers(now);
        if state.is_throttled {
            Sleeper::postpone_timers(&mut state.node, now);
        }
        let State { node, clock, .. } = state;
        let priority = self.published.priority;
        let hidden = self.returns.hidden_sessions(&self.sleeper);
        let session_of = |host| {
            let hidden = hidden.iter().find(|(peer, _)| *peer == host);
            hidden.map_or_else(|| session_of(host), |(_, session)| *session)
        };
        self.sleeper.begin_round(node, now, session_of, |event| match event {
            Event::Heard(peer, at) => {
                clock.led_until(term, at);
                duties.heard_beat(peer, at);
            }
            Event::Disconnected(peer) => batch.disconnected.push(peer),
            Event::Send { .. } => send(link, priority)(event),
        });
    }

    /// Keeps a heartbeat until the check of the start has ended, so the leader need not repeat it.
    fn hold(&mut self, packet: Packet) {
        let Packet::Raft(Envelope { message, .. }) = &packet else { return };
        if matches!(message, Message::Heartbeat { round: Some(_), .. }) {
            self.held = Some(Box::new(packet));
        }
    }

    fn take_held(&mut self) -> Option<Packet> {
        // The heartbeat of a leader that has died meanwhile would delay the election.
        let packet = self.held.take()?;
        self.has_session_with(packet.from()).then_some(*packet)
    }

    fn answered(&mut self, follower: NodeId, now: Duration) {
        self.sleeper.answered(follower, now);
    }

    /// Follows the packets, because a follower takes a promise only from the leader that it knows.
    fn take_signals(&mut self, state: &mut State, duties: &mut Duties) {
        if self.held.is_some() {
            return;
        }
        let link = &*self.link;
        let node = &state.node;
        for Delivered { from, session, signal, priority } in mem::take(&mut self.inputs.signals) {
            let session_of = |host| link.host.contacts.session(host);
            let send = send(link, self.published.priority);
            self.sleeper.receive(node, (from, session, signal), session_of, send);
            self.has_new_promise |= state.leads() && self.sleeper.has_promise_of(from);
            // The peer may have restarted with another program.
            duties.versions.forget(from);
            if node.leader() == Some(from) {
                self.leader_priority = priority;
            }
        }
        state.may_offer = matches!(self.offering, Offering::Yes { .. });
    }

    fn has_session_with(&self, host: NodeId) -> bool {
        self.link.host.contacts.session(host).is_open
    }

    fn in_contact_since(&self, host: NodeId) -> Option<Duration> {
        self.link.host.contacts.opened_at(host)
    }

    /// Returns whether this leader sends nothing to `host`, because it ignores its return.
    fn ignores(&self, host: NodeId) -> bool {
        self.returns.are_ignored() && self.sleeper.closed_session(host).is_some()
    }

    fn end_round(&mut self, state: &mut State, duties: &Duties, summary: RoundSummary) {
        if summary.is_review || summary.has_callers || !self.keeps_following(state) {
            self.plan_sleep(state, duties, summary.has_callers);
            self.pace(state, summary.has_commit_notices);
        } else {
            self.sleeper.await_commit(&state.node, send(&self.link, self.published.priority));
        }
        self.limit_tail(state);
    }

    fn awaits_permit(&self) -> bool {
        self.turn.is_queued() || matches!(self.offering, Offering::Waits(_))
    }

    /// Whether the replicas do not fit into the processor's cache together. The threshold is `turns_max`
    /// only so that the simulator reaches it.
    fn has_many_replicas(&self) -> bool {
        self.link.host.replicas.load(Ordering::Relaxed) >= self.link.host.turns_max
    }

    fn next_deadline(&self, state: &State, duties: &Duties) -> Duration {
        let Published { is_asleep, is_throttled, .. } = self.published;
        let may_ask = |peer| !is_throttled && self.sleeper.reaches(peer);
        // The periodic checks of a busy leader can wait for its next heartbeat.
        let duties_at = match is_asleep || is_throttled || self.busy_leaders > 0 {
            true => duties.next_deadline_asleep(state, may_ask),
            false => duties.next_deadline(),
        };
        let offer_at = if let Offering::At(at) = self.offering { at } else { Duration::MAX };
        self.sleeper.next_tick(&state.node).min(duties_at).min(self.turn.ends_at()).min(offer_at)
    }

    fn may_shrink(&self, state: &State) -> bool {
        let awaits_commit =
            state.node.leader().is_some() && state.applied < state.node.last().index;
        self.has_worked && self.busy_leaders == 0 && !awaits_commit
    }

    fn shrink(&mut self, state: &mut State) {
        if self.sleeper.is_asleep() && has_queued_all(state) {
            self.evict(state);
        }
        self.has_worked = !self.sleeper.is_asleep() && !self.published.is_throttled;
    }

    fn stop(&mut self) {
        self.sleeper.stop(send(&self.link, self.published.priority));
        self.turn = Turn::default();
        self.offering = Offering::No;
        self.inputs = HostInputs::default();
        self.granted = None;
        self.count_tail(0);
        count(&self.link.host.busy_leaders, &mut self.busy_leaders, 0);
        self.link.close();
    }
}

impl OnHost {
    pub(super) fn new(link: Arc<HostLink>) -> Box<OnHost> {
        let mut sleeper = Sleeper::default();
        if !link.host.contacts.reminds {
            sleeper.omit_reminders();
        }
        Box::new(OnHost {
            link,
            sleeper,
            inputs: HostInputs::default(),
            changes: 0,
            turn: Turn::default(),
            granted: None,
            returns: Returns::default(),
            held: None,
            has_new_promise: false,
            leader_priority: u32::MAX,
            offering: Offering::No,
            published: Published::default(),
            busy_leaders: 0,
            tail_bytes: 0,
            resend_from: None,
            has_worked: true,
            has_new_request: false,
            awaited_since: None,
        })
    }

    /// Asks for the right to send offers, or gives it back.
    fn plan_offers(&mut self, state: &State, duties: &Duties) {
        let node = &state.node;
        let at = duties.priorities.silent_until();
        let wants_to_lead = self.leader_priority < state.priority
            && node.leader().is_some_and(|leader| self.sleeper.has_promise_of(leader))
            && node.configuration().is_voter_as(node.id(), node.incarnation())
            && !duties.disk_space.is_full();
        match &self.offering {
            _ if !wants_to_lead => self.offering = Offering::No,
            _ if state.now < at => self.offering = Offering::At(at),
            Offering::No | Offering::At(_) => {
                self.offering = Offering::Waits(self.link.host.offering.acquire());
            }
            Offering::Waits(_) | Offering::Yes { .. } => {}
        }
    }

    /// The preferred voter of a new group campaigns first, which saves a transfer.
    fn plan_first_election(&self, state: &mut State) {
        let group = self.link.group;
        let own = state.priority;
        let voters = state.node.configuration().voters();
        if voters.len() > 1 && own == group.priority_on(state.node.id()) {
            let rank: u32 = voters.iter().map(|it| u32::from(group.priority_on(it.id) > own)).sum();
            let at = state.after((state.election_timeout() / 2).saturating_mul(1 + 8 * rank));
            Sleeper::begin_first_election(&mut state.node, at);
        }
    }

    /// If writes are spread over many groups, their heartbeats and commit notices would cost more than the
    /// writes. So all busy leaders together begin about one round in each `Options::batch_delay_max`.
    /// Follows [`OnHost::plan_sleep`].
    fn pace(&mut self, state: &mut State, has_commit_notices: bool) {
        let Published { is_asleep, is_throttled, awaited_until, .. } = self.published;
        let is_awaited = !is_asleep && !is_throttled && state.now < awaited_until;
        let is_busy = state.leads() && (is_awaited || has_commit_notices);
        let all = count(&self.link.host.busy_leaders, &mut self.busy_leaders, is_busy.into());
        let leaders = if is_busy && all > 1 { u32::try_from(all).unwrap_or(u32::MAX) } else { 0 };
        let wait = state.options.batch_delay_max.saturating_mul(leaders);
        state.commit_notice_delay = wait.min(Sleeper::delay_max(&state.node));
        if !is_asleep {
            let wait = if is_awaited { wait } else { Duration::ZERO };
            self.sleeper.delay_heartbeat(&mut state.node, wait);
            self.sleeper.await_responses(&mut state.node);
            if self.has_new_promise && self.sleeper.confirm_at_once(&mut state.node) {
                self.has_new_promise = false;
            }
        }
    }

    /// Returns whether this follower still sleeps, so that a step can leave out [`OnHost::plan_sleep`].
    fn keeps_following(&self, state: &State) -> bool {
        self.published.is_asleep
            && state.node.leader().is_some_and(|leader| self.sleeper.has_promise_of(leader))
            && !self.has_new_request
            && matches!(self.offering, Offering::No)
            && self.turn.ends_at() == Duration::MAX
    }

    /// Keeps the entries in memory within the budget of the host.
    fn limit_tail(&mut self, state: &mut State) {
        self.count_tail(state.node.tail_bytes());
        let budget = &self.link.host.tail;
        if budget.is_nearly_full() || (budget.is_half_full() && has_queued_all(state)) {
            self.evict(state);
        }
    }

    /// Throttles a replica that is awake without a request, unless it has a turn.
    fn plan_turn(&mut self, state: &State, duties: &Duties) {
        let Published { is_asleep, is_throttled: was_throttled, .. } = self.published;
        // A follower sleeps before it has caught up. If its turn ended then, a restarted host would wake
        // the leaders faster than they can send their entries.
        let is_behind = || duties.peers.as_ref().is_some_and(|it| it.may_be_behind(state));
        self.turn.end_if_due(is_asleep && !is_behind(), state.now);
        self.published.is_throttled = false;
        if is_asleep {
            // A throttled replica has kept its entries.
            self.has_worked |= was_throttled;
        } else if !self.turn.acquire(&self.link.host.awake, state) {
            self.published.is_throttled = self.sleeper.throttle(&state.node);
        }
    }

    /// Lets the host wake other replicas slowly, unless the election seems to fail.
    fn report_awaited_election(&mut self, state: &State) {
        if self.published.is_asleep || state.node.leader().is_some() {
            self.awaited_since = None;
        } else if self.has_new_request
            && state.now.saturating_sub(*self.awaited_since.get_or_insert(state.now))
                < state.election_timeout()
        {
            *lock(&self.link.host.awaited_election_at) = state.now;
        }
    }

    fn count_tail(&mut self, bytes: usize) {
        self.link.host.tail.set_share(&mut self.tail_bytes, bytes);
    }

    fn evict(&mut self, state: &mut State) {
        Sleeper::evict(&mut state.node);
        self.count_tail(state.node.tail_bytes());
    }

    /// Follows the effects. Decides whether the replica sleeps.
    fn plan_sleep(&mut self, state: &mut State, duties: &Duties, has_callers: bool) {
        if has_callers {
            self.turn.exempt_briefly();
        }
        if self.published.peers.is_empty() {
            self.plan_first_election(state);
        }
        self.plan_offers(state, duties);
        let link = &*self.link;
        let session_of = |host| link.host.contacts.session(host);
        self.sleeper.end_round(&state.node, session_of, send(link, self.published.priority));
        self.published.is_asleep = self.sleeper.is_asleep();
        self.published.peers = self.sleeper.peers().collect();
        self.plan_turn(state, duties);
        self.link.publish(self.published);
        // The host may have judged by the values of the previous round.
        if self.link.host.contacts.changes() != self.changes {
            self.returns.accept();
            self.link.wake(None);
        }
        self.report_awaited_election(state);
    }
}

/// Whether `packet` asks for a vote that this replica refuses, because it leads or has a newer log. The
/// candidate then waits for a heartbeat or a campaign of this replica.
fn is_futile_campaign(packet: &Packet, state: &State) -> bool {
    let Packet::Raft(Envelope { message, .. }) = packet else { return false };
    matches!(message, Message::PreVote { last, .. } | Message::RequestVote { last, .. }
        if state.leads() || *last < state.node.last())
}

/// Whether the applier has got all durable entries. Otherwise evicted ones would be read again soon.
fn has_queued_all(state: &State) -> bool {
    state.queued >= state.node.durable()
}

/// Refuses the proposals and drops the entries in `batch`. Returns the sender of the last dropped entries.
fn refuse_entries(batch: &mut Batch, leads: bool) -> Option<NodeId> {
    let Batch { requests, packets, refused_requests, refused_packets, .. } = batch;
    // A client stays with a busy node, so a follower must still refer it to the leader.
    for proposal in requests.extract_if(.., |it| leads && matches!(it, Request::Propose { .. })) {
        *refused_requests += 1;
        proposal.refuse(Refusal::Busy);
    }
    let is_append = |packet: &mut Packet| {
        matches!(packet, Packet::Raft(Envelope { message: Message::AppendEntries { .. }, .. }))
    };
    let mut leader = None;
    for dropped in packets.extract_if(.., is_append) {
        *refused_packets += 1;
        leader = Some(dropped.from());
    }
    leader
}

/// Replaces a replica's `share` of `total` by `new`, and returns the total.
fn count(total: &AtomicUsize, share: &mut usize, new: usize) -> usize {
    match new.wrapping_sub(mem::replace(share, new)) {
        0 => total.load(Ordering::Relaxed),
        growth => total.fetch_add(growth, Ordering::Relaxed).wrapping_add(growth),
    }
}

fn send(link: &HostLink, priority: u32) -> impl Fn(Event) {
    move |event| {
        if let Event::Send { to, session, signal } = event {
            link.host.contacts.send((to, session, signal), link.group, priority);
        }
    }
}
