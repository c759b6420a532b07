//! The real runtimes, on which the tests of clusters in memory find races.

/// Turns each function into two tests, one for each runtime.
macro_rules! on_each_runtime {
    ($($(#[needs_threads])? $name:ident)*) => {
        mod on_threads {
            $(#[test] fn $name() {
                super::$name(std::sync::Arc::new(raft_rsm::runtime::ThreadRuntime::new()));
            })*
        }
        mod on_tokio {
            $(#[test] fn $name() {
                let tokio = tokio::runtime::Builder::new_multi_thread()
                    .worker_threads(2)
                    .enable_all()
                    .build()
                    .expect("a tokio runtime");
                let handle = tokio.handle().clone();
                super::$name(std::sync::Arc::new(raft_rsm::runtime::TokioRuntime::new(handle)));
                tokio.shutdown_background();
            })*
        }
    };
}
pub(crate) use on_each_runtime;
