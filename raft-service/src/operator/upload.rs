//! Uploads files to an object store, and removes all traces of an upload that does not succeed.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{TryFutureExt, TryStreamExt};
use object_store::path::Path as Key;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{sleep, timeout};

use crate::stdio::tell;

/// The size of each part of a multipart upload. This is the minimum that S3 allows. Small parts are better,
/// because a broken connection loses a whole part, and progress is reported only after each part.
const PART_BYTES: u64 = 5 << 20;
/// The greatest number of parts that S3 allows for an object. Very large files get larger parts.
const PARTS_MAX: u64 = 10_000;
/// The number of parts that are sent at the same time.
const PARTS_AT_ONCE: usize = 2;
/// The time limit for each step of cleaning up.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// A local file, and the key under which it is uploaded.
pub(super) struct Item {
    pub(super) path: PathBuf,
    pub(super) key: Key,
    pub(super) bytes: u64,
}

pub(super) struct Upload<'a> {
    pub(super) store: &'a dyn ObjectStore,
    /// Completes when a signal interrupts the upload, and yields the signal's name, such as `SIGTERM`.
    pub(super) signal: Shared<BoxFuture<'static, &'static str>>,
    /// Called each time the store confirms a part or a small file, with its size in bytes.
    pub(super) progress: &'a (dyn Fn(u64) + Sync),
}

impl Upload<'_> {
    /// Uploads the items in order. The last item marks the backup as complete. After an error or a signal,
    /// deletes the uploaded items, so that another attempt can use the same keys.
    pub(super) async fn run(&self, items: &[Item]) -> Outcome<()> {
        for (at, item) in items.iter().enumerate() {
            if let Err(error) = self.send_file(item).await {
                // Delete the failed item too. The store may have received it, and only the response may
                // have been lost.
                match self.delete_unless_complete(&items[..=at], &items[items.len() - 1]).await {
                    Err(error) if at > 0 => tell(&format!(
                        "warning: cannot delete the uploaded files: {error}; delete the incomplete backup yourself"
                    )),
                    Ok(()) | Err(_) => {}
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Deletes `items`, unless the store holds `last`, the item that marks a backup as complete. If `last`
    /// exists, a concurrent run may have written a complete backup under the same keys, and deleting `items`
    /// would destroy that backup.
    async fn delete_unless_complete(&self, items: &[Item], last: &Item) -> Outcome<()> {
        let mut is_complete = false;
        clean_up(self.store.head(&last.key).map_ok(|_| is_complete = true)).await?;
        if is_complete {
            tell(&format!(
                "warning: nothing is deleted, because {} exists and may belong to another run; test that backup with a restore",
                last.key
            ));
            return Ok(());
        }
        for item in items.iter().rev() {
            clean_up(self.store.delete(&item.key)).await?;
        }
        Ok(())
    }

    async fn send_file(&self, Item { path, key, bytes }: &Item) -> Outcome<()> {
        let mut file = File::open(path).await?;
        if *bytes <= PART_BYTES {
            let content = read(&mut file, *bytes).await?;
            self.until_signal(Duration::ZERO, self.store.put(key, content).err_into()).await?;
            (self.progress)(*bytes);
            return Ok(());
        }
        // Even after a signal, wait for the response to `put_multipart`. It contains the id of the upload,
        // without which the upload cannot be aborted.
        let begun = self.store.put_multipart(key).err_into();
        let mut upload = self.until_signal(CLEANUP_TIMEOUT, begun).await?;
        self.complete_or_abort(&mut *upload, file, *bytes).await
    }

    async fn complete_or_abort(
        &self,
        upload: &mut dyn MultipartUpload,
        file: impl AsyncRead + Unpin,
        bytes: u64,
    ) -> Outcome<()> {
        let sent = self.until_signal(Duration::ZERO, self.send_parts(upload, file, bytes)).await;
        if sent.is_err()
            && let Err(error) = clean_up(upload.abort()).await
        {
            tell(&format!(
                "warning: cannot abort the upload: {error}; the store may bill its parts until you abort it"
            ));
        }
        sent
    }

    async fn send_parts(
        &self,
        upload: &mut dyn MultipartUpload,
        mut file: impl AsyncRead + Unpin,
        bytes: u64,
    ) -> Outcome<()> {
        let part_bytes = PART_BYTES.max(bytes.div_ceil(PARTS_MAX));
        let mut left = bytes;
        let mut sending = FuturesUnordered::new();
        loop {
            while left > 0 && sending.len() < PARTS_AT_ONCE {
                let len = left.min(part_bytes);
                left -= len;
                let part = read(&mut file, len).await?;
                sending.push(upload.put_part(part).map_ok(move |()| len));
            }
            let Some(len) = sending.try_next().await? else { break };
            (self.progress)(len);
        }
        upload.complete().await?;
        Ok(())
    }

    /// Runs `work`. If a signal arrives, waits at most `grace` longer for `work`, and then returns an error.
    async fn until_signal<T>(
        &self,
        grace: Duration,
        work: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        let interrupted = async {
            let signal = self.signal.clone().await;
            if !grace.is_zero() {
                sleep(grace).await;
            }
            signal
        };
        tokio::select! {
            biased;
            signal = interrupted => Err(format!("{signal} stopped the upload").into()),
            done = work => done,
        }
    }
}

async fn read(file: &mut (impl AsyncRead + Unpin), bytes: u64) -> Outcome<PutPayload> {
    let mut content = vec![0; usize::try_from(bytes)?];
    file.read_exact(&mut content).await?;
    Ok(content.into())
}

async fn clean_up(request: impl Future<Output = object_store::Result<()>>) -> Outcome<()> {
    match timeout(CLEANUP_TIMEOUT, request).await.map_err(|_| "the store does not answer")? {
        Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use async_trait::async_trait;
    use futures::FutureExt;
    use futures::future::{pending, ready};
    use object_store::memory::InMemory;
    use object_store::{PutResult, UploadPart};

    use super::*;

    fn upload(store: &InMemory) -> Upload<'_> {
        Upload { store, signal: pending().boxed().shared(), progress: &|_| {} }
    }

    fn item(dir: &tempfile::TempDir, name: &str, content: &[u8]) -> Item {
        let path = dir.path().join(name);
        std::fs::write(&path, content).unwrap();
        Item { path, key: name.into(), bytes: content.len() as u64 }
    }

    fn refusal() -> object_store::Error {
        object_store::Error::Generic { store: "test", source: "refused".into() }
    }

    type Part = fn() -> UploadPart;

    /// An upload that cannot be completed. `part` gives the result of each part.
    #[derive(Debug)]
    struct Failing {
        part: Part,
        is_aborted: bool,
    }

    #[async_trait]
    impl MultipartUpload for Failing {
        fn put_part(&mut self, _: PutPayload) -> UploadPart {
            (self.part)()
        }

        async fn complete(&mut self) -> object_store::Result<PutResult> {
            Err(refusal())
        }

        async fn abort(&mut self) -> object_store::Result<()> {
            self.is_aborted = true;
            // The store never answers.
            pending().await
        }
    }

    #[tokio::test]
    async fn files_arrive_whole_and_count_as_progress() {
        let store = InMemory::new();
        let dir = tempfile::tempdir().unwrap();
        let large = b"seven b".repeat(1_600_000);
        let items = [item(&dir, "large", &large), item(&dir, "small", b"few")];
        let done = AtomicU64::new(0);
        let progress = |bytes| _ = done.fetch_add(bytes, Ordering::Relaxed);
        Upload { progress: &progress, ..upload(&store) }.run(&items).await.unwrap();
        assert_eq!(done.into_inner(), 11_200_003);
        for (item, content) in items.iter().zip([&large[..], b"few"]) {
            assert!(store.get(&item.key).await.unwrap().bytes().await.unwrap() == content);
        }
    }

    #[tokio::test]
    async fn failed_upload_deletes_its_earlier_files() {
        let store = InMemory::new();
        let dir = tempfile::tempdir().unwrap();
        let items = [item(&dir, "first", b"1"), Item { bytes: 2, ..item(&dir, "short", b"2") }];
        upload(&store).run(&items).await.unwrap_err();
        assert_eq!(store.list_with_delimiter(None).await.unwrap().objects, []);
    }

    #[tokio::test]
    async fn failed_upload_keeps_the_backup_of_another_run() {
        let store = InMemory::new();
        let dir = tempfile::tempdir().unwrap();
        let items = ["first", "second", "identity"].map(|name| item(&dir, name, b"1"));
        upload(&store).run(&items).await.unwrap();
        for failing in items.iter().rev() {
            std::fs::remove_file(&failing.path).unwrap();
            upload(&store).run(&items).await.unwrap_err();
            assert_eq!(store.list_with_delimiter(None).await.unwrap().objects.len(), 3);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_is_aborted_after_error_or_signal() {
        let cases: [(Part, &str); 3] = [
            (|| ready(Err(refusal())).boxed(), "refused"),
            (|| ready(Ok(())).boxed(), "refused"),
            (|| pending().boxed(), "SIGTERM stopped the upload"),
        ];
        for (part, words) in cases {
            let store = InMemory::new();
            let mut failing = Failing { part, is_aborted: false };
            let signal = sleep(Duration::from_secs(1)).map(|()| "SIGTERM").boxed().shared();
            let upload = Upload { signal, ..upload(&store) };
            let error = upload.complete_or_abort(&mut failing, &b"text"[..], 4).await.unwrap_err();
            assert!(error.to_string().contains(words) && failing.is_aborted, "{error}");
        }
    }
}
