//! Clients whose types differ from those of the nodes.

use std::assert_matches;
use std::io;
use std::marker::PhantomData;

use futures::StreamExt;
use serde::{Deserialize, Serialize};

use super::*;
use crate::testing::TestCluster;
use crate::user_types::shape::{Exchange, MachineShapes};
use crate::{Context, SnapshotView, SubscriptionError, block_on};

trait Value: Serialize + DeserializeOwned + Default + Send + 'static {}
impl<T: Serialize + DeserializeOwned + Default + Send + 'static> Value for T {}

/// A machine with the given command, response, query and answer. It counts its commands.
#[derive(Default)]
struct Typed<C = Move, R = Sale, Q = Move, A = Sale>(Arc<Mutex<usize>>, PhantomData<(C, R, Q, A)>);

impl<C: Value, R: Value, Q: Value, A: Value> StateMachine for Typed<C, R, Q, A> {
    type Command = C;
    type Response = R;
    type Query = Q;
    type Answer = A;

    fn apply(&mut self, _: &Context, _: C) -> R {
        *lock(&self.0) += 1;
        R::default()
    }

    fn query(&self, _: Q) -> A {
        A::default()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        StateMachine::snapshot(&())
    }

    fn restore(&mut self, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default, Serialize, Deserialize)]
enum Move {
    #[default]
    Deposit,
    Withdraw,
}

#[derive(Default, Serialize, Deserialize)]
enum Reordered {
    #[default]
    Withdraw,
    Deposit,
}

#[derive(Default, Serialize, Deserialize)]
enum Appended {
    #[default]
    Deposit,
    Withdraw,
    Close,
}

#[derive(Default, Serialize, Deserialize)]
struct Sale {
    price: u32,
    pieces: u32,
}

#[derive(Default, Serialize, Deserialize)]
struct Swapped {
    pieces: u32,
    price: u32,
}

/// Says for each way to send a command, and then for each way to query, whether it was refused.
fn refusals<C: Value, R: Value, Q: Value, A: Value>(
    client: &Client<Typed<C, R, Q, A>>,
) -> [bool; 8] {
    let is_refusal = |error: Option<ClientError>| {
        error.inspect(|it| assert_matches!(it, ClientError::Refused { .. })).is_some()
    };
    let command = &C::default();
    let query = &Q::default();
    let update = block_on(client.subscribe(query).next()).unwrap();
    [
        is_refusal(block_on(client.propose(command)).err()),
        is_refusal(block_on(client.propose_until_answered(command)).err()),
        is_refusal(block_on(client.propose_once(b"name", command)).err()),
        is_refusal(block_on(client.session().propose(command)).err()),
        is_refusal(block_on(client.query(query)).err()),
        is_refusal(block_on(client.query_at(NodeId(1), query)).err()),
        is_refusal(block_on(client.query_when_ready(query, Duration::ZERO)).err()),
        matches!(update, Err(SubscriptionError::Failed { .. })),
    ]
}

fn client_for<M: StateMachine>(cluster: &TestCluster<impl StateMachine>) -> Client<M> {
    let runtime = Arc::new(crate::runtime::ThreadRuntime::new());
    let patience = Duration::from_mins(1);
    let options =
        ClientOptions { deadline: patience, call_timeout: patience, ..Default::default() };
    Client::new(cluster.network().connector(), runtime, options)
}

#[test]
fn only_requests_that_would_be_misread_are_refused() {
    const COMMANDS: [bool; 8] = [true, true, true, true, false, false, false, false];
    let applied = Arc::new(Mutex::new(0));
    let count = Arc::clone(&applied);
    let cluster =
        TestCluster::start(1, move || -> Typed { Typed(Arc::clone(&count), PhantomData) });
    assert_eq!(refusals(&client_for::<Typed<Reordered>>(&cluster)), COMMANDS);
    assert_eq!(refusals(&client_for::<Typed<Move, Swapped>>(&cluster)), COMMANDS);
    assert_eq!(*lock(&applied), 0);
    let queries = COMMANDS.map(|it| !it);
    assert_eq!(refusals(&client_for::<Typed<Move, Sale, Reordered>>(&cluster)), queries);
    assert_eq!(refusals(&client_for::<Typed<Move, Sale, Move, Swapped>>(&cluster)), queries);
}

#[test]
fn last_variant_is_harmless_in_client_and_in_node() {
    type Grown = Typed<Appended, Appended, Appended, Appended>;
    type Plain = Typed<Move, Move, Move, Move>;
    let cluster = TestCluster::start(1, Plain::default);
    assert_eq!(refusals(&client_for::<Grown>(&cluster)), [false; 8]);
    let cluster = TestCluster::start(1, Grown::default);
    assert_eq!(refusals(&client_for::<Plain>(&cluster)), [false; 8]);
}

/// A node whose program can change between two calls.
struct Restarted {
    program: Arc<Mutex<Arc<MachineShapes>>>,
    connector: Arc<FnConnector>,
    client: Client<Typed>,
}

impl Restarted {
    fn new() -> Restarted {
        let program = Arc::new(Mutex::new(MachineShapes::of::<Typed>()));
        let running = Arc::clone(&program);
        let node = FnConnector::answering(&[NodeId(1)], move |_, request| {
            let program = lock(&running);
            let own = program.of_exchange(Exchange::Command);
            Ok(match protocol::types_of(&request) {
                Some((_, expected)) if expected != own.digest => {
                    protocol::encode_other_types(own.digest, &own.encoded)
                }
                Some(_) | None => protocol::encode_response(Ok(&Sale::default())),
            })
        });
        let connector = Arc::new(node.without_learning());
        let client = Client::new(Arc::clone(&connector) as _, clock(), ClientOptions::default());
        Restarted { program, connector, client }
    }

    fn run<M: StateMachine>(&self) {
        *lock(&self.program) = MachineShapes::of::<M>();
    }

    /// Returns the number of calls that a command needs.
    fn propose(&self) -> Result<usize, ClientError> {
        let before = self.connector.called().len();
        block_on(self.client.propose(&Move::Deposit))?;
        Ok(self.connector.called().len() - before)
    }
}

#[test]
fn client_checks_each_program_of_a_node_once() {
    let node = Restarted::new();
    assert_eq!(node.propose(), Ok(1));
    node.run::<Typed<Appended>>();
    assert_eq!([node.propose(), node.propose()], [Ok(2), Ok(1)]);
    node.run::<Typed<Reordered>>();
    let error = node.propose().unwrap_err();
    assert!(error.to_string().contains("a `Move::Deposit` would be read as `Withdraw`"), "{error}");
    assert!(!error.may_take_effect());
    node.run::<Typed>();
    assert_eq!([node.propose(), node.propose()], [Ok(2), Ok(1)]);
}

#[test]
fn node_that_always_asks_for_another_digest_ends_the_call() {
    let node = FnConnector::answering(&NODES, |_, request| {
        let (_, mut digest) = protocol::types_of(&request).unwrap();
        digest.0 = digest.0.wrapping_add(1);
        Ok(protocol::encode_other_types(digest, &[255; 3]))
    });
    let client = Client::<Typed>::new(Arc::new(node), clock(), ClientOptions::default());
    let error = block_on(client.propose(&Move::Deposit)).err();
    assert_matches!(error, Some(ClientError::Unavailable { .. }));
}

#[derive(Default, Serialize, Deserialize)]
enum Foreign {
    #[default]
    Take,
    Stock,
}

#[derive(Default, Serialize, Deserialize)]
enum Renamed {
    #[default]
    PayIn,
    Withdraw,
}

#[test]
fn service_without_a_name_is_refused_only_if_no_variant_is_shared() {
    let cluster = TestCluster::start(1, <Typed>::default);
    assert_eq!(refusals(&client_for::<Typed<Foreign, Sale, Foreign>>(&cluster)), [true; 8]);
    assert_eq!(refusals(&client_for::<Typed<Renamed, Sale, Renamed>>(&cluster)), [false; 8]);
}
