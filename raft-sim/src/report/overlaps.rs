//! Watches the packets of a run to detect when the heartbeat rounds that confirm reads overlap.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_rsm::raft_core::{Envelope, Message, NodeId};

use crate::checkers::round_number;

/// The key of the count in [`super::Counts::workload`].
pub(super) const KEY: &str = "overlapping read rounds";

/// The shortest heartbeat interval of a plan. Within this time, a leader starts at most one periodic
/// heartbeat round.
const RECENT: Duration = Duration::from_millis(15);

/// For each leader: its recent rounds that no peer has answered, with their start times.
#[derive(Debug, Default)]
pub(super) struct Overlaps(BTreeMap<NodeId, VecDeque<(u64, Duration)>>);

impl Overlaps {
    /// Returns whether `sent` starts a heartbeat round while two recent rounds are unanswered. This counts as
    /// an overlap of read rounds: at most one of the three rounds is periodic, so the other two were started
    /// for reads or, rarely, for a membership change.
    pub(super) fn starts_one(&mut self, now: Duration, sent: &Envelope) -> bool {
        if let Message::HeartbeatResponse { round, .. } = sent.message {
            self.0.entry(sent.to).or_default().retain(|(open, _)| *open > round_number(round));
        }
        let Message::Heartbeat { round: Some(round), .. } = sent.message else { return false };
        let rounds = self.0.entry(sent.from).or_default();
        let round = round_number(round);
        if rounds.back().is_some_and(|(latest, _)| *latest == round) {
            return false;
        }
        rounds.retain(|(_, started_at)| now < *started_at + RECENT);
        rounds.push_back((round, now));
        rounds.len() > 2
    }
}
