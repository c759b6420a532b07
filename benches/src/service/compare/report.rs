//! Formats the results of one case as tables or as lines of JSON.

use raft_service::stdio::table;
use serde_json::json;

use super::case::{Case, Contestant, Entrant, Scenario, Unit, name};
use crate::statistics::{Ratio, interval, median};

pub(super) struct Series {
    pub(super) entrant: Entrant,
    /// For each round, one figure for each unit of the scenario. A figure that the system does not
    /// report is NaN.
    pub(super) rounds: Vec<Vec<f64>>,
}

/// The figures of one contestant in one unit.
struct Figures {
    entrant: Entrant,
    name: String,
    rounds: Vec<f64>,
}

pub(super) fn format(case: Case, all: &[Series], as_json: bool) -> String {
    let mut text = String::new();
    for (column, unit) in case.scenario.units().into_iter().enumerate() {
        let figures = all.iter().map(|&Series { entrant, ref rounds }| Figures {
            entrant,
            name: entrant.to_string(),
            rounds: rounds.iter().map(|round| round[column]).collect(),
        });
        let is_known = |figure: &f64| *figure > 0.0 || unit.counts_failures;
        let figures: Vec<_> =
            figures.filter(|figures| figures.rounds.iter().all(is_known)).collect();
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
    let find = |contestant| all.iter().find(|figures| figures.entrant.contestant == contestant);
    let old = find(Contestant::Openraft09)?;
    let new = find(Contestant::Openraft010)?;
    let has_more = median(&old.rounds) > median(&new.rounds);
    let Figures { entrant, rounds, .. } = if has_more == unit.more_is_better { old } else { new };
    Some(Figures { entrant: *entrant, name: "better-openraft".into(), rounds: rounds.clone() })
}

struct Comparison {
    case: Case,
    unit: Unit,
    figures: Vec<Figures>,
    better_openraft: Option<Figures>,
}

impl Comparison {
    /// Compares a variant of this library with the other implementations, with its reference, and with its earlier
    /// build. An earlier build is compared only with the other implementations.
    fn ratios(&self, ours: &Figures) -> Vec<(&Figures, Ratio)> {
        let own = ours.entrant;
        if !own.contestant.is_ours() || self.unit.counts_failures {
            return Vec::new();
        }
        let is_rival = |other: &&Figures| {
            let Entrant { contestant, is_before } = other.entrant;
            let is_twin = contestant == own.contestant;
            let is_reference = !is_twin && contestant == own.contestant.reference();
            let is_own_rival = !own.is_before && if is_before { is_twin } else { is_reference };
            is_own_rival || !contestant.is_ours()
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
        let title = format!("{}: {}", self.case, self.unit.name);
        if self.unit.counts_failures {
            let row = |figures: &Figures| [figures.name.clone(), format!("{:.0?}", figures.rounds)];
            let rows = Vec::from_iter(self.figures.iter().map(row));
            return format!("{title}\n{}\n", table(["contestant", "in each round"], &rows));
        }
        let mut rows = Vec::new();
        for figures in &self.figures {
            let range = interval(&figures.rounds)
                .map_or_default(|(low, high)| format!("{} to {}", rounded(low), rounded(high)));
            let mut own = [figures.name.clone(), rounded(median(&figures.rounds)), range];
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
        format!("{title}\n{}\n", table(heading, &rows))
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
        for ours in self.figures.iter().filter(|figures| figures.entrant.contestant.is_ours()) {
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
