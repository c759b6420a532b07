//! A caller that keeps many writes of one ordered session under way, and checks their order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use futures::{StreamExt, stream};
use kv_example::clerk::Clerk;
use kv_example::connect::{connect, with_deadline};
use kv_example::store::{Command, Response, Version};
use test_support::{TIME_LIMIT, wait_until};

const KEY: &str = "ordered";

pub(crate) struct OrderedCaller {
    stop: Arc<AtomicBool>,
    answered: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl OrderedCaller {
    /// Starts a caller with `window` writes under way.
    pub(crate) fn start(members: &str, window: usize) -> OrderedCaller {
        let stop = Arc::new(AtomicBool::new(false));
        let answered = Arc::new(AtomicU64::new(0));
        let calls = run(members.to_owned(), window, Arc::clone(&stop), Arc::clone(&answered));
        let thread = std::thread::spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(calls));
        OrderedCaller { stop, answered, thread }
    }

    /// Waits until `count` more writes are answered.
    #[track_caller]
    pub(crate) fn goes_on(&self, count: u64) {
        let enough = self.answered.load(Ordering::SeqCst) + count;
        wait_until("the ordered caller goes on", || {
            assert!(!self.thread.is_finished(), "the ordered caller has failed");
            self.answered.load(Ordering::SeqCst) >= enough
        });
    }

    pub(crate) fn end(self) {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.join().expect("the ordered caller has failed");
        println!("{} ordered writes", self.answered.load(Ordering::SeqCst));
    }
}

/// The version of the key counts the applied writes. So a lost, repeated or overtaken write gives a later one a
/// version that differs from its number.
async fn run(members: String, window: usize, stop: Arc<AtomicBool>, answered: Arc<AtomicU64>) {
    let client = connect(&members.parse().unwrap(), with_deadline(TIME_LIMIT)).unwrap();
    let session = client.session().ordered();
    let write = |number: u64| {
        let value = number.to_string().into();
        session.propose(&Command::Set { key: KEY.to_owned(), value, version: None, lease: None })
    };
    let numbers = (1..).take_while(|_| !stop.load(Ordering::SeqCst));
    let mut responses = stream::iter(numbers).map(write).buffered(window);
    while let Some(response) = responses.next().await {
        let number = answered.fetch_add(1, Ordering::SeqCst) + 1;
        let Ok(Response::Written { version, .. }) = response else {
            panic!("write {number}: {response:?}")
        };
        assert_eq!(version, Version(number));
    }
    session.close().await.unwrap();
    let last = Clerk::new(client).get(KEY).await.unwrap().unwrap();
    let count = answered.load(Ordering::SeqCst);
    assert_eq!((last.version, last.value), (Version(count), count.to_string().into()));
}
