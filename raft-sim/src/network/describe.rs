//! [`describe`] formats packets for traces.

use raft_rsm::raft_core::{AppendOutcome, Envelope, Message, ReadOutcome};
use raft_rsm::transport::{Checksum, Packet, SnapshotChunk, SnapshotResponse, SnapshotStatus};

/// Other messages travel as checksums too. The bits of the index from this one on tell them apart.
const TAG_SHIFT: u32 = 56;

/// Formats a packet as one line, without its sender and receiver: `AppendEntries t3 after 7.2 +4
/// commit 6`. `t3` is the term, and `7.2` the entry with index 7 and term 2.
#[must_use]
pub(crate) fn describe(packet: &Packet) -> String {
    match packet {
        Packet::Raft(envelope) => message(envelope),
        Packet::SnapshotChunk(chunk) => {
            let SnapshotChunk { meta, offset, data, image_bytes, .. } = chunk;
            let end = offset.saturating_add(data.len() as u64);
            let last = meta.last;
            format!("SnapshotChunk up to {last} bytes {offset}..{end} of {image_bytes}")
        }
        Packet::SnapshotResponse(SnapshotResponse { status, .. }) => match status {
            SnapshotStatus::Continue { offset, held, .. } if held.is_empty() => {
                format!("SnapshotResponse continue at {offset}")
            }
            SnapshotStatus::Continue { offset, held, .. } => {
                format!("SnapshotResponse continue at {offset}, beyond {held:?}")
            }
            SnapshotStatus::Done => "SnapshotResponse done".to_owned(),
            SnapshotStatus::Refused => "SnapshotResponse refused".to_owned(),
            SnapshotStatus::TooLong { image_bytes_max } => {
                format!("SnapshotResponse too long, max={image_bytes_max}")
            }
        },
        Packet::Checksum(Checksum { index, checksum, .. }) => checksum_message(index.0, *checksum),
    }
}

/// Returns whether the packet has a checksum that can outvote another node.
pub(crate) fn is_state_checksum(packet: &Packet) -> bool {
    matches!(packet, Packet::Checksum(it) if it.index.0 >> TAG_SHIFT == 0)
}

/// Returns whether the sender's disk is full, if the packet reports that.
pub(crate) fn reported_full_disk(packet: &Packet) -> Option<bool> {
    let Packet::Checksum(it) = packet else { return None };
    (it.index.0 == u64::MAX - 2).then_some(it.checksum != 0)
}

fn checksum_message(tagged: u64, checksum: u32) -> String {
    let index = tagged % (1 << TAG_SHIFT);
    match tagged >> TAG_SHIFT {
        0xf0 => format!("Checksum request from {index} after a restart"),
        0xf1 => format!("Checksum {checksum:08x} at {index} outvotes the receiver"),
        0xf2 => format!("Checksum {checksum:08x} at {index} asks for a confirmation"),
        0xf3 => format!("Checksum {checksum:08x} at {index} as an answer"),
        0xf4 => format!("Checksum {checksum:08x} at {index} asks only for an agreement"),
        _ if tagged == u64::MAX - 8 => format!("Room for {checksum} KiB"),
        _ if tagged == u64::MAX - 7 => "Checksum request answered".to_owned(),
        _ => format!("Checksum {checksum:08x} at {tagged}"),
    }
}

fn message(Envelope { term, message, .. }: &Envelope) -> String {
    let verdict = |granted: &bool| if *granted { "granted" } else { "denied" };
    match message {
        Message::PreVote { campaign, last } => {
            format!("PreVote t{term} for t{campaign} last {last}")
        }
        Message::PreVoteResponse { campaign, granted } => {
            format!("PreVoteResponse t{term} for t{campaign} {}", verdict(granted))
        }
        Message::RequestVote { last, transfer: false } => {
            format!("RequestVote t{term} last {last}")
        }
        Message::RequestVote { last, transfer: true } => {
            format!("RequestVote t{term} last {last} for a transfer")
        }
        Message::VoteResponse { candidate: _, granted } => {
            format!("VoteResponse t{term} {}", verdict(granted))
        }
        Message::AppendEntries { previous, entries, commit } => {
            format!("AppendEntries t{term} after {previous} +{} commit {commit}", entries.len())
        }
        Message::AppendResponse(AppendOutcome::Accepted { matched }) => {
            format!("AppendResponse t{term} matched {matched}")
        }
        Message::AppendResponse(AppendOutcome::Rejected { previous, hint }) => {
            format!("AppendResponse t{term} rejected after {previous} hint {hint}")
        }
        Message::Heartbeat { commit, round: Some(round) } => {
            format!("Heartbeat t{term} commit {commit} round {round}")
        }
        Message::Heartbeat { commit, round: None } => format!("Heartbeat t{term} commit {commit}"),
        Message::HeartbeatResponse { round, received } => {
            format!("HeartbeatResponse t{term} round {round} received {received}")
        }
        Message::TimeoutNow => format!("TimeoutNow t{term}"),
        Message::ReadIndex { context } => format!("ReadIndex t{term} {context}"),
        Message::ReadIndexResponse { context, outcome: ReadOutcome::Confirmed(index) } => {
            format!("ReadIndexResponse t{term} {context} at {index}")
        }
        Message::ReadIndexResponse { context, outcome: ReadOutcome::LostLeader } => {
            format!("ReadIndexResponse t{term} {context} refused")
        }
        Message::ReadIndexResponse { context, outcome: ReadOutcome::Busy } => {
            format!("ReadIndexResponse t{term} {context} busy")
        }
    }
}
