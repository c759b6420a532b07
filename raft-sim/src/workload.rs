//! A [`Workload`] defines what the clients of a run do. A [`Session`] is one client, which records
//! its operations in the history. [`Requests`] is a ready-made workload for any state machine.
//! `subscribers.rs` has the clients and nodes that follow a query. `any.rs` hides the types of a workload
//! from the rest of the simulator.

mod any;
pub(crate) mod ordered;
pub(crate) mod subscribers;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raft_rsm::{Client, ClientError, ClientOptions, Consistency, NodeId, StateMachine};
use serde::Serialize;

pub(crate) use self::any::{AnySession, AnyWorkload, Modelled};
use crate::checkers::stale::{StaleRead, StaleReads};
use crate::cluster::Cluster;
use crate::event::{Digest, Event, FAILED, Listener};
use crate::executor::Executor;
use crate::history::{Ended, OperationId};
use crate::model::Model;
use crate::model::machine::{MachineModel, Request, fixed_context};
use crate::observed::{ObservedMachine, Told};
use crate::random::Random;

/// Creates state machines in the initial state of a replica.
pub type Factory<M> = Arc<dyn Fn() -> M + Send + Sync>;

/// An entry of the log, as state machines of type `M` received it.
pub type ToldTo<M> = Told<<M as StateMachine>::Command>;

/// Each query draws its consistency from this list: 1/2 are linearizable, 1/3 use the leader's
/// lease, and 1/6 are stale.
const CONSISTENCIES: [Consistency; 6] = [
    Consistency::Linearizable,
    Consistency::Linearizable,
    Consistency::Linearizable,
    Consistency::Lease,
    Consistency::Lease,
    Consistency::Stale,
];

/// How long a client waits for a query's answer from one particular node. After that, it sends the
/// query to any node.
const ONE_NODE_WITHIN: Duration = Duration::from_secs(1);

/// Defines what the clients of a run do, and which answers are correct. Each client does one
/// operation after the other.
#[async_trait]
pub trait Workload: Sized + Send + Sync + 'static {
    /// The state machine that is replicated.
    type Machine: StateMachine;
    /// The specification of correct answers.
    type Model: Model;

    /// Returns the specification that the history is checked against.
    fn model(&self, machine: &Factory<Self::Machine>) -> Self::Model;

    /// Does one or a few operations of one client. Each of them must go through [`Session::record`]
    /// or [`Session::query`].
    async fn operation(&self, session: &mut Session<Self>);

    /// Draws a query for a subscriber. The subscriber runs on a node or on a client, and stays subscribed to
    /// the query for the whole run. The simulator checks each answer against the log. By default, there are
    /// no subscribers.
    fn subscription(&self, _random: &mut Random) -> Option<<Self::Machine as StateMachine>::Query> {
        None
    }

    /// Checks a complete run. `told` contains all log entries that the state machines received, in
    /// log order. The workload can also use what its clients have stored in `self`.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    fn judge(&self, _told: &[ToldTo<Self::Machine>]) -> Result<(), String> {
        Ok(())
    }

    /// Returns counts of what the clients did, by name, for the summary.
    fn counts(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// Returns a digest of the state that must be equal on all replicas that have applied the same
    /// entries. `None`: states are not compared. The default compares what real nodes compare.
    fn state(&self, machine: &Self::Machine) -> Option<Digest> {
        raft_rsm::testing::state_hash(machine, &fixed_context::<Self::Machine>()).map(Digest)
    }
}

/// One client of a run.
pub struct Session<W: Workload> {
    number: u64,
    client: Client<W::Machine>,
    cluster: Cluster<W::Machine>,
    random: Random,
    /// The number of operations that the client has begun.
    begun: u64,
    /// Whether all faults have ended, so that each new request must be answered.
    must_be_answered: bool,
    /// The session in which the client hands its writes to a node, and that node.
    pub(crate) at_node: Option<(NodeId, raft_rsm::Session<ObservedMachine<W::Machine>>)>,
    shared: Arc<Shared>,
    modelled: Arc<Modelled<W>>,
}

/// The state that all clients of a run share.
pub(crate) struct Shared {
    pub(crate) has_slow_links: bool,
    pub(crate) stale: Mutex<StaleReads>,
    /// The clients that are in a call of [`Workload::operation`], each with the time at which that call
    /// began.
    pub(crate) busy: Mutex<BTreeMap<u64, Duration>>,
    /// The counts for the summary that the simulator adds to [`Workload::counts`].
    pub(crate) counts: Mutex<BTreeMap<String, u64>>,
    pub(crate) executor: Executor,
    pub(crate) listener: Arc<dyn Listener>,
}

impl<W: Workload> Session<W> {
    /// Returns the client's number. The clients are numbered from 0.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns how many operations the client has begun so far. Together with [`Session::number`],
    /// this identifies the client's next operation.
    #[must_use]
    pub fn begun(&self) -> u64 {
        self.begun
    }

    /// Returns the underlying `Client`, which can send requests to all nodes.
    #[must_use]
    pub fn client(&self) -> Client<W::Machine> {
        self.client.clone()
    }

    /// Returns whether all faults have ended, so that every request must be answered. From then on a workload
    /// must avoid operations that can fail without a fault, such as a command that needs a new client session
    /// while the nodes' session table is full.
    #[must_use]
    pub fn must_be_answered(&self) -> bool {
        self.must_be_answered
    }

    pub(crate) fn has_slow_links(&self) -> bool {
        self.shared.has_slow_links
    }

    /// Adds one to the count with this name in the summary.
    pub(crate) fn count(&self, name: &str) {
        let mut counts = self.shared.counts.lock().unwrap_or_else(PoisonError::into_inner);
        *counts.entry(name.to_owned()).or_default() += 1;
    }

    /// Returns the cluster, for clients that need more than requests over the network. Such a
    /// client can, for example, propose a command in the process of a node, or wait in virtual
    /// time.
    #[must_use]
    pub fn cluster(&self) -> &Cluster<W::Machine> {
        &self.cluster
    }

    /// Returns the client's own random generator.
    pub fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    /// Records an operation: its input, the time of its call, and the outcome of `call`. Returns
    /// that outcome.
    pub async fn record(
        &mut self,
        input: <W::Model as Model>::Input,
        call: impl Future<Output = Ended<<W::Model as Model>::Output>>,
    ) -> Ended<<W::Model as Model>::Output> {
        let id = self.record_call(&input, false);
        let ended = call.await;
        self.record_end(id, &input, &ended);
        ended
    }

    /// Sends a query and records it. The consistency of the query and the node to ask are drawn at
    /// random. `answered` converts the answer for the model. A query without an answer is recorded
    /// as failed, because it had no effect.
    pub async fn query(
        &mut self,
        input: <W::Model as Model>::Input,
        query: <W::Machine as StateMachine>::Query,
        answered: impl FnOnce(
            <W::Machine as StateMachine>::Answer,
        ) -> Ended<<W::Model as Model>::Output>
        + Send,
    ) -> Ended<<W::Model as Model>::Output> {
        let consistency = *self.random.choose(&CONSISTENCIES);
        let node = *self.random.choose(&self.cluster.ids());
        // A stale read must go to one known node, because the checker of stale reads compares the answer with
        // earlier answers of the same node.
        let asks_one = self.random.chance(0.5) || consistency == Consistency::Stale;
        let cluster = self.cluster.clone();
        let client = self.client.clone();
        let mut options = ClientOptions::default();
        options.deadline = ONE_NODE_WITHIN;
        let one = cluster.client_of(self.number, &[node], options);
        let life = cluster.life(node);
        let called = self.modelled.history().events();
        let mut answered_here = false;
        let is_here = &mut answered_here;
        let call = async move {
            let of_one = one.query_with(&query, consistency);
            let of_any = client.query_with(&query, consistency);
            drop(query);
            if asks_one && let Ok(answer) = of_one.await {
                // A witness sends the client on to the leader.
                *is_here = cluster.life(node) == life && !cluster.any.is_witness(node);
                return answered(answer);
            }
            of_any.await.map_or(Ended::Failed, answered)
        };
        let is_stale = consistency == Consistency::Stale;
        let id = self.record_call(&input, is_stale);
        let ended = call.await;
        self.record_end(id, &input, &ended);
        if let (Some(life), true, Ended::Answered(output)) =
            (life, answered_here && is_stale, &ended)
        {
            let ended = self.modelled.history().events();
            let read = StaleRead { node, life, called, ended };
            let mut stale = self.shared.stale.lock().unwrap_or_else(PoisonError::into_inner);
            stale.add(&self.modelled.model, &input, output, read);
        }
        ended
    }

    fn record_call(&mut self, input: &<W::Model as Model>::Input, is_stale: bool) -> OperationId {
        self.begun += 1;
        let Session { shared, modelled, .. } = &*self;
        let operation = modelled.model.describe_input(input);
        shared.emit(Event::OperationBegan { client: self.number, operation });
        let id = modelled.history().begin(self.number, input.clone(), shared.executor.now());
        if is_stale {
            modelled.history().may_be_stale(id);
        }
        id
    }

    fn record_end(
        &self,
        id: OperationId,
        input: &<W::Model as Model>::Input,
        ended: &Ended<<W::Model as Model>::Output>,
    ) {
        let Session { shared, modelled, .. } = self;
        modelled.history().end(id, ended.clone(), shared.executor.now());
        let outcome = match ended {
            Ended::Answered(output) => modelled.model.describe_output(input, output),
            Ended::Maybe => "maybe".to_owned(),
            Ended::Failed => FAILED.to_owned(),
        };
        let answered = matches!(ended, Ended::Answered(_));
        shared.emit(Event::OperationEnded { client: self.number, answered, outcome });
    }
}

impl Shared {
    fn emit(&self, event: Event) {
        self.listener.event(self.executor.now(), event);
    }

    fn begin_operation(&self, client: u64) {
        self.busy().insert(client, self.executor.now());
    }

    fn end_operation(&self, client: u64) {
        self.busy().remove(&client);
    }

    pub(crate) fn busy(&self) -> MutexGuard<'_, BTreeMap<u64, Duration>> {
        self.busy.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the outcome of a command whose call failed with `error`.
#[must_use]
pub fn command_failed<O>(error: &ClientError) -> Ended<O> {
    if error.may_take_effect() { Ended::Maybe } else { Ended::Failed }
}

/// A command or a query.
#[derive(Clone, Debug)]
pub enum Operation<C, Q> {
    /// A command, which can change the state. The client sends it once.
    Command(C),
    /// A query, which reads the state.
    Query(Q),
}

/// A command or a query of the state machine `M`.
pub type OperationOf<M> = Operation<<M as StateMachine>::Command, <M as StateMachine>::Query>;

type Draw<M> = dyn Fn(&mut Random) -> OperationOf<M> + Send + Sync;

type QueryFilter<M> = fn(&<M as StateMachine>::Query) -> bool;

/// The workload for any state machine: a function draws commands and queries, and the answers are
/// checked against a single copy of the machine. [`MachineModel`] lists the conditions that the
/// machine must meet.
pub struct Requests<M: StateMachine> {
    draw: Box<Draw<M>>,
    /// `None` if the user has not said which queries are meant for subscriptions.
    may_subscribe: Option<QueryFilter<M>>,
    readable: Box<dyn Fn(MachineModel<M>) -> MachineModel<M> + Send + Sync>,
}

impl<M: StateMachine> Requests<M> {
    /// Creates a workload of the commands and queries that `draw` returns. Distinct commands let
    /// the checkers find more errors than equal ones.
    #[must_use]
    pub fn new(draw: impl Fn(&mut Random) -> OperationOf<M> + Send + Sync + 'static) -> Requests<M>
    where
        M::Command: std::fmt::Debug,
        M::Response: std::fmt::Debug,
        M::Query: std::fmt::Debug,
        M::Answer: std::fmt::Debug,
    {
        Requests {
            draw: Box::new(draw),
            may_subscribe: None,
            readable: Box::new(MachineModel::readable),
        }
    }

    /// Changes the model that the answers are checked against, for example to check the operations
    /// on each key separately ([`MachineModel::by_key`]).
    #[must_use]
    pub fn model(
        self,
        change: impl Fn(MachineModel<M>) -> MachineModel<M> + Send + Sync + 'static,
    ) -> Requests<M> {
        let before = self.readable;
        Requests { readable: Box::new(move |model| change(before(model))), ..self }
    }

    /// Lets the simulator subscribe only to the queries that `may_subscribe` accepts, instead of to all. Exclude
    /// a query whose `is_ready` deliberately ignores some changes of the answer, such as a cursor that moves.
    ///
    /// Without this call, a query that is not ready in the initial state may be meant only for `query_when_ready`.
    /// If such a query hides a changed answer, the run only counts that. With this call, the run fails.
    #[must_use]
    pub fn subscribe_if(self, may_subscribe: fn(&M::Query) -> bool) -> Requests<M> {
        Requests { may_subscribe: Some(may_subscribe), ..self }
    }
}

#[async_trait]
impl<M: StateMachine> Workload for Requests<M> {
    type Machine = M;
    type Model = MachineModel<M>;

    fn model(&self, machine: &Factory<M>) -> MachineModel<M> {
        let machine = Arc::clone(machine);
        (self.readable)(MachineModel::new(move || machine()))
    }

    fn subscription(&self, random: &mut Random) -> Option<M::Query> {
        const DRAWS_MAX: usize = 20;
        (0..DRAWS_MAX).find_map(|_| match (self.draw)(random) {
            Operation::Query(query) => {
                Some(query).filter(|it| self.may_subscribe.is_none_or(|accepts| accepts(it)))
            }
            Operation::Command(_) => None,
        })
    }

    async fn operation(&self, session: &mut Session<Requests<M>>) {
        let client = session.client();
        match (self.draw)(session.random()) {
            Operation::Command(command) => {
                let Ok(input) = Request::command::<M>(&command) else { return };
                let proposed = client.propose(&command);
                let call = async move {
                    match proposed.await {
                        Ok(response) => encoded(&response),
                        Err(error) => command_failed(&error),
                    }
                };
                session.record(input, call).await;
            }
            Operation::Query(query) => {
                let Ok(input) = Request::query::<M>(&query) else { return };
                session.query(input, query, |answer| encoded(&answer)).await;
            }
        }
    }
}

// An answer that was decoded can always be encoded again, so the result is never `Maybe`.
fn encoded<T: Serialize>(answer: &T) -> Ended<Bytes> {
    postcard::to_allocvec(answer).map_or(Ended::Maybe, |bytes| Ended::Answered(bytes.into()))
}

impl<W: Workload> std::fmt::Debug for Session<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("number", &self.number).finish_non_exhaustive()
    }
}

#[test]
fn requests_subscribe_only_to_accepted_queries() {
    let requests = Requests::<raft_rsm::testing::Counter>::new(|_| Operation::Query(()));
    assert_eq!(requests.subscription(&mut Random::new(1)), Some(()));
    assert_eq!(requests.subscribe_if(|()| false).subscription(&mut Random::new(1)), None);
}
