//! A storage in memory whose operations fail or hang on request.

use std::future::poll_fn;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use async_trait::async_trait;
use raft_rsm::Storage;
use raft_rsm::raft_core::{Entry, LogIndex, Restored, SnapshotMeta, Write};
use raft_rsm::storage::{MemoryStorage, SnapshotReader, SnapshotWriter, StorageError};

/// A storage with faults. `fails` makes writes fail, and `forgets` hides the log from reads.
/// `writes` and `reads` can make these operations hang.
pub struct Flaky {
    pub(crate) inner: MemoryStorage,
    pub fails: AtomicBool,
    pub forgets: AtomicBool,
    pub writes: Hang,
    pub reads: Hang,
}

/// Lets the operations of a storage pass, or holds them from [`Hang::hold`] to [`Hang::release`].
#[derive(Default)]
pub struct Hang(Mutex<HangState>);

#[derive(Default)]
struct HangState {
    holds: bool,
    waiting: Vec<Waker>,
}

impl Hang {
    pub fn hold(&self) {
        self.0.lock().unwrap().holds = true;
    }

    pub fn release(&self) {
        let waiting = {
            let mut state = self.0.lock().unwrap();
            state.holds = false;
            std::mem::take(&mut state.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// The number of operations that are being held.
    pub fn waiting(&self) -> usize {
        self.0.lock().unwrap().waiting.len()
    }

    async fn pass(&self) {
        poll_fn(|cx| {
            let mut state = self.0.lock().unwrap();
            if !state.holds {
                return Poll::Ready(());
            }
            if !state.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                state.waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

#[async_trait]
impl Storage for Flaky {
    async fn load(&self) -> Result<Restored, StorageError> {
        self.inner.load().await
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        self.writes.pass().await;
        if self.fails.load(Ordering::SeqCst) {
            return Err(StorageError::Io {
                action: "sync",
                path: "wal/7".into(),
                source: io::Error::other("the disk is gone"),
            });
        }
        self.inner.write(write).await
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.reads.pass().await;
        if self.forgets.load(Ordering::SeqCst) {
            return Ok(None);
        }
        self.inner.read(first, last, bytes_max).await
    }

    fn log_bytes(&self) -> u64 {
        self.inner.log_bytes()
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        self.inner.create_snapshot(meta)
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.inner.open_snapshot()
    }
}
