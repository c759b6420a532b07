//! The options of the command line.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;

use crate::faults::Faults;
use crate::plan::Bounds;

/// Simulates whole Raft clusters in virtual time: real nodes on a simulated network and simulated
/// disks, with faults that the seed draws. Checkers verify that no acknowledged write is lost, that
/// every answer is correct, and that every client is answered.
///
/// The same seed gives the same run on every machine. If a seed fails, the output contains the
/// command that replays it.
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLES)]
pub(super) struct Arguments {
    /// Run one seed and print what happened
    #[arg(long, value_name = "SEED", conflicts_with = "seeds")]
    seed: Option<u64>,

    /// Run all seeds from FROM up to, but not including, TO, and print a summary
    #[arg(long, value_name = "FROM..TO", allow_hyphen_values = true)]
    seeds: Option<String>,

    /// Print a line for each event: time, node or client, what happened (with --seed)
    #[arg(long, conflicts_with_all = ["seeds", "json"])]
    pub(super) trace: bool,

    /// After a violation, look for a smaller run that fails in the same way: fewer faults, nodes,
    /// operations
    #[arg(long, conflicts_with = "json")]
    pub(super) shrink: bool,

    /// Write the run as a diagram to this HTML file; with --shrink the smallest run, with --seeds
    /// the first failing seed [default with --seeds: timeline-SEED.html, in target/ if that exists]
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,

    /// Number of threads (with --seeds) [default: number of cores]
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,

    /// Print the result as JSON
    #[arg(long)]
    pub(super) json: bool,

    /// Number of members at the start [default: drawn from 1 to 7]
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,

    /// Number of clients [default: drawn]
    #[arg(long, value_name = "N")]
    clients: Option<usize>,

    /// Number of operations of all clients together [default: drawn]
    #[arg(long, value_name = "N")]
    operations: Option<usize>,

    /// Average pause of a client between two operations, in seconds; the replay command that
    /// --shrink prints sets it [default: spreads the operations over --seconds]
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true)]
    pause: Option<f64>,

    /// How long faults happen, in seconds of virtual time; the run itself is some seconds longer
    #[arg(long, value_name = "SECONDS", default_value_t = 50.0, allow_negative_numbers = true)]
    seconds: f64,

    /// Kinds of faults that can happen, separated by commas, or all, or none
    #[arg(long, value_name = "KINDS", default_value = "all", long_help = faults_help())]
    faults: String,

    /// Only let the faults with these numbers happen, separated by commas; --shrink prints them
    #[arg(long, value_name = "NUMBERS")]
    keep: Option<String>,

    /// Use the default settings of the nodes instead of drawing them
    #[arg(long)]
    default_settings: bool,
}

const EXAMPLES: &str = "\
Examples:
  --seeds 0..1000                   run a thousand clusters
  --seed 42 --trace                 run one cluster and print its events
  --seed 42 --shrink                look for a smaller run that fails in the same way
  --seed 42 --html run.html         draw the run as a diagram for a web browser
  --seeds 0..1000 --faults kills,partitions --nodes 3

Exit codes: 0 no violation, 1 a violation was found, 2 invalid arguments.";

fn faults_help() -> String {
    format!(
        "Kinds of faults that can happen, separated by commas, or all, or none. The kinds: {}",
        Faults::all().names().join(", ")
    )
}

/// The seeds to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Seeds {
    One(u64),
    Many(Range<u64>),
}

impl Arguments {
    pub(super) fn what(&self) -> Result<Seeds, String> {
        match (self.seed, &self.seeds) {
            (Some(seed), _) => Ok(Seeds::One(seed)),
            (None, Some(range)) => parse_range(range).map(Seeds::Many),
            (None, None) => {
                Err("say which seed to run: --seed 42 for one, or --seeds 0..1000 for a range"
                    .to_owned())
            }
        }
    }

    /// Returns the file of `--html`. The path is checked before the simulation starts, so that a mistake does
    /// not show up only after hours.
    pub(super) fn html(&self) -> Result<Option<&Path>, String> {
        let Some(file) = &self.html else { return Ok(None) };
        let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
        if file == Path::new("-") || file.is_dir() || folder.is_some_and(|folder| !folder.is_dir())
        {
            return Err(format!(
                "--html {}: expected a file in a folder that exists",
                file.display()
            ));
        }
        Ok(Some(file))
    }

    pub(super) fn jobs(&self) -> Result<usize, String> {
        match self.jobs {
            Some(0) => Err("--jobs 0: there must be at least one thread".to_owned()),
            Some(jobs) => Ok(jobs),
            None => Ok(std::thread::available_parallelism().map_or(1, usize::from)),
        }
    }

    pub(super) fn bounds(&self) -> Result<Bounds, String> {
        let duration = Duration::try_from_secs_f64(self.seconds)
            .ok()
            .filter(|duration| !duration.is_zero())
            .ok_or_else(|| format!("--seconds {}: it must be more than 0", self.seconds))?;
        let pause = |seconds| {
            Duration::try_from_secs_f64(seconds)
                .map_err(|_| format!("--pause {seconds}: it must be 0 or more"))
        };
        let faults = Faults::parse(&self.faults).map_err(|error| error.to_string())?;
        Ok(Bounds {
            nodes: self.nodes,
            clients: self.clients,
            operations: self.operations,
            pause: self.pause.map(pause).transpose()?,
            duration,
            faults,
            keep: self.keep.as_deref().map(parse_numbers).transpose()?,
            draws_settings: !self.default_settings,
        })
    }
}

pub(super) fn parse_range(text: &str) -> Result<Range<u64>, String> {
    let problem = || format!("--seeds {text}: expected FROM..TO, as in 0..1000");
    let (from, to) = text.split_once("..").ok_or_else(problem)?;
    let parse = |number: &str| number.trim().parse::<u64>().map_err(|_| problem());
    let from = parse(from)?;
    let to = parse(to)?;
    if from >= to {
        return Err(format!(
            "--seeds {text}: there is no seed in it, because FROM must be less than TO"
        ));
    }
    Ok(from..to)
}

fn parse_numbers(text: &str) -> Result<Vec<usize>, String> {
    let parse = |number: &str| {
        number.trim().parse().map_err(|_| {
            format!("--keep {text}: {number:?} is no number; expected numbers of faults, as in 3,7")
        })
    };
    text.split(',').filter(|number| !number.trim().is_empty()).map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_seed_range_error_shows_expected_format() {
        assert_eq!(parse_range("0..10"), Ok(0..10));
        for bad in ["", "5", "a..b", "1..", "..9", "-1..5"] {
            let problem = parse_range(bad).unwrap_err();
            assert!(problem.contains("FROM..TO"), "{problem}");
        }
        assert!(parse_range("7..7").unwrap_err().contains("no seed"));
    }

    #[test]
    fn arguments_require_one_seed_or_a_range() {
        let parse = |arguments: &[&str]| Arguments::try_parse_from(["sim"].iter().chain(arguments));
        assert!(parse(&[]).unwrap().what().is_err());
        assert_eq!(parse(&["--seed", "7"]).unwrap().what(), Ok(Seeds::One(7)));
        assert_eq!(parse(&["--seeds", "0..3"]).unwrap().what(), Ok(Seeds::Many(0..3)));
        assert!(parse(&["--seed", "7", "--seeds", "0..3"]).is_err());
        let bounds = parse(&["--seed", "7", "--keep", "1,4", "--nodes", "3"]).unwrap().bounds();
        let bounds = bounds.unwrap();
        assert_eq!((bounds.keep, bounds.nodes), (Some(vec![1, 4]), Some(3)));
        assert!(parse(&["--seed", "7", "--seconds", "0"]).unwrap().bounds().is_err());
        assert!(parse(&["--seed", "7", "--faults", "rain"]).unwrap().bounds().is_err());
    }

    #[test]
    fn replay_command_parses_to_the_same_bounds() {
        let small = Bounds {
            nodes: Some(3),
            clients: Some(1),
            operations: Some(7),
            pause: Some(Duration::from_nanos(123_456_789)),
            duration: Duration::from_millis(3217),
            faults: Faults::parse("kills,clock-drift").unwrap(),
            keep: Some(vec![2, 5]),
            draws_settings: false,
        };
        let faultless = Bounds { keep: Some(Vec::new()), ..Bounds::default() };
        for bounds in [Bounds::default(), small, faultless] {
            let command = crate::cli::replay("sim", 42, &bounds);
            let words = command.split(' ').map(|word| word.trim_matches('"'));
            let arguments = Arguments::try_parse_from(words).unwrap();
            assert_eq!(arguments.what(), Ok(Seeds::One(42)), "{command}");
            assert_eq!(arguments.bounds(), Ok(bounds), "{command}");
        }
    }
}
