//! Futures that outlive their tokio runtime.

use std::assert_matches;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use raft_rsm::host::GroupId;
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::testing::Counter;
use raft_rsm::{
    Begin, Cluster, ClusterId, ConnectOptions, Context, NodeId, Runtime, ServeOptions,
    StateMachine, SubscriptionError, block_on,
};
use test_cluster::{connect_options, patient, snapshots_of};

fn new_tokio() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn sleep_lasts_its_time_although_the_runtime_has_ended() {
    const PAUSE: Duration = Duration::from_millis(20);
    let tokio = new_tokio();
    let runtime = TokioRuntime::new(tokio.handle().clone());
    let began_at = runtime.now();
    let mut begun = runtime.sleep(PAUSE);
    let _ = (&mut begun).now_or_never();
    drop(tokio);
    block_on(begun);
    block_on(runtime.sleep(PAUSE));
    assert!(runtime.now() - began_at >= 2 * PAUSE);
}

/// The clients have no deadline, so only the end of the runtime can end their retries.
#[test]
fn clients_return_errors_after_their_runtime_has_ended() {
    let cluster: Cluster = test_support::free_members(1).parse().unwrap();
    for id in [None, Some(ClusterId(7))] {
        let tokio = new_tokio();
        let options = ConnectOptions::new(&cluster).cluster_id(id).deadline(Duration::MAX);
        let options = options.tokio(tokio.handle().clone());
        let client = options.connect::<Counter>();
        let hosts = options.connect_hosts();
        let mut begun = Box::pin(client.query(&()));
        assert!((&mut begun).now_or_never().is_none());
        let ordered = client.session().ordered();
        let mut queued = Box::pin(ordered.propose(&1));
        assert!((&mut queued).now_or_never().is_none());
        drop(tokio);

        assert!(block_on(begun).is_err());
        assert!(block_on(queued).is_err() && block_on(ordered.query(&())).is_err());
        let error = block_on(client.propose(&1)).unwrap_err();
        assert!(!error.may_take_effect() && error.to_string().contains("shut down"), "{error}");
        assert!(block_on(client.session().propose(&1)).is_err());
        let items: Vec<_> = block_on(client.subscribe(&()).collect());
        assert_matches!(items[..], [Err(SubscriptionError::Failed { .. })], "{items:?}");
        assert!(block_on(hosts.destroy(GroupId(1))).is_err());
        assert!(block_on(hosts.group::<Counter>(GroupId(1)).query(&())).is_err());
    }
}

/// Otherwise a task that repeats failed calls would keep tokio from shutting down.
#[test]
fn clients_yield_after_their_runtime_has_ended() {
    let cluster: Cluster = test_support::free_members(1).parse().unwrap();
    for id in [None, Some(ClusterId(7))] {
        let tokio = new_tokio();
        let options = ConnectOptions::new(&cluster).cluster_id(id).tokio(tokio.handle().clone());
        let client = options.connect::<Counter>();
        let hosts = options.connect_hosts();
        drop(tokio);

        assert!(client.propose(&1).now_or_never().is_none());
        assert!(client.session().propose(&1).now_or_never().is_none());
        assert!(client.subscribe(&()).next().now_or_never().is_none());
        assert!(client.status(NodeId(1)).now_or_never().is_none());
        assert!(hosts.describe(NodeId(1), GroupId(1)).now_or_never().is_none());
        assert!(hosts.destroy(GroupId(1)).now_or_never().is_none());
        assert!(hosts.group::<Counter>(GroupId(1)).query(&()).now_or_never().is_none());
    }
}

/// Answers each command with whether it has found a tokio runtime.
#[derive(Default)]
struct FindsTokio<const NEVER_BLOCKS: bool>;

impl<const NEVER_BLOCKS: bool> StateMachine for FindsTokio<NEVER_BLOCKS> {
    type Command = ();
    type Response = bool;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: &Context, (): ()) -> bool {
        tokio::runtime::Handle::try_current().is_ok()
    }

    fn query(&self, (): ()) {}

    fn never_blocks(&self) -> bool {
        NEVER_BLOCKS
    }

    snapshots_of!(());
}

#[test]
fn node_in_tokios_context_finds_tokio_and_ends_with_it() {
    fn check<M: StateMachine<Command = (), Response = bool>>(machine: M) {
        let cluster: Cluster = test_support::free_members(1).parse().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let tokio = new_tokio();
        let options = patient(ServeOptions::new(&cluster, NodeId(1), dir.path(), Begin::Anew));
        let raft = block_on(options.tokio_context(tokio.handle().clone()).serve(machine)).unwrap();
        let client = connect_options(&cluster).connect::<M>();
        assert!(block_on(client.propose(&())).unwrap());
        drop(tokio);
        block_on(raft.stopped());
        assert!(block_on(raft.propose(())).is_err());
    }
    check(FindsTokio::<true>);
    check(FindsTokio::<false>);
}
