//! Clients that use the binary protocol: the command `bench`, and clerks in sessions.

use std::time::Duration;

use bytes::Bytes;
use kv_example::clerk::Clerk;
use kv_example::connect::{connect, with_deadline};
use kv_example::store::{Transaction, Write};
use test_support::{Process, TIME_LIMIT};

use super::{Chaos, KEYS, ONCE, READERS_AND_WRITERS, seconds};

/// Runs `bench` for the duration of the test, and returns its report.
pub(super) fn bench(chaos: &Chaos, history: &str) -> serde_json::Value {
    let mut command = chaos.cluster().command(&["bench", "--history", history, "--json"]);
    command.args(["--clients", &READERS_AND_WRITERS.to_string(), "--keys", &KEYS.to_string()]);
    // After a deletion, new keys would not begin at version 1.
    command.arg("--keep");
    command.args([
        "--values",
        "64",
        "--reads",
        "50",
        "--seconds",
        &seconds().as_secs().to_string(),
    ]);
    Process::start(&mut command).end_after(seconds()).ok().json()
}

/// Writes new keys, each in a transaction without conditions. Returns the keys whose writes were
/// acknowledged.
pub(super) fn write_once(chaos: &Chaos) -> Vec<String> {
    let members = chaos.cluster().members.parse().unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let writers = (0..ONCE).map(|number| {
            let clerk = Clerk::in_session(connect(&members, with_deadline(TIME_LIMIT)).unwrap());
            write(chaos, clerk, number)
        });
        futures::future::join_all(writers).await.concat()
    })
}

async fn write(chaos: &Chaos, clerk: Clerk, number: u32) -> Vec<String> {
    let mut written = Vec::new();
    while chaos.wants_more_than(written.len()) {
        let key = format!("once/{number}/{}", written.len());
        let write = Write::Put { key: key.clone(), value: Bytes::from("v"), lease: None };
        let transaction = Transaction { conditions: Vec::new(), writes: vec![write] };
        clerk.transact(transaction).await.unwrap_or_else(|error| panic!("{key}: {error}"));
        written.push(key);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    written
}
