//! The conformance suite for [`Streams`]: it tests your dial function together with the code that accepts
//! your connections. If your code breaks a rule, the check panics with the text of that rule.
//! [`streams_conformance!`](crate::streams_conformance) turns each check into a test.
//!
//! The suite cannot break your connections, and dials only the addresses of running servers. So it does not check
//! how your code handles such errors, nor which clients it admits. Its pauses last about a second, so it does not
//! notice a longer timeout either.

#![allow(clippy::expect_used, reason = "a check fails by a panic")]

mod checks;
mod flow;
mod harness;

use std::sync::Arc;
use std::time::Duration;

use super::rules::{PATIENCE, rules};
use crate::Runtime;
use crate::transport::Streams;

/// Starts the servers whose streams a check tests.
pub trait StreamsUnderTest {
    /// Returns the runtime on which the streams are dialled, read and written.
    fn runtime(&self) -> Arc<dyn Runtime>;

    /// Starts a server of your application at a new address. Returns the `Streams` to which the server passes
    /// its connections, and the address. The server must run until `self` is dropped.
    fn serve(&self) -> (Streams, String);

    /// Returns how long a check waits without progress before it fails. The default is 30 seconds.
    fn patience(&self) -> Duration {
        PATIENCE
    }
}

/// Turns each check of [`crate::testing::streams`] into a test. The argument is an expression that creates a
/// [`StreamsUnderTest`]. Each test evaluates it once.
#[macro_export]
macro_rules! streams_conformance {
    ($under_test:expr) => {
        $crate::streams_conformance!(@tests $under_test;
            a_dialled_stream_is_accepted_at_its_address
            flushed_bytes_arrive_in_both_directions
            many_bytes_arrive_unchanged
            reads_and_writes_may_have_any_size
            a_write_waits_while_nothing_is_read
            a_late_reader_gets_all_flushed_bytes
            a_waiting_task_is_woken
            bytes_arrive_after_a_pause
            each_dial_gives_a_stream_of_its_own
            a_full_stream_delays_nothing_else
            a_dropped_stream_ends_at_the_other_side
            a_refusal_arrives_before_the_end
            a_cluster_changes_its_members
        );
    };
    (@tests $under_test:expr; $($check:ident)*) => {
        $(
            #[test]
            fn $check() {
                $crate::testing::streams::$check(&$under_test);
            }
        )*
    };
}

rules! {
    under_test: &dyn StreamsUnderTest;

    /// A dialled stream reaches `Streams::accept` at the dialled address, at the latest with its first bytes.
    checks::a_dialled_stream_is_accepted_at_its_address;

    /// Bytes arrive once the writer has flushed them, however few they are, in both directions.
    checks::flushed_bytes_arrive_in_both_directions;

    /// Bytes arrive unchanged and in order, in both directions at once.
    checks::many_bytes_arrive_unchanged;

    /// Bytes arrive unchanged and in order, whatever the sizes of the reads and the writes. A read keeps the bytes
    /// that do not fit into its buffer, and a write returns how many bytes it has taken.
    checks::reads_and_writes_may_have_any_size;

    /// A write waits while the other side reads nothing, so that the buffers have a limit.
    checks::a_write_waits_while_nothing_is_read;

    /// Bytes arrive once the writer has flushed them. They need no further call by the writer, even if the stream
    /// is full.
    checks::a_late_reader_gets_all_flushed_bytes;

    /// A call that returns `Pending` has taken no bytes, and the stream wakes the waker of the latest such call
    /// when it can continue. One task reads while another one writes, so each direction needs its own waker.
    checks::a_waiting_task_is_woken;

    /// Bytes arrive unchanged and in order, also after a read or a write has waited for a while.
    checks::bytes_arrive_after_a_pause;

    /// Each dial gives a stream of its own, also while other streams to the same address are dialled, used or
    /// dropped.
    checks::each_dial_gives_a_stream_of_its_own;

    /// A write that waits delays neither the opposite direction nor other streams.
    checks::a_full_stream_delays_nothing_else;

    /// If one side drops a stream, the other side reads the end or an error.
    checks::a_dropped_stream_ends_at_the_other_side;

    /// If the accepting side drops a stream, the other side first reads the bytes that were flushed. They
    /// say why a node has refused the connection.
    checks::a_refusal_arrives_before_the_end;

    /// A cluster on these streams adds, wipes and removes a node, and forwards a command.
    checks::a_cluster_changes_its_members;
}
