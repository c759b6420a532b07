//! The table and the JSON objects.

use serde_json::json;

use super::cell::{Cell, Figures};

const COLUMNS: [&str; 14] = [
    "rate",
    "round trip",
    "way",
    "values",
    "payload",
    "catch-up",
    "TCP",
    "receiver",
    "ratio",
    "carried",
    "elections",
    "closed",
    "silences",
    "goal",
];

/// Returns the prefix `>` if the catch-up has timed out, because its time and ratio are then lower bounds.
fn bound(figures: &Figures) -> &'static str {
    if figures.catch_up.is_finished { "" } else { ">" }
}

fn goal(figures: &Figures) -> &'static str {
    if figures.meets_goal() { "met" } else { "MISSED" }
}

pub(super) fn summary(figures: &Figures) -> String {
    let bound = bound(figures);
    let seconds = figures.catch_up.time.as_secs_f64();
    format!("{bound}{seconds:.2} s, ratio {bound}{:.2}, goal {}", figures.ratio(), goal(figures))
}

fn row((cell, figures): &(Cell, Figures)) -> [String; COLUMNS.len()] {
    let Figures { payload_bytes, catch_up, tcp, store, restore } = figures;
    [
        cell.shape.rate.to_string(),
        format!("{} ms", cell.shape.round_trip.as_millis()),
        cell.way.to_string(),
        format!("{} B", cell.value_bytes),
        format!("{:.2} MB", *payload_bytes as f64 / 1e6),
        format!("{}{:.2} s", bound(figures), catch_up.time.as_secs_f64()),
        format!("{:.2} s", tcp.as_secs_f64()),
        format!("{:.2} s", (*store + *restore).as_secs_f64()),
        format!("{}{:.2}", bound(figures), figures.ratio()),
        format!("{:.2}", catch_up.traffic.delivered_bytes as f64 / *payload_bytes as f64),
        catch_up.elections.to_string(),
        catch_up.closed_connections.to_string(),
        catch_up.silences.to_string(),
        goal(figures).to_owned(),
    ]
}

pub(super) fn table(rows: &[(Cell, Figures)]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut lines = vec![COLUMNS.map(str::to_owned)];
    lines.extend(rows.iter().map(row));
    let width = |column: usize| lines.iter().map(|line| line[column].len()).max().unwrap_or(0);
    let pad = |(column, text): (usize, String)| format!("{text:>0$}", width(column));
    let join =
        |line: &[String]| line.iter().cloned().enumerate().map(pad).collect::<Vec<_>>().join("  ");
    lines.iter().map(|line| join(line) + "\n").collect()
}

pub(super) fn json(rows: &[(Cell, Figures)], congestion: &str) -> String {
    let object = |(cell, figures): &(Cell, Figures)| {
        let shape = cell.shape;
        let catch_up = &figures.catch_up;
        let object = json!({
            "bits_per_second": shape.rate.0,
            "round_trip_ms": shape.round_trip.as_millis(),
            "mtu": shape.rate.mtu(),
            "queue_packets": shape.rate.0.map(|_| shape.queue_packets_max),
            "congestion": congestion,
            "way": cell.way.to_string(),
            "value_bytes": cell.value_bytes,
            "payload_bytes": figures.payload_bytes,
            "finished": catch_up.is_finished,
            "catch_up_seconds": catch_up.time.as_secs_f64(),
            "tcp_seconds": figures.tcp.as_secs_f64(),
            "store_seconds": figures.store.as_secs_f64(),
            "restore_seconds": figures.restore.as_secs_f64(),
            "ratio": figures.ratio(),
            "carried_bytes": catch_up.traffic.delivered_bytes,
            "dropped_packets": catch_up.traffic.dropped_packets,
            "elections": catch_up.elections,
            "closed_connections": catch_up.closed_connections,
            "silences": catch_up.silences,
            "meets_goal": figures.meets_goal(),
        });
        format!("{object}\n")
    };
    rows.iter().map(object).collect()
}
