//! [`TokioRuntime`] passes the conformance suite.

use std::time::Duration;

use raft_rsm::Runtime;
use raft_rsm::runtime::TokioRuntime;

raft_rsm::runtime_conformance!(crate::transport_tokio::runtime());

#[test]
fn current_needs_a_runtime() {
    assert!(TokioRuntime::current().is_err());
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    assert!(runtime.block_on(async { TokioRuntime::current() }).is_ok());
}

#[tokio::test(start_paused = true)]
async fn paused_clock_of_tokio_stops_the_clock_of_the_runtime() {
    const HOUR: Duration = Duration::from_hours(1);
    let runtime = TokioRuntime::current().expect("a runtime");
    let before = runtime.now();
    for _ in 0..10_000 {
        assert_eq!(runtime.now(), before);
    }
    runtime.sleep(HOUR).await;
    assert!(runtime.now() - before >= HOUR);
}

#[test]
fn dropped_tokio_runtime_does_not_wait_for_blocking_work() {
    let tokio = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let runtime = TokioRuntime::new(tokio.handle().clone());
    let (release, held) = std::sync::mpsc::channel::<()>();
    let (done, finished) = std::sync::mpsc::channel();
    runtime.spawn_blocking(
        "work",
        Box::new(move || {
            let _ = held.recv();
            let _ = done.send(());
        }),
    );
    drop(tokio);
    drop(release);
    finished.recv_timeout(test_support::TIME_LIMIT).expect("the work goes on");
}
