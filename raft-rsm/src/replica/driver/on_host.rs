//! The part of the driver that only a replica on a host has. It lets the replica sleep, by the rules of
//! `raft_core::sleep`, and keeps it within the budgets of its host.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use raft_core::sleep::{Event, Sleeper};
use raft_core::{NodeId, Term};

use super::duties::Duties;
use super::state::State;
use crate::replica::intake::Batch;
use crate::sync::{Permit, lock};
use crate::transport::HostLink;
use crate::transport::host_link::{Delivered, HostInputs, Published};

/// Above this size of the log entries in the memory of a host, each replica drops its durable ones.
const TAIL_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The replicas of a host share this budget for the growth of their logs between two snapshots. The host
/// keeps the place of each write in memory, and reads the whole log at its start.
const LOG_BYTES_MAX: u64 = 256 * 1024 * 1024;
const LOG_SHARE_BYTES_MIN: u64 = 8 * 1024;

/// A woken replica that does not sleep again lets the next one wake after this many election timeouts.
const WAKING_TIMEOUTS: u32 = 4;

pub(super) struct OnHost {
    link: Arc<HostLink>,
    sleeper: Sleeper,
    inputs: HostInputs,
    /// The host's count of changed contacts, from before this round read them.
    changes: u64,
    /// The permit with which the host has woken this replica, and until when it may keep it.
    waking: Option<(Permit, Duration)>,
    /// The priority in the latest promise of a leader.
    leader_priority: u32,
    offering: Offering,
    published: Published,
    /// This replica's share of `HostParts::tail_bytes`.
    tail_bytes: usize,
    /// Whether the replica has had packets or requests since it last freed its memory.
    pub(super) has_worked: bool,
}

/// The right to send offers (`duties/priorities.rs`).
enum Offering {
    No,
    Waits(oneshot::Receiver<Permit>),
    Yes { _permit: Permit },
}

impl OnHost {
    pub(super) fn new(link: Arc<HostLink>, state: &mut State) -> Box<OnHost> {
        let (interval, timeout) = (state.options.core.heartbeat_interval, state.election_timeout());
        let mut timing = lock(&link.host.timing);
        *timing =
            Some(timing.map_or((interval, timeout), |it| (it.0.min(interval), it.1.min(timeout))));
        drop(timing);
        state.may_offer = false;
        Box::new(OnHost {
            link,
            sleeper: Sleeper::default(),
            inputs: HostInputs::default(),
            changes: 0,
            waking: None,
            leader_priority: u32::MAX,
            offering: Offering::No,
            published: Published { priority: state.options.priority, ..Published::default() },
            tail_bytes: 0,
            has_worked: true,
        })
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let polled = self.link.poll_take(cx).map(|inputs| self.inputs = inputs);
        if let Offering::Waits(waiting) = &mut self.offering
            && let Poll::Ready(permit) = waiting.poll_unpin(cx)
        {
            self.offering = permit.map_or(Offering::No, |_permit| Offering::Yes { _permit });
            return Poll::Ready(());
        }
        polled
    }

    /// Precedes the tick. Counts the beats as messages, and adds the lost peers to `batch`.
    pub(super) fn begin_round(
        &mut self,
        state: &mut State,
        duties: &mut Duties,
        batch: &mut Batch,
    ) {
        let (link, now, term) = (&*self.link, state.now, state.node.term());
        self.changes = link.host.contacts.changes();
        let replicas = link.host.replicas.load(Ordering::Relaxed).max(1) as u64;
        state.log_share_bytes = (LOG_BYTES_MAX / replicas).max(LOG_SHARE_BYTES_MIN);
        self.has_worked |= !batch.packets.is_empty() || !batch.requests.is_empty();
        if !batch.requests.is_empty() {
            self.published.awaited_until = state.after(state.options.request_timeout);
        }
        if let Some(permit) = self.inputs.waking.take() {
            let wait = state.election_timeout().saturating_mul(WAKING_TIMEOUTS);
            self.waking.get_or_insert((permit, state.after(wait)));
        }
        let (State { node, clock, .. }, priority) = (state, self.published.priority);
        let session_of = |host| link.host.contacts.session(host);
        self.sleeper.begin_round(node, now, session_of, |event| match event {
            Event::Heard(peer, at) => {
                clock.led_until(term, at);
                duties.heard_beat(peer, at);
            }
            Event::Disconnected(peer) => batch.disconnected.push(peer),
            Event::Send { .. } => send(link, priority)(event),
        });
    }

    pub(super) fn answered(&mut self, follower: NodeId, now: Duration) {
        self.sleeper.answered(follower, now);
    }

    /// Follows the packets, because a follower takes a promise only from the leader that it knows.
    pub(super) fn take_signals(&mut self, state: &mut State, duties: &mut Duties) {
        let (link, node) = (&*self.link, &state.node);
        for Delivered { from, session, signal, priority } in mem::take(&mut self.inputs.signals) {
            let session_of = |host| link.host.contacts.session(host);
            let send = send(link, self.published.priority);
            self.sleeper.receive(node, (from, session, signal), session_of, send);
            // The peer may have restarted with another program.
            duties.versions.forget(from);
            if node.leader() == Some(from) {
                self.leader_priority = priority;
            }
        }
        let wants_to_lead = self.leader_priority < state.options.priority
            && node.leader().is_some_and(|leader| self.sleeper.has_promise_of(leader))
            && node.configuration().is_voter_as(node.id(), node.incarnation())
            && !duties.disk_space.is_full();
        match (&self.offering, wants_to_lead) {
            (Offering::No, true) => self.offering = Offering::Waits(link.host.offering.acquire()),
            (Offering::Yes { .. }, false) => self.offering = Offering::No,
            (Offering::Waits(_), _) | (Offering::No, false) | (Offering::Yes { .. }, true) => {}
        }
        state.may_offer = matches!(self.offering, Offering::Yes { .. });
    }

    /// Follows the effects. Decides whether the replica sleeps.
    pub(super) fn end_round(&mut self, state: &mut State) {
        let link = &*self.link;
        if self.published.peers.is_empty() && state.node.term() == Term(0) {
            // The preferred voter of a new group campaigns first, which saves a transfer.
            let share = f64::from(u32::MAX - state.options.priority) / f64::from(u32::MAX);
            let wait = state.election_timeout().min(Duration::from_secs(3600)).mul_f64(2.0 * share);
            let at = state.after(wait);
            Sleeper::begin_first_election(&mut state.node, at);
        }
        let session_of = |host| link.host.contacts.session(host);
        self.sleeper.end_round(&state.node, session_of, send(link, self.published.priority));
        self.published.is_asleep = self.sleeper.is_asleep();
        self.published.peers = self.sleeper.peers().collect();
        link.publish(self.published);
        // The host may have judged by the values of the previous round.
        if link.host.contacts.changes() != self.changes {
            link.wake(None);
        }
        self.waking.take_if(|(_, until)| self.published.is_asleep || *until <= state.now);
        if self.count_tail(state.node.tail_bytes()) > TAIL_BYTES_MAX {
            self.evict(state);
        }
    }

    /// Returns the size of the entries of all replicas.
    fn count_tail(&mut self, bytes: usize) -> usize {
        let growth = bytes.wrapping_sub(mem::replace(&mut self.tail_bytes, bytes));
        self.link.host.tail_bytes.fetch_add(growth, Ordering::Relaxed).wrapping_add(growth)
    }

    fn evict(&mut self, state: &mut State) {
        // Entries that the applier has not got yet would have to be read again at once.
        if state.queued >= state.node.durable() {
            Sleeper::evict(&mut state.node);
            self.count_tail(state.node.tail_bytes());
        }
    }

    /// Frees the entries of a sleeping replica.
    pub(super) fn shrink(&mut self, state: &mut State) {
        if self.sleeper.is_asleep() {
            self.evict(state);
        }
        self.has_worked = !self.sleeper.is_asleep();
    }

    /// Returns the deadline of the core and the duties.
    pub(super) fn next_deadline(&self, state: &State, duties: &Duties) -> Duration {
        let duties_at = match self.sleeper.is_asleep() {
            true => duties.next_deadline_asleep(state, |peer| self.sleeper.reaches(peer)),
            false => duties.next_deadline(),
        };
        let waking_until = self.waking.as_ref().map_or(Duration::MAX, |(_, until)| *until);
        self.sleeper.next_tick(&state.node).min(duties_at).min(waking_until)
    }

    pub(super) fn stop(&mut self) {
        self.sleeper.stop(send(&self.link, self.published.priority));
        (self.waking, self.offering, self.inputs) = (None, Offering::No, HostInputs::default());
        self.count_tail(0);
        self.link.close();
    }
}

fn send(link: &HostLink, priority: u32) -> impl Fn(Event) {
    move |event| {
        if let Event::Send { to, session, signal } = event {
            link.host.contacts.send((to, session, signal), link.group, priority);
        }
    }
}
