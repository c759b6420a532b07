//! Tests how much memory a node allocates for keys.

use futures::executor::block_on;
use futures::future::join_all;
use kv_example::clerk::Clerk;
use kv_example::store::Version;

use crate::harness::{Harness, allocated, options, scaled};

const CLIENTS: u64 = 100_000;

/// How many clients write at the same time.
const AT_A_TIME: u64 = 1_000;

const VALUE_BYTES: usize = 1_000;

/// The maximum memory that the node may use for one key, in bytes, in addition to the key itself
/// and its value. Each client writes one key.
const BYTES_A_CLIENT_MAX: i64 = 200;

pub(crate) fn keys_take_little_memory(harness: &Harness) {
    let before = allocated();
    let mut data = 0;
    for wave in 0..CLIENTS / AT_A_TIME {
        let keys = (0..scaled(AT_A_TIME)).map(|number| key(wave * AT_A_TIME + number));
        let puts = keys.map(|key| {
            data += i64::try_from(key.len() + VALUE_BYTES).unwrap();
            let clerk = Clerk::new(harness.client());
            async move { clerk.put(&key, vec![7; VALUE_BYTES].into(), Version::ABSENT).await }
        });
        for put in block_on(join_all(puts)) {
            assert_eq!(put.unwrap(), Version(1));
        }
    }
    let clients = i64::try_from(scaled(CLIENTS)).unwrap();
    let with_log = allocated() - before - data;
    // The end of the log is in memory as well. Its size has a limit, which does not depend on the
    // number of clients.
    let tail_bytes_max = options().core.limits.tail_bytes_max;
    let tail_bytes_max = i64::try_from(tail_bytes_max).unwrap();
    let log = i64::try_from(harness.raft.status().log_bytes).unwrap().min(tail_bytes_max);
    assert!(with_log - log <= BYTES_A_CLIENT_MAX * clients, "{with_log} bytes, {log} for the log");
    // After compaction, only the memory of the keys themselves is left.
    harness.compact();
    let beyond = (allocated() - before - data) / clients;
    println!("{beyond} bytes a client, {} with the log", with_log / clients);
    assert!(beyond <= BYTES_A_CLIENT_MAX, "{beyond} bytes a client beyond its data");
}

/// Returns keys in no particular order.
fn key(number: u64) -> String {
    format!("client-{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}
