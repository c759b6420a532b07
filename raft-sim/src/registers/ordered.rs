//! Callers with ordered sessions. Each has a register of its own, so the version of that register is the number of
//! the caller's applied commands.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, TryFutureExt};
use raft_rsm::{ClientOptions, NodeId, Options, Session, StateMachine};

use super::{ANY_VERSION, INADMISSIBLE, Registers, Write, Written};
use crate::checkers::session_order::{Call, CallResult, SessionOrder, fails_session};
use crate::cluster::{AnyCluster, Cluster};
use crate::random::Random;
use crate::workload::ordered::OrderedCaller;

/// The registers of the callers, which are also their numbers as clients.
const REGISTERS: [u8; 2] = [250, 251];

type Found = <Registers as StateMachine>::Answer;

/// [`Registers`], or its wrapper in a node.
trait HasRegisters:
    StateMachine<Command = Write, Response = Written, Query = u8, Answer = Found>
{
}

impl<M> HasRegisters for M where
    M: StateMachine<Command = Write, Response = Written, Query = u8, Answer = Found>
{
}

#[derive(Clone)]
pub(crate) struct OrderedCallers {
    cluster: Cluster<Registers>,
    random: Random,
    /// Each session that has ended, with its register.
    sessions: Arc<Mutex<Vec<(u8, SessionOrder)>>>,
}

impl OrderedCallers {
    pub(crate) fn draw(seed: u64, cluster: &AnyCluster) -> Option<OrderedCallers> {
        let mut random = Random::new(seed).fork("runs with ordered commands");
        (random.chance(0.33) && cluster.program().is_built_in()).then(|| OrderedCallers {
            cluster: Cluster::of(cluster.clone()),
            random,
            sessions: Arc::default(),
        })
    }

    pub(crate) async fn work(&self, until: Duration) {
        let cluster = &self.cluster;
        let work = |register: u8| async move {
            let mut caller = self.caller(&register.to_string(), 0, until);
            while caller.pause().await {
                let node = *caller.random.choose(&cluster.ids());
                let at_node = cluster.replica(node).filter(|_| caller.random.chance(0.5));
                self.count_conditions(at_node.is_some());
                if let Some(session) = at_node.map(|it| it.forwarding().for_client(None).session())
                {
                    self.use_session(&mut caller, register, Some(node), session.ordered()).await;
                } else {
                    let deadline = Duration::from_secs(*caller.random.choose(&[1, 4]));
                    let session = self.remote(register, deadline).ordered();
                    self.use_session(&mut caller, register, None, session).await;
                }
            }
        };
        join_all(REGISTERS.map(work)).await;
    }

    /// Uses one more session after all faults have ended. That session must not fail, if the table has room for it.
    pub(crate) async fn finish(&self) {
        let minute = Duration::from_mins(1);
        let has_room = |it: &Options| {
            it.sessions_max >= 1000
                && it.session_bytes_max >= 1 << 20
                && it.session_idle_max >= minute
        };
        if self.cluster.all_allow(has_room) {
            let register = REGISTERS[0];
            let mut caller = self.caller("last", 1 << 32, Duration::ZERO);
            let session = self.remote(register, minute).ordered();
            if let Some(error) = self.use_session(&mut caller, register, None, session).await {
                let problem =
                    format!("an ordered session fails after all faults have ended: {error}");
                self.cluster.any.report_liveness(problem);
            }
        }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let applied = Vec::from_iter(self.cluster.told().into_iter().filter_map(|it| it.command));
        let sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        sessions.iter().try_for_each(|(register, order)| {
            let writes = applied.iter().filter(|(write, _)| write.register == *register);
            let number = |write: &Write| write.value.first_chunk().copied().map(u64::from_le_bytes);
            let log = Vec::from_iter(writes.filter_map(|(write, _)| number(write)));
            // A client that meets another cluster fails its commands with a refusal.
            let may_refuse = self.cluster.any.compares_clusters();
            order.check(&log, may_refuse).map_err(|problem| format!("client {register}: {problem}"))
        })
    }

    fn caller(&self, name: &str, next_command: u64, until: Duration) -> OrderedCaller {
        let executor = self.cluster.executor().clone();
        let pause_max = Duration::from_secs(6);
        OrderedCaller { executor, random: self.random.fork(name), next_command, pause_max, until }
    }

    fn remote(&self, register: u8, deadline: Duration) -> Session<Registers> {
        let mut options = ClientOptions::default();
        options.deadline = deadline;
        self.cluster.client(register.into(), options).session()
    }

    fn count_conditions(&self, is_at_node: bool) {
        let cluster = &self.cluster;
        let is_small = cluster.all_allow(|it| it.session_bytes_max <= 300);
        let has_large = !cluster.all_allow(|it| it.large_command_bytes.is_none());
        let conditions = [
            (is_at_node, "ordered sessions at a node"),
            (is_small, "ordered sessions with a full table"),
            (has_large, "ordered sessions with large commands"),
        ];
        conditions.into_iter().filter(|it| it.0).for_each(|(_, name)| cluster.any.count(name));
    }

    /// Returns the first error that is not that of a single command.
    async fn use_session(
        &self,
        caller: &mut OrderedCaller,
        register: u8,
        at: Option<NodeId>,
        session: Session<impl HasRegisters>,
    ) -> Option<String> {
        let make = |call| self.call(&session, register, at, call);
        let order = caller.use_session(&make, &|name| self.cluster.any.count(name)).await;
        let mut errors =
            order.calls.iter().filter_map(|(_, result)| result.as_ref()?.as_ref().err());
        let error = errors.find(|it| fails_session(it)).map(ToString::to_string);
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner).push((register, order));
        error
    }

    /// The network shows the requests of a remote session to the checkers. At a node, this method reports them.
    fn call(
        &self,
        session: &Session<impl HasRegisters>,
        register: u8,
        at: Option<NodeId>,
        call: Call,
    ) -> BoxFuture<'static, CallResult> {
        let length = |version| usize::try_from(version).unwrap_or(usize::MAX);
        let value = match call {
            // Each fourth command is large for some values of `large_command_bytes`.
            Call::Command(number) => {
                number.to_le_bytes().repeat(if number % 4 == 0 { 9 } else { 1 })
            }
            Call::Inadmissible => INADMISSIBLE.to_vec(),
            Call::Query => {
                let cluster = self.cluster.clone();
                let answer = session.query(&register);
                let answer = answer.map_ok(move |found| found.map_or(0, |it| length(it.0)));
                // The caller polls this future when the earlier calls have ended, so the read begins only then.
                return Box::pin(async move {
                    at.into_iter().for_each(|node| cluster.any.report_own_read(node));
                    answer.await
                });
            }
            Call::Close => {
                let session = session.clone();
                return Box::pin(async move { session.close().await.map(|()| 0) });
            }
        };
        let write = Write { register, version: ANY_VERSION, value };
        let written = match at {
            Some(node) => self.cluster.forward_in_session(node, session, &write).boxed(),
            None => session.propose(&write).boxed(),
        };
        written.map_ok(move |(Written::Done(it) | Written::Version(it))| length(it)).boxed()
    }
}
