//! Checks that a leader confirms a follower's read only by a heartbeat round that started after the request
//! had arrived (Raft dissertation, §6.4).
//!
//! An older round proves only that the node led before the read began. Another node may have become leader
//! and committed a write since then, and the read would miss this write. That timing is rare, so the clients'
//! history would seldom show the mistake. This checker therefore examines the messages.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_rsm::raft_core::{Envelope, Message, NodeId, ReadOutcome, Term};
use raft_rsm::transport::Packet;

use super::{Checker, LINEARIZABILITY, View};
use crate::event::{Event, ParcelId};

/// Returns the number of a heartbeat round, which is the same for all followers. The higher bits of the field
/// `round` hold a flag and a hash of the receiver's incarnation: see `docs/internals/formats.md`.
pub(crate) fn round_number(round: u64) -> u64 {
    round & ((1 << 47) - 1)
}

#[derive(Debug, Default)]
pub(super) struct ReadRounds {
    leaders: BTreeMap<(NodeId, Term), Leader>,
    /// The messages in flight that matter here: requests for a read index, and heartbeat responses that could
    /// confirm a read.
    in_flight: BTreeMap<ParcelId, Envelope>,
}

#[derive(Debug, Default)]
struct Leader {
    /// The latest round that the leader has sent.
    sent: Option<u64>,
    /// The latest round that each peer has answered while a read was pending.
    answered: BTreeMap<NodeId, u64>,
    /// The pending reads by sender and `context`. Each value is the latest round that the leader had sent
    /// when the read arrived. Only a later round may confirm the read.
    reads: BTreeMap<(NodeId, u64), Option<u64>>,
}

impl ReadRounds {
    fn leader(&mut self, id: NodeId, term: Term) -> &mut Leader {
        self.leaders.entry((id, term)).or_default()
    }

    fn sent(&mut self, view: &View, parcel: ParcelId, envelope: &Envelope) -> Result<(), String> {
        let Envelope { from, to, term, .. } = *envelope;
        match envelope.message {
            Message::Heartbeat { round: Some(round), .. } => {
                self.leader(from, term).sent = Some(round_number(round));
            }
            Message::HeartbeatResponse { .. } if self.leader(to, term).reads.is_empty() => {}
            Message::HeartbeatResponse { .. } | Message::ReadIndex { .. } => {
                self.in_flight.insert(parcel, envelope.clone());
            }
            Message::ReadIndexResponse { context, outcome } => {
                // `needed` is the number of peers that form a majority together with the leader. It assumes
                // one voter fewer than `view` shows, because the leader might already use a newer, smaller
                // configuration.
                let voters = view.node(from).map_or(0, |node| node.configuration.voters().len());
                let needed = voters.saturating_sub(1) / 2;
                let leader = self.leader(from, term);
                let Some(before) = leader.reads.remove(&(to, context)) else { return Ok(()) };
                let fresh = leader.answered.values().filter(|round| Some(**round) > before).count();
                if matches!(outcome, ReadOutcome::Confirmed(_)) && fresh < needed {
                    return Err(format!(
                        "node {from} confirms a read of node {to}, although only {fresh} of {needed} peers have answered a heartbeat round that started after the read"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn delivered(&mut self, parcel: ParcelId) {
        let Some(Envelope { from, to, term, message, .. }) = self.in_flight.remove(&parcel) else {
            return;
        };
        let leader = self.leader(to, term);
        if let Message::ReadIndex { context } = message {
            leader.reads.insert((from, context), leader.sent);
        } else if let Message::HeartbeatResponse { round, .. } = message {
            let answered = leader.answered.entry(from).or_default();
            *answered = round_number(round).max(*answered);
        }
    }
}

impl Checker for ReadRounds {
    fn name(&self) -> &'static str {
        LINEARIZABILITY
    }

    fn observe(&mut self, _: Duration, before: &View, event: &Event) -> Result<(), String> {
        if let Event::Sent { parcel, packet, .. } = event
            && let Packet::Raft(envelope) = &**packet
        {
            self.sent(before, *parcel, envelope)?;
        } else if let Event::Delivered { parcel, .. } = event {
            self.delivered(*parcel);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_rsm::raft_core::{Configuration, Incarnation, LogIndex};

    use super::super::fixtures::{assert_caught, check_events, sent, started};
    use super::*;

    #[test]
    fn checker_reports_read_confirmed_by_old_round_or_minority() {
        let node = NodeId(1);
        let index = LogIndex(1);
        let heartbeat = |round| sent(1, 2, 1, Message::Heartbeat { commit: index, round });
        let arrives = Event::Delivered { parcel: ParcelId(0), to: node };
        let check = |voters, round| {
            let configuration = Configuration::new((1..=voters).map(NodeId), []);
            let incarnation = Incarnation(0);
            let outcome = ReadOutcome::Confirmed(index);
            let story = [
                started(1),
                Event::Configured { node, incarnation, configuration, leads: Some(Term(1)) },
                heartbeat(Some(7)),
                sent(3, 1, 1, Message::ReadIndex { context: 70 }),
                arrives.clone(),
                heartbeat(Some(8)),
                sent(2, 1, 1, Message::HeartbeatResponse { round, received: index }),
                arrives.clone(),
                sent(1, 3, 1, Message::ReadIndexResponse { context: 70, outcome }),
            ];
            check_events(ReadRounds::default(), &story)
        };
        assert_eq!(check(3, 8), Ok(()));
        assert_caught(check(3, 7), "node 1 confirms a read of node 3");
        assert_caught(check(5, 8), "only 1 of 2 peers");
    }
}
