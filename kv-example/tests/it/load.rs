//! Clients that write and read all the time, and fail if a request fails or a result is wrong.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use bytes::Bytes;
use kv_example::clerk::{Clerk, PutError};
use kv_example::connect::{connect, with_deadline};
use kv_example::store::{Version, Versioned};
use test_support::{TIME_LIMIT, wait_until};

/// Clients that run until they are stopped. Each one writes its own key.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    writes: Arc<AtomicU64>,
    clients: JoinHandle<()>,
}

impl Load {
    /// Starts `count` clients, which know the nodes in `members` and find further nodes by
    /// themselves.
    pub(crate) fn start(members: &str, count: usize) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let writes = Arc::new(AtomicU64::new(0));
        let members = members.to_owned();
        let told = Arc::clone(&stop);
        let counted = Arc::clone(&writes);
        let clients = std::thread::spawn(move || {
            tokio::runtime::Runtime::new().unwrap().block_on(async {
                let client = connect(&members.parse().unwrap(), with_deadline(TIME_LIMIT)).unwrap();
                let clients = (0..count).map(|number| {
                    let clerk = Clerk::new(client.clone());
                    run(clerk, format!("load/{number}"), Arc::clone(&told), Arc::clone(&counted))
                });
                futures::future::join_all(clients).await;
            });
        });
        Load { stop, writes, clients }
    }

    /// Returns the number of acknowledged writes.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::SeqCst)
    }

    /// Waits until the clients have made more writes.
    #[track_caller]
    pub(crate) fn goes_on(&self) {
        let before = self.writes();
        wait_until("the clients go on", || self.writes() > before + 20);
    }

    /// Stops the clients, and returns the number of acknowledged writes. Panics if a client has
    /// failed.
    pub(crate) fn end(self) -> u64 {
        self.stop.store(true, Ordering::SeqCst);
        if let Err(panic) = self.clients.join() {
            std::panic::resume_unwind(panic);
        }
        self.writes.load(Ordering::SeqCst)
    }
}

/// Replaces the value of a key again and again. The version of the key counts the writes, so a lost
/// or repeated write is noticed.
async fn run(clerk: Clerk, key: String, stop: Arc<AtomicBool>, writes: Arc<AtomicU64>) {
    let mut version = Version::ABSENT;
    while !stop.load(Ordering::SeqCst) {
        let value = Bytes::from(version.0.to_string());
        let written = match clerk.put(&key, value.clone(), version).await {
            Ok(written) => written,
            // The answer to the write was lost, and the repeated write was refused. No other client
            // writes this key, so the first attempt took effect.
            Err(PutError::Maybe) => Version(version.0 + 1),
            Err(error) => panic!("{key} at version {version}: {error}"),
        };
        assert_eq!(written, Version(version.0 + 1), "{key}");
        version = written;
        let found = clerk.get(&key).await.unwrap_or_else(|error| panic!("{key}: {error}"));
        let found = found.map(|Versioned { version, value, .. }| (version, value));
        assert_eq!(found, Some((version, value)), "{key}");
        writes.fetch_add(1, Ordering::SeqCst);
    }
}
