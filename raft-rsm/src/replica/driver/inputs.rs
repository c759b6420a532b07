//! Phase 1 of a pass: gives the inputs to the core. The inputs are the time, the I/O results, the applier's
//! reports and the packets. Raft gets an input through the `Node::step` in its branch here. The calls of
//! `duties` tell the background jobs of the input (`duties/events.rs`).
//!
//! A duty may react as a caller would, for example by proposing a tick entry or cancelling a change of the members.
//! Apart from that, these inputs reach the core through a duty:
//!
//! - `Report::SnapshotTaken` becomes `Input::SnapshotTaken`, which compacts the log, often after a short wait.
//! - `Completion::SnapshotSent` becomes `Input::SnapshotSent`, which lets the replication to that follower go on.
//! - `Completion::PeerStatus` and `Completion::NoReplica` limit the votes of a node that may have started on an old
//!   copy of its data. A status can also raise its term.

use std::time::Duration;

use raft_core::{EntryId, Envelope, Input, Message, NodeId};

use super::backpressure::Operation;
use super::{Driver, Lists, Pass, review};
use crate::codec::peer_message::PeerMessage;
use crate::error::StopReason;
use crate::replica::applier::{Installed, Report, Summary, Work};
use crate::replica::intake::Completion;
use crate::sync::lock;
use crate::transport::{Packet, SnapshotChunk, SnapshotResponse, SnapshotStatus};

impl Driver {
    pub(super) fn take_inputs(&mut self, lists: &mut Lists) -> Result<(), StopReason> {
        let Lists { batch, reports, .. } = lists;
        // The clock is read after the inputs were taken, and the core gets the new time before it
        // gets any input. If the process was paused, the core therefore does not rely on a lease
        // that has expired during the pause.
        self.state.now = self.io.now();
        if let Some(hosting) = &mut self.hosting {
            let pass = &mut Pass::new(&mut self.state, &mut self.duties);
            self.state.settings = hosting.begin_pass(pass, batch);
        }
        self.take_time_and_write_result()?;
        self.state.update_clock();
        self.take_reports(reports)?;

        batch.completions.drain(..).try_for_each(|completion| self.take_completion(completion))?;
        self.duties.limit_votes(&mut self.state);
        if let Some(held) = self.duties.take_held_heartbeat() {
            let (heartbeat, arrived_at) = *held;
            self.take_held_heartbeat(heartbeat, arrived_at)?;
        }

        batch.packets.drain(..).try_for_each(|packet| self.take_packet(packet))?;
        for peer in batch.disconnected.drain(..) {
            self.duties.peer_disconnected(peer, &self.state);
            self.state.node.step(Input::Disconnected(peer));
        }
        // A follower accepts a promise only from its known leader. So the signals stay queued while the
        // heartbeat that names this leader is held.
        if let Some(hosting) = &mut self.hosting
            && !self.duties.holds_heartbeat()
        {
            let pass = &mut Pass::new(&mut self.state, &mut self.duties);
            self.state.settings = hosting.take_signals(pass);
        }
        self.state.update_clock();
        Ok(())
    }

    /// Drops the heartbeat if its sender has probably failed, because it would then only delay the election.
    fn take_held_heartbeat(
        &mut self,
        heartbeat: Packet,
        arrived_at: Duration,
    ) -> Result<(), StopReason> {
        let is_alive = match &self.hosting {
            // A sleeping leader sends no further heartbeats.
            Some(hosting) => hosting.in_contact_since(heartbeat.from()).is_some(),
            None => {
                self.state.now.saturating_sub(arrived_at)
                    <= self.state.options.core.heartbeat_interval
            }
        };
        if is_alive { self.take_packet(heartbeat) } else { Ok(()) }
    }

    /// Passes `State::now` and the result of a finished write to the core. If the write has failed, the node
    /// stops: it does not repeat the write, and acknowledges nothing after it.
    pub(super) fn take_time_and_write_result(&mut self) -> Result<(), StopReason> {
        self.state.date.follow(self.state.now, || self.io.tasks.runtime.wall_time());
        let written = self.io.take_written();
        let since = self.state.writing_since.take_if(|_| written.is_some());
        self.tick();
        let state = &mut self.state;
        state.log_bytes = self.io.storage.log_bytes();
        let written = written.transpose()?;
        if let Some((written, since)) = written.zip(since) {
            self.meter.written(state.now.saturating_sub(since));
            state.node.step(Input::Persisted(written.id));
            self.duties.written(written.id, written.entry_bytes, state);
        }
        Ok(())
    }

    fn tick(&mut self) {
        let state = &mut self.state;
        let led = state.leads();
        let was_transferring = state.node.transferring().is_some();
        let had_leader = state.node.leader().is_some();
        state.node.step(Input::Tick(state.now));
        if had_leader && state.node.leader().is_none() {
            self.callers.expects_successor = false;
        }
        if led {
            self.duties.leader_ticked(was_transferring, state);
        }
    }

    pub(super) fn take_reports(&mut self, reports: &mut Vec<Report>) -> Result<(), StopReason> {
        reports.drain(..).try_for_each(|report| self.take_report(report))
    }

    fn take_report(&mut self, report: Report) -> Result<(), StopReason> {
        let state = &mut self.state;
        let duties = &mut self.duties;
        if !matches!(report, Report::Applied { .. } | Report::Scrubbed(_)) {
            duties.request_review();
        }
        match report {
            Report::Applied { last, summary, entries } => {
                drop(entries);
                self.meter.applied(last.index, state.now);
                duties.machine_worked(summary.busy_micros, state);
                // A witness has no state, so it never does the work of a leader.
                if state.leads() && last.term == state.node.term() && !state.options.witness {
                    state.clock.own_term_applied(last.term, summary.time, state.now);
                    if state.up_to_date_in != Some(last.term) {
                        state.up_to_date_in = Some(last.term);
                        state.fencing_number = last.index.0.saturating_add(summary.skipped);
                    }
                }
                self.applied(last, summary);
            }
            Report::Checked(checked) => duties.checked(*checked, state),
            Report::Hashed(hashed) => {
                duties.state_hashed(hashed.pause, state);
                self.applying.push(Work::Hashed(hashed));
            }
            Report::Restored { last, image_bytes, summary } => {
                duties.restored(last, image_bytes, state);
                self.applied(last, summary);
            }
            Report::WaitsForLog(index) => self.applying.resume_at = Some(index),
            Report::SnapshotTaken { meta, image_bytes } => {
                duties.snapshot_taken(meta, image_bytes, state, &mut self.callers);
            }
            Report::SnapshotSkipped => duties.snapshot_skipped(state, &mut self.callers),
            Report::SnapshotDoesNotFit { written_bytes, error } => {
                duties.snapshot_does_not_fit(written_bytes, error, state, &mut self.callers);
            }
            Report::SnapshotRefused(unfit) => {
                duties.snapshot_refused(&unfit, state, &mut self.callers);
            }
            Report::DatabaseFull(is_full) => {
                if let Some(commits) = &mut self.applying.commits {
                    commits.is_full = is_full;
                }
                duties.set_database_full(is_full, state);
            }
            Report::Scrubbed(pause) => {
                if let Some(commits) = &mut self.applying.commits {
                    commits.scrubs.scrubbed(pause, state.now);
                }
            }
            Report::MigrationsTried(result) => duties.migrations_tried(result, state),
            Report::Stop(reason) => return Err(reason),
        }
        Ok(())
    }

    fn applied(&mut self, last: EntryId, summary: Summary) {
        let index = last.index;
        let Summary {
            time, has_new_time, due, usage, version, library_version, last_command, ..
        } = summary;
        let state = &mut self.state;
        if version > state.in_force.machine {
            tracing::info!(node = %state.node.id(), version, "a version of the state machine is in force");
        }
        if library_version > state.in_force.library {
            tracing::info!(node = %state.node.id(), version = library_version, "a version of the library is in force");
        }
        state.usage = usage;
        state.in_force.machine = version;
        state.in_force.library = library_version;
        if has_new_time {
            state.clock.time_applied(time);
        }
        state.clock.told(time, due);
        state.applied = state.applied.max(index);
        self.duties.applied(last_command, state);
        state.node.step(Input::Applied(index));
    }

    fn take_completion(&mut self, completion: Completion) -> Result<(), StopReason> {
        let state = &mut self.state;
        let duties = &mut self.duties;
        duties.request_review();
        match completion {
            Completion::SnapshotStaged(staged, done) => {
                // A leader has all committed entries.
                if state.leads() || staged.meta.last.index <= state.node.commit() {
                    let _ = done.send(Installed::Needless);
                    self.io.discard(Some(staged));
                } else {
                    self.applying.push(Work::Install(staged, done));
                }
            }
            Completion::SnapshotReceived { meta, image_bytes, staged } => {
                let last = meta.last;
                let last_before = state.node.last();
                duties.snapshot_received(last, image_bytes);
                state.node.step(Input::SnapshotReceived(meta));
                // The core asks for a restore only if the snapshot has replaced its log.
                let will_restore = last_before != last && state.node.last() == last;
                self.io.discard(match staged {
                    Some(staged) if will_restore => self.applying.queue.set_staged(staged),
                    unused => unused,
                });
            }
            Completion::SnapshotSent { to, transfer, result } => {
                duties.snapshot_sent(to, transfer, result?, state);
            }
            Completion::MayFreeze(sender) => self.applying.push(Work::Freeze(sender)),
            Completion::Fetched { id, result } => {
                self.fetches.ended(state);
                state.node.step(Input::Fetched { id, result: result? });
                if let Some(problem) = state.node.stop_reason() {
                    return Err(StopReason::Storage { problem: problem.to_owned() });
                }
            }
            Completion::StorageChecked(result) => {
                result?;
                duties.storage_checked();
            }
            Completion::FreeSpace(bytes) => {
                lock(&self.io.handle().metrics).room_bytes = bytes.unwrap_or(u64::MAX);
                duties.free_space_measured(bytes, state);
            }
            Completion::PeerStatus(peer, status) => {
                duties.peer_status_arrived(peer, status.map(|status| *status), state);
            }
            Completion::OldPeer(peer) => duties.old_peer_answered(peer, state),
            Completion::OldCaller => duties.old_caller_arrived(state),
            // Only the host needs this input, and `Hosting::begin_pass` has already handled it.
            Completion::Awaited => {}
            Completion::AskFollowers(respond) => {
                drop(respond.send(duties.follower_statuses(state)))
            }
            Completion::Claimed(claimants, respond) => {
                self.backpressure.gate.set_claimants(claimants);
                let _ = respond.send(self.backpressure.gate.claimants(state).to_vec());
            }
            Completion::NoReplica(host) => duties.host_lacks_replica(host, state),
            Completion::Stop(StopReason::Shutdown) => {
                self.take_operation(Operation::Shutdown(self.state.now))?
            }
            Completion::Stop(reason) => return Err(reason),
            Completion::Abort => {
                self.is_aborted = true;
                return Err(StopReason::Dropped);
            }
        }
        Ok(())
    }

    fn take_packet(&mut self, packet: Packet) -> Result<(), StopReason> {
        let state = &mut self.state;
        let from = packet.from();
        if packet.to() != state.node.id() || from == state.node.id() {
            state.refused.packets_senseless += 1;
            return Ok(());
        }
        // The core gets no packet of another cluster with the same id, and none while the node still checks
        // whether it has started on an old copy of its data. Nor does it get an acknowledgement of a new member
        // whose incarnation is unknown.
        let is_admitted = self.duties.admits_packet(&packet, state);
        let is_routine = matches!(&packet, Packet::Raft(it) if review::is_routine(&it.message));
        if !is_admitted || !is_routine {
            self.duties.request_review();
        }
        if is_admitted {
            match packet {
                Packet::Raft(envelope) => self.take_message(envelope)?,
                Packet::SnapshotChunk(chunk) => self.take_chunk(chunk),
                Packet::SnapshotResponse(response) => self.duties.snapshot_answered(response),
                Packet::Peer { message, .. } => self.take_peer_message(from, message),
                Packet::Host { .. } => self.state.refused.packets_senseless += 1,
            }
        }
        Ok(())
    }

    fn take_message(&mut self, envelope: Envelope) -> Result<(), StopReason> {
        let state = &mut self.state;
        let duties = &mut self.duties;
        let Envelope { from, incarnation, term, .. } = envelope;
        duties.message_arrived(&envelope, self.hosting.as_deref(), state);
        let is_of_follower = matches!(
            envelope.message,
            Message::AppendResponse(_) | Message::HeartbeatResponse { .. }
        );
        if is_of_follower && state.leads() && term == state.node.term() && state.is_member(from) {
            state.clock.heard(term, state.now);
            if let Some(hosting) = &mut self.hosting {
                // A host that has lost a voter's data may run a new replica with the same id. `hosting` is
                // not told of that replica's answers. Otherwise `hosting` would credit these answers to the
                // lost voter, because sleep promises name only a host, and no incarnation.
                let members = state.node.configuration();
                if members.is_voter_as(from, incarnation) || !members.is_voter(from) {
                    hosting.answered(from, state.now);
                }
            }
            duties.follower_answered(from, incarnation, state, &mut self.callers);
        }
        let is_of_leader =
            matches!(envelope.message, Message::AppendEntries { .. } | Message::Heartbeat { .. });
        let is_round = matches!(envelope.message, Message::Heartbeat { round: Some(_), .. });
        if is_round || matches!(envelope.message, Message::ReadIndex { .. }) {
            state.lone_writes.read_arrived(state.now);
        }
        state.node.step(Input::Receive(envelope));
        if let Some(lost) = state.node.lost_by_leader() {
            let (first, last) = lost.into_inner();
            return Err(StopReason::Contradicted { leader: from, first, last });
        }
        if is_of_leader && term == state.node.term() && state.node.leader() == Some(from) {
            state.clock.heard(term, state.now);
            duties.leader_heard(from, incarnation, is_round, state);
        }
        Ok(())
    }

    fn take_peer_message(&mut self, from: NodeId, message: PeerMessage) {
        if message == PeerMessage::Resend && self.state.leads() {
            // The follower asks for entries that it has dropped. `Input::Disconnected` makes the core
            // retransmit all entries that this follower has not acknowledged.
            self.state.node.step(Input::Disconnected(from));
        }
        self.duties.take_peer_message(from, message, self.hosting.as_deref(), &mut self.state);
    }

    fn take_chunk(&mut self, chunk: SnapshotChunk) {
        let state = &mut self.state;
        // A chunk is accepted from the leader and from any member. It is not enough to accept chunks only
        // from members: a node that joins has no members in its configuration, and the configuration of a
        // node that was away for long may lack the current leader.
        if state.node.leader() != Some(chunk.from) && !state.is_member(chunk.from) {
            state.refused.packets_senseless += 1;
        } else if chunk.meta.last.index <= state.node.handed_out() {
            // All entries in the snapshot are committed and in this node's log, so this node does not need
            // the snapshot.
            self.io.send(Packet::SnapshotResponse(SnapshotResponse {
                from: chunk.to,
                to: chunk.from,
                transfer: chunk.transfer,
                status: SnapshotStatus::Done,
            }));
        } else {
            self.io.receive_chunk(chunk, self.duties.state_location(), &state.options);
        }
    }
}
