//! The phases of a run: clients work during the faults, and then the cluster must recover.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::join_all;
use raft_rsm::Status;

use super::RECOVERED_WITHIN;
use super::readers::Readers;
use crate::checkers;
use crate::cluster::AnyCluster;
use crate::executor::WORLD;
use crate::nemesis::{Departure, ImpairedWork, Nemesis, WitnessOutage};
use crate::plan::Plan;
use crate::random::Random;
use crate::registers::ordered::OrderedCallers;
use crate::workload::subscribers::Subscribers;
use crate::workload::{AnySession, AnyWorkload, Shared};

/// The time within which all members must apply the whole log, after the last operation of the run. The wait
/// is extended by this time whenever the slowest member has made progress.
pub(super) const CATCH_UP_MAX: Duration = Duration::from_secs(10);

/// How many operations each client does after all faults have ended. Each of them must be answered.
const LAST_OPERATIONS: usize = 2;

/// How many operations a follower misses before it catches up over a slow link.
const MISSED_OPERATIONS: usize = 30;

/// How many operations each client does while the leader is being made to give up its leadership.
const OPERATIONS_BESIDE_DEPARTURE: usize = 10;

/// The work beside that of the workload: the operator's at the end of a run, and that of ordered sessions.
#[derive(Default)]
pub(super) struct PlannedWork {
    pub(super) departure: Option<Departure>,
    pub(super) beside_impaired: Option<ImpairedWork>,
    pub(super) outage: Option<WitnessOutage>,
    pub(super) ordered: Option<OrderedCallers>,
}

/// A whole run: the clients work while faults happen. Then all faults end, and every further
/// operation must be answered.
pub(super) async fn story(
    plan: Plan,
    cluster: AnyCluster,
    nemesis: Nemesis,
    workload: Arc<dyn AnyWorkload>,
    shared: Arc<Shared>,
    subscribers: Subscribers,
    planned: PlannedWork,
) {
    cluster.start_all();
    let faults = nemesis.schedule(&plan.faults, plan.duration);
    nemesis.draw_slow_leaders(Random::new(plan.seed).fork("slow leaders"), &plan);
    nemesis.draw_refused_snapshots(Random::new(plan.seed).fork("refused snapshots"), &plan);
    let random = Random::new(plan.seed).fork("clients");
    let mut clients = Vec::new();
    for number in 0..plan.clients {
        let random = random.fork(&number.to_string());
        let number = number as u64;
        let session =
            Arc::clone(&workload).session(number, cluster.clone(), random, Arc::clone(&shared));
        let share = plan.operations.div_ceil(plan.clients);
        let pace = Pace { pause: plan.pause, until: plan.duration };
        clients.push(work(session, cluster.clone(), share, pace));
    }
    let clients = join_all(clients.into_iter().map(|client| spawn(&cluster, client)));
    let sleep = cluster.sleep(plan.duration);
    let ordered = join_all(planned.ordered.iter().map(|callers| callers.work(plan.duration)));
    let (sessions, ..) = futures::join!(clients, sleep, faults, ordered);
    nemesis.heal().await;
    let sleep = cluster.sleep(checkers::LEADER_WITHIN);
    futures::join!(sleep, nemesis.shut_down_others(checkers::LEADER_WITHIN));
    nemesis.recover(RECOVERED_WITHIN).await;
    cluster.settle_leadership().await;
    cluster.requested_snapshots_end().await;
    let last = sessions.into_iter().flatten().map(|mut session| async move {
        session.all_faults_have_ended();
        for _ in 0..LAST_OPERATIONS {
            session.operate().await;
        }
        session
    });
    let mut sessions = join_all(last).await;
    if let Some(callers) = &planned.ordered {
        callers.finish().await;
    }
    subscribers.finish().await;
    catch_up(&cluster).await;
    cluster.founded_again().clear();
    if let Some(session) = sessions.last_mut().filter(|_| shared.has_slow_links) {
        let work = async {
            for _ in 0..MISSED_OPERATIONS {
                session.operate().await;
            }
        };
        nemesis.catch_up_slowly(Random::new(plan.seed).fork("slow catch-up"), work).await;
        catch_up(&cluster).await;
    }
    if let Some(work) = planned.beside_impaired {
        if let Err(problem) = nemesis.work_beside_impaired(work).await {
            cluster.report_liveness(problem);
        }
        nemesis.shut_down_others(checkers::LEADER_WITHIN).await;
        catch_up(&cluster).await;
    }
    if let Some(departure) = planned.departure.filter(|_| nemesis.can_spare_leader()) {
        let work = sessions.iter_mut().map(|session| work_beside_departure(&mut **session));
        let work: Vec<_> = work.collect();
        let mut random = Random::new(plan.seed).fork("readers");
        let query = workload.subscription(&mut random);
        let readers = Readers::new(&cluster, query, random);
        futures::join!(join_all(work), readers.beside(&nemesis, departure));
        nemesis.shut_down_others(checkers::LEADER_WITHIN).await;
        catch_up(&cluster).await;
    }
    if let Some(outage) = planned.outage {
        outage.carry_out(&nemesis).await;
        catch_up(&cluster).await;
    }
    if cluster.is_automatic() {
        nemesis.start_without_volumes().await;
        nemesis.shut_down_others(checkers::LEADER_WITHIN).await;
        catch_up(&cluster).await;
    }
    if let Some(witness) = plan.setups.iter().find(|setup| setup.options.witness) {
        // The limit of the log also holds for a witness. But that node asks only once in an election timeout whether
        // the full voters have caught up, and then needs a second stub for the entries since the first.
        cluster.sleep(3 * witness.options.core.election_timeout).await;
        catch_up(&cluster).await;
    }
}

async fn work_beside_departure(session: &mut dyn AnySession) {
    for _ in 0..OPERATIONS_BESIDE_DEPARTURE {
        session.operate().await;
    }
}

/// The average pause of a client between two operations, and the time after which the client begins
/// no new operation.
#[derive(Copy, Clone)]
struct Pace {
    pause: Duration,
    until: Duration,
}

/// Runs one client until it has done all its operations, or until the time `pace.until`.
async fn work(
    mut session: Box<dyn AnySession>,
    cluster: AnyCluster,
    operations: usize,
    pace: Pace,
) -> Box<dyn AnySession> {
    for _ in 0..operations {
        let pause = session.random().duration(&(Duration::ZERO..pace.pause * 2));
        cluster.sleep(pause).await;
        if cluster.now() >= pace.until {
            break;
        }
        session.operate().await;
    }
    session
}

/// Runs a future as a separate task, so that the seed decides when it is polled.
async fn spawn<T: Send + 'static>(
    cluster: &AnyCluster,
    future: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    let task = async move {
        let _ = sender.send(future.await);
    };
    cluster.executor().spawn(WORLD, "client", task.boxed());
    receiver.await.ok()
}

/// Waits until all members have applied the leader's last entry, or until the slowest member has made no
/// progress during a period of `CATCH_UP_MAX`.
pub(super) async fn catch_up(cluster: &AnyCluster) {
    let leader = cluster.leader().and_then(|id| cluster.status(id));
    // The applied index of the slowest member, if it lacks entries that are committed now.
    let slowest = || {
        let leader = leader.as_ref()?;
        let members = leader.configuration.members();
        let applied = members.iter().filter_map(|member| Some(cluster.status(member.id)?.applied));
        applied.min().filter(|applied| *applied < leader.commit)
    };
    let mut until = cluster.now() + CATCH_UP_MAX;
    let mut before = slowest();
    loop {
        if cluster.now() >= until {
            if slowest() <= before {
                return;
            }
            until += CATCH_UP_MAX;
            before = slowest();
        }
        if let Some(leader) = cluster.leader().and_then(|id| cluster.status(id)) {
            let members = leader.configuration.members();
            let mut members = members.into_iter().map(|member| cluster.status(member.id));
            let has_all = |status: Status| status.applied == leader.last.index;
            if members.all(|status| status.is_some_and(has_all)) {
                return;
            }
        }
        cluster.sleep(Duration::from_millis(100)).await;
    }
}
