//! Watches a follower that catches up over a slow link, after all other faults have ended. A slow link loses
//! nothing, so it must cause no retransmissions and no election.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_rsm::raft_core::{Message, NodeId};
use raft_rsm::transport::Packet;

use super::View;
use crate::event::{Event, ParcelId};

/// The fault kind in the events `Fault` and `FaultEnded` that mark the start and the end of a slow catch-up.
pub(crate) const SLOW_CATCH_UP: &str = "catch-up on a slow link";

/// The rate of the slowest link: 250 kbit/s.
pub(crate) const SLOW_LINK_BYTES_PER_SECOND_MIN: u64 = 31_250;

/// How long a heartbeat is allowed to wait behind the data of a full send window. To this limit, the checker
/// adds twice the time that the link needs to carry the longest command.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_millis(1500);

#[derive(Debug, Default)]
pub(super) struct SlowCatchUp {
    is_running: bool,
    /// The length of the longest request in the run, in bytes.
    request_bytes_max: u64,
    /// The heartbeats in flight, each with its receiver and the time of its departure.
    heartbeats: BTreeMap<ParcelId, (NodeId, Duration)>,
    /// The snapshot chunks in flight, each with its receiver, the ID of its snapshot transfer, and its
    /// offset.
    chunks: BTreeMap<ParcelId, (NodeId, u64, u64)>,
    /// The nodes that have answered a heartbeat during the catch-up.
    followers: BTreeSet<NodeId>,
}

impl SlowCatchUp {
    pub(super) fn observe(
        &mut self,
        now: Duration,
        view: &View,
        event: &Event,
    ) -> Result<(), String> {
        match event {
            Event::Asked { bytes, .. } => {
                self.request_bytes_max = self.request_bytes_max.max(*bytes as u64);
            }
            Event::Fault { kind: SLOW_CATCH_UP, .. } => self.is_running = true,
            Event::FaultEnded { kind: SLOW_CATCH_UP } => self.is_running = false,
            _ if !self.is_running => {}
            Event::Sent { parcel, packet, .. } => {
                self.check_heartbeats(now)?;
                self.sent(now, view, *parcel, packet)?;
            }
            Event::Delivered { parcel, .. } | Event::Lost { parcel, .. } => {
                self.heartbeats.remove(parcel);
                self.chunks.remove(parcel);
            }
            _ => {}
        }
        Ok(())
    }

    fn check_heartbeats(&self, now: Duration) -> Result<(), String> {
        let Some((to, since)) = self.heartbeats.values().next() else { return Ok(()) };
        let commands_millis = 2 * self.request_bytes_max * 1000 / SLOW_LINK_BYTES_PER_SECOND_MIN;
        let waited = now.saturating_sub(*since);
        if waited > HEARTBEAT_WAIT_MAX + Duration::from_millis(commands_millis) {
            return Err(format!("a heartbeat to node {to} has waited {waited:?} on a slow link"));
        }
        Ok(())
    }

    fn sent(
        &mut self,
        now: Duration,
        view: &View,
        parcel: ParcelId,
        packet: &Packet,
    ) -> Result<(), String> {
        let from = packet.from();
        let to = packet.to();
        match packet {
            Packet::SnapshotChunk(chunk) if !chunk.data.is_empty() => {
                let name = (to, chunk.transfer, chunk.offset);
                if self.chunks.values().any(|other| *other == name) {
                    return Err(format!(
                        "node {from} repeats the chunk at offset {} while the slow link to node {to} still carries it",
                        chunk.offset
                    ));
                }
                self.chunks.insert(parcel, name);
            }
            Packet::Raft(envelope) => match envelope.message {
                Message::Heartbeat { .. } => _ = self.heartbeats.insert(parcel, (to, now)),
                Message::HeartbeatResponse { .. } => _ = self.followers.insert(from),
                Message::PreVote { .. } | Message::RequestVote { .. }
                    if self.followers.contains(&from)
                        && view.members().iter().any(|(id, _)| *id == from) =>
                {
                    return Err(format!("node {from} campaigns, although a link is only slow"));
                }
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft_rsm::raft_core::{Configuration, EntryId, LogIndex, SnapshotMeta, Term};
    use raft_rsm::transport::SnapshotChunk;

    use super::super::super::fixtures::{assert_caught, check_timed_events, leads, sent, started};
    use super::super::Liveness;
    use super::*;
    use crate::event::Digest;

    /// Checks the events of a catch-up, with the time of each in seconds.
    fn check(story: &[(u64, Event)]) -> Result<(), String> {
        let begins = Event::Fault { kind: SLOW_CATCH_UP, what: String::new() };
        let before = [started(1), started(2), leads(1, 1, EntryId::ZERO), begins].map(|it| (0, it));
        let story = before.iter().chain(story);
        let story = story.map(|(at, event)| (Duration::from_secs(*at), event.clone()));
        check_timed_events(&mut Liveness::new(Duration::MAX), story)
    }

    fn arrival_of(sent: &Event) -> Event {
        let Event::Sent { parcel, packet, .. } = sent else { unreachable!() };
        Event::Delivered { parcel: *parcel, to: packet.to() }
    }

    #[test]
    fn liveness_reports_heartbeat_behind_bulk_data() {
        let heartbeat = sent(1, 2, 1, Message::Heartbeat { commit: LogIndex(0), round: Some(1) });
        let first = (0, heartbeat.clone());
        let late = (2, heartbeat.clone());
        assert_eq!(check(&[first.clone(), (1, arrival_of(&heartbeat)), late.clone()]), Ok(()));
        assert_caught(check(&[first, late]), "has waited 2s on a slow link");
    }

    #[test]
    fn liveness_reports_repetition_of_a_chunk_in_flight() {
        let packet = Arc::new(Packet::SnapshotChunk(SnapshotChunk {
            from: NodeId(1),
            to: NodeId(2),
            transfer: 1,
            meta: SnapshotMeta::new(EntryId::ZERO, Configuration::default()),
            image_bytes: 1,
            offset: 0,
            checksum: 0,
            data: vec![7].into(),
        }));
        let chunk = Event::Sent { parcel: ParcelId(1), packet, bytes: 1, digest: Digest::of(&[]) };
        let copy = (0, chunk.clone());
        assert_eq!(check(&[copy.clone(), (0, arrival_of(&chunk)), copy.clone()]), Ok(()));
        assert_caught(check(&[copy.clone(), copy]), "repeats the chunk at offset 0");
    }

    #[test]
    fn liveness_reports_campaign_during_a_catch_up() {
        let answer = Message::HeartbeatResponse { round: 1, received: LogIndex(0) };
        let campaign =
            (0, sent(2, 1, 1, Message::PreVote { campaign: Term(2), last: EntryId::ZERO }));
        assert_eq!(check(std::slice::from_ref(&campaign)), Ok(()));
        assert_caught(check(&[(0, sent(2, 1, 1, answer)), campaign]), "node 2 campaigns");
    }
}
