//! The lines of `inspect --entries`.

use std::ops::RangeInclusive;
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft_rsm::raft_core::{Entry, EntryId, LogIndex, Payload, Restored};
use raft_rsm::storage::StorageError;
use serde_json::json;

use super::inspect::log_range;
use super::try_restore::Machines;
use super::view::in_words;
use crate::failure::Failure;
use crate::output::print_line;

/// The maximum size of the entries in one read from the log, in bytes.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The text output shows this many bytes of each command.
const SHOWN_BYTES_MAX: usize = 100;

/// The form of the lines, and the sources of their last two columns.
pub(super) struct Lines<'a> {
    pub(super) json: bool,
    pub(super) machines: Option<&'a Machines>,
    /// The name of the machine, if the entries come from a host.
    pub(super) machine: Option<&'a str>,
    pub(super) date: &'a dyn Fn(&Entry) -> Option<SystemTime>,
}

/// `read` is like [`raft_rsm::storage::Inspection::entries`].
pub(super) fn print_entries(
    state: &Restored,
    read: impl Fn(LogIndex, LogIndex, usize) -> Result<Option<Vec<Entry>>, StorageError>,
    wanted: &RangeInclusive<u64>,
    form: &Lines<'_>,
) -> Result<(), Failure> {
    let mut next = LogIndex(*wanted.start()).max(state.start.last.index.next());
    let last = LogIndex(*wanted.end()).min(state.terms.last().index);
    if next > last {
        let problem = format!("the log has none of these entries: it has {}", log_range(state));
        return Err(Failure::refused(problem));
    }
    while let Some(entries) = read(next, last, READ_BYTES_MAX).map_err(Failure::caused)? {
        next = LogIndex(next.0 + entries.len() as u64);
        let lines: Vec<_> = entries.iter().map(|entry| entry_line(entry, form)).collect();
        print_line(&lines.join("\n"))?;
    }
    if next <= last {
        return Err(Failure::environment(format!(
            "cannot read entries {next} to {last}, because the node has compacted its log meanwhile; run this command again"
        )));
    }
    Ok(())
}

fn entry_line(entry: &Entry, form: &Lines<'_>) -> String {
    let (kind, content) = match &entry.payload {
        Payload::Empty => ("empty", String::new()),
        Payload::Configuration(members) => ("configuration", in_words(members)),
        Payload::Command(bytes) if form.json => ("command", STANDARD.encode(bytes)),
        Payload::Command(bytes) => {
            let readable =
                |byte: &u8| if (b' '..=b'~').contains(byte) { char::from(*byte) } else { '.' };
            let shown: String = bytes.iter().take(SHOWN_BYTES_MAX).map(readable).collect();
            ("command", format!("{} bytes: {shown}", bytes.len()))
        }
    };
    let EntryId { term, index } = entry.id;
    let date = (form.date)(entry).and_then(in_utc);
    let decoded = form.machines.and_then(|it| it.entry_json(form.machine, entry));
    if !form.json {
        let [date, decoded] = [&date, &decoded].map(|it| it.as_deref().unwrap_or("-"));
        return format!("{index}\t{term}\t{kind}\t{content}\t{date}\t{decoded}");
    }
    let mut line =
        json!({ "index": index.0, "term": term.0, "kind": kind, "content": content, "date": date })
            .to_string();
    // The objects are joined as text, because a `Value` would round a 128-bit number.
    if let Some(fields) = decoded.as_deref().and_then(|object| object.strip_prefix('{')) {
        line.pop();
        line.extend([",", fields]);
    }
    line
}

/// Formats a date as in RFC 3339.
fn in_utc(date: SystemTime) -> Option<String> {
    Some(format!("{:.3}", jiff::Timestamp::try_from(date).ok()?))
}

#[test]
fn date_is_shown_in_utc() {
    let date = SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(1_709_168_523_004);
    assert_eq!(in_utc(date).unwrap(), "2024-02-29T01:02:03.004Z");
}
