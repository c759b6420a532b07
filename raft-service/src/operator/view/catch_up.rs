//! Shows the progress of nodes that catch up, for the commands `status`, `members` and `add`.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use futures::future::join_all;
use indicatif::{ProgressBar, ProgressStyle};
use raft_dashboard::labels::catch_up_of;
use raft_rsm::{CatchUp, NodeId, Status};
use tokio::time::{sleep, timeout};

use super::Statuses;
use crate::operator::Client;
use crate::output::size;
use crate::stdio::{one_line, tell};

/// The pause between two updates of the progress bar.
const BAR_EACH: Duration = Duration::from_millis(250);

/// The pause between two progress lines, which replace the bar if stderr is not a terminal.
const LINE_EACH: Duration = Duration::from_secs(5);

/// The shortest time between two warnings that the node does not catch up.
const WARN_EACH: Duration = Duration::from_mins(1);

/// An update of the progress waits at most this long for the status of a node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a line for each node that catches up.
pub(crate) fn lines(statuses: &Statuses) -> Vec<String> {
    let of_node = |id: &NodeId| catch_up_of(*id, statuses.values().flatten());
    statuses.keys().filter_map(of_node).map(in_words).collect()
}

fn in_words(catch_up: &CatchUp) -> String {
    let CatchUp { id, entries_behind, .. } = catch_up;
    let snapshot = match (catch_up.snapshot_received_bytes, catch_up.snapshot_bytes) {
        (None, _) => String::new(),
        (Some(0), None) => ", and waits for a snapshot".to_owned(),
        (Some(part), None) => format!(", and has received {} of a snapshot", size(part)),
        (Some(part), Some(all)) => {
            format!(", and has received {} of a snapshot of {}", size(part), size(all))
        }
    };
    let entries = if *entries_behind == 1 { "entry" } else { "entries" };
    format!("node {id} is {entries_behind} {entries} behind{snapshot}")
}

/// Waits for `work`, and meanwhile shows the progress of node `id` on stderr.
pub(crate) async fn show_during<T>(
    work: impl Future<Output = T>,
    client: &Client,
    id: NodeId,
) -> T {
    let bar = if io::stderr().is_terminal() { ProgressBar::new(1) } else { ProgressBar::hidden() };
    if let Ok(style) = ProgressStyle::with_template("{msg} {wide_bar}") {
        bar.set_style(style);
    }
    let result = tokio::select! {
        biased;
        result = work => result,
        never = show(client, id, &bar) => match never {},
    };
    bar.finish_and_clear();
    result
}

async fn show(client: &Client, id: NodeId, bar: &ProgressBar) -> std::convert::Infallible {
    let mut entries_max = 0;
    let mut warn_at = Instant::now();
    loop {
        sleep(if bar.is_hidden() { LINE_EACH } else { BAR_EACH }).await;
        let statuses = ask(client).await;
        let Some(catch_up) = catch_up_of(id, &statuses) else { continue };
        entries_max = catch_up.entries_behind.max(entries_max);
        let (done, all) = match catch_up.snapshot_received_bytes {
            Some(part) => catch_up.snapshot_bytes.map_or((0, 1), |all| (part, all)),
            None => (entries_max - catch_up.entries_behind, entries_max),
        };
        if bar.is_hidden() {
            tell(&in_words(catch_up));
        }
        bar.set_length(all);
        bar.set_position(done);
        bar.set_message(in_words(catch_up));
        if let Some(advice) = catch_up.stalled.as_ref().filter(|_| Instant::now() >= warn_at) {
            warn_at = Instant::now() + WARN_EACH;
            let warning = format!("warning: node {id} does not catch up: {}", one_line(advice));
            match bar.is_hidden() {
                true => tell(&warning),
                false => bar.println(warning),
            }
        }
    }
}

/// Returns the statuses of the nodes that answer in time.
async fn ask(client: &Client) -> Vec<Status> {
    let asked = client.nodes().into_iter().map(|id| timeout(STATUS_TIMEOUT, client.status(id)));
    join_all(asked).await.into_iter().flatten().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_described_in_words() {
        for (received, all, rest) in [
            (None, None, ""),
            (Some(0), None, ", and waits for a snapshot"),
            (Some(17), None, ", and has received 17 B of a snapshot"),
            (Some(17), Some(2048), ", and has received 17 B of a snapshot of 2.0 KiB"),
        ] {
            let fields = serde_json::json!([4, 70, received, all, null]);
            let catch_up = serde_json::from_value(fields).unwrap();
            assert_eq!(in_words(&catch_up), format!("node 4 is 70 entries behind{rest}"));
        }
    }
}
