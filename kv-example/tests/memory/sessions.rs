//! Tests how much memory a node allocates for sessions and idempotency keys.

use futures::executor::block_on;
use futures::future::join_all;
use kv_example::clerk::Clerk;
use kv_example::store::{Command, Version};

use crate::harness::{Harness, allocated, scaled};

/// The number of sessions, which is the default limit. The short form has all of them too. With a tenth, the
/// hash tables would be emptier, and the node's buffers would change the result by 8 bytes in either direction,
/// depending on when the node frees them.
const SESSIONS: u64 = 100_000;

/// How many sessions are used at the same time.
const AT_A_TIME: u64 = 1_000;

/// The number of commands, each with its own idempotency key. The state machine refuses each
/// command, because the key that it writes already exists. The node still stores the response to a
/// refused command.
const NAMES: u64 = 50_000;

const BYTES_A_SESSION_MAX: i64 = 200;

/// Each session writes once and is not closed. All sessions write the same keys, so any additional
/// memory is that of the sessions.
pub(crate) fn sessions_take_little_memory(harness: &Harness) {
    let wave = |wave: u64| {
        let puts = (0..scaled(AT_A_TIME)).map(|number| {
            let clerk = Clerk::in_session(harness.client());
            async move { clerk.put(&format!("key-{number}"), "v".into(), Version(wave)).await }
        });
        for put in block_on(join_all(puts)) {
            assert_eq!(put.unwrap(), Version(wave + 1));
        }
    };
    wave(0);
    harness.compact();
    let before = allocated();
    for number in 1..SESSIONS / scaled(AT_A_TIME) {
        wave(number);
    }
    harness.compact();
    let sessions = i64::try_from(SESSIONS - scaled(AT_A_TIME)).unwrap();
    let each = (allocated() - before) / sessions;
    println!("{each} bytes a session with one put");
    assert!(each <= BYTES_A_SESSION_MAX, "{each} bytes a session with one put");
}

/// Checks that idempotency keys take no more memory than the node estimates. The node enforces its
/// memory limit for these keys by that estimate.
pub(crate) fn names_take_no_more_than_they_count_for(harness: &Harness) {
    let counted = || i64::try_from(harness.raft.status().remembered.names.bytes).unwrap();
    let client = harness.client();
    let before = allocated();
    let counted_before = counted();
    for wave in 0..NAMES / AT_A_TIME {
        let puts = (0..scaled(AT_A_TIME)).map(|number| {
            let name = format!("{:032x}", u128::from(wave * AT_A_TIME + number));
            let key = format!("key-{number}");
            let value = "v".into();
            let command = Command::Put { key, value, version: Version::ABSENT };
            let client = client.clone();
            async move { client.propose_once(name.as_bytes(), &command).await }
        });
        for put in block_on(join_all(puts)) {
            put.unwrap();
        }
    }
    harness.compact();
    let taken = allocated() - before;
    let counted = counted() - counted_before;
    let names = i64::try_from(scaled(NAMES)).unwrap();
    println!("{} bytes a name, which counts for {}", taken / names, counted / names);
    assert!(counted >= names * 32, "{counted} bytes are counted");
    assert!(taken <= counted, "{taken} bytes are taken, and {counted} are counted");
}
