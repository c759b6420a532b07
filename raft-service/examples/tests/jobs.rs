//! Tests of the job queue: in the simulator here, and with real processes in `jobs_processes.rs`.

#[cfg(unix)]
mod jobs_processes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures::channel::oneshot;
use futures::future::{Either, select};
use raft_rsm::{StateMachine, Term};
use raft_sim::event::Digest;
use raft_sim::model::machine::MachineModel;
use raft_sim::workload::Factory;
use raft_sim::{Cluster, Random, Session, Told, Workload};
use test_cluster::workload::{self, apply, propose, query};

use super::{CALL_TIMEOUT, CALLS_INFLIGHT_MAX, Command, JOBS_MAX, Job, Queue, outbox, post};

/// The start of the body of a job whose calls always fail.
const BROKEN: &str = "broken";

/// The start of the body of a job whose first two calls fail.
const FLAKY: &str = "flaky";

/// The simulated webhook.
#[derive(Default)]
struct Receiver {
    /// The number of calls for each job, without the stale ones.
    calls: BTreeMap<u64, u64>,
    delivered: BTreeSet<(u64, Arc<str>)>,
    greatest_number: u64,
    /// A real receiver does not know the terms. Here they tell which calls are really stale.
    greatest_term: Term,
    stale_calls: u64,
    problem: Option<String>,
}

impl Receiver {
    fn receive(&mut self, job: Job, number: u64, term: Term) -> bool {
        if number.cmp(&self.greatest_number) != term.cmp(&self.greatest_term) {
            self.problem = Some(format!(
                "term {term} calls with the number {number}, and term {} with {}",
                self.greatest_term, self.greatest_number
            ));
        }
        if number < self.greatest_number {
            self.stale_calls += 1;
            return false;
        }
        self.greatest_number = number;
        self.greatest_term = term;
        let calls = self.calls.entry(job.id).or_default();
        *calls += 1;
        if job.body.starts_with(BROKEN) || (job.body.starts_with(FLAKY) && *calls <= 2) {
            return false;
        }
        self.delivered.insert((job.id, job.body));
        true
    }
}

#[derive(Clone, Default)]
struct Clients(Arc<Mutex<Receiver>>);

impl Clients {
    /// Runs the example's outbox on each node.
    fn start(&self, cluster: &Cluster<Queue>) {
        let parts = (self.clone(), cluster.clone());
        cluster.spawn_on_each_node(move |id, raft| {
            let (clients, cluster) = parts.clone();
            async move {
                let clients = &clients;
                let cluster = &cluster;
                let work = raft.while_leading(|leadership| {
                    let term = raft.status().term;
                    let call = move |job, number| clients.call(cluster, job, number, term);
                    let propose = move |command| cluster.propose(id, command);
                    outbox(&raft, leadership, call, propose, |time| cluster.sleep(time))
                });
                work.await;
            }
        });
    }

    /// The call arrives even if its node has crashed or given up by then.
    async fn call(&self, cluster: &Cluster<Queue>, job: Job, number: u64, term: Term) -> bool {
        let mut random = Random::new(job.id).fork(&format!("{:?}", cluster.now()));
        let delay_ms = if random.chance(0.03) { 8000 } else { 50 };
        let arrival = cluster.now() + Duration::from_millis(random.within(1..delay_ms));
        let (respond, response) = oneshot::channel();
        let receiver = Arc::clone(&self.0);
        cluster.executor().call_at(arrival, move || {
            let _ = respond.send(receiver.lock().unwrap().receive(job, number, term));
        });
        let first = select(response, cluster.sleep(CALL_TIMEOUT)).await;
        matches!(first, Either::Left((Ok(true), _)))
    }
}

#[async_trait]
impl Workload for Clients {
    type Machine = Queue;
    type Model = MachineModel<Queue>;

    fn model(&self, _: &Factory<Queue>) -> MachineModel<Queue> {
        MachineModel::new(Queue::default).readable()
    }

    fn subscription(&self, random: &mut Random) -> Option<Option<u64>> {
        Some(Some(random.within(2..30)))
    }

    async fn operation(&self, session: &mut Session<Clients>) {
        let kind = match session.random().index(20) {
            _ if session.must_be_answered() => "plain",
            0 => BROKEN,
            1..5 => FLAKY,
            _ => "plain",
        };
        let body = format!("{kind} {}.{}", session.number(), session.begun());
        let id = propose(session, Command::Add(body)).await.and_then(Result::ok);
        query(session, id).await;
        if session.must_be_answered() {
            // The run must not end before the outbox has had time for all jobs.
            let cluster = session.cluster();
            let is_done = |queue: &Queue| queue.jobs.values().all(|it| it.body.starts_with(BROKEN));
            let until = cluster.now() + Duration::from_secs(200);
            while cluster.leader().and_then(|id| cluster.inspect(id, is_done)) != Some(true)
                && cluster.now() < until
            {
                cluster.sleep(Duration::from_millis(100)).await;
            }
        }
    }

    fn judge(&self, log: &[Told<Command>]) -> Result<(), String> {
        let receiver = self.0.lock().unwrap();
        receiver.problem.clone().map_or(Ok(()), Err)?;
        let mut expected = BTreeSet::new();
        for Told { context, command, .. } in log {
            match command {
                Some((Command::Add(body), _)) if !body.starts_with(BROKEN) => {
                    expected.insert((context.index.0, Arc::from(&**body)));
                }
                Some((Command::Remove(id), _)) if !expected.iter().any(|job| job.0 == *id) => {
                    return Err(format!("job {id} was removed, although all its calls failed"));
                }
                Some(_) | None => {}
            }
        }
        match expected.symmetric_difference(&receiver.delivered).next() {
            Some(job) => Err(format!("{job:?} was not delivered, or not added")),
            None => Ok(()),
        }
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        let Receiver { delivered, stale_calls, .. } = &*self.0.lock().unwrap();
        [("jobs".into(), delivered.len() as u64), ("stale calls".into(), *stale_calls)].into()
    }

    fn state(&self, queue: &Queue) -> Option<Digest> {
        Some(Digest::of_value(queue))
    }
}

fn add() -> Command {
    Command::Add("job".to_owned())
}

#[test]
fn all_jobs_arrive_and_stale_calls_show_under_faults() {
    assert!(workload::run(Clients::start)["jobs"] > 0);
}

#[test]
fn pause_after_failure_doubles_up_to_a_limit() {
    let mut queue = Queue::default();
    apply(&mut queue, (1, 0), add()).unwrap();
    for seconds in [1, 2, 4, 8, 16, 32, 64, 64] {
        apply(&mut queue, (2, 0), Command::Postpone(1)).unwrap();
        assert_eq!(queue.due(), Some(Duration::from_secs(seconds)));
        assert!(queue.query(None).is_empty());
    }
}

#[test]
fn failing_jobs_do_not_starve_a_later_job() {
    let mut queue = Queue::default();
    let failing = 1..=CALLS_INFLIGHT_MAX as u64;
    failing.clone().for_each(|id| assert_eq!(apply(&mut queue, (id, 0), add()), Ok(id)));
    apply(&mut queue, (100, 0), add()).unwrap();
    failing.for_each(|id| assert_eq!(apply(&mut queue, (101, 0), Command::Postpone(id)), Ok(id)));
    apply(&mut queue, (102, 9), add()).unwrap();
    let due = queue.query(None);
    assert_eq!((due[0].id, due.len()), (100, CALLS_INFLIGHT_MAX));
}

#[test]
fn image_of_a_btree_map_restores_jobs_and_their_order() {
    let seconds = Duration::from_secs;
    let job = |id: u64, call_at| (id, (id, "job", 0_u32, seconds(call_at)));
    let jobs = BTreeMap::from([job(1, 9), job(2, 5), job(3, 4)]);
    let image = postcard::to_allocvec(&(jobs, seconds(5))).unwrap();
    let mut queue = Queue::default();
    apply(&mut queue, (1, 0), add()).unwrap();
    queue.restore(&mut image.as_slice()).unwrap();
    assert_eq!(postcard::to_allocvec(&queue).unwrap(), image);
    assert_eq!(queue.query(None).iter().map(|job| job.id).collect::<Vec<_>>(), [3, 2]);
    assert_eq!(queue.due(), Some(seconds(9)));
    apply(&mut queue, (4, 5), Command::Remove(1)).unwrap();
    assert_eq!(queue.due(), None);
}

#[test]
fn queue_is_limited_in_number_and_size_of_jobs() {
    let mut queue = Queue::default();
    (0..JOBS_MAX as u64).for_each(|id| assert_eq!(apply(&mut queue, (id, 0), add()), Ok(id)));
    assert_eq!(apply(&mut queue, (20_000, 0), add()), Err("the queue is full".to_owned()));
    assert!(queue.admission()(&Command::Add("x".repeat(16_385))).is_err());
}

#[tokio::test(start_paused = true)]
async fn call_to_silent_webhook_fails_at_its_time_limit() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", silent.local_addr().unwrap()).parse().unwrap();
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let job = Job { id: 1, body: "job".into(), failures: 0, call_at: Duration::ZERO };
    let call = tokio::time::timeout(CALL_TIMEOUT * 2, post(&client, url, job, 1));
    assert_eq!(call.await, Ok(false));
}
