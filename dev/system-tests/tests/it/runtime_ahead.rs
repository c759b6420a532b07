//! [`Ahead`] passes the conformance suite, and its clock jumps on request.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::executor::block_on;
use raft_rsm::Runtime;
use raft_rsm::runtime::ThreadRuntime;
use test_cluster::Ahead;

raft_rsm::runtime_conformance!(
    Arc::new(Ahead::new(Arc::new(ThreadRuntime::new()))) as Arc<dyn Runtime>
);

#[test]
fn sleep_ends_when_the_clock_is_put_ahead() {
    let hour = Duration::from_hours(1);
    let runtime = Ahead::new(Arc::new(ThreadRuntime::new()));
    let mut sleep = runtime.sleep(hour);
    assert!((&mut sleep).now_or_never().is_none());
    let before = runtime.now();
    runtime.put_ahead(hour);
    assert!(runtime.now() >= before + hour);
    block_on(sleep);
}
