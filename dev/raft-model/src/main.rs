//! The program `raft-model`: explores all states within named bounds.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use raft_model::{Bounds, Cluster, Fault, sleep};
use stateright::report::{ReportData, ReportDiscovery, Reporter};
use stateright::{Checker, HasDiscoveries, Model};

/// Checks real nodes of raft-core in every order of events within bounds. Messages can be lost,
/// repeated and reordered. Nodes can time out, crash and restart at any moment, as often as the
/// bounds allow.
///
/// The check ends when all states are explored or a property is violated. A violation is printed
/// with the events that lead to it.
#[derive(Debug, Parser)]
#[command(after_help = EXAMPLES)]
struct Arguments {
    /// The bounds of the check (see --list)
    #[arg(long, value_name = "NAME", default_value = Bounds::SMALL.name)]
    bounds: String,

    /// List the bounds and exit
    #[arg(long)]
    list: bool,

    /// Check a sleeping group on three hosts instead, with at most N disturbances in a run
    #[arg(long, value_name = "N", conflicts_with_all = RAFT_BOUNDS)]
    sleep: Option<u8>,

    /// With --sleep: the most heartbeat intervals between two disturbances, unless the group has
    /// come to rest [default: no limit]
    #[arg(long, value_name = "N", requires = "sleep", conflicts_with_all = RAFT_BOUNDS)]
    window: Option<u8>,

    /// With --sleep: start before the first election
    #[arg(long, requires = "sleep", conflicts_with_all = RAFT_BOUNDS)]
    new_group: bool,

    /// Inject a fault, to test the checker: vote, entries, configuration, old-terms or snapshot.
    /// With --sleep: notices, end, opening, renewal or reminders
    #[arg(long, value_name = "ERROR")]
    plant: Option<String>,

    /// The number of threads [default: the number of cores]
    #[arg(long, value_name = "N")]
    threads: Option<usize>,

    /// Explore short paths first: this finds the shortest violation, but needs more memory
    #[arg(long)]
    shortest: bool,

    /// Change the bounds: the greatest term that a node can reach
    #[arg(long, value_name = "N")]
    term_max: Option<u64>,

    /// Change the bounds: how many commands can be proposed
    #[arg(long, value_name = "N")]
    proposals: Option<u8>,

    /// Change the bounds: how many crashes can happen
    #[arg(long, value_name = "N")]
    crashes: Option<u8>,

    /// Change the bounds: how many rounds of heartbeats the leaders can send
    #[arg(long, value_name = "N")]
    heartbeats: Option<u8>,

    /// Change the bounds: the maximum number of entries in a message
    #[arg(long, value_name = "N")]
    message_entries_max: Option<usize>,

    /// Change the bounds: whether candidates ask for pre-votes
    #[arg(long, value_name = "BOOL")]
    pre_vote: Option<bool>,

    /// Change the bounds: whether leaders check that they hear from a quorum
    #[arg(long, value_name = "BOOL")]
    check_quorum: Option<bool>,

    /// Change the bounds: whether a node answers when it refuses a vote or an old message
    #[arg(long, value_name = "BOOL")]
    refusals: Option<bool>,

    /// Change the bounds: whether other events can happen before a write is durable
    #[arg(long, value_name = "BOOL")]
    slow_disks: Option<bool>,
}

/// The options that have no meaning with `--sleep`.
const RAFT_BOUNDS: [&str; 10] = [
    "bounds",
    "term_max",
    "proposals",
    "crashes",
    "heartbeats",
    "message_entries_max",
    "pre_vote",
    "check_quorum",
    "refusals",
    "slow_disks",
];

const EXAMPLES: &str = "\
Examples:
  --list                                the bounds
  --bounds small                        takes some seconds
  --bounds crash --plant vote           a disk that loses a vote: two leaders in a term
  --bounds small --term-max 3           changed bounds
  --sleep 1 --plant notices             a host that drops notices: a group without a leader

Exit codes: 0 all states were explored without a violation, 1 a property was violated, 2 the check could not run.";

const VIOLATED: u8 = 1;
const USAGE: u8 = 2;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        for bounds in Bounds::ALL {
            println!("{:12} {}", bounds.name, bounds.about);
        }
        return ExitCode::SUCCESS;
    }
    let checked = match arguments.sleep {
        Some(count) => arguments.hosts(count).map(|hosts| check("sleep", hosts, &arguments)),
        None => arguments.cluster().map(|cluster| check(cluster.bounds.name, cluster, &arguments)),
    };
    checked.unwrap_or_else(|problem| {
        eprintln!("raft-model: {problem}");
        ExitCode::from(USAGE)
    })
}

impl Arguments {
    fn cluster(&self) -> Result<Cluster, String> {
        let Some(named) = Bounds::named(&self.bounds) else {
            return Err(format!("unknown bounds {:?}: see --list", self.bounds));
        };
        let fault = match self.plant.as_deref() {
            None => None,
            Some(name) => Some(fault(name)?),
        };
        let mut bounds = named.clone();
        bounds.term_max = self.term_max.unwrap_or(bounds.term_max);
        bounds.proposals = self.proposals.unwrap_or(bounds.proposals);
        bounds.crashes = self.crashes.unwrap_or(bounds.crashes);
        bounds.heartbeats = self.heartbeats.unwrap_or(bounds.heartbeats);
        bounds.message_entries_max = self.message_entries_max.unwrap_or(bounds.message_entries_max);
        bounds.pre_vote = self.pre_vote.unwrap_or(bounds.pre_vote);
        bounds.check_quorum = self.check_quorum.unwrap_or(bounds.check_quorum);
        bounds.slow_disks = self.slow_disks.unwrap_or(bounds.slow_disks);
        bounds.refusals = self.refusals.unwrap_or(bounds.refusals);
        Ok(Cluster { bounds, fault })
    }

    fn hosts(&self, disturbances: u8) -> Result<sleep::Hosts, String> {
        let mut hosts = sleep::Hosts::new(disturbances);
        hosts.window = self.window.unwrap_or(hosts.window);
        hosts.is_new = self.new_group;
        hosts.fault = self.plant.as_deref().map(sleep_fault).transpose()?;
        Ok(hosts)
    }
}

fn sleep_fault(name: &str) -> Result<sleep::Fault, String> {
    match name {
        "notices" => Ok(sleep::Fault::DropsNotices),
        "end" => Ok(sleep::Fault::IgnoresEnd),
        "opening" => Ok(sleep::Fault::IgnoresOpening),
        "renewal" => Ok(sleep::Fault::IgnoresRenewal),
        "reminders" => Ok(sleep::Fault::NeverReminds),
        other => Err(format!(
            "unknown fault {other:?}: expected notices, end, opening, renewal or reminders"
        )),
    }
}

fn fault(name: &str) -> Result<Fault, String> {
    match name {
        "vote" => Ok(Fault::ForgetsVote),
        "entries" => Ok(Fault::ForgetsEntries),
        "configuration" => Ok(Fault::ForgetsConfiguration),
        "old-terms" => Ok(Fault::CountsOldTerms),
        "snapshot" => Ok(Fault::SnapshotsEarly),
        other => Err(format!(
            "unknown fault {other:?}: expected vote, entries, configuration, old-terms or snapshot"
        )),
    }
}

fn check<M>(name: &str, model: M, arguments: &Arguments) -> ExitCode
where
    M: Model<
            State: Clone + Debug + Hash + PartialEq + Send + Sync,
            Action: Clone + Debug + PartialEq + Send + Sync,
        > + Send
        + Sync
        + 'static,
{
    let began = Instant::now();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let checker = model.checker().threads(arguments.threads.unwrap_or(cores));
    let checker = checker.finish_when(HasDiscoveries::AnyFailures);
    match arguments.shortest {
        true => report(name, began, checker.spawn_bfs()),
        false => report(name, began, checker.spawn_dfs()),
    }
}

fn report<M>(name: &str, began: Instant, checker: impl Checker<M> + Send + Sync) -> ExitCode
where
    M: Model<State: Clone + Debug + Hash + PartialEq, Action: Clone + Debug + PartialEq>,
{
    let checker = checker.join_and_report(&mut Progress { name, began, said: began });
    let violated = checker.discoveries();
    let states = checker.unique_state_count();
    let steps = checker.state_count();
    let depth = checker.max_depth();
    let took = began.elapsed().as_secs();
    for (claim, path) in &violated {
        println!("violated: {claim}");
        for (number, action) in path.clone().into_actions().iter().enumerate() {
            println!("  {:3}  {action:?}", number + 1);
        }
    }
    if violated.is_empty() {
        println!(
            "{name}: explored all {states} states in {steps} steps, to depth {depth}, in {took} s"
        );
        println!("{name}: none of {} properties was violated", checker.model().properties().len());
        ExitCode::SUCCESS
    } else {
        println!("{name}: found a violation after {states} states, in {took} s");
        ExitCode::from(VIOLATED)
    }
}

/// Prints a line of progress at regular intervals.
struct Progress<'a> {
    name: &'a str,
    began: Instant,
    said: Instant,
}

/// The time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

impl<M: Model> Reporter<M> for Progress<'_> {
    fn report_checking(&mut self, data: ReportData) {
        if !data.done && self.said.elapsed() >= PROGRESS_INTERVAL {
            self.said = Instant::now();
            let name = self.name;
            let took = self.began.elapsed().as_secs();
            let states = data.unique_states;
            let steps = data.total_states;
            let depth = data.max_depth;
            eprintln!("{name}: {states} states, {steps} steps, depth {depth}, {took} s");
        }
    }

    fn report_discoveries(&mut self, _: &M, _: BTreeMap<&'static str, ReportDiscovery<M>>)
    where
        M::Action: Debug + PartialEq,
        M::State: Debug + Hash + PartialEq,
    {
        // Nothing is printed here, because the program prints violations after the check.
    }

    fn delay(&self) -> Duration {
        // The checker waits this long between two reports, even if the check has just ended. With a
        // short wait, the program ends soon after the check.
        Duration::from_millis(100)
    }
}
