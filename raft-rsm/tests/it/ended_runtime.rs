//! Futures that outlive their tokio runtime.

use std::time::Duration;

use futures::{FutureExt, StreamExt};
use raft_rsm::host::GroupId;
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::testing::Counter;
use raft_rsm::{Cluster, ClusterId, ConnectOptions, Runtime, SubscriptionError, block_on};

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
        drop(tokio);

        assert!(block_on(begun).is_err());
        let error = block_on(client.propose(&1)).unwrap_err();
        assert!(!error.may_take_effect() && error.to_string().contains("shut down"), "{error}");
        assert!(block_on(client.session().propose(&1)).is_err());
        let items: Vec<_> = block_on(client.subscribe(&()).collect());
        assert!(matches!(items[..], [Err(SubscriptionError::Failed { .. })]), "{items:?}");
        assert!(block_on(hosts.destroy(GroupId(1))).is_err());
        assert!(block_on(hosts.group::<Counter>(GroupId(1)).query(&())).is_err());
    }
}
