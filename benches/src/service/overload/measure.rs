//! Offers the load of one case, and sums up the outcomes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use raft_rsm::ClientOptions;
use raft_sqlite::Sqlite;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::case::{Case, Scenario, Way};
use super::cluster::{Nodes, Outcome};
use super::machine::{Sleeper, SlowInserts, SlowMachine};
use crate::statistics::median;

pub(super) const HEADER: &str = "goodput   doubt  median  readyz terms         MiB   late";

const SECOND: Duration = Duration::from_secs(1);
const STALL_AT: Duration = Duration::from_secs(3);
const STALL_MILLIS: u32 = 10_000;
/// When the batch or the nightly job is sent. The machine has served only cheap commands until then.
const COSTLY_AT: Duration = Duration::from_secs(5);
const BATCH_COMMANDS: usize = 1000;
/// A probe of `/readyz` fails if it takes longer.
const PROBE_TIME_MAX: Duration = Duration::from_secs(5);

/// Returns the figures of `case`, in the columns of [`HEADER`].
pub(super) async fn run(case: Case) -> Result<String> {
    match case.scenario == Scenario::Sqlite {
        true => Run::<Sqlite<SlowInserts>>::measure(case).await,
        false => Run::<Sleeper>::measure(case).await,
    }
}

/// A request that has ended. Its times count from the start of the run.
struct Request {
    due_at: Duration,
    sent_at: Duration,
    ended_at: Duration,
    cost_millis: u32,
    outcome: Outcome,
}

/// Counts some requests, and those among them that have ended in doubt.
#[derive(Default)]
struct Doubt {
    requests: u64,
    in_doubt: u64,
}

impl Doubt {
    fn add(&mut self, outcome: Outcome) {
        self.requests += 1;
        self.in_doubt += u64::from(outcome == Outcome::InDoubt);
    }

    fn percent(&self) -> f64 {
        100.0 * self.in_doubt as f64 / self.requests as f64
    }
}

/// Keeps nothing for each refusal, because the memory of the process would then grow with the load.
#[derive(Default)]
struct Tally {
    all: Doubt,
    /// The requests that were due while the command of [`Scenario::Nightly`] ran.
    during_job: Doubt,
    /// The end of the latest success, and the longest time between two successes.
    succeeded_at: Duration,
    longest_gap: Duration,
    /// The machine's time for the successes in the second half of the run, and their latencies.
    useful: Duration,
    latencies_seconds: Vec<f64>,
    /// The end of the last request that has failed or has taken more than a second.
    normal_since: Duration,
    /// The longest time by which the driver has sent a request too late.
    lateness: Duration,
}

impl Tally {
    fn add(&mut self, request: &Request, case: &Case) {
        let length = case.length;
        let took = request.ended_at.saturating_sub(request.due_at);
        let is_success =
            request.outcome == Outcome::Succeeded && took <= ClientOptions::default().deadline;
        self.all.add(request.outcome);
        let job = COSTLY_AT..COSTLY_AT + Duration::from_millis(case.cost_millis.into());
        if job.contains(&request.due_at) {
            self.during_job.add(request.outcome);
        }
        if request.outcome == Outcome::Succeeded {
            self.longest_gap = self.longest_gap_until(request.ended_at);
            self.succeeded_at = self.succeeded_at.max(request.ended_at);
        }
        self.lateness = self.lateness.max(request.sent_at.saturating_sub(request.due_at));
        if !is_success || took > SECOND {
            self.normal_since = self.normal_since.max(request.ended_at);
        }
        if is_success && (length / 2..length).contains(&request.ended_at) {
            self.useful += Duration::from_millis(request.cost_millis.into());
            self.latencies_seconds.push(took.as_secs_f64());
        }
    }

    /// Returns the longest time without a success, provided that none has followed until `end`.
    fn longest_gap_until(&self, end: Duration) -> Duration {
        self.longest_gap.max(end.saturating_sub(self.succeeded_at))
    }
}

struct Run<M: SlowMachine> {
    case: Case,
    nodes: Nodes<M>,
    start: Instant,
}

impl<M: SlowMachine> Run<M> {
    async fn measure(case: Case) -> Result<String> {
        // The nodes run until the process ends. Its parent then removes the folder.
        let nodes = Nodes::<M>::start(case.scenario, &tempfile::tempdir()?.keep()).await?;
        let first_term = nodes.term();
        let run = Arc::new(Run { case, nodes, start: Instant::now() });
        let (tally, ready, memory, lease, stall_end, batch, job) = tokio::join!(
            run.offer(),
            run.probe(),
            run.memory(),
            run.renew(),
            run.stall(),
            run.batch(),
            run.nightly_job(),
        );
        let tally = tally?;
        let goodput = match case.scenario.cheap_commands_per_second() {
            Some(_) => "-".to_owned(),
            None => format!("{:.2}", tally.useful.div_duration_f64(case.length / 2)),
        };
        let mut line = format!(
            "{goodput:>7} {:5.1} % {:5.2} s {ready:>7} {:5} {memory:>11} {:4.2} s",
            tally.all.percent(),
            median(&tally.latencies_seconds),
            run.nodes.term() - first_term,
            tally.lateness.as_secs_f64(),
        );
        line.extend(lease.map(|it| format!("  needs a lease of {:.1} s", it.as_secs_f64())));
        line.extend(stall_end.map(|end| match tally.normal_since + SECOND < case.length {
            true => format!(
                "  normal after {:.1} s",
                tally.normal_since.saturating_sub(end).as_secs_f64()
            ),
            false => "  not normal again".to_owned(),
        }));
        line.extend(batch.map(|batch| {
            let gap = tally.longest_gap_until(case.length).as_secs_f64();
            format!("  no success for {gap:.1} s; {:.1} % of the batch in doubt", batch.percent())
        }));
        line.extend(job.map(|job| match job == Outcome::Refused {
            true => "  the job was refused".to_owned(),
            false => format!("  {:.1} % in doubt during the job", tally.during_job.percent()),
        }));
        Ok(line)
    }

    /// Returns the multiples of `interval` that lie within the run.
    fn times(&self, interval: Duration) -> impl Iterator<Item = Duration> {
        (0..u32::MAX).map(move |count| interval * count).take_while(|at| *at < self.case.length)
    }

    async fn offer(self: &Arc<Self>) -> Result<Tally> {
        let mut tally = Tally::default();
        let mut pending = JoinSet::new();
        for (number, due_at) in self.times(self.case.interval()).enumerate() {
            if self.start.elapsed() < due_at {
                sleep_until(self.start + due_at).await;
            }
            let run = Arc::clone(self);
            pending.spawn(async move {
                let sent_at = run.start.elapsed();
                let cost_millis = run.case.cost_millis_of(number);
                let outcome = match run.case.scenario == Scenario::Batch {
                    true => run.nodes.send_beside_batch(number).await,
                    false => run.nodes.send(run.case.way, number, cost_millis).await,
                };
                Request { due_at, sent_at, ended_at: run.start.elapsed(), cost_millis, outcome }
            });
            while let Some(request) = pending.try_join_next() {
                tally.add(&request?, &self.case);
            }
        }
        while let Some(request) = pending.join_next().await {
            tally.add(&request?, &self.case);
        }
        Ok(tally)
    }

    /// Asks each node for `/readyz` once a second.
    async fn probe(&self) -> String {
        let probes = self.times(SECOND).flat_map(|at| {
            self.nodes.all.iter().map(move |node| async move {
                sleep_until(self.start + at).await;
                timeout(PROBE_TIME_MAX, node.probes.call("GET /readyz", "")).await
            })
        });
        let outcomes = join_all(probes).await;
        let passed = outcomes.iter().filter(|it| **it == Ok(Outcome::Succeeded)).count();
        format!("{passed}/{}", outcomes.len())
    }

    async fn memory(&self) -> String {
        let sample = async |quarters: u32| {
            sleep_until(self.start + self.case.length * quarters / 4).await;
            resident_mib().map_or_else(|| "?".to_owned(), |mib| mib.to_string())
        };
        join_all([2, 3, 4].map(sample)).await.join(",")
    }

    /// Returns the shortest lease that a light client would never have lost. A holder can rely on its lease only
    /// from the start of a successful renewal, and needs it until the next one has succeeded.
    async fn renew(&self) -> Option<Duration> {
        if !matches!(self.case.scenario, Scenario::Lease | Scenario::Queries) {
            return None;
        }
        let mut renewed_at = self.start;
        let mut needed = Duration::ZERO;
        while self.start.elapsed() < self.case.length {
            let began_at = Instant::now();
            let is_renewed = self.nodes.light.propose(&0).await.is_ok();
            needed = needed.max(renewed_at.elapsed());
            if is_renewed {
                renewed_at = began_at;
            }
            sleep_until(began_at + SECOND).await;
        }
        Some(needed)
    }

    /// Blocks all machines with one command. Returns the earliest time at which that command can end.
    async fn stall(&self) -> Option<Duration> {
        if self.case.scenario != Scenario::Stall {
            return None;
        }
        sleep(STALL_AT).await;
        let outcome = self.nodes.send(Way::Raft, 0, STALL_MILLIS).await;
        (outcome != Outcome::Refused).then(|| STALL_AT + Duration::from_millis(STALL_MILLIS.into()))
    }

    /// Sends all commands of the batch at once, and waits for their outcomes.
    async fn batch(self: &Arc<Self>) -> Option<Doubt> {
        let Case { scenario, way, cost_millis, .. } = self.case;
        if scenario != Scenario::Batch {
            return None;
        }
        sleep_until(self.start + COSTLY_AT).await;
        let mut pending = JoinSet::new();
        for number in 0..BATCH_COMMANDS {
            let run = Arc::clone(self);
            pending.spawn(async move { run.nodes.send(way, number, cost_millis).await });
        }
        let mut doubt = Doubt::default();
        pending.join_all().await.into_iter().for_each(|outcome| doubt.add(outcome));
        Some(doubt)
    }

    async fn nightly_job(&self) -> Option<Outcome> {
        if self.case.scenario != Scenario::Nightly {
            return None;
        }
        sleep_until(self.start + COSTLY_AT).await;
        Some(self.nodes.send(Way::Raft, 0, self.case.cost_millis).await)
    }
}

fn resident_mib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.split_whitespace().skip_while(|word| *word != "VmRSS:").nth(1)?;
    Some(kib.parse::<u64>().ok()? / 1024)
}
