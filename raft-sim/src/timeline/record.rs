//! A [`Record`] is an event without its payloads. [`link`] connects the records of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_rsm::raft_core::{
    AppendOutcome, EntryId, HardState, LogIndex, Message, NodeId, Role, Term,
};
use raft_rsm::transport::Packet;

use crate::checkers::{Checker, Durability, View};
use crate::event::{CallOutcome, Digest, Event, FAILED, OWN_PROCESS, RequestKind, Site};
use crate::faults::Planned;
use crate::trace;

/// An event's description is truncated to this many characters.
const TEXT_CHARS_MAX: usize = 400;

pub(super) struct Record {
    /// The number of earlier events in the run.
    pub(super) number: usize,
    pub(super) at: Duration,
    site: Option<Site>,
    /// The event's line in the trace.
    pub(super) text: String,
    pub(super) fact: Fact,
}

/// The fields of an [`Event`] that the page and `steps.rs` need. A field `runs` summarizes log entries by
/// listing the last entry of each term. A field `id` of a packet never equals that of a call, because both
/// come from the same sequence.
pub(super) enum Fact {
    /// `loss` describes durable data that the node no longer has.
    Started {
        state: HardState,
        start: EntryId,
        runs: Vec<EntryId>,
        loss: Option<String>,
    },
    Down,
    Paused,
    Resumed,
    Role {
        role: Role,
        term: Term,
        leader: Option<NodeId>,
    },
    Configured,
    Progress {
        commit: LogIndex,
        applied: LogIndex,
    },
    Write(Write),
    WriteEnded {
        is_durable: bool,
    },
    DiskDamaged,
    Applied {
        id: EntryId,
        command: Digest,
        response: Digest,
    },
    Restored(EntryId),
    Sent {
        id: u64,
        to: NodeId,
        promise: Option<Promise>,
    },
    Asked {
        id: u64,
        to: NodeId,
        command: Option<Digest>,
    },
    Arrived(u64),
    Lost(u64),
    CallEnded(u64, CallOutcome),
    OperationBegan,
    /// `has_failed`: the client is sure that the operation has no effect.
    OperationEnded {
        answered: bool,
        has_failed: bool,
    },
    Fault(&'static str),
    FaultEnded(&'static str),
    Healed,
    Other,
}

pub(super) struct Write {
    pub(super) state: Option<HardState>,
    pub(super) reset: Option<EntryId>,
    pub(super) first: Option<LogIndex>,
    pub(super) runs: Vec<EntryId>,
}

/// A claim in a message, such as a vote, that the sender must still remember after a crash.
#[derive(Copy, Clone)]
pub(super) enum Promise {
    Vote(Term, NodeId),
    Matched(LogIndex),
}

/// A record with its place in the diagram.
pub(super) struct Row<'r> {
    pub(super) record: &'r Record,
    /// The node or client on whose line the diagram shows the event. `None`: the event concerns the whole
    /// cluster.
    pub(super) lane: Option<Site>,
    /// The position of the row that led to this one. For example, the arrival of a message points to the row
    /// in which the message was sent, and an applied command points to the request that carried the command.
    pub(super) origin: Option<usize>,
}

impl Record {
    pub(super) fn new(number: usize, at: Duration, before: &View, event: &Event) -> Record {
        let mut text = trace::line(event);
        if text.len() > TEXT_CHARS_MAX
            && let Some((end, _)) = text.char_indices().nth(TEXT_CHARS_MAX)
        {
            text = format!("{}…", &text[..end]);
        }
        text.shrink_to_fit();
        Record { number, at, site: site(event), text, fact: Fact::new(at, before, event) }
    }

    pub(super) fn bytes(&self) -> usize {
        let runs = match &self.fact {
            Fact::Started { runs, .. } | Fact::Write(Write { runs, .. }) => runs.capacity(),
            _ => 0,
        };
        size_of::<Record>() + self.text.len() + runs * size_of::<EntryId>()
    }
}

impl Fact {
    fn new(at: Duration, before: &View, event: &Event) -> Fact {
        match *event {
            Event::Started { hard_state, start, ref runs, .. } => {
                // Use a separate instance, because the durability checker may be switched off in
                // this run.
                let loss = Durability::default().observe(at, before, event).err();
                Fact::Started { state: hard_state, start, runs: runs.clone(), loss }
            }
            Event::NotStarted { .. } | Event::Crashed { .. } | Event::Stopped { .. } => Fact::Down,
            Event::Paused { .. } => Fact::Paused,
            Event::Resumed { .. } => Fact::Resumed,
            Event::Role { role, term, leader, .. } => Fact::Role { role, term, leader },
            Event::Configured { .. } => Fact::Configured,
            Event::Progress { commit, applied, .. } => Fact::Progress { commit, applied },
            Event::WriteBegan { reset, ref entries, hard_state, .. } => {
                let terms = entries.chunk_by(|one, next| one.id.term == next.id.term);
                let runs = terms.filter_map(|run| Some(run.last()?.id)).collect();
                let first = entries.first().map(|entry| entry.id.index);
                Fact::Write(Write { state: hard_state, reset, first, runs })
            }
            Event::WriteEnded { ref error, .. } => Fact::WriteEnded { is_durable: error.is_none() },
            Event::Wiped { .. }
            | Event::Repairing { .. }
            | Event::OldCopy { is_restored: true, .. } => Fact::DiskDamaged,
            Event::Applied { id, command, response, .. } => Fact::Applied { id, command, response },
            Event::Restored { last, .. } => Fact::Restored(last),
            Event::Sent { parcel, ref packet, .. } => {
                Fact::Sent { id: parcel.0, to: packet.to(), promise: promise(packet) }
            }
            Event::Asked { call, to, kind, .. } => {
                let command = match kind {
                    RequestKind::Propose(command) | RequestKind::ProposeKnown { command, .. } => {
                        Some(command)
                    }
                    RequestKind::Session | RequestKind::Query(_) | RequestKind::Status => None,
                };
                Fact::Asked { id: call.0, to, command }
            }
            Event::Delivered { parcel, .. } => Fact::Arrived(parcel.0),
            Event::RequestArrived { call, .. } => Fact::Arrived(call.0),
            Event::Lost { parcel, .. } => Fact::Lost(parcel.0),
            Event::CallEnded { call, outcome } => Fact::CallEnded(call.0, outcome),
            Event::OperationBegan { .. } => Fact::OperationBegan,
            Event::OperationEnded { answered, ref outcome, .. } => {
                Fact::OperationEnded { answered, has_failed: !answered && outcome == FAILED }
            }
            Event::Fault { kind, .. } => Fact::Fault(kind),
            Event::FaultEnded { kind } => Fact::FaultEnded(kind),
            Event::Healed => Fact::Healed,
            Event::HandingOver { .. }
            | Event::Readmitted { .. }
            | Event::Operated { .. }
            | Event::SnapshotStored { .. }
            | Event::StateSaving { .. }
            | Event::OldCopy { is_restored: false, .. } => Fact::Other,
        }
    }

    /// Returns whether the event begins or ends a band in the diagram, such as a role or a fault.
    pub(super) fn is_state(&self) -> bool {
        matches!(
            self,
            Fact::Started { .. }
                | Fact::Down
                | Fact::Paused
                | Fact::Resumed
                | Fact::Role { .. }
                | Fact::Fault(_)
                | Fact::FaultEnded(_)
        )
    }
}

impl Write {
    /// Returns the term of the written entry with this index.
    pub(super) fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.first.filter(|first| *first <= index)?;
        self.runs.iter().find(|last| index <= last.index).map(|last| last.term)
    }
}

fn site(event: &Event) -> Option<Site> {
    match *event {
        Event::Started { node, .. }
        | Event::NotStarted { node, .. }
        | Event::Crashed { node, .. }
        | Event::Stopped { node, .. }
        | Event::Paused { node }
        | Event::Resumed { node }
        | Event::Role { node, .. }
        | Event::Progress { node, .. }
        | Event::Configured { node, .. }
        | Event::HandingOver { node, .. }
        | Event::Wiped { node }
        | Event::Readmitted { node }
        | Event::WriteBegan { node, .. }
        | Event::WriteEnded { node, .. }
        | Event::Applied { node, .. }
        | Event::Restored { node, .. }
        | Event::SnapshotStored { node, .. }
        | Event::StateSaving { node, .. }
        | Event::Repairing { node, .. }
        | Event::OldCopy { node, .. }
        | Event::Delivered { to: node, .. }
        | Event::RequestArrived { at: node, .. }
        | Event::Asked { client: OWN_PROCESS, to: node, .. } => Some(Site::Node(node)),
        Event::Sent { ref packet, .. } => Some(Site::Node(packet.from())),
        Event::Asked { client, .. }
        | Event::OperationBegan { client, .. }
        | Event::OperationEnded { client, .. } => Some(Site::Client(client)),
        Event::Lost { .. }
        | Event::CallEnded { .. }
        | Event::Operated { .. }
        | Event::Fault { .. }
        | Event::FaultEnded { .. }
        | Event::Healed => None,
    }
}

fn promise(packet: &Packet) -> Option<Promise> {
    let Packet::Raft(envelope) = packet else { return None };
    match envelope.message {
        Message::RequestVote { .. } => Some(Promise::Vote(envelope.term, envelope.from)),
        Message::VoteResponse { granted: true, .. } => {
            Some(Promise::Vote(envelope.term, envelope.to))
        }
        Message::AppendResponse(AppendOutcome::Accepted { matched }) => {
            Some(Promise::Matched(matched))
        }
        _ => None,
    }
}

/// Turns the records into rows. For each one, finds its line in the diagram (`Row::lane`) and the earlier row
/// that led to it (`Row::origin`).
pub(super) fn link<'r>(records: &[&'r Record], planned: &[Planned]) -> Vec<Row<'r>> {
    let mut rows: Vec<Row<'r>> = Vec::with_capacity(records.len());
    // For each node, its unfinished write. For each client, its unfinished operation.
    let mut open = BTreeMap::new();
    let mut sent = BTreeMap::new();
    let mut entries = BTreeMap::new();
    // For each command: the latest request of each client that has sent the command.
    let mut commands = BTreeMap::<_, BTreeMap<_, usize>>::new();
    let mut faults = Vec::new();
    for (position, record) in records.iter().enumerate() {
        let mut origin = None;
        match record.fact {
            Fact::Write(_) | Fact::OperationBegan => _ = open.insert(record.site, position),
            Fact::WriteEnded { .. } | Fact::OperationEnded { .. } => {
                origin = open.remove(&record.site)
            }
            Fact::Sent { id, .. } => _ = sent.insert(id, position),
            Fact::Asked { id, command, .. } => {
                sent.insert(id, position);
                if let Some(command) = command {
                    commands.entry(command).or_default().insert(record.site, position);
                }
                if let Some(Site::Client(_)) = record.site {
                    origin = open.get(&record.site).copied();
                }
            }
            Fact::Arrived(id) | Fact::Lost(id) | Fact::CallEnded(id, _) => {
                origin = sent.get(&id).copied()
            }
            Fact::Applied { id, command, .. } => {
                origin = *entries.entry((id, command)).or_insert_with(|| {
                    // Finds the request that has caused this entry. If several clients have sent equal
                    // commands, a sender is named only if exactly one of these clients still waits for its
                    // answer.
                    let senders = commands.get(&command)?;
                    let mut likely = senders.iter().filter(|(site, at)| {
                        senders.len() == 1 || rows[**at].origin == open.get(*site).copied()
                    });
                    let (_, request) = likely.next()?;
                    likely.next().is_none().then_some(*request)
                });
            }
            // The event for the end of a fault names only the kind. If several faults of this kind
            // overlap, the plan tells which one ends first.
            Fact::Fault(kind) => {
                let plan = planned.iter().rfind(|it| it.at <= record.at && it.fault.kind() == kind);
                faults.push((plan.map(|it| it.at.saturating_add(it.lasts)), kind, position));
                faults.sort_unstable();
            }
            Fact::FaultEnded(kind) => {
                let first = faults.iter().position(|(_, other, _)| *other == kind);
                origin = first.map(|first| faults.remove(first).2);
            }
            _ => {}
        }
        let lane = record.site.or_else(|| rows[origin?].lane);
        rows.push(Row { record, lane, origin });
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::{Fault, Target};

    #[test]
    fn overlapping_faults_end_in_planned_order() {
        let seconds = Duration::from_secs;
        let planned = [(1, 8), (2, 2), (3, 3)].map(|(at, lasts)| {
            let fault = Fault::Pause { node: Target::Node(NodeId(at)) };
            Planned { number: 0, at: seconds(at), lasts: seconds(lasts), fault }
        });
        let records = [1, 2, 3, 4, 6, 9].map(|at| {
            let fact = if at < 4 { Fact::Fault("pause") } else { Fact::FaultEnded("pause") };
            Record { number: 0, at: seconds(at), site: None, text: String::new(), fact }
        });
        let rows = link(&records.each_ref(), &planned);
        assert_eq!(rows.iter().filter_map(|row| row.origin).collect::<Vec<_>>(), [1, 2, 0]);
    }
}
