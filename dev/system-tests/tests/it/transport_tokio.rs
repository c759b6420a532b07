//! [`TokioTransport`] passes the conformance suite.

use std::sync::{Arc, OnceLock};

use raft_rsm::raft_core::NodeId;
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::transport::TokioTransport;
use test_support::assert_contains;

use crate::sockets::Sockets;
use crate::transport_tcp::{Tcp, options};

pub(crate) fn runtime() -> Arc<TokioRuntime> {
    static RUNTIME: OnceLock<tokio::runtime::Runtime> = OnceLock::new();
    let runtime = RUNTIME.get_or_init(|| {
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
    });
    Arc::new(TokioRuntime::new(runtime.handle().clone()))
}

raft_rsm::transport_conformance!(Tcp::new(Sockets::Tokio));

#[test]
fn bind_error_names_an_address_in_use() {
    let runtime = runtime();
    let bind =
        |listen: &str| TokioTransport::bind(options(NodeId(1), listen), Arc::clone(&runtime));
    let first = bind("127.0.0.1:0").unwrap();
    let address = first.local_address().to_string();
    assert_contains(&bind(&address).unwrap_err(), &[&address]);
}
