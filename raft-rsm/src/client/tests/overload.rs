//! Tests of clients whose nodes are slow, overloaded or frozen. They run on tokio's simulated clock.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use futures::future::{BoxFuture, join_all};
use raft_core::LogIndex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::*;
use crate::deduplication::TableLimits;
use crate::replica::sessions::Sessions;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

struct Clock(Instant, AtomicU64);

impl Runtime for Clock {
    fn spawn(&self, _: &str, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn spawn_blocking(&self, name: &str, _: Box<dyn FnOnce() + Send>) {
        unreachable!("a client spawns {name}");
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        sleep(duration).boxed()
    }

    fn now(&self) -> Duration {
        self.0.elapsed()
    }

    fn random(&self) -> u64 {
        self.1.fetch_add(633, Ordering::Relaxed)
    }
}

/// Five nodes. Each has one budget for commands and one for queries.
struct Model {
    leader: NodeId,
    frozen: Vec<NodeId>,
    round_trip: Duration,
    mean_cost: Duration,
    /// Whether one request in 100 bears the cost of all, give or take a third.
    is_uneven: bool,
    /// The additional cost of the next request.
    stall: Duration,
    /// When each accepted request ends, and its client. The key is the node, and whether these are queries.
    work: BTreeMap<(NodeId, bool), Vec<(Instant, u64)>>,
    accepted: u32,
    calls: u32,
}

type Shared = Arc<Mutex<Model>>;

fn model(mean_cost: Duration) -> Shared {
    Arc::new(Mutex::new(Model {
        leader: NodeId(1),
        frozen: Vec::new(),
        round_trip: 2 * MS,
        mean_cost,
        is_uneven: false,
        stall: Duration::ZERO,
        work: BTreeMap::new(),
        accepted: 0,
        calls: 0,
    }))
}

impl Model {
    /// Returns the answer and its time. A node admits 100 ms of work, and holds a little more for up to 500 ms.
    fn take(&mut self, to: NodeId, kind: Kind, client: u64) -> (Instant, Result<(), Failure>) {
        let now = Instant::now();
        let is_query = matches!(kind, Kind::Query(_));
        self.calls += 1;
        if self.frozen.contains(&to) {
            return (now + 3600 * SECOND, Ok(()));
        }
        if !is_query && to != self.leader {
            return (now, Err(Failure::NotLeader { leader: Some(self.leader) }));
        }
        let work = self.work.entry((to, is_query)).or_default();
        work.retain(|(ends_at, _)| *ends_at > now);
        let count = |millis: u128| usize::try_from(millis / self.mean_cost.as_millis()).unwrap();
        if let Some(held) = work.get(count(100).max(2)..) {
            let is_light = held.iter().all(|(_, of)| *of != client);
            if held.len() >= count(if is_light { 400 } else { 125 }) {
                return (now, Err(Failure::Busy));
            }
            if work[held.len()].0 > now + 500 * MS {
                return (now + 500 * MS, Err(Failure::Busy));
            }
        }
        self.accepted += 1;
        let cost = match (self.is_uneven, self.accepted % 100) {
            (false, _) => self.mean_cost,
            (true, 0) => self.mean_cost * (67 + self.accepted % 3 * 33),
            (true, _) => Duration::ZERO,
        };
        let ends_at = work.last().map_or(now, |it| it.0) + cost + std::mem::take(&mut self.stall);
        work.push((ends_at, client));
        (ends_at, Ok(()))
    }
}

struct Link(Shared, u64);

#[async_trait::async_trait]
impl Connector for Link {
    async fn call(&self, to: NodeId, request: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        let (kind, _) = protocol::decode_request(&request).expect("a request");
        if kind == Kind::Status {
            return Err(CallError::NotSent { to, reason: "no status in this test".to_owned() });
        }
        if kind == Kind::OpenSession {
            let limits = TableLimits { age_max_nanos: 1, count_max: 10, bytes_max: 1 << 20 };
            let id = Sessions::default().open(LogIndex(1), Duration::ZERO, limits);
            return Ok(protocol::encode_response(Ok(&id.expect("there is room"))));
        }
        let one_way = lock(&self.0).round_trip / 2;
        let answer = async {
            sleep(one_way).await;
            let (at, result) = lock(&self.0).take(to, kind, self.1);
            sleep_until(at + one_way).await;
            protocol::encode_response(result.map(|()| &()))
        };
        let answer = timeout(limit, answer).await;
        answer.map_err(|_| CallError::MaybeSent { to, reason: "timeout".to_owned() })
    }

    fn nodes(&self) -> Vec<NodeId> {
        (1..=5).map(NodeId).collect()
    }
}

fn connect(model: &Shared, number: u64) -> Client<()> {
    let clock = Arc::new(Clock(Instant::now(), AtomicU64::new(number * 257)));
    Client::new(Arc::new(Link(Arc::clone(model), number)), clock, ClientOptions::default())
}

#[derive(Copy, Clone, Debug)]
enum Way {
    Propose,
    Repeat,
    Session,
    Query,
}

async fn operate(session: Session<()>, way: Way) -> Result<(), ClientError> {
    match way {
        Way::Propose => session.client().propose(&()).await,
        Way::Repeat => session.client().propose_until_answered(&()).await.map(drop),
        Way::Session => session.propose(&()).await,
        Way::Query => session.client().query(&()).await,
    }
}

/// Describes the operations that have ended after the first 24 s.
#[derive(Debug, Default)]
struct Tally {
    goodput: f64,
    done: u32,
    busy: u32,
    other_errors: u32,
    mean_success: Duration,
    mean_refusal: Duration,
}

/// Offers `load` times the capacity of one node for up to 36 s.
async fn offer(model: &Shared, way: Way, clients: u64, load: f64) -> Tally {
    let sessions: Vec<_> = (0..clients).map(|number| connect(model, number).session()).collect();
    let cost = lock(model).mean_cost;
    // Cheap requests are so many that a shorter time gives exact means.
    let measured = SECOND * if cost < 10 * MS { test_support::quick_or_full(3, 12) } else { 12 };
    let end = 24 * SECOND + measured;
    let start = Instant::now();
    let tally = Arc::new(Mutex::new(Tally::default()));
    let mut operations = tokio::task::JoinSet::new();
    let times = (0_u32..).map(|it| cost.div_f64(load) * it).take_while(|at| *at < end);
    for (at, session) in times.zip(sessions.iter().cycle()) {
        if start.elapsed() < at {
            sleep_until(start + at).await;
        }
        let tally = Arc::clone(&tally);
        operations.spawn(operate(session.clone(), way).map(move |result| {
            let mut tally = lock(&tally);
            match result {
                _ if start.elapsed() < 24 * SECOND => {}
                Ok(()) => {
                    tally.done += 1;
                    tally.mean_success += start.elapsed() - at;
                }
                Err(error) if error.is_busy() => {
                    tally.busy += 1;
                    tally.mean_refusal += start.elapsed() - at;
                }
                Err(_) => tally.other_errors += 1,
            }
        }));
        while operations.try_join_next().transpose().unwrap().is_some() {}
    }
    let mut tally = std::mem::take(&mut *lock(&tally));
    tally.goodput = (cost * tally.done).div_duration_f64(measured);
    tally.mean_success /= tally.done.max(1);
    tally.mean_refusal /= tally.busy.max(1);
    println!("{way:?}, {clients} clients, cost {cost:?}, load {load}: {tally:.2?}");
    tally
}

#[tokio::test(start_paused = true)]
async fn lasting_overload_gets_the_capacity_and_refusals() {
    for way in [Way::Propose, Way::Session] {
        let cases = [(100, 2.0), (100, 10.0), (20, 2.0), (20, 10.0), (2, 2.0), (2, 10.0)];
        for (cost, load) in cases.into_iter().take(test_support::short_or_long(3, 6)) {
            let model = model(cost * MS);
            let tally = offer(&model, way, 4, load).await;
            assert!(tally.goodput > 0.95 && tally.other_errors == 0);
            let Model { calls, accepted, .. } = *lock(&model);
            assert!(calls < 3 * accepted, "{calls} calls for {accepted} commands");
        }
    }
}

/// The 64 commands of one session fit into the node's budget, so they wait only for room in the session.
#[tokio::test(start_paused = true)]
async fn lasting_overload_shortens_the_waits() {
    for way in [Way::Propose, Way::Session] {
        let tally = offer(&model(3 * MS), way, 1, 2.0).await;
        assert!(tally.goodput > 0.95 && tally.other_errors == 0);
        assert!(tally.mean_success < SECOND && tally.mean_refusal < 3 * SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn distant_clients_get_the_capacity() {
    for way in [Way::Propose, Way::Session] {
        let model = model(5 * MS);
        lock(&model).round_trip = 100 * MS;
        let tally = offer(&model, way, 4, 2.0).await;
        assert!(tally.goodput > 0.9 && tally.other_errors == 0);
    }
}

#[tokio::test(start_paused = true)]
async fn rare_slow_commands_leave_no_command_in_doubt() {
    for (way, load) in [(Way::Propose, 0.5), (Way::Propose, 2.0), (Way::Session, 2.0)] {
        let model = model(15 * MS);
        lock(&model).is_uneven = true;
        let tally = offer(&model, way, 4, load).await;
        assert!(tally.goodput > 0.8 * f64::min(load, 1.0) && tally.other_errors == 0);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_queries_use_all_nodes() {
    let tally = offer(&model(100 * MS), Way::Query, 4, 10.0).await;
    assert!(tally.goodput > 4.5 && tally.other_errors == 0);
}

#[tokio::test(start_paused = true)]
async fn clients_recover_within_10_s_after_a_stall() {
    for way in [Way::Propose, Way::Repeat, Way::Session] {
        let model = model(20 * MS);
        lock(&model).stall = 14 * SECOND;
        let tally = offer(&model, way, 4, 0.5).await;
        assert!(tally.busy + tally.other_errors == 0 && tally.mean_success < 50 * MS);
    }
}

async fn burst(client: Client<()>, way: Way, count: usize) -> Vec<ClientError> {
    let session = client.session();
    let all = join_all((0..count).map(|_| tokio::spawn(operate(session.clone(), way)))).await;
    all.into_iter().filter_map(|it| it.unwrap().err()).collect()
}

#[tokio::test(start_paused = true)]
async fn burst_within_the_deadline_succeeds() {
    for way in [Way::Propose, Way::Session] {
        let client = connect(&model(20 * MS), 0);
        assert_eq!(burst(client.clone(), way, 440).await, []);
        sleep(SECOND).await;
        client.propose(&()).await.unwrap();
        assert!(!client.router.throttles.of(Class::Command).is_on());
    }
}

#[tokio::test(start_paused = true)]
async fn excess_of_a_burst_is_refused_for_certain() {
    for way in [Way::Propose, Way::Session] {
        let model = model(20 * MS);
        let errors = burst(connect(&model, 0), way, 1000).await;
        assert_eq!(errors.iter().find(|it| !it.is_busy()), None);
        assert_eq!(errors.len() + lock(&model).accepted as usize, 1000);
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_commands_follow_a_new_leader() {
    let model = model(20 * MS);
    let errors = tokio::spawn(burst(connect(&model, 0), Way::Repeat, 300));
    sleep(SECOND).await;
    lock(&model).frozen = vec![NodeId(1)];
    lock(&model).leader = NodeId(3);
    assert_eq!(errors.await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn query_does_not_wait_behind_commands() {
    let client = connect(&model(20 * MS), 0);
    tokio::spawn(burst(client.clone(), Way::Propose, 300));
    sleep(SECOND).await;
    assert_eq!(timeout(30 * MS, client.query(&())).await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn refusals_after_a_timeout_end_in_doubt() {
    let client = connect(&model(60 * SECOND), 0);
    let error = client.propose_until_answered(&()).await.unwrap_err();
    assert!(error.may_take_effect() && error.to_string().contains("overloaded"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn slow_query_succeeds_but_query_at_keeps_its_limit() {
    let client = connect(&model(1500 * MS), 0);
    client.query(&()).await.unwrap();
    assert_eq!(timeout(2 * SECOND, client.query(&())).await, Ok(Ok(())));
    client.query_at(NodeId(1), &()).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn slow_query_runs_at_most_three_times() {
    for cost in [1500 * MS, 4 * SECOND] {
        let client = connect(&model(cost), 0);
        assert_eq!(timeout(cost + 2100 * MS, client.query(&())).await, Ok(Ok(())));
    }
}

#[tokio::test(start_paused = true)]
async fn queries_leave_a_node_that_answers_slowly() {
    let model = model(1500 * MS);
    let client = connect(&model, 0);
    client.query(&()).await.unwrap();
    lock(&model).work.clear();
    for _ in 0..2 {
        client.query(&()).await.unwrap();
    }
    assert_eq!(lock(&model).work.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn each_frozen_node_costs_one_call_timeout() {
    let model = model(MS);
    let client = connect(&model, 0);
    for frozen in [[1, 2], [3, 4], [5, 1]] {
        lock(&model).frozen = frozen.map(NodeId).into();
        assert_eq!(timeout(2100 * MS, client.query(&())).await, Ok(Ok(())));
    }
    for _ in 0..3 {
        timeout(1100 * MS, client.propose(&())).await.unwrap().unwrap_err();
    }
}
