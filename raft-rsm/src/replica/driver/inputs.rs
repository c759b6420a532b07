//! Passes inputs to the core: results of tasks, packets from peers, and requests.

use std::mem;
use std::time::Duration;

use raft_core::{Fetched, Input, NodeId, Role};

use super::Driver;
use super::batching::Proposal;
use super::divergence::{Finding, Heard};
use crate::codec::payload::Draft;
use crate::consistency::Consistency;
use crate::error::{ProposeError, QueryError, StopReason};
use crate::membership::MembershipChange;
use crate::replica::checksum::ChecksumPoint;
use crate::replica::intake::{Completion, Request};
use crate::replica::machine::Value;
use crate::replica::queries::PendingQuery;
use crate::replica::responder::Responder;
use crate::sync::lock;
use crate::transport::{Checksum, Packet, SnapshotChunk, SnapshotResponse, SnapshotStatus};
use crate::versions;

impl Driver {
    /// Tells the core the time, and logs the reason if this ends the node's leadership.
    pub(super) fn tick(&mut self) {
        let (led, was_transferring) =
            (self.node.role() == Role::Leader, self.node.transferring().is_some());
        self.node.step(Input::Tick(self.now));
        let node = self.node.id();
        let waited = || self.writing.as_ref().map(|writing| self.now.saturating_sub(writing.since));
        if let Some(to) = self.node.transferring().filter(|_| !was_transferring) {
            tracing::warn!(%node, %to, "a write to the disk takes longer than the election timeout; transferring leadership");
        } else if led && self.node.role() != Role::Leader {
            match waited().filter(|waited| *waited >= self.options.core.write_stall_max) {
                Some(waited) => {
                    tracing::warn!(%node, ?waited, "a write to the disk hangs; stepping down")
                }
                None => {
                    tracing::warn!(%node, "no majority has answered for an election timeout; stepping down")
                }
            }
        }
    }

    /// Tells the core that a write is durable. If the write has failed, the node stops: it does not
    /// repeat the write, and acknowledges nothing after it.
    pub(super) fn step_written(&mut self) -> Result<(), StopReason> {
        if let Some((id, since, result)) = self.written.take() {
            result?;
            self.meter.written(self.now.saturating_sub(since));
            self.node.step(Input::Persisted(id));
            self.snapshots.compaction.persisted(id, self.log_bytes);
        }
        Ok(())
    }

    pub(super) fn step_completions(&mut self) -> Result<(), StopReason> {
        let mut completions = mem::take(&mut self.batch.completions);
        for completion in completions.drain(..) {
            self.step_completion(completion)?;
        }
        self.batch.completions = completions;
        Ok(())
    }

    fn step_completion(&mut self, completion: Completion) -> Result<(), StopReason> {
        match completion {
            Completion::Applied { last, time, due, fill, version } => {
                self.fill = fill;
                self.version_applied(version);
                self.node.step(Input::Applied(last.index));
                self.applied = self.applied.max(last.index);
                self.meter.applied(last.index, self.now);
                if self.node.role() == Role::Leader && last.term == self.node.term() {
                    self.clock.own_term_applied(last.term, time, self.now);
                }
                self.clock.told(time, due);
            }
            Completion::Marked(mark) => self.marked(mark)?,
            Completion::Restored { meta, image_bytes, time, due, fill, version } => {
                self.fill = fill;
                self.version_applied(version);
                self.clock.told(time, due);
                self.comparison.restored(meta.last.index);
                self.node.step(Input::Applied(meta.last.index));
                self.applied = self.applied.max(meta.last.index);
                self.snapshots.restored(self.node.id(), meta.last, image_bytes, self.now);
                self.snapshots.stored(meta, image_bytes);
                self.snapshots.compaction.restored(image_bytes, self.log_bytes);
            }
            Completion::SnapshotTaken { meta, image_bytes } => {
                self.snapshot_taken(meta, image_bytes);
            }
            Completion::SnapshotSkipped => self.snapshots.skipped(self.now),
            Completion::SnapshotLacksRoom { written_bytes } => {
                self.snapshot_lacks_room(written_bytes)
            }
            Completion::SnapshotReceived { meta, image_bytes } => {
                self.node.step(Input::SnapshotReceived(meta.clone()));
                self.snapshots.stored(meta, image_bytes);
            }
            Completion::SnapshotSent { to, transfer, result } => {
                self.transfer_ended(to, transfer, result?);
            }
            Completion::Fetched { id, result } => {
                self.fetching = self.fetching.saturating_sub(1);
                let result: Fetched = result?;
                self.node.step(Input::Fetched { id, result });
                if self.node.is_stopped() {
                    let problem = "the log does not hold the entries that were written to it";
                    return Err(StopReason::Storage { problem: problem.to_owned() });
                }
            }
            Completion::Stop(StopReason::Shutdown) => self.shut_down()?,
            Completion::Stop(reason) => return Err(reason),
        }
        Ok(())
    }

    pub(super) fn step_packets(&mut self) -> Result<(), StopReason> {
        self.refused.packets += mem::take(&mut self.batch.refused.packets);
        let mut packets = mem::take(&mut self.batch.packets);
        for packet in packets.drain(..) {
            if packet.to() != self.node.id() || packet.from() == self.node.id() {
                self.refused.packets_senseless += 1;
                continue;
            }
            if !self.admits(&packet) {
                continue;
            }
            match packet {
                Packet::Raft(envelope) => self.receive(envelope),
                Packet::SnapshotChunk(chunk) => self.take_chunk(chunk),
                Packet::SnapshotResponse(response) => self.snapshots.take_response(response),
                Packet::Checksum(checksum) => self.take_checksum(checksum)?,
            }
        }
        self.batch.packets = packets;
        for peer in self.batch.disconnected.drain(..) {
            self.snapshots.disconnected(peer);
            self.node.step(Input::Disconnected(peer));
        }
        Ok(())
    }

    fn take_chunk(&mut self, chunk: SnapshotChunk) {
        // A chunk is accepted from the leader and from any member. It is not enough to accept
        // members: a node that joins has no members in its configuration, and the configuration of
        // a node that was away for long may lack the current leader.
        let leads = self.node.leader() == Some(chunk.from);
        if !leads && !self.node.configuration().contains(chunk.from) {
            self.refused.packets_senseless += 1;
        } else if chunk.meta.last.index <= self.node.handed_out() {
            // All entries in the snapshot are committed and durable on this node, so it does not
            // need the snapshot.
            self.parts.transport.send(Packet::SnapshotResponse(SnapshotResponse {
                from: self.node.id(),
                to: chunk.from,
                transfer: chunk.transfer,
                status: SnapshotStatus::Done,
            }));
        } else {
            self.snapshots.receive(chunk);
        }
    }

    /// Sends a new mark, which is a checksum of this node's state, to the other members, and
    /// compares it with their marks. A lost mark is not sent again, because the next mark shows a
    /// divergence as well.
    fn marked(&mut self, mark: ChecksumPoint) -> Result<(), StopReason> {
        for member in self.node.configuration().members() {
            if member.id != self.node.id() {
                self.tell(member.id, mark);
            }
        }
        let findings = self.comparison.reached(mark, self.node.configuration());
        self.take_findings(findings)
    }

    fn take_checksum(&mut self, checksum: Checksum) -> Result<(), StopReason> {
        if self.take_version(&checksum) || self.take_disk_state(&checksum) {
            return Ok(());
        }
        let Checksum { from, to: _, index, checksum } = checksum;
        let configuration = self.node.configuration();
        if !configuration.contains(from) {
            self.refused.packets_senseless += 1;
            return Ok(());
        }
        let mark = ChecksumPoint { index, checksum };
        let Heard { findings, answer } = self.comparison.hear(from, mark, configuration);
        if let Some(own) = answer {
            self.tell(from, own);
        }
        self.take_findings(findings)
    }

    fn tell(&self, to: NodeId, mark: ChecksumPoint) {
        let ChecksumPoint { index, checksum } = mark;
        let from = self.node.id();
        self.parts.transport.send(Packet::Checksum(Checksum { from, to, index, checksum }));
    }

    fn take_findings(&mut self, findings: Vec<Finding>) -> Result<(), StopReason> {
        let node = self.node.id();
        for finding in findings {
            match finding {
                Finding::Differs { peer, index } => {
                    tracing::warn!(%node, %peer, %index, "another replica has diverged from this one");
                }
                Finding::Split { index } => {
                    tracing::error!(%node, %index, "the replicas have diverged, and no majority agrees");
                }
                Finding::Outvoted { index, agreed, own, majority } => {
                    return Err(StopReason::Diverged { index, agreed, own, majority });
                }
            }
        }
        Ok(())
    }

    pub(super) fn take_requests(&mut self) {
        self.refused.requests += mem::take(&mut self.batch.refused.requests);
        let mut requests = mem::take(&mut self.batch.requests);
        let mut linearizable: Vec<PendingQuery> = Vec::new();
        let mut by_lease: Vec<PendingQuery> = Vec::new();
        let mut stale: Vec<PendingQuery> = Vec::new();
        let mut proposals = 0;
        for request in requests.drain(..) {
            if !matches!(request, Request::Propose { .. } | Request::Query { .. }) {
                self.propose_all();
            }
            match request {
                Request::Propose { draft, respond } => {
                    proposals += 1;
                    self.gather(draft, respond);
                }
                Request::Query { query, consistency, wait, len_bytes, respond } => {
                    let asked = self.asked(query, wait, len_bytes, respond);
                    match consistency {
                        Consistency::Linearizable => linearizable.push(asked),
                        Consistency::Lease => by_lease.push(asked),
                        Consistency::Stale => stale.push(asked),
                    }
                }
                Request::Change { change, respond } => self.change_membership(change, respond),
                Request::Rejoin { member, respond } => {
                    // A large state can take longer than `catch_up_max`. So the change goes on as
                    // long as its node repeats the request.
                    if self.node.configuration().learners().contains(&member)
                        && self.node.joining_voters().eq([member.id])
                    {
                        self.node.extend_catch_up();
                    }
                    let change = MembershipChange::rejoin(member, self.node.configuration());
                    self.change_membership(change, respond);
                }
                Request::Transfer { to, respond } => self.transfer_leadership(to, respond),
                Request::Snapshot(caller) => {
                    let deadline = self.deadline_in(self.options.snapshot_timeout);
                    self.snapshots.request(caller, deadline);
                }
            }
        }
        self.batch.requests = requests;
        self.meter.arrived(proposals, linearizable.len() + by_lease.len() + stale.len());
        self.propose_if_due();
        self.answer(stale);
        if !by_lease.is_empty() {
            match self.node.read_by_lease() {
                Some(index) => lock(&self.queries).wait_for_index(index, by_lease),
                None => linearizable.append(&mut self.refer_to_leader(by_lease)),
            }
        }
        self.query(linearizable);
    }

    /// Creates a query with its deadline. The time that the query may wait for the machine to
    /// become ready is added to the request timeout.
    fn asked(
        &mut self,
        query: Value,
        wait: Duration,
        len_bytes: usize,
        respond: Responder<Value, QueryError>,
    ) -> PendingQuery {
        let wait = wait.min(self.options.request_timeout);
        let wait_until = if wait.is_zero() { wait } else { self.deadline_in(wait) };
        let deadline = self.deadline().saturating_add(wait);
        PendingQuery { query, respond, len_bytes, arrived_at: self.now, deadline, wait_until }
    }

    /// Proposes a time mark, an entry that only advances the log time, if something in the machine
    /// waits for the log time to advance and no other entry has advanced it.
    pub(super) fn mark_time_if_due(&mut self) {
        let term = self.node.term();
        let is_due = self.clock.mark_at(term).is_some_and(|at| at <= self.now);
        if is_due && self.node.role() == Role::Leader {
            self.clock.marked(self.now);
            let time = self.clock.stamp(term, self.now);
            // If the core refuses the time mark, another one is proposed after a short delay.
            let _ = self.node.propose(Draft::tick().stamp(time));
        }
    }

    /// Handles queries that ask for a read by lease, when this node has no valid lease. If another
    /// node leads, remote clients get the id of that leader, because only a leader can have a
    /// lease. Returns the other queries, which this node then handles like linearizable queries.
    /// These are the queries of local callers, and all queries if this node leads or knows no
    /// leader.
    fn refer_to_leader(&self, by_lease: Vec<PendingQuery>) -> Vec<PendingQuery> {
        let leader = self.node.leader();
        if leader.is_none() || leader == Some(self.node.id()) {
            return by_lease;
        }
        let (clients, own): (Vec<_>, Vec<_>) =
            by_lease.into_iter().partition(|asked| asked.respond.is_remote());
        for asked in clients {
            asked.respond.answer(Err(QueryError::NotLeader { leader }));
        }
        own
    }

    pub(super) fn propose(&mut self, proposal: Proposal) {
        let Some(proposal) = self.hold_while_founding(proposal) else { return };
        let Proposal { draft, respond, arrived_at } = proposal;
        let time = self.clock.stamp(self.node.term(), self.now);
        if draft.opens_session() && self.has_no_room_for_a_session(time) {
            return respond.fail(ProposeError::SessionsFull);
        }
        if let Err(error) = self.check_version(draft.needs()) {
            return respond.fail(error);
        }
        let overhead = draft.overhead();
        let command = draft.stamp(time);
        let command_bytes = command.len();
        if self.lacks_room_for(command_bytes) {
            return respond.fail(ProposeError::DiskFull);
        }
        match self.node.propose(command) {
            Ok(id) => {
                self.room.accepted(command_bytes);
                self.meter.proposed(id.index, arrived_at);
                let deadline = self.deadline();
                self.waiters.add(id, deadline, respond);
            }
            Err(error) => {
                let error = propose_error(error, overhead);
                self.refused.requests += u64::from(error == ProposeError::Busy);
                respond.fail(error);
            }
        }
    }

    /// Refuses a command that needs a version of the state machine that is not in force yet: some
    /// member may be unable to read the command.
    fn check_version(&self, needs: u32) -> Result<(), ProposeError> {
        let in_force = self.versions.in_force.max(versions::FIRST);
        if needs <= in_force || self.node.role() != Role::Leader {
            return Ok(());
        }
        let knows = self.clock.runs_in(self.node.term());
        if !knows || self.versions.may_change_soon(self.now) {
            // A new leader may not have applied the entry that puts the version in force. Or all
            // members have the version, and that entry is about to be created.
            return Err(ProposeError::Busy);
        }
        let own = self.versions.own;
        let missing = self.members_without(needs);
        let reason = if own < needs {
            format!("node {}, the leader, offers only version {own}", self.node.id())
        } else if missing.is_empty() {
            // All members have the version, so the next question puts it in force.
            return Err(ProposeError::Busy);
        } else {
            let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
            format!("these nodes do not have it or do not answer: {}", missing.join(", "))
        };
        let problem = format!(
            "the command needs version {needs} of the state machine, but version {in_force} is in force: {reason}"
        );
        Err(ProposeError::NotAdmitted { problem })
    }

    /// Returns whether this node leads and the session table is full. The leader then refuses a new
    /// session at once, without a log entry. An entry that is refused only when it is applied costs
    /// every node as much as an accepted entry, and clients repeat refused requests.
    ///
    /// If a session is due to expire, there is room: the entry that opens the new session advances
    /// the log time, and thereby lets the old session expire. Commands with a name
    /// ([`crate::Raft::propose_once`]) are not refused here, because a repeated command gets its
    /// first response even when the table is full.
    fn has_no_room_for_a_session(&self, time: Duration) -> bool {
        // The time is zero as long as a leader does not know the log time. Until then, it does not
        // know how full the table is either.
        let knows = self.node.role() == Role::Leader && !time.is_zero();
        knows && self.fill.has_no_room_for_a_session(&self.options.session_limits(), time)
    }

    /// Requests one read index for all queries that arrived together.
    fn query(&mut self, asked: Vec<PendingQuery>) {
        if asked.is_empty() {
            return;
        }
        let error = match self.node.read_index() {
            // This node could not apply the entries up to the read index.
            _ if self.waits_for_room() && self.node.durable() < self.node.commit() => {
                QueryError::NotLeader {
                    leader: self.node.leader().filter(|id| *id != self.node.id()),
                }
            }
            Ok(read) => return lock(&self.queries).wait_for_read(read, asked),
            Err(raft_core::ReadError::NoLeader) => QueryError::NotLeader { leader: None },
            // Later versions of the core may have other reasons to refuse a read index.
            Err(raft_core::ReadError::Busy | _) => QueryError::Busy,
        };
        for asked in asked {
            self.refused.requests += u64::from(error == QueryError::Busy);
            asked.respond.answer(Err(error.clone()));
        }
    }

    /// Returns the deadline of a request that the node handles now.
    pub(super) fn deadline(&mut self) -> Duration {
        self.deadline_in(self.options.request_timeout)
    }

    fn deadline_in(&mut self, wait: Duration) -> Duration {
        let deadline = self.now.saturating_add(wait);
        self.sweep_at = Some(self.sweep_at.map_or(deadline, |at| at.min(deadline)));
        deadline
    }
}

/// Converts an error of the core. The core counts the header of a command as part of its length,
/// but the caller knows only the command. The length of the header, `overhead`, is therefore
/// subtracted.
fn propose_error(error: raft_core::ProposeError, overhead: usize) -> ProposeError {
    match error {
        raft_core::ProposeError::NotLeader { leader } => ProposeError::NotLeader { leader },
        // The client is sent to the target of the transfer, which will lead in a moment. If the
        // transfer fails, this node accepts proposals again.
        raft_core::ProposeError::Transferring { to } => {
            ProposeError::NotLeader { leader: Some(to) }
        }
        raft_core::ProposeError::TooLarge { len, max } => ProposeError::TooLarge {
            len: len.saturating_sub(overhead),
            max: max.saturating_sub(overhead),
        },
        // Later versions of the core may have other reasons to refuse a proposal. A refused
        // proposal has no effect in any case.
        raft_core::ProposeError::Busy | _ => ProposeError::Busy,
    }
}
