//! Gives costly work to a machine that is usually fast and mostly idle. No other fault occurs meanwhile.
//!
//! Cheap and costly commands look alike until they are applied. A leader that trusts the pace of earlier commands
//! therefore makes two errors: it refuses cheap commands that would fit, and it fills its log with costly ones.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, join, select};
use futures::{FutureExt, StreamExt, stream};
use raft_rsm::{MembershipChange, NodeId};

use super::load::{Load, Outcome, Path};
use super::waiting_work::Settings;
use super::{MS, SECOND};
use crate::executor::{Costs, WORLD};
use crate::random::Random;

/// The share of the overloads that begin with mixed costs.
const SHARE: f64 = 0.5;

pub(crate) const CHEAP: Duration = Duration::from_micros(10);

const SUBSCRIPTIONS: u32 = 10;

/// The greatest number of commands under way.
const WIDTH_MAX: usize = 1000;

/// The number of commands in a costly burst, or beside a job.
const EXCESS: u32 = 200;

/// A tenth of them may end in doubt, or wait in the leader's log.
const ADMITTED_MAX: u32 = EXCESS / 10;

#[derive(Debug)]
pub(crate) struct Mixed {
    /// The time of a batch includes the subscriptions.
    settings: Settings,
    path: Path,
    /// The time that all subscriptions together take after a batch.
    subscriptions: Option<Duration>,
    /// The number of cheap commands before the work, and again after it.
    cheap_commands: usize,
    /// The pause after each of these commands.
    pause: Duration,
    /// The further pause between these commands and the work.
    idle: Duration,
    work: Work,
}

#[derive(Copy, Clone, Debug)]
enum Work {
    /// Commands that arrive at once, and fit into the caller's time.
    Burst { count: usize, cost: Duration },
    /// Cheap commands, of which `width` are under way. The one at the place `long_at` takes the time `long`.
    Import { width: usize, long_at: usize, long: Duration },
    /// Commands that arrive at once, and need far more than the caller's time.
    CostlyBurst { cost: Duration },
    /// One command that stalls all machines, while cheap commands keep arriving.
    Job { lasts: Duration, operator_after: Option<Duration> },
}

impl Mixed {
    pub(crate) fn draw(mut random: Random, mut settings: Settings) -> Option<Mixed> {
        if !random.chance(SHARE) {
            return None;
        }
        // A client repeats a refused command, so the other paths show more.
        let paths = match random.chance(0.35) {
            true => [Path::Client, Path::Named],
            false => [Path::Local, Path::Forwarded],
        };
        let path = *random.choose(&paths);
        // Little work fits within tiny limits.
        let fits = random.chance(if settings.accepted_max < WIDTH_MAX { 0.4 } else { 0.75 });
        // The library does not limit the cost of subscriptions, so they would put an excess of commands in doubt.
        let subscriptions = (fits && random.chance(0.5))
            .then(|| settings.request_timeout / *random.choose(&[250, 50, 50, 50, 16]));
        settings.batch_time += subscriptions.unwrap_or_default();
        let work = match fits {
            true => Work::draw_fitting(&mut random, &settings, path),
            false => Work::draw_excess(&mut random),
        };
        let idle = match work {
            // Right after cheap commands, a leader may admit as many costly ones as it has just completed.
            Work::CostlyBurst { .. } | Work::Job { .. } => SECOND * *random.choose(&[1, 3]),
            Work::Burst { .. } | Work::Import { .. } => SECOND * *random.choose(&[0, 1, 3]),
        };
        let cheap_commands = *random.choose(&[2, 6, 12, 30]);
        let pause = MS * *random.choose(&[0, 200, 700]);
        Some(Mixed { settings, path, subscriptions, cheap_commands, pause, idle, work })
    }

    /// Ends with cheap commands, so that the overload that follows meets a leader whose machine seems fast.
    pub(crate) async fn run(&self, load: &Load) -> Result<(), String> {
        let query = self.subscriptions.unwrap_or_default() / SUBSCRIPTIONS;
        load.executor.set_costs(Some(Costs {
            query,
            stated_max: Duration::MAX,
            ..Costs::default()
        }));
        await_rest(load).await;
        let since = load.executor.now();
        let term = || load.replicas.leader_status().map(|leader| leader.term);
        let first_term = term();
        let story = async {
            self.send_cheap_commands(load).await;
            load.executor.sleep(self.idle).await;
            self.work.run(load, self.path).await
        };
        with_subscriptions(load, self.subscriptions.map_or(0, |_| SUBSCRIPTIONS), story).await?;
        await_rest(load).await;
        // The leadership may move to a preferred voter at any time.
        self.settings.check(&load.requests(since), term() != first_term)?;
        self.send_cheap_commands(load).await;
        Ok(())
    }

    async fn send_cheap_commands(&self, load: &Load) {
        for _ in 0..self.cheap_commands {
            load.import(self.path, vec![CHEAP], 1).await;
            load.executor.sleep(self.pause).await;
        }
    }
}

impl Work {
    fn draw_fitting(random: &mut Random, settings: &Settings, path: Path) -> Work {
        // The library's own entries need room too.
        let accepted_max = settings.accepted_max.saturating_sub(2);
        let count_max = accepted_max.min(*random.choose(&[100, WIDTH_MAX, WIDTH_MAX, WIDTH_MAX]));
        if random.chance(0.5) {
            let cost = *random.choose(&[CHEAP, CHEAP, 20 * MS]);
            let count = settings.fitting(path, cost, Duration::ZERO).min(count_max).max(1);
            return Work::Burst { count, cost };
        }
        let long = settings.request_timeout / 5;
        // A command of an import meets those before it, and as many after it.
        let fitting = settings.fitting(path, CHEAP, long + settings.batch_time) / 2;
        let width = fitting.min(count_max).max(1);
        let long_at = *random.choose(&[0, 0, 5, width]) % (2 * width);
        Work::Import { width, long_at, long }
    }

    fn draw_excess(random: &mut Random) -> Work {
        if random.chance(0.5) {
            return Work::CostlyBurst { cost: MS * *random.choose(&[100, 150]) };
        }
        let lasts = SECOND * *random.choose(&[4, 20, 20]);
        let operator_after = random.chance(0.6).then(|| random.duration(&(lasts / 8..lasts / 2)));
        Work::Job { lasts, operator_after }
    }

    async fn run(self, load: &Load, path: Path) -> Result<(), String> {
        match self {
            Work::Burst { count, cost } => load.import(path, vec![cost; count], count).await,
            Work::Import { width, long_at, long } => {
                let mut costs = vec![CHEAP; 2 * width];
                costs[long_at] = long;
                load.import(path, costs, width).await;
            }
            Work::CostlyBurst { cost } => {
                let costs = vec![cost; EXCESS as usize];
                check_excess(load, load.import(path, costs, EXCESS as usize)).await?;
            }
            Work::Job { lasts, operator_after } => {
                let operator = async {
                    let Some(after) = operator_after else { return };
                    load.executor.sleep(after).await;
                    send_operators_request(load);
                };
                load.costing(lasts).send(Path::Local, 1);
                let cheap = load.costing(CHEAP);
                let stall = join(load.executor.sleep(lasts), operator).map(drop);
                check_excess(load, cheap.during(&[path], lasts / EXCESS, stall)).await?;
            }
        }
        Ok(())
    }
}

/// Demands that few of the commands of `send` end in doubt, and that few wait in the leader's log until `send` ends.
/// After a stall, the cheap commands that have waited for it may all enter at once.
async fn check_excess(load: &Load, send: impl Future<Output = ()>) -> Result<(), String> {
    let since = load.executor.now();
    let mut backlog_max = 0;
    let watch = async {
        loop {
            backlog_max = backlog_max.max(backlog(load).unwrap_or(0));
            load.executor.sleep(100 * MS).await;
        }
    };
    beside(watch, send).await;
    load.drain().await;
    let in_doubt = load.commands(Outcome::InDoubt, since);
    if in_doubt <= ADMITTED_MAX && backlog_max <= ADMITTED_MAX.into() {
        return Ok(());
    }
    Err(format!(
        "too much admitted: {in_doubt} of {EXCESS} commands ended in doubt, and the leader had up to {backlog_max} \
         unapplied entries"
    ))
}

/// Runs `work` while the leader has `count` subscriptions. Each of them costs a query after a batch.
pub(crate) async fn with_subscriptions<T>(
    load: &Load,
    count: u32,
    work: impl Future<Output = T>,
) -> T {
    let leader = load.replicas.leading_replica();
    let all = leader.iter().flat_map(|leader| (0..count).map(|_| leader.subscribe(&())));
    let updates = stream::select_all(Vec::from_iter(all));
    beside(updates.for_each(|_| async {}), work).await
}

/// Asks the leader to remove a node that is no member, and does not wait for the answer.
pub(crate) fn send_operators_request(load: &Load) {
    let Some(leader) = load.replicas.leading_replica() else { return };
    let change = MembershipChange::Remove(NodeId(99));
    let request = async move { drop(leader.change_membership(change).await) };
    load.executor.spawn(WORLD, "operator", request.boxed());
}

/// Waits until a leader has had nothing to apply for a second. The limit on the length of a run ends this wait.
async fn await_rest(load: &Load) {
    let mut busy_at = load.executor.now();
    while load.executor.now() < busy_at + SECOND {
        load.executor.sleep(100 * MS).await;
        if backlog(load) != Some(0) {
            busy_at = load.executor.now();
        }
    }
}

/// Returns the number of entries that the leader has yet to apply.
fn backlog(load: &Load) -> Option<u64> {
    let leader = load.replicas.leader_status()?;
    Some(leader.last.index.0.saturating_sub(leader.applied.0))
}

/// Runs `background` until `work` ends.
pub(crate) async fn beside<T>(
    background: impl Future<Output = ()>,
    work: impl Future<Output = T>,
) -> T {
    match select(pin!(background), pin!(work)).await {
        Either::Left(((), work)) => work.await,
        Either::Right((result, _)) => result,
    }
}
