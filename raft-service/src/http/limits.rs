//! The limits of the server. `docs/http.md` in the repository says what a client gets beyond each of them.
//! A later release may change these values.

use std::time::Duration;

/// The default for the maximum number of open connections.
pub const CONNECTIONS_MAX: usize = 1024;

/// The maximum size of the request line and the headers together, in bytes.
pub const HEAD_BYTES_MAX: usize = 32 * 1024;
/// The maximum number of headers in a request.
pub(super) const HEADERS_MAX: usize = 100;

/// How long a client may take to send the head of its first request on a connection. A server that
/// [keeps its first connections](super::Options::keeps_first_connections) allows the same time from each
/// response until the next head has arrived.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time from a response until the head of the next request has arrived. It exceeds the time for
/// which usual proxies and clients reuse an idle connection, such as 90 s in Traefik, because a request that
/// crosses the server's close fails. A waiting connection keeps no client out, since a new one replaces it.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_mins(3);

/// The longest pause between two parts of a request body.
pub const BODY_PAUSE_MAX: Duration = Duration::from_secs(10);

/// The minimum rate at which a request body must arrive, in bytes per second. This keeps slow
/// clients from holding memory that others need. The time limit for a whole body is its transfer
/// time at this rate plus [`BODY_PAUSE_MAX`].
pub const BODY_BYTES_PER_SECOND_MIN: u32 = 32 * 1024;

/// The node closes a connection if the client reads no part of a response for this long. On Linux, it also
/// closes a connection whose client acknowledges no data for this long. The time limit for a whole response
/// is this time plus the response's transfer time at [`BODY_BYTES_PER_SECOND_MIN`].
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum memory for all request bodies together, in bytes.
pub(super) const BODIES_BYTES_MAX: u32 = 64 * 1024 * 1024;

/// The maximum memory for all responses and events that are being sent, in bytes.
pub(super) const RESPONSES_BYTES_MAX: u32 = 64 * 1024 * 1024;

/// The maximum number of open streams, such as subscriptions. Each holds a connection. A low
/// limit on open files lowers this number.
pub const STREAMS_MAX: usize = 256;

/// How long a stopping node waits for responses that are still being sent.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the time that a transfer of `bytes` takes at [`BODY_BYTES_PER_SECOND_MIN`].
pub(super) fn transfer_time_max(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / f64::from(BODY_BYTES_PER_SECOND_MIN))
}

/// Returns the maximum size of a JSON body. It exceeds the command limit, because JSON needs up to six bytes
/// to escape one byte of a string, and also contains the field names.
pub(super) fn json_bytes_max(command_bytes_max: usize) -> usize {
    command_bytes_max.saturating_mul(6).clamp(64 * 1024, BODIES_BYTES_MAX as usize)
}
