//! Selects the events that led to a violation. These events are called steps. They are the history
//! of the term, entry, command, operation or node that the violation names. The note on a step
//! states only facts of the run, and does not guess at the cause.

mod answers;

use std::collections::{BTreeMap, BTreeSet};

use raft_rsm::raft_core::{LogIndex, NodeId, Role, Term};

use super::record::{Fact, Promise, Row};
use crate::checkers::CheckerKind;
use crate::event::{CallOutcome, Site};
use crate::recorder::Violation;

/// The maximum number of steps. If there are more, the oldest ones are left out. Steps that contradict an
/// earlier event (`Step::is_suspect`) are the last to be left out.
const STEPS_MAX: usize = 40;

/// The maximum number of events of one kind that are added as background.
const BACKGROUND_MAX: usize = 3;

/// The maximum number of commands that the note on a restored snapshot lists.
const SKIPPED_MAX: usize = 12;

#[derive(Default)]
pub(super) struct Step {
    pub(super) note: String,
    /// Whether the event contradicts an earlier one.
    pub(super) is_suspect: bool,
}

struct Selection<'r> {
    rows: &'r [Row<'r>],
    steps: BTreeMap<usize, Step>,
}

/// Returns the steps by their position in `rows`.
pub(super) fn select(
    rows: &[Row<'_>],
    violation: &Violation,
    is_last_event_wrong: bool,
) -> BTreeMap<usize, Step> {
    let mut selection = Selection { rows, steps: BTreeMap::new() };
    let Some(last) = rows.len().checked_sub(1) else { return selection.steps };
    let checker = CheckerKind::of(&violation.checker);
    let problem = violation.problem.as_str();
    let nodes = ["node", "nodes"].into_iter().flat_map(|word| numbers_after(problem, word));
    let nodes: BTreeSet<_> = nodes.map(|id| Some(Site::Node(NodeId(id)))).collect();
    match (checker, &rows[last].record.fact) {
        (CheckerKind::ElectionSafety, _) => {
            numbers_after(problem, "term").for_each(|term| selection.election(Term(term)))
        }
        (CheckerKind::Durability, Fact::Started { .. }) => selection.restart(last),
        (CheckerKind::StateMachineSafety, Fact::Applied { id, .. }) => {
            selection.applications(id.index, &nodes)
        }
        (
            CheckerKind::LogMatching
            | CheckerKind::LeaderCompleteness
            | CheckerKind::LeaderAppendOnly,
            _,
        ) => {
            let indexes =
                problem.split(' ').filter_map(|word| word.split_once('.')?.0.parse().ok());
            indexes.max().into_iter().for_each(|index| selection.entry(LogIndex(index)));
            numbers_after(problem, "term").for_each(|term| selection.election(Term(term)));
        }
        (CheckerKind::ExactlyOnce, _) => selection.command(problem),
        (CheckerKind::Linearizability, _) => selection.operations(problem),
        _ => {}
    }
    if selection.steps.is_empty() {
        nodes.iter().for_each(|node| selection.node(*node));
        selection.ending(problem, !nodes.is_empty());
    }
    if !matches!(checker, CheckerKind::ElectionSafety | CheckerKind::Durability) {
        let losses = selection
            .facts()
            .filter(|(.., fact)| matches!(fact, Fact::Started { loss: Some(_), .. }));
        losses.rev().take(BACKGROUND_MAX).for_each(|(at, ..)| selection.restart(at));
    }
    // A liveness violation is a missed deadline, so the last event did not cause it.
    if is_last_event_wrong && checker != CheckerKind::Liveness {
        let known = selection.steps.get(&last).map_or(String::new(), |step| step.note.clone());
        let note = format!("{known} The checker reports the violation at this event.");
        selection.suspect(last, note.trim_start());
    }
    let mut steps: Vec<_> = selection.steps.into_iter().collect();
    steps.sort_by_key(|(_, step)| step.is_suspect);
    steps.into_iter().rev().take(STEPS_MAX).collect()
}

/// Returns each number that follows `word` in `text`.
fn numbers_after(text: &str, word: &str) -> impl Iterator<Item = u64> {
    let words = text.split(|character: char| !character.is_alphanumeric());
    let pairs = words.clone().zip(words.skip(1));
    pairs.filter(move |(first, _)| *first == word).filter_map(|(_, number)| number.parse().ok())
}

fn name(lane: Option<Site>) -> String {
    lane.map_or_default(|site| site.to_string())
}

impl<'r> Selection<'r> {
    /// Returns the position, the lane and the fact of each row.
    fn facts(&self) -> impl DoubleEndedIterator<Item = (usize, Option<Site>, &'r Fact)> + use<'r> {
        self.rows.iter().enumerate().map(|(at, row)| (at, row.lane, &row.record.fact))
    }

    fn latest(
        &self,
        lane: Option<Site>,
        before: usize,
        is_wanted: impl Fn(&Fact) -> bool,
    ) -> Option<usize> {
        self.rows[..before].iter().rposition(|row| row.lane == lane && is_wanted(&row.record.fact))
    }

    fn origin(&self, at: usize) -> Option<&'r Fact> {
        Some(&self.rows[self.rows[at].origin?].record.fact)
    }

    /// Adds a step, unless `at` is `None`. An event keeps its first note.
    fn add(&mut self, at: impl Into<Option<usize>>, note: impl Into<String>) {
        if let Some(at) = at.into() {
            self.steps.entry(at).or_insert(Step { note: note.into(), is_suspect: false });
        }
    }

    fn suspect(&mut self, at: usize, note: impl Into<String>) {
        let step = self.steps.entry(at).or_default();
        if !step.is_suspect {
            *step = Step { note: note.into(), is_suspect: true };
        }
    }

    /// Adds the votes and the leaders of a term, and the restarts between two votes of one node.
    fn election(&mut self, wanted: Term) {
        let mut votes = BTreeMap::new();
        let mut arrived = BTreeSet::new();
        for (at, lane, fact) in self.facts() {
            match *fact {
                Fact::Role { role: Role::Leader, term, .. } if term == wanted => {
                    let voters = votes.iter().filter(|(_, (to, _))| Some(Site::Node(*to)) == lane);
                    let count = voters.count();
                    let members = self.members(lane, at);
                    let note = format!("{} leads term {term} with {members}.", name(lane));
                    self.steps.entry(at).or_default().note =
                        format!("{note} This page shows {count} of its votes.");
                }
                Fact::Arrived(id) => {
                    if let Some(Fact::Sent {
                        to,
                        promise: Some(Promise::Vote(term, candidate)),
                        ..
                    }) = self.origin(at)
                        && (*term, candidate) == (wanted, to)
                        && !arrived.insert(id)
                    {
                        self.add(at, "The same vote arrives again.");
                    }
                }
                Fact::Sent { promise: Some(Promise::Vote(term, candidate)), .. }
                    if term == wanted =>
                {
                    let note = format!("{} votes for node {candidate} in term {term}", name(lane));
                    match votes.insert(lane, (candidate, at)) {
                        None => self.add(at, format!("{note}.")),
                        Some((first, _)) if first == candidate => {}
                        Some((first, since)) => {
                            self.suspect(at, format!("{note}, after its vote for node {first}."));
                            let write = self.durable_write(lane, since);
                            self.add(
                                write,
                                "The last write before the vote is reported as durable.",
                            );
                            self.restarts(lane, since, at);
                        }
                    }
                }
                _ => {}
            }
        }
    }

    fn members(&self, node: Option<Site>, before: usize) -> &'r str {
        let configured = self.latest(node, before, |fact| matches!(fact, Fact::Configured));
        let parts = configured.and_then(|at| self.rows[at].record.text.split_once(": "));
        parts.map_or("unknown voters", |(_, members)| members)
    }

    fn durable_write(&self, node: Option<Site>, before: usize) -> Option<usize> {
        self.latest(node, before, |fact| matches!(fact, Fact::WriteEnded { is_durable: true }))
    }

    fn start(&self, node: Option<Site>, before: usize) -> Option<usize> {
        self.latest(node, before, |fact| matches!(fact, Fact::Started { .. }))
    }

    fn restarts(&mut self, node: Option<Site>, since: usize, mut before: usize) {
        while let Some(start) = self.start(node, before).filter(|start| *start > since) {
            self.restart(start);
            before = start;
        }
    }

    /// Adds a start of a node, the crash before it, and the data that was lost in between.
    fn restart(&mut self, start: usize) {
        let Row { record, lane, .. } = self.rows[start];
        let down = self.latest(lane, start, |fact| matches!(fact, Fact::Down));
        if down.is_none() {
            return;
        }
        self.add(down, format!("{} goes down.", name(lane)));
        let damage = self.latest(lane, start, |fact| matches!(fact, Fact::DiskDamaged));
        self.add(damage.filter(|_| damage > down), "A fault removes data from the disk.");
        if let Fact::Started { loss: Some(loss), .. } = &record.fact {
            let write = self.durable_write(lane, start);
            self.add(write, "The last write that is reported as durable before the restart.");
            self.suspect(start, format!("Durable data is lost: {loss}."));
        }
        self.add(start, format!("{} restarts.", name(lane)));
    }

    /// Adds the writes of the entries with this index, and the first commit of the index.
    fn entry(&mut self, index: LogIndex) {
        let mut holders = BTreeSet::new();
        let mut acknowledgements = Vec::new();
        let mut terms = BTreeSet::new();
        let mut is_committed = false;
        for (at, lane, fact) in self.facts() {
            match (fact, self.origin(at)) {
                (Fact::Write(write), _) => {
                    let Some(term) = write.term_at(index) else { continue };
                    self.add(at, format!("{} writes entry {index}.{term}.", name(lane)));
                    holders.insert(lane);
                    if terms.insert(term) {
                        self.leader(at);
                    }
                }
                (
                    Fact::Arrived(_),
                    Some(Fact::Sent { promise: Some(Promise::Matched(last)), .. }),
                ) if *last >= index => acknowledgements.push((at, lane)),
                (Fact::Progress { commit, .. }, _) if *commit >= index && !is_committed => {
                    is_committed = true;
                    for (at, _) in acknowledgements.iter().filter(|(_, to)| *to == lane) {
                        self.add(*at, format!("An acknowledgement of index {index} arrives."));
                    }
                    let members = self.members(lane, at);
                    let writers = holders.iter().copied().map(name).collect::<Vec<_>>().join(", ");
                    let note = format!("{} commits index {index} with {members}.", name(lane));
                    self.add(at, format!("{note} So far it was written by: {writers}."));
                }
                (Fact::DiskDamaged, _) if holders.contains(&lane) => {
                    self.add(at, "A fault removes data from the disk.");
                }
                _ => {}
            }
        }
    }

    fn leader(&mut self, before: usize) {
        let leads =
            |row: &Row<'_>| matches!(row.record.fact, Fact::Role { role: Role::Leader, .. });
        self.add(self.rows[..before].iter().rposition(leads), "A leader is elected.");
    }

    /// Adds the events in which `nodes` applied the entry with this index, and the restarts and snapshots
    /// from which these nodes got their states.
    fn applications(&mut self, index: LogIndex, nodes: &BTreeSet<Option<Site>>) {
        let mut first = None;
        for (at, lane, fact) in self.facts() {
            let Fact::Applied { id, command, response } = *fact else { continue };
            if id.index != index {
                continue;
            }
            let note = format!("{} applies entry {id}", name(lane));
            let (other, entry, expected) = *first.get_or_insert((lane, (id, command), response));
            if entry != (id, command) {
                self.suspect(at, format!("{note}, which differs from that of {}.", name(other)));
                self.entry(index);
            } else if response != expected {
                let first = format!("the one that {} gave first", name(other));
                self.suspect(at, format!("{note}, with a different response from {first}."));
            }
            self.add(at, format!("{note}."));
            self.add(self.rows[at].origin, "The command is sent.");
            if nodes.contains(&lane) {
                self.machine(lane, at);
            }
        }
    }

    /// Adds the latest restart of a node, and the snapshots that it has restored since then.
    fn machine(&mut self, node: Option<Site>, before: usize) {
        let start = self.start(node, before);
        start.into_iter().for_each(|start| self.restart(start));
        let mut applied = None;
        let mut restores = Vec::new();
        let life = self.facts().take(before).skip(start.unwrap_or(0));
        for (at, _, fact) in life.filter(|(_, lane, _)| *lane == node) {
            match fact {
                Fact::Applied { id, .. } => applied = Some(id.index),
                Fact::Restored(last) => {
                    restores.push((at, applied.replace(last.index), last.index))
                }
                _ => {}
            }
        }
        for (at, applied, last) in restores.into_iter().rev().take(BACKGROUND_MAX) {
            let target = applied.map_or("a new state machine.".to_owned(), |applied| {
                let skipped = self.commands(applied, last);
                format!("a state machine that holds the state of index {applied}.{skipped}")
            });
            self.add(at, format!("{} restores a snapshot into {target}", name(node)));
        }
    }

    /// Lists the commands that a restored snapshot has skipped: those with an index above `after`, up to and
    /// including `last`.
    fn commands(&self, after: LogIndex, last: LogIndex) -> String {
        let commands = self.facts().filter_map(|(at, _, fact)| match fact {
            Fact::Applied { id, .. } if after < id.index && id.index <= last => {
                let operation = self.rows[self.rows[at].origin?].origin?;
                let (_, text) = self.rows[operation].record.text.split_once(": ")?;
                Some((id.index, format!("\n{id} {}", text.trim_end_matches(" ..."))))
            }
            _ => None,
        });
        let lines: Vec<String> = commands.collect::<BTreeMap<_, _>>().into_values().collect();
        let shown = lines[lines.len().saturating_sub(SKIPPED_MAX)..].concat();
        match lines.len() {
            0 => String::new(),
            1..=SKIPPED_MAX => format!("\nThe snapshot covers these later commands:{shown}"),
            count => format!("\nThe snapshot covers {count} later commands. The last ones:{shown}"),
        }
    }

    /// Adds the requests with the command that `problem` names, except for those that were refused
    /// and had no effect.
    fn command(&mut self, problem: &str) {
        let requests = self.facts().filter(|(.., fact)| match fact {
            Fact::Asked { command: Some(command), .. } => problem.contains(&command.to_string()),
            _ => false,
        });
        let origins = |is_wanted: fn(&Fact) -> bool| -> BTreeSet<usize> {
            self.rows
                .iter()
                .filter(|row| is_wanted(&row.record.fact))
                .filter_map(|row| row.origin)
                .collect()
        };
        let refused = origins(|fact| matches!(fact, Fact::CallEnded(_, CallOutcome::Refused)));
        let applied = origins(|fact| matches!(fact, Fact::Applied { .. }));
        let requests = requests.filter(|(at, ..)| applied.contains(at) || !refused.contains(at));
        requests.rev().take(STEPS_MAX).for_each(|(at, ..)| self.request(at));
    }

    /// Adds a request, its arrivals, its entries and its outcome.
    fn request(&mut self, request: usize) {
        let rows = self.rows;
        self.add(request, format!("{} sends a request.", name(rows[request].lane)));
        let mut arrivals = 0;
        let mut entries = BTreeSet::new();
        for (at, lane, fact) in self.facts().filter(|(at, ..)| rows[*at].origin == Some(request)) {
            match fact {
                Fact::Arrived(_) => {
                    arrivals += 1;
                    match arrivals {
                        1 => self.add(at, format!("The request reaches {}.", name(lane))),
                        _ => self.suspect(
                            at,
                            "The same message arrives again, so the network has duplicated it.",
                        ),
                    }
                }
                Fact::Applied { id, .. } if entries.insert(*id) => {
                    self.add(at, format!("The command is applied as entry {id}."));
                }
                Fact::Lost(_) => self.add(at, "The request or its answer is lost."),
                Fact::CallEnded(..) => self.add(at, "The call ends."),
                _ => {}
            }
        }
    }

    /// Adds the last request of an operation, and returns its position.
    fn last_request(&mut self, operation: usize) -> Option<usize> {
        let request = self.rows.iter().rposition(|row| {
            row.origin == Some(operation) && matches!(row.record.fact, Fact::Asked { .. })
        })?;
        self.request(request);
        Some(request)
    }

    /// Adds the last events of a node.
    fn node(&mut self, node: Option<Site>) {
        let end = self.rows.len();
        self.machine(node, end);
        self.endless_write(node);
        let mut add_last = |what: &str, is_wanted: fn(&Fact) -> bool| {
            self.add(
                self.latest(node, end, is_wanted),
                format!("The last {what} of {}.", name(node)),
            );
        };
        add_last("change of state", Fact::is_state);
        add_last("progress", |fact| matches!(fact, Fact::Progress { .. }));
        add_last("disk event", |fact| matches!(fact, Fact::Write(_) | Fact::WriteEnded { .. }));
        add_last("received message", |fact| matches!(fact, Fact::Arrived(_)));
        add_last("lost message", |fact| matches!(fact, Fact::Lost(_)));
    }

    /// Adds the write that a running node is still waiting for, if it began at least a second ago.
    fn endless_write(&mut self, node: Option<Site>) {
        let last = self.latest(node, self.rows.len(), |fact| {
            matches!(fact, Fact::Write(_) | Fact::WriteEnded { .. } | Fact::Down)
        });
        let (Some(at), Some(end)) = (last, self.rows.last()) else { return };
        let record = self.rows[at].record;
        let seconds = end.record.at.saturating_sub(record.at).as_secs_f64();
        if matches!(record.fact, Fact::Write(_)) && seconds >= 1.0 {
            self.add(
                at,
                format!("This write of {} has not ended after {seconds:.1} s.", name(node)),
            );
        }
    }

    /// This is the fallback for a violation that names no term, entry or command. Adds the last election of a
    /// leader and the last fault. Also adds the last operation and its last request, unless the violation
    /// names nodes but no client.
    fn ending(&mut self, problem: &str, names_nodes: bool) {
        let end = self.rows.len();
        self.leader(end);
        let fault = self.latest(None, end, |fact| matches!(fact, Fact::Fault(_) | Fact::Healed));
        self.add(fault, "The last change of the planned faults.");
        let client = numbers_after(problem, "client").next().map(Site::Client);
        if client.is_none() && names_nodes {
            return;
        }
        let operation = self.facts().rfind(|(_, lane, fact)| {
            matches!(fact, Fact::OperationBegan) && (client.is_none() || *lane == client)
        });
        if let Some((at, lane, _)) = operation {
            self.add(at, format!("The last operation of {} begins.", name(lane)));
            self.last_request(at);
        }
    }
}
