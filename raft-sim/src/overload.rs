//! Offers a slow state machine more requests than it can complete. Demands progress during this overload, and
//! recovery after it. Clusters and hosts share this story, and each adds its own faults.
//!
//! First, bursts and stalls join those faults. When they have ended, the answered requests must use 80 % of the
//! capacity, no command may end in doubt, and neither commands nor queries may starve. The load then falls to half the
//! capacity, and each request must be answered within a second. The trace has the prefix `overload:`.
//!
//! The simulated transport hides its connections, so the preference for light callers is tested only with sessions.
//!
//! - `load.rs`: the state machine and its callers.
//! - `mixed.rs`: a fast machine with some costly work, which may precede the overload.
//! - `waiting_work.rs`: the check that no call fails while the waiting work fits into its time.

mod load;
pub(crate) mod mixed;
mod waiting_work;

use std::time::Duration;

use futures::future::{BoxFuture, join};

pub(crate) use self::load::{Load, Outcome, Path, Replicas, Tally};
pub(crate) use self::waiting_work::{ENTRY_BYTES, Settings};
use crate::executor::Costs;
use crate::random::Random;

/// The name of the fault, and of its checker.
pub(crate) const OVERLOAD: &str = "overload";

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The time over which the results are judged.
const PERIOD: Duration = Duration::from_secs(3);

/// The time from the end of the faults until a good period must have begun. It allows for an election, the replay
/// of the log, and the deadlines of the requests that the faults have hit.
const PROGRESS_WITHIN: Duration = Duration::from_secs(25);

/// The same from the end of the overload. The waiting requests may be ten seconds of work, and only half of the
/// capacity is free for them.
const RECOVERY_WITHIN: Duration = Duration::from_secs(25);

/// The work that a leader may have in its log without having applied it.
const BACKLOG_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Overload {
    costs: Costs,
    /// The rate of the requests, as a multiple of the machine's capacity.
    factor: u32,
    paths: Vec<Path>,
    /// A command's share of the time that the simulator charges for each batch. It lowers the capacity too.
    pub(crate) batch_share: Duration,
}

impl Overload {
    pub(crate) fn draw(random: &mut Random) -> Overload {
        let command = MS * *random.choose(&[40, 100, 100, 150]);
        let mut paths = vec![Path::Client, Path::Named, Path::Local, Path::Forwarded];
        random.shuffle(&mut paths);
        paths.truncate(*random.choose(&[1, 1, 2, 4]));
        paths.extend(random.chance(0.3).then_some(Path::Query));
        let costs =
            Costs { command, query: command / *random.choose(&[1, 1, 4]), ..Costs::default() };
        Overload {
            costs,
            factor: *random.choose(&[2, 2, 3, 3, 10]),
            paths,
            batch_share: Duration::ZERO,
        }
    }

    /// `faults` must inject the other faults, and end them.
    pub(crate) async fn run(
        &self,
        load: &Load,
        mut random: Random,
        faults: BoxFuture<'_, ()>,
    ) -> Result<(), String> {
        load.executor.set_costs(Some(self.costs));
        let overloaded = async {
            join(faults, self.disturb(load, &mut random)).await;
            repeat(load, PROGRESS_WITHIN, || self.check_progress(load)).await
        };
        load.during(&self.paths, self.costs.command / self.factor, overloaded).await?;
        let relieved = async {
            if random.chance(0.3) {
                self.stall(load, &mut random).await;
            }
            repeat(load, RECOVERY_WITHIN, || check_recovery(load)).await
        };
        load.during(&self.paths, (self.costs.command + self.batch_share) * 2, relieved).await?;
        load.executor.set_costs(None);
        load.check_history().await
    }

    /// Adds bursts and stalls.
    async fn disturb(&self, load: &Load, random: &mut Random) {
        for _ in 0..random.index(3) {
            load.executor.sleep(random.duration(&(Duration::ZERO..2 * SECOND))).await;
            match random.chance(0.5) {
                true => load.send(*random.choose(&self.paths), *random.choose(&[20, 200])),
                false => self.stall(load, random).await,
            }
        }
    }

    /// Stalls one machine or all machines in their next call.
    async fn stall(&self, load: &Load, random: &mut Random) {
        let lasts = SECOND * *random.choose(&[1, 3, 3, 10]);
        let stalled_calls = *random.choose(&[1, usize::MAX]);
        let stall_ends_at = load.executor.now() + lasts;
        load.executor.set_costs(Some(Costs { stalled_calls, stall_ends_at, ..self.costs }));
        load.executor.sleep(lasts).await;
    }

    /// Watches one period of the overload.
    async fn check_progress(&self, load: &Load) -> Result<(), String> {
        let since = load.executor.now();
        load.executor.sleep(PERIOD).await;
        let leader = load.replicas.leader_status().ok_or("no progress: no node leads")?;
        let unapplied = leader.last.index.0.saturating_sub(leader.applied.0);
        let backlog = self.costs.command * u32::try_from(unapplied).unwrap_or(u32::MAX);
        let commands = load.commands(Outcome::Answered, since);
        let queries = load.answered_queries(since);
        let in_doubt = load.commands(Outcome::InDoubt, since);
        let for_commands = (self.costs.command + self.batch_share) * commands;
        let is_busy = for_commands + self.costs.query * queries >= PERIOD * 4 / 5;
        let is_fair =
            for_commands >= PERIOD / 4 && (queries > 0 || !self.paths.contains(&Path::Query));
        if is_busy && is_fair && in_doubt == 0 && backlog <= BACKLOG_MAX {
            return Ok(());
        }
        Err(format!(
            "no progress: in {PERIOD:?}, {commands} commands and {queries} queries were answered, and {in_doubt} \
             commands ended in doubt; leader {} has {unapplied} unapplied entries",
            leader.id
        ))
    }
}

/// Watches one period at half the capacity. Each request must be answered within a second.
pub(crate) async fn check_recovery(load: &Load) -> Result<(), String> {
    let since = load.executor.now();
    load.executor.sleep(PERIOD).await;
    let judged = since..since + PERIOD - SECOND;
    let missed = load.count(|it| {
        let is_prompt =
            it.outcome == Outcome::Answered && it.ended_at <= Some(it.began_at + SECOND);
        judged.contains(&it.began_at) && !is_prompt
    });
    match missed {
        0 => Ok(()),
        _ => Err(format!(
            "no recovery: at half the capacity, {missed} requests fail or take over a second"
        )),
    }
}

/// Repeats `check` until it passes, or the time `within` is over.
async fn repeat<F: Future<Output = Result<(), String>>>(
    load: &Load,
    within: Duration,
    check: impl Fn() -> F,
) -> Result<(), String> {
    let ends_at = load.executor.now() + within;
    loop {
        let result = check().await;
        if result.is_ok() || load.executor.now() > ends_at {
            return result;
        }
    }
}
