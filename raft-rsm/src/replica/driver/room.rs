//! Watches the free space on the disks, so that a leader refuses commands before a write fails.
//!
//! A node with a full disk tells the other members. A leader with a full disk transfers its
//! leadership, if enough other voters have room.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use raft_core::{Entry, LogIndex, Member, NodeId, Role};

use super::Driver;
use crate::transport::{Checksum, Packet};

/// With this index, a [`Checksum`] packet says whether the sender's disk is full (1) or not (0). No
/// log reaches the index, and nodes of 0.1.0 ignore the packet.
const DISK_STATE: LogIndex = LogIndex(u64::MAX - 2);
const MEASURE_EACH: Duration = Duration::from_millis(500);
/// The node also measures when it has written the measured room divided by this number, because
/// snapshots and other programs use the same disk.
const MEASURE_EACH_PART: u64 = 8;
/// How long the report of a full disk is valid. A node repeats its report after each measurement.
const REPORT_LASTS: Duration = Duration::from_secs(2);
/// The number of election timeouts between two attempts to transfer the leadership.
const TRANSFER_EACH_TIMEOUTS: u32 = 4;

#[derive(Default)]
pub(super) struct Room {
    /// The latest result of [`crate::Storage::room_bytes`].
    measured_bytes: Option<u64>,
    /// The size of the entries that were written since that measurement began.
    written_bytes: u64,
    /// The size of the commands that this leader has accepted, and has not written yet.
    unwritten_bytes: u64,
    /// The size of the commands that did not fit, if one was refused. The disk then counts as full
    /// until it has this much room.
    wanted_bytes: u64,
    /// The measurement in progress, and the value of `written_bytes` at its start.
    measuring: Option<(BoxFuture<'static, Option<u64>>, u64)>,
    measure_at: Duration,
    pub(super) is_full: bool,
    /// The members with full disks, each with the time at which its report expires.
    full_peers: BTreeMap<NodeId, Duration>,
    /// When each member has last responded to this leader. A silent member counts as one without room.
    heard_at: BTreeMap<NodeId, Duration>,
    leads_since: Duration,
    transfer_at: Duration,
}

impl Room {
    pub(super) fn new(measured_bytes: Option<u64>) -> Room {
        Room { measured_bytes, ..Room::default() }
    }

    pub(super) fn left_bytes(&self) -> u64 {
        self.measured_bytes.map_or(u64::MAX, |bytes| bytes.saturating_sub(self.written_bytes))
    }

    pub(super) fn accepted(&mut self, command_bytes: usize) {
        self.unwritten_bytes += (Entry::OVERHEAD_BYTES + command_bytes) as u64;
    }

    pub(super) fn written(&mut self, bytes: u64) {
        self.written_bytes = self.written_bytes.saturating_add(bytes);
        self.unwritten_bytes = self.unwritten_bytes.saturating_sub(bytes);
    }

    /// Completes when a measurement ends.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some((measuring, written_before)) = &mut self.measuring else { return Poll::Pending };
        self.measured_bytes = std::task::ready!(measuring.poll_unpin(cx)).or(self.measured_bytes);
        self.written_bytes -= *written_before;
        self.measuring = None;
        Poll::Ready(())
    }
}

impl Driver {
    /// Measures the room if that is due, and acts on a full disk.
    pub(super) fn watch_room(&mut self) {
        let (room, now, node) = (&mut self.room, self.now, self.node.id());
        let leads = self.node.role() == Role::Leader;
        if !leads {
            (room.unwritten_bytes, room.leads_since) = (0, now);
            room.heard_at.clear();
        }
        room.full_peers.retain(|_, until| *until > now);
        let Some(measured_bytes) = room.measured_bytes else { return };
        let is_due = room.measuring.is_none()
            && (now >= room.measure_at || room.written_bytes > measured_bytes / MEASURE_EACH_PART);
        if is_due {
            let storage = Arc::clone(&self.parts.storage);
            room.measuring =
                Some((Box::pin(async move { storage.room_bytes().await }), room.written_bytes));
            room.measure_at = now.saturating_add(MEASURE_EACH);
        }
        let is_full = room.left_bytes() <= room.wanted_bytes;
        let has_changed = is_full != std::mem::replace(&mut room.is_full, is_full);
        if has_changed && is_full {
            tracing::error!(%node, "the disk is full; free some space");
        } else if has_changed {
            room.wanted_bytes = 0;
            tracing::info!(%node, "the disk has room again");
        }
        if has_changed || (is_full && is_due) {
            for to in self.other_members() {
                let report =
                    Checksum { from: node, to, index: DISK_STATE, checksum: is_full.into() };
                self.parts.transport.send(Packet::Checksum(report));
            }
        }
        if is_full && leads && now >= self.room.transfer_at && self.quorum_has_room() {
            self.transfer_to_voter_with_room();
        }
    }

    fn transfer_to_voter_with_room(&mut self) {
        let pause = self.options.core.election_timeout.saturating_mul(TRANSFER_EACH_TIMEOUTS);
        self.room.transfer_at = self.now.saturating_add(pause);
        let mut peers = self.node.status().peers;
        peers.sort_by_key(|peer| std::cmp::Reverse(peer.matched));
        for to in peers.into_iter().map(|peer| peer.id) {
            if self.has_room(to) && self.node.transfer_leadership(Some(to)).is_ok() {
                tracing::warn!(node = %self.node.id(), %to, "the disk is full; transferring leadership");
                return;
            }
        }
    }

    /// Handles a report about a peer's disk. Returns `false` if the packet is no such report.
    pub(super) fn take_disk_state(&mut self, packet: &Checksum) -> bool {
        if packet.index != DISK_STATE {
            return false;
        }
        self.room.full_peers.remove(&packet.from);
        if packet.checksum != 0 && self.node.configuration().contains(packet.from) {
            self.room.full_peers.insert(packet.from, self.now.saturating_add(REPORT_LASTS));
        }
        true
    }

    pub(super) fn heard_response(&mut self, from: NodeId) {
        if self.node.configuration().contains(from) {
            self.room.heard_at.insert(from, self.now);
            let until = self.now.saturating_add(self.options.core.election_timeout);
            self.snapshots.answers_until(from, until);
        }
    }

    fn has_room(&self, id: NodeId) -> bool {
        if id == self.node.id() {
            return !self.room.is_full;
        }
        let heard_at = self.room.heard_at.get(&id).unwrap_or(&self.room.leads_since);
        !self.room.full_peers.contains_key(&id)
            && self.now.saturating_sub(*heard_at) < self.options.core.election_timeout
    }

    fn quorum_has_room(&self) -> bool {
        let has_majority = |voters: &[Member]| {
            voters.is_empty()
                || voters.iter().filter(|voter| self.has_room(voter.id)).count() * 2 > voters.len()
        };
        let configuration = self.node.configuration();
        has_majority(configuration.voters()) && has_majority(configuration.outgoing())
    }

    /// Returns whether this node leads, and must refuse a command of this size for lack of room.
    pub(super) fn lacks_room_for(&mut self, command_bytes: usize) -> bool {
        if self.node.role() != Role::Leader
            || command_bytes > self.options.core.limits.command_bytes_max
        {
            return false;
        }
        let room = &mut self.room;
        let wanted_bytes = room.unwritten_bytes + (Entry::OVERHEAD_BYTES + command_bytes) as u64;
        if !room.is_full && wanted_bytes >= room.left_bytes() {
            room.wanted_bytes = wanted_bytes;
            self.watch_room();
        }
        let lacks_room =
            self.room.is_full || !(self.room.full_peers.is_empty() || self.quorum_has_room());
        // During a transfer, the core sends the client to the next leader.
        lacks_room && self.node.transferring().is_none()
    }

    /// Whether the write in progress waits for room.
    pub(super) fn waits_for_room(&self) -> bool {
        let overdue = self.now.saturating_sub(self.options.core.election_timeout);
        self.room.is_full && self.writing.as_ref().is_some_and(|writing| writing.since < overdue)
    }
}
