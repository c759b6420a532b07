//! Time limits that no slow machine reaches. They only end a test that hangs.

use std::time::Duration;

use raft_rsm::transport::TcpLimits;
use raft_rsm::{Addresses, ClientOptions, ConnectOptions, Options, ServeOptions};
use test_support::TIME_LIMIT;

/// A test may need an election, so this timeout must end. But it is longer than a stop by `.ci/stalls`. Otherwise
/// each stop would depose the leader, and a slow machine might complete no command between two stops.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the options of a client that no slow machine makes give up.
pub fn connect_options(addresses: impl Into<Addresses>) -> ConnectOptions {
    ConnectOptions::new(addresses).deadline(TIME_LIMIT).call_timeout(TIME_LIMIT).limits(extend_tcp)
}

/// Like [`connect_options`], for a client with a connector of the test.
pub fn patient_client() -> ClientOptions {
    let mut options = ClientOptions::default();
    options.deadline = TIME_LIMIT;
    options.call_timeout = TIME_LIMIT;
    options
}

/// Gives a node that runs without a site the time limits of a site.
pub fn patient(options: ServeOptions) -> ServeOptions {
    options.limits(extend_tcp).options(extend)
}

/// Returns limits for a connector that no slow machine makes give up.
pub fn patient_limits() -> TcpLimits {
    let mut limits = TcpLimits::default();
    extend_tcp(&mut limits);
    limits.connect_timeout = TIME_LIMIT;
    limits
}

pub(super) fn extend_tcp(limits: &mut TcpLimits) {
    // A shutdown waits this long for a client that stays. A dial that takes longer is repeated, and a client
    // raises this limit to its `call_timeout`.
    limits.connect_timeout = Duration::from_secs(10);
    limits.handshake_timeout = TIME_LIMIT;
    limits.write_timeout = TIME_LIMIT;
    limits.silence_max = TIME_LIMIT;
    limits.shutdown_timeout = TIME_LIMIT;
}

pub(super) fn extend(options: &mut Options) {
    options.request_timeout = TIME_LIMIT;
    options.shutdown_timeout = TIME_LIMIT;
    options.apply_stall_max = TIME_LIMIT;
    options.core.write_stall_max = TIME_LIMIT;
    options.core.catch_up_max = TIME_LIMIT;
}
