//! The impairments that the followers have reported to this leader.
//!
//! A follower reports each change, and repeats an impairment with each answer to a heartbeat. A report ends
//! when several answers have come without it. So a lost message cannot mislead the leader for long.
//!
//! A sleeping group has no heartbeats. So on a host, the follower also repeats an impairment each second, and
//! a report also ends after a few seconds without a repetition.

use std::time::Duration;

use raft_core::NodeId;

use crate::maps::SmallMap;
use crate::replica::driver::duties::NEVER;
use crate::replica::driver::state::State;
use crate::status::Impairment;

/// A report lasts for this many answers, so that it outlasts the loss of a few repetitions.
const ANSWERS_MAX: u8 = 4;

/// The same limit for the repetitions that come each second.
const LASTS_ON_HOST: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct Reports(SmallMap<NodeId, Report>);

#[derive(Copy, Clone)]
struct Report {
    impairment: Impairment,
    answers_left: u8,
    ends_at: Duration,
}

impl Reports {
    pub(super) fn set(&mut self, follower: NodeId, impairment: Option<Impairment>, state: &State) {
        let Some(impairment) = impairment else {
            self.0.remove(&follower);
            return;
        };
        let ends_at = if state.settings.is_on_host { state.after(LASTS_ON_HOST) } else { NEVER };
        self.0.insert(follower, Report { impairment, answers_left: ANSWERS_MAX, ends_at });
    }

    /// Counts an answer to a heartbeat. Returns whether this has ended the follower's report.
    pub(super) fn answered(&mut self, follower: NodeId) -> bool {
        let Some(report) = self.0.get_mut(&follower) else { return false };
        let Some(left) = report.answers_left.checked_sub(1) else {
            self.0.remove(&follower);
            return true;
        };
        report.answers_left = left;
        false
    }

    /// Removes the reports that are too old, or whose senders are no longer followers of this node.
    pub(super) fn remove_outdated(&mut self, state: &State) {
        // The new map has no spare room, so an idle replica keeps no memory for past reports.
        for (id, report) in std::mem::take(&mut self.0).iter() {
            if state.leads() && state.is_member(*id) && state.now < report.ends_at {
                self.0.insert(*id, *report);
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.0.values().map(|report| report.ends_at).min().unwrap_or(NEVER)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, Impairment)> {
        self.0.iter().map(|(id, report)| (*id, report.impairment))
    }
}
