//! Commands that go on while a test changes its cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use raft_rsm::{Client, block_on};
use test_support::wait_until;

use super::secured::Echo;

/// Threads that send commands at most once. Any error fails the test.
pub(super) struct Load {
    answered: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
    threads: Vec<thread::JoinHandle<()>>,
}

impl Load {
    pub(super) fn start(client: &Client<Echo>) -> Load {
        let mut load =
            Load { answered: Arc::default(), is_stopped: Arc::default(), threads: Vec::new() };
        for _ in 0..4 {
            let client = client.clone();
            let answered = load.answered.clone();
            let is_stopped = load.is_stopped.clone();
            load.threads.push(thread::spawn(move || {
                while !is_stopped.load(Relaxed) {
                    block_on(client.propose(&String::new())).unwrap();
                    answered.fetch_add(1, Relaxed);
                    thread::sleep(Duration::from_millis(5));
                }
            }));
        }
        load.advances();
        load
    }

    #[track_caller]
    pub(super) fn advances(&self) {
        let before = self.answered.load(Relaxed);
        wait_until("more answers", || {
            assert!(
                !self.threads.iter().any(thread::JoinHandle::is_finished),
                "a request has failed"
            );
            self.answered.load(Relaxed) > before + 20
        });
    }

    /// Returns the number of answered commands.
    pub(super) fn stop(self) -> u64 {
        self.is_stopped.store(true, Relaxed);
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        self.answered.load(Relaxed)
    }
}
