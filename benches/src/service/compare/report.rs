//! Formats the results of one case as tables or as lines of JSON.

use kv_example::output::table;
use serde_json::json;

use super::case::{Case, Contestant, Scenario, name};
use crate::statistics::{Ratio, median};

pub(super) struct Series {
    pub(super) contestant: Contestant,
    /// For each round, one figure for each unit of the scenario.
    pub(super) rounds: Vec<Vec<f64>>,
}

/// Compares each variant of this library with all other implementations.
pub(super) fn format(case: Case, all: &[Series], as_json: bool) -> String {
    let (ours, peers): (Vec<_>, Vec<_>) =
        all.iter().partition(|series| series.contestant.is_ours());
    if ours.is_empty() {
        return format_one(case, None, &peers, as_json);
    }
    ours.into_iter().map(|ours| format_one(case, Some(ours), &peers, as_json)).collect()
}

fn format_one(case: Case, ours: Option<&Series>, peers: &[&Series], as_json: bool) -> String {
    let (mut tables, mut lines) = (String::new(), String::new());
    for (column, unit) in case.scenario.units().iter().enumerate() {
        let figures = |series: &Series| Vec::from_iter(series.rounds.iter().map(|row| row[column]));
        let mut rows = Vec::new();
        for series in ours.iter().chain(peers) {
            let ratio = ours
                .filter(|_| !series.contestant.is_ours())
                .map(|ours| advantage(case.scenario, &figures(ours), &figures(series)));
            let (median, verdict) = (median(&figures(series)), ratio.and_then(Ratio::verdict));
            let object = json!({
                "scenario": name(case.scenario),
                "concurrency": case.concurrency,
                "payload_bytes": case.payload_bytes,
                "contestant": name(series.contestant),
                "compared_with": ours.map(|ours| name(ours.contestant)),
                "unit": unit,
                "rounds": figures(series),
                "median": median,
                "ratio": ratio.map(|ratio| ratio.mean),
                "interval": ratio.and_then(|ratio| ratio.interval),
                "verdict": verdict,
            });
            lines += &format!("{object}\n");
            rows.push([
                name(series.contestant),
                rounded(median),
                ratio.map(|ratio| ratio.to_string()).unwrap_or_default(),
                verdict.unwrap_or_default().to_owned(),
            ]);
        }
        let table = table(["contestant", "median", "ratio", "this library is"], &rows);
        tables += &format!("{case}: {unit}\n{table}\n");
    }
    if as_json { lines } else { tables }
}

fn advantage(scenario: Scenario, ours: &[f64], theirs: &[f64]) -> Ratio {
    let mut ratio = match scenario.more_is_better() {
        true => Ratio::paired(ours, theirs),
        false => Ratio::paired(theirs, ours),
    };
    if scenario == Scenario::Instructions {
        // Counts of instructions do not depend on the load of the machine.
        ratio.interval = Some((ratio.mean, ratio.mean));
    }
    ratio
}

fn rounded(figure: f64) -> String {
    match figure {
        1e6.. => format!("{:.2} M", figure / 1e6),
        1e5.. => format!("{:.0} k", figure / 1e3),
        1e2.. => format!("{figure:.0}"),
        _ => format!("{figure:.1}"),
    }
}
