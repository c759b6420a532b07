//! Notices that the state machine takes too long for an entry. A leader then transfers its leadership to a
//! voter that can serve. Otherwise that leader's heartbeats would keep the other nodes from electing a leader
//! whose state machine works.
//!
//! If the entry takes long on every node, leadership must not move around for ever. Followers usually report
//! that they lag too, but a report can be late or lost. So two more rules apply:
//!
//! - If a node becomes the leader again while it applies the same entry, it waits four times as long before the
//!   next transfer. The node does not stop transferring, because perhaps only its own state machine hangs.
//! - If the state machine completes the entry after all, the node doubles its timeout. All nodes apply the
//!   same entries, so an entry that is slow everywhere doubles the timeout on every node.

use std::time::Duration;

use raft_core::{LogIndex, Term};

use super::NEVER;
use super::snapshots::Snapshots;
use crate::replica::applier::Queue;
use crate::replica::driver::state::State;

/// Watches how long the state machine takes for each entry.
#[derive(Debug)]
pub(super) struct ApplyStall {
    /// How long the state machine may take for an entry. The value doubles each time that the machine
    /// completes an entry late.
    timeout: Duration,
    /// `None` while no entry waits for the state machine.
    current: Option<Current>,
    /// Whether this node has led in the latest pass.
    leads: bool,
    /// Whether the machine was in a migration, or in the trial of one, in the latest pass.
    is_migrating: bool,
}

/// The entry that the state machine is applying.
#[derive(Debug)]
struct Current {
    /// The last entry that the state machine completed before the current one.
    after: LogIndex,
    since: Duration,
    is_late: bool,
    /// The latest term in which this node has led while applying this entry, and the time of its next attempt
    /// to transfer the leadership.
    lead: Option<(Term, Duration)>,
    /// How long this node stays leader while this entry is being applied, before it transfers its leadership.
    lead_max: Duration,
}

/// The actions that the driver must take because the state machine takes too long.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
struct Stalled {
    /// Whether the entry has just exceeded the timeout.
    is_news: bool,
    transfers_leadership: bool,
}

impl ApplyStall {
    pub(super) fn new(timeout: Duration) -> ApplyStall {
        ApplyStall { timeout, current: None, leads: false, is_migrating: false }
    }

    /// Returns whether the current entry has taken longer than the timeout.
    pub(super) fn is_late(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.is_late)
    }

    pub(super) fn is_migrating(&self) -> bool {
        self.is_migrating
    }

    /// A migration is expected to take long, and a restart would only begin it anew.
    pub(super) fn hangs(&self) -> bool {
        self.is_late() && !self.is_migrating
    }

    /// Records the state at the time `now`. `completed` is the last entry that the state machine
    /// has completed, or `None` if no further entry waits. `leads` is the current term if this node
    /// leads.
    fn observe(
        &mut self,
        completed: Option<LogIndex>,
        leads: Option<Term>,
        now: Duration,
    ) -> Stalled {
        self.leads = leads.is_some();
        if self.current.as_ref().map(|current| current.after) != completed {
            if self.current.take().is_some_and(|done| done.is_late) {
                self.timeout = self.timeout.saturating_mul(2);
            }
            self.current = completed.map(|after| Current {
                after,
                since: now,
                is_late: false,
                lead: None,
                lead_max: self.timeout,
            });
        }
        let Some(current) = &mut self.current else { return Stalled::default() };
        let was_late = current.is_late;
        current.is_late |= now.saturating_sub(current.since) >= self.timeout;
        let mut transfers_leadership = false;
        if let Some(term) = leads {
            if current.lead.is_some_and(|(before, _)| before != term) {
                current.lead_max = current.lead_max.saturating_mul(4);
                current.lead = None;
            }
            let next = now.saturating_add(current.lead_max);
            let (_, at) = current.lead.get_or_insert((term, next));
            if *at <= now {
                transfers_leadership = true;
                // This node tries again if no other node has taken over by then.
                *at = next;
            }
        }
        Stalled { is_news: current.is_late && !was_late, transfers_leadership }
    }

    /// Returns when the current entry becomes late, or when this leader gives up waiting for it.
    pub(super) fn next_deadline(&self) -> Duration {
        let Some(current) = &self.current else { return NEVER };
        let late_at =
            if current.is_late { NEVER } else { current.since.saturating_add(self.timeout) };
        current.lead.filter(|_| self.leads).map_or(late_at, |(_, at)| at.min(late_at))
    }

    /// Returns the entry that the machine is applying, if this leader has waited long enough for it.
    pub(super) fn run(
        &mut self,
        state: &State,
        applier: &Queue,
        snapshots: &Snapshots,
    ) -> Option<LogIndex> {
        let was_migrating = std::mem::replace(&mut self.is_migrating, applier.is_migrating());
        // The time of a migration does not count against the entry that has waited for it.
        self.current.take_if(|_| was_migrating && !self.is_migrating);
        let completed = state.applied.max(applier.applied());
        let is_applying = state.applied < state.queued && !snapshots.is_restoring();
        let leads = state.leads().then(|| state.node.term());
        let Stalled { is_news, transfers_leadership } =
            self.observe(is_applying.then_some(completed), leads, state.now);
        let index = completed.next();
        if is_news && self.is_migrating {
            tracing::info!(node = %state.node.id(), %index, "a migration takes long; wait until it has finished");
        } else if is_news {
            tracing::warn!(node = %state.node.id(), %index, "the state machine takes too long for this entry");
        }
        transfers_leadership.then_some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const AFTER: Option<LogIndex> = Some(LogIndex(7));

    /// Returns whether the node must transfer its leadership.
    fn transfers(stall: &mut ApplyStall, leads: u64, seconds: u32) -> bool {
        let leads = (leads > 0).then_some(Term(leads));
        stall.observe(AFTER, leads, seconds * SECOND).transfers_leadership
    }

    #[test]
    fn leader_transfers_leadership_later_when_it_leads_again() {
        let mut stall = ApplyStall::new(5 * SECOND);
        assert!(!transfers(&mut stall, 1, 0) && !transfers(&mut stall, 1, 4));
        assert!(transfers(&mut stall, 1, 5));
        assert!(!transfers(&mut stall, 1, 9), "the transfer is in progress");
        assert!(transfers(&mut stall, 1, 10), "the transfer has failed");
        assert!(!transfers(&mut stall, 0, 11));
        assert!(!transfers(&mut stall, 3, 12) && !transfers(&mut stall, 3, 31));
        assert!(transfers(&mut stall, 3, 32));
        assert!(!transfers(&mut stall, 5, 40) && !transfers(&mut stall, 5, 119));
        assert!(transfers(&mut stall, 5, 120));
    }

    #[test]
    fn new_leader_with_hanging_machine_transfers_leadership() {
        let mut stall = ApplyStall::new(5 * SECOND);
        assert!(!transfers(&mut stall, 0, 0) && !transfers(&mut stall, 0, 60));
        assert!(!transfers(&mut stall, 2, 61), "the other nodes may be as late");
        assert!(transfers(&mut stall, 2, 66));
    }

    #[test]
    fn late_entry_is_reported_once() {
        let mut stall = ApplyStall::new(5 * SECOND);
        let news = (0..20).filter(|n| stall.observe(AFTER, None, *n * SECOND).is_news);
        assert_eq!(news.collect::<Vec<_>>(), [5]);
        assert_eq!(stall.observe(None, None, 60 * SECOND), Stalled::default());
    }

    /// Each command takes `seconds` on each of three nodes. Returns the commands during which
    /// leadership was transferred.
    fn commands_with_transfers(seconds: u32) -> Vec<u64> {
        let mut nodes = [(); 3].map(|()| ApplyStall::new(5 * SECOND));
        let mut leader = 0;
        let mut term = 1;
        let mut now = Duration::ZERO;
        let mut transfers = Vec::new();
        for command in 0..100 {
            for _ in 0..seconds {
                let mut is_transferred = false;
                for (id, node) in nodes.iter_mut().enumerate() {
                    let leads = (id == leader).then_some(Term(term));
                    is_transferred |=
                        node.observe(Some(LogIndex(command)), leads, now).transfers_leadership;
                }
                if is_transferred {
                    leader = (leader + 1) % nodes.len();
                    term += 1;
                    transfers.push(command);
                }
                now += SECOND;
            }
        }
        transfers
    }

    #[test]
    fn leadership_settles_if_commands_are_slow_on_all_nodes() {
        assert!(commands_with_transfers(5).is_empty());
        assert_eq!(commands_with_transfers(8), [0]);
        let transfers = commands_with_transfers(60);
        assert!(
            transfers.len() <= 12 && transfers.iter().all(|command| *command < 5),
            "{transfers:?}"
        );
    }
}
