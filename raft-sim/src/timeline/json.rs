//! Writes a recording as the JSON that `page.html` reads. It does not use `serde_json`, which only
//! the feature `cli` provides.

use raft_rsm::raft_core::{EntryId, HardState, Role};

use super::Recording;
use super::record::{Fact, Row, Write, link};
use super::steps::{Step, select};
use crate::recorder::Violation;

/// Formats a JSON object. The values must already be JSON.
macro_rules! object {
    ($($name:ident: $value:expr),+ $(,)?) => {
        format!("{{{}}}", [$(format!("\"{}\":{}", stringify!($name), $value)),+].join(","))
    };
}

pub(super) fn data(recording: &Recording, replay: &str) -> String {
    let plan = recording.plan.as_ref();
    let violation = recording.violation.as_ref();
    let rows = link(&recording.records(), plan.map_or(&[], |plan| &plan.faults));
    let steps = violation.map(|found| select(&rows, found, recording.is_last_event_wrong));
    let steps = steps.into_iter().flatten().map(|(position, Step { note, is_suspect })| {
        object!(event: position, note: string(&note), suspect: is_suspect)
    });
    let violation = violation.map(|Violation { checker, problem, at }| {
        object!(checker: string(checker), problem: string(problem), at: at.as_secs_f64())
    });
    object!(
        seed: optional(plan.map(|plan| string(plan.seed))),
        plan: optional(plan.map(string)),
        replay: string(replay),
        violation: optional(violation),
        dropped: recording.events - rows.len(),
        steps: list(steps),
        events: list(rows.iter().map(event)),
    )
}

/// Formats `[seconds, kind, lane, text, origin, details]`.
fn event(Row { record, lane, origin }: &Row<'_>) -> String {
    let (kind, details) = match &record.fact {
        Fact::Started { state, start, runs, loss: _ } => {
            ("start", Some(object!(vote: vote(state), reset: start.index, runs: entries(runs))))
        }
        Fact::Role { role, term, leader } => {
            let role = match role {
                Role::Follower => "follower",
                Role::PreCandidate => "pre-candidate",
                Role::Candidate => "candidate",
                Role::Leader => "leader",
            };
            ("role", Some(object!(role: string(role), term: term, leader: optional(*leader))))
        }
        Fact::Write(Write { state, reset, first, runs }) => {
            let details = object!(
                vote: optional(state.as_ref().map(vote)),
                reset: optional(reset.map(|last| last.index)),
                first: optional(*first),
                runs: entries(runs),
            );
            ("write", Some(details))
        }
        Fact::Progress { commit, applied } => {
            ("progress", Some(object!(commit: commit, applied: applied)))
        }
        Fact::Sent { to, .. } => ("message", Some(object!(to: to))),
        Fact::Asked { to, .. } => ("request", Some(object!(to: to))),
        Fact::OperationEnded { answered, .. } => ("result", Some(object!(answered: answered))),
        Fact::Down => ("down", None),
        Fact::Paused => ("paused", None),
        Fact::Resumed => ("resumed", None),
        Fact::Applied { .. } => ("apply", None),
        Fact::Arrived(_) => ("arrival", None),
        Fact::Lost(_) => ("loss", None),
        Fact::CallEnded(..) => ("reply", None),
        Fact::OperationBegan => ("operation", None),
        Fact::Fault(_) => ("fault", None),
        Fact::WriteEnded { .. } | Fact::FaultEnded(_) => ("end", None),
        Fact::Configured | Fact::DiskDamaged | Fact::Restored(_) | Fact::Healed | Fact::Other => {
            ("other", None)
        }
    };
    let at = record.at.as_secs_f64();
    let lane = optional(lane.map(string));
    let text = string(&record.text);
    format!("\n[{at:.6},\"{kind}\",{lane},{text},{},{}]", optional(*origin), optional(details))
}

fn vote(HardState { term, vote, .. }: &HardState) -> String {
    match vote {
        Some(vote) => string(format!("node {} in t{term}", vote.candidate)),
        None => string(format!("none in t{term}")),
    }
}

fn entries(ids: &[EntryId]) -> String {
    list(ids.iter().map(|id| object!(index: id.index, term: id.term)))
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(","))
}

fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "null".to_owned(), |value| value.to_string())
}

/// Also escapes `<`, so that no text can end the script element that contains the data.
fn string(text: impl ToString) -> String {
    let mut json = String::from('"');
    for character in text.to_string().chars() {
        match character {
            '"' | '\\' | '<' | ..' ' => json.push_str(&format!("\\u{:04x}", u32::from(character))),
            _ => json.push(character),
        }
    }
    json + "\""
}
