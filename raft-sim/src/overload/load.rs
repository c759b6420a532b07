//! Sends requests at a fixed rate, whether or not earlier ones were answered, and records their results.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{BoxFuture, Either, select};
use futures::{FutureExt, StreamExt, stream};
use raft_rsm::{Client, ClientError, Context, ProposeError, SnapshotView, StateMachine, Status};

use crate::cluster::Replica;
use crate::executor::{Executor, WORLD};
use crate::observed::with_stated_cost;
use crate::sync::lock;

/// Counts its commands. Each command is a unique number.
#[derive(Default)]
pub(crate) struct Tally(u64);

impl StateMachine for Tally {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn service_name() -> Option<&'static str> {
        Some("tally")
    }

    fn apply(&mut self, _: &Context, _: u64) -> u64 {
        self.0 += 1;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

/// The nodes of a cluster, or the replicas of a group on hosts.
pub(crate) trait Replicas: Send + Sync {
    fn leader_status(&self) -> Option<Status>;

    fn leading_replica(&self) -> Option<Replica<Tally>>;

    fn propose_at_leader(&self, command: u64) -> BoxFuture<'_, Result<u64, ProposeError>>;

    /// Hands the command to one of the replicas, which forwards it.
    fn propose_at_any(&self, command: u64) -> BoxFuture<'_, Result<u64, ProposeError>>;
}

/// The way on which a request reaches the machine.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    Client,
    /// A client's command with an idempotency key, which the client repeats after a timeout.
    Named,
    Local,
    Forwarded,
    Query,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Pending,
    Answered,
    Refused,
    InDoubt,
}

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) path: Path,
    /// The cost that the command states: see [`Load::costing`].
    pub(crate) cost: Option<Duration>,
    pub(crate) began_at: Duration,
    pub(crate) ended_at: Option<Duration>,
    pub(crate) outcome: Outcome,
    pub(crate) error: Option<String>,
}

struct Failed {
    may_take_effect: bool,
    error: String,
}

impl From<ClientError> for Failed {
    fn from(error: ClientError) -> Failed {
        Failed { may_take_effect: error.may_take_effect(), error: error.to_string() }
    }
}

impl From<ProposeError> for Failed {
    fn from(error: ProposeError) -> Failed {
        Failed { may_take_effect: error.may_take_effect(), error: error.to_string() }
    }
}

#[derive(Default)]
struct History {
    requests: Vec<Request>,
    /// The greatest count that an answer has shown.
    acknowledged: u64,
    problem: Option<String>,
}

#[derive(Clone)]
pub(crate) struct Load {
    pub(crate) executor: Executor,
    pub(crate) replicas: Arc<dyn Replicas>,
    client: Client<Tally>,
    cost: Option<Duration>,
    history: Arc<Mutex<History>>,
}

impl Load {
    pub(crate) fn new(
        executor: Executor,
        replicas: Arc<dyn Replicas>,
        client: Client<Tally>,
    ) -> Load {
        Load { executor, replicas, client, cost: None, history: Arc::default() }
    }

    /// Returns a load with the same history, whose commands state that they take the time `cost`.
    pub(crate) fn costing(&self, cost: Duration) -> Load {
        Load { cost: Some(cost), ..self.clone() }
    }

    /// Sends a request after each `pause` until `work` ends. The paths take turns.
    pub(crate) async fn during<T>(
        &self,
        paths: &[Path],
        pause: Duration,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = Box::pin(work);
        let mut paths = paths.iter().cycle();
        loop {
            paths.next().into_iter().for_each(|path| self.send(*path, 1));
            let pause = self.executor.sleep(pause);
            if let Either::Left((result, _)) = select(&mut work, pause).await {
                return result;
            }
        }
    }

    /// Sends `count` requests at once.
    pub(crate) fn send(&self, path: Path, count: u32) {
        for _ in 0..count {
            let number = self.begin(path);
            self.executor.spawn(WORLD, "load", self.clone().request(path, number).boxed());
        }
    }

    /// Sends a command for each of the `costs`, with `width` of them under way, and waits for their ends.
    pub(crate) async fn import(&self, path: Path, costs: Vec<Duration>, width: usize) {
        let send = |cost| {
            let load = self.costing(cost);
            let number = load.begin(path);
            load.request(path, number)
        };
        stream::iter(costs).for_each_concurrent(width, send).await;
    }

    /// Records a new request, and returns its number.
    fn begin(&self, path: Path) -> usize {
        let requests = &mut lock(&self.history).requests;
        requests.push(Request {
            path,
            cost: self.cost,
            began_at: self.executor.now(),
            ended_at: None,
            outcome: Outcome::Pending,
            error: None,
        });
        requests.len() - 1
    }

    async fn request(self, path: Path, number: usize) {
        let count_min = lock(&self.history).acknowledged + u64::from(path != Path::Query);
        let plain = number as u64;
        let command = self.cost.map_or(plain, |cost| with_stated_cost(plain, cost));
        let result = self.call(path, command).await;
        let mut history = lock(&self.history);
        let request = &mut history.requests[number];
        request.ended_at = Some(self.executor.now());
        let count = match result {
            Ok(count) => count,
            Err(Failed { may_take_effect, error }) => {
                request.outcome = if may_take_effect { Outcome::InDoubt } else { Outcome::Refused };
                request.error = Some(error);
                return;
            }
        };
        request.outcome = Outcome::Answered;
        history.acknowledged = history.acknowledged.max(count);
        if count < count_min {
            let problem = format!(
                "request {number} ({path:?}) sees {count} of at least {count_min} commands"
            );
            history.problem.get_or_insert(problem);
        }
    }

    async fn call(&self, path: Path, command: u64) -> Result<u64, Failed> {
        let Load { client, replicas, .. } = self;
        match path {
            Path::Client => Ok(client.propose(&command).await?),
            Path::Named => Ok(client.propose_once(&command.to_le_bytes(), &command).await?),
            Path::Local => Ok(replicas.propose_at_leader(command).await?),
            Path::Forwarded => Ok(replicas.propose_at_any(command).await?),
            Path::Query => {
                client.query(&()).await.map_err(|it| Failed { may_take_effect: false, ..it.into() })
            }
        }
    }

    /// Returns the requests that have begun at the time `since` or later.
    pub(crate) fn requests(&self, since: Duration) -> Vec<Request> {
        lock(&self.history).requests.iter().filter(|it| it.began_at >= since).cloned().collect()
    }

    pub(crate) fn count(&self, is_wanted: impl Fn(&Request) -> bool) -> u32 {
        lock(&self.history).requests.iter().map(|request| u32::from(is_wanted(request))).sum()
    }

    /// Returns the number of commands that have ended with `outcome` at the time `since` or later.
    pub(crate) fn commands(&self, outcome: Outcome, since: Duration) -> u32 {
        self.count(|it| {
            it.path != Path::Query && it.outcome == outcome && it.ended_at >= Some(since)
        })
    }

    pub(crate) fn answered_queries(&self, since: Duration) -> u32 {
        self.count(|it| {
            it.path == Path::Query && it.outcome == Outcome::Answered && it.ended_at >= Some(since)
        })
    }

    /// Waits for all requests. The limit on the length of a run catches a request that never ends.
    pub(crate) async fn drain(&self) {
        while self.count(|it| it.outcome == Outcome::Pending) > 0 {
            self.executor.sleep(Duration::from_millis(200)).await;
        }
    }

    /// Checks that no answer was stale, and that the machine's count agrees with the outcomes of the commands.
    pub(crate) async fn check_history(&self) -> Result<(), String> {
        self.drain().await;
        let count =
            self.client.query(&()).await.map_err(|error| format!("the last query: {error}"))?;
        let answered = u64::from(self.commands(Outcome::Answered, Duration::ZERO));
        let in_doubt = u64::from(self.commands(Outcome::InDoubt, Duration::ZERO));
        if !(answered..=answered + in_doubt).contains(&count) {
            return Err(format!(
                "{count} commands are applied, but {answered} answered and {in_doubt} in doubt"
            ));
        }
        lock(&self.history).problem.take().map_or(Ok(()), Err)
    }
}
