//! Formats the results of one case as tables or as lines of JSON.

use raft_service::stdio::table;
use serde_json::json;

use super::case::{Case, Contestant, Scenario, Unit, name};
use crate::statistics::{Ratio, interval, median};

pub(super) struct Series {
    pub(super) contestant: Contestant,
    /// For each round, one figure for each unit of the scenario. A figure that the system does not
    /// report is NaN.
    pub(super) rounds: Vec<Vec<f64>>,
}

/// The figures of one contestant in one unit.
struct Figures {
    contestant: Contestant,
    name: String,
    rounds: Vec<f64>,
}

pub(super) fn format(case: Case, all: &[Series], as_json: bool) -> String {
    let mut text = String::new();
    for (column, unit) in case.scenario.units().into_iter().enumerate() {
        let figures = all.iter().map(|&Series { contestant, ref rounds }| Figures {
            contestant,
            name: name(contestant),
            rounds: rounds.iter().map(|round| round[column]).collect(),
        });
        let figures: Vec<_> =
            figures.filter(|figures| figures.rounds.iter().all(|figure| *figure > 0.0)).collect();
        if !figures.is_empty() {
            let better_openraft = better_openraft(unit, &figures);
            let comparison = Comparison { case, unit, figures, better_openraft };
            text += &if as_json { comparison.to_json() } else { comparison.to_table() };
        }
    }
    text
}

/// Returns the figures of openraft 0.9 or 0.10, whichever has the better median over all rounds. Choosing the
/// better version in each round would count noise as speed.
fn better_openraft(unit: Unit, all: &[Figures]) -> Option<Figures> {
    let find = |contestant| all.iter().find(|figures| figures.contestant == contestant);
    let old = find(Contestant::Openraft09)?;
    let new = find(Contestant::Openraft010)?;
    let has_more = median(&old.rounds) > median(&new.rounds);
    let Figures { contestant, rounds, .. } =
        if has_more == unit.more_is_better { old } else { new };
    Some(Figures {
        contestant: *contestant,
        name: "better-openraft".into(),
        rounds: rounds.clone(),
    })
}

struct Comparison {
    case: Case,
    unit: Unit,
    figures: Vec<Figures>,
    better_openraft: Option<Figures>,
}

impl Comparison {
    /// Compares a variant of this library with the other implementations, and with `this`.
    fn ratios(&self, ours: &Figures) -> Vec<(&Figures, Ratio)> {
        let is_rival = |other: &&Figures| {
            let is_reference = other.contestant == Contestant::This || !other.contestant.is_ours();
            ours.contestant.is_ours() && is_reference && other.contestant != ours.contestant
        };
        let rivals = self.figures.iter().chain(&self.better_openraft).filter(is_rival);
        rivals.map(|rival| (rival, self.advantage(&ours.rounds, &rival.rounds))).collect()
    }

    fn advantage(&self, ours: &[f64], theirs: &[f64]) -> Ratio {
        let mut ratio = match self.unit.more_is_better {
            true => Ratio::paired(ours, theirs),
            false => Ratio::paired(theirs, ours),
        };
        if self.case.scenario == Scenario::Instructions {
            // Counts of instructions do not depend on the load of the machine.
            ratio.interval = Some((ratio.mean, ratio.mean));
        }
        ratio
    }

    fn to_table(&self) -> String {
        let mut rows = Vec::new();
        for figures in &self.figures {
            let range = interval(&figures.rounds)
                .map(|(low, high)| format!("{} to {}", rounded(low), rounded(high)));
            let mut own =
                [figures.name.clone(), rounded(median(&figures.rounds)), range.unwrap_or_default()];
            let mut ratios: Vec<_> = (self.ratios(figures).into_iter())
                .map(|(rival, ratio)| {
                    [rival.name.clone(), ratio.to_string(), ratio.verdict().unwrap_or("").into()]
                })
                .collect();
            ratios.resize(ratios.len().max(1), Default::default());
            for [rival, ratio, verdict] in ratios {
                let [name, median, range] = std::mem::take(&mut own);
                rows.push([name, median, range, rival, ratio, verdict]);
            }
        }
        let heading = ["contestant", "median", "interval", "against", "ratio", "verdict"];
        format!("{}: {}\n{}\n", self.case, self.unit.name, table(heading, &rows))
    }

    /// Returns a line for each variant of this library, followed by a line for each of its rivals.
    fn to_json(&self) -> String {
        let line = |figures: &Figures, ours: Option<&Figures>, ratio: Option<Ratio>| {
            let object = json!({
                "scenario": name(self.case.scenario),
                "concurrency": self.case.concurrency,
                "payload_bytes": self.case.payload_bytes,
                "contestant": figures.name,
                "compared_with": ours.map(|ours| &ours.name),
                "unit": self.unit.name,
                "rounds": figures.rounds,
                "median": median(&figures.rounds),
                "own_interval": interval(&figures.rounds),
                "ratio": ratio.map(|ratio| ratio.mean),
                "interval": ratio.and_then(|ratio| ratio.interval),
                "verdict": ratio.and_then(Ratio::verdict),
            });
            format!("{object}\n")
        };
        let mut lines = String::new();
        for ours in self.figures.iter().filter(|figures| figures.contestant.is_ours()) {
            lines += &line(ours, Some(ours), None);
            for (rival, ratio) in self.ratios(ours) {
                lines += &line(rival, Some(ours), Some(ratio));
            }
        }
        if lines.is_empty() {
            lines.extend(self.figures.iter().map(|figures| line(figures, None, None)));
        }
        lines
    }
}

pub(super) fn rounded(figure: f64) -> String {
    match figure {
        1e6.. => format!("{:.2} M", figure / 1e6),
        1e5.. => format!("{:.0} k", figure / 1e3),
        1e2.. => format!("{figure:.0}"),
        1e1.. => format!("{figure:.1}"),
        _ => format!("{figure:.2}"),
    }
}
