//! Uploads files to an object store, and removes all traces of an upload that does not succeed.
//!
//! Only one upload may write to a place. Two backups use the same keys, so they would mix their files, and a
//! failed backup would delete the files of the other one.
//!
//! So an upload first writes a *claim*, an empty object with a random name, and then lists the place. It goes
//! on only if the list shows its own claim and no other. Of two uploads, at least the one that wrote its claim
//! later sees both claims. The claim stays with a complete backup, and is deleted last after a failure.
//!
//! Unlike a conditional write, this works in stores that ignore conditions, and covers multipart uploads.
//! Each request for a claim can also be repeated after a lost response, because no other upload uses its key.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{TryFutureExt, TryStreamExt};
use object_store::path::Path as Key;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload};
use ring::rand::{SystemRandom, generate};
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
/// How long an upload looks for its object after the request that completes it has failed.
const SEARCH_TIMEOUT: Duration = Duration::from_mins(1);
/// The start of the name of a claim.
const CLAIM: &str = "claim-";
/// The empty file with which a backup to a directory takes that directory. A `file://` URL may name the same
/// directory.
const LOCK: &str = "lock";
/// How often, and at which interval, an upload lists its place while it waits for a change.
const LISTINGS_MAX: usize = 50;
const LISTING_INTERVAL: Duration = Duration::from_millis(200);

pub(super) type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// A local file, and the key under which it is uploaded.
pub(super) struct Item {
    pub(super) path: PathBuf,
    pub(super) key: Key,
    pub(super) bytes: u64,
}

pub(super) struct Upload<'a> {
    pub(super) store: &'a dyn ObjectStore,
    /// The place of the backup. The keys of all items begin with it.
    pub(super) prefix: &'a Key,
    /// Whether the store is a local directory. A file there may be listed although its sync has failed.
    pub(super) is_local: bool,
    /// Completes when a signal interrupts the upload, and yields the signal's name, such as `SIGTERM`.
    pub(super) signal: Shared<BoxFuture<'static, &'static str>>,
    /// Called each time the store confirms a part or a small file, with its size in bytes.
    pub(super) progress: &'a (dyn Fn(u64) + Sync),
}

impl Upload<'_> {
    /// Claims the place, uploads the items in order, and checks that the store has them. The last item marks
    /// the backup as complete. After an error or a signal, deletes the uploaded items and the claim, so that
    /// another attempt can use the place.
    pub(super) async fn run(&self, items: &[Item]) -> Outcome<()> {
        let (last, others) = items.split_last().ok_or("the backup has no files")?;
        let claim = new_claim(self.prefix)?;
        if let Err(error) = self.until_signal(Duration::ZERO, self.take_place(&claim)).await {
            // If the claim stays, the error of the next backup names it.
            let _ = clean_up(self.store.delete(&claim)).await;
            return Err(error);
        }
        let mut written = vec![claim];
        let sent = self.send_files(others, last, &mut written).await;
        if sent.is_err()
            && let Err(error) = self.delete_unless_complete(&written, last).await
        {
            tell(&format!(
                "warning: cannot delete the uploaded files: {error}; delete the incomplete backup yourself"
            ));
        }
        sent
    }

    /// Writes the claim `own`, and succeeds if it is the only one. If uploads see each other's claims, the one
    /// with the least name waits for the others to withdraw.
    async fn take_place(&self, own: &Key) -> Outcome<()> {
        self.store.put(own, PutPayload::new()).await?;
        let mut rival = None;
        for _ in 0..LISTINGS_MAX {
            let mut claims = claims(self.store, self.prefix).await?;
            let is_listed = claims.remove(own);
            rival = claims.pop_first();
            if rival.is_none() && is_listed {
                return Ok(());
            }
            if rival.as_ref().is_some_and(|rival| rival < own) {
                break;
            }
            sleep(LISTING_INTERVAL).await;
        }
        Err(match rival {
            Some(rival) => claimed_by(&rival).into(),
            None => format!("the store has accepted {own}, but does not list it").into(),
        })
    }

    /// Sends `last` only after the store has listed all `others`. Adds each key to `written` before its
    /// request, because the store may receive a file even if the request fails.
    async fn send_files(
        &self,
        others: &[Item],
        last: &Item,
        written: &mut Vec<Key>,
    ) -> Outcome<()> {
        let mut expected = BTreeMap::new();
        for batch in [others, std::slice::from_ref(last)] {
            for item in batch {
                written.push(item.key.clone());
                self.send_file(item).await?;
                expected.insert(item.key.clone(), item.bytes);
            }
            self.until_signal(Duration::ZERO, self.check(expected.clone())).await?;
        }
        Ok(())
    }

    /// Fails unless the store lists each key with its size in bytes.
    async fn check(&self, mut unseen: BTreeMap<Key, u64>) -> Outcome<()> {
        for _ in 0..LISTINGS_MAX {
            let mut objects = self.store.list(Some(self.prefix));
            while let Some(object) = objects.try_next().await? {
                if unseen.get(&object.location) == Some(&object.size) {
                    unseen.remove(&object.location);
                }
            }
            if unseen.is_empty() {
                break;
            }
            sleep(LISTING_INTERVAL).await;
        }
        match unseen.pop_first() {
            Some((key, bytes)) => {
                Err(format!("after the upload, the store does not list {key} with {bytes} bytes")
                    .into())
            }
            None => Ok(()),
        }
    }

    /// Deletes `keys` in reverse order, unless the store holds `last`, the item that marks a backup as
    /// complete. That backup may be usable.
    async fn delete_unless_complete(&self, keys: &[Key], last: &Item) -> Outcome<()> {
        let mut is_complete = false;
        clean_up(self.store.head(&last.key).map_ok(|_| is_complete = true)).await?;
        if is_complete {
            tell(&format!(
                "warning: nothing is deleted, because {} exists, so the backup may be complete; test it with a restore",
                last.key
            ));
            return Ok(());
        }
        for key in keys.iter().rev() {
            clean_up(self.store.delete(key)).await?;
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
        self.complete_or_abort(&mut *upload, key, file, *bytes).await
    }

    async fn complete_or_abort(
        &self,
        upload: &mut dyn MultipartUpload,
        key: &Key,
        file: impl AsyncRead + Unpin,
        bytes: u64,
    ) -> Outcome<()> {
        let send = async {
            self.send_parts(upload, file, bytes).await?;
            self.complete(upload, key, bytes).await
        };
        let sent = self.until_signal(Duration::ZERO, send).await;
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
            let Some(len) = sending.try_next().await? else { return Ok(()) };
            (self.progress)(len);
        }
    }

    /// If a response is lost, the store refuses the repeated request because the first one has succeeded. Each store
    /// has another error for this, so the list decides. Because of the claim, a listed object is this upload's.
    async fn complete(
        &self,
        upload: &mut dyn MultipartUpload,
        key: &Key,
        bytes: u64,
    ) -> Outcome<()> {
        let Err(error) = upload.complete().await else { return Ok(()) };
        let search = self.check(BTreeMap::from([(key.clone(), bytes)]));
        let is_stored =
            !self.is_local && matches!(timeout(SEARCH_TIMEOUT, search).await, Ok(Ok(())));
        if is_stored { Ok(()) } else { Err(error.into()) }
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

/// Fails if the place `prefix` holds data or a claim. This writes nothing, so it disturbs no running upload.
pub(super) async fn refuse_used(store: &dyn ObjectStore, prefix: &Key) -> Outcome<()> {
    match claims(store, prefix).await?.pop_first() {
        Some(claim) => Err(claimed_by(&claim).into()),
        None => Ok(()),
    }
}

/// Returns the claims in the place `prefix`. Fails if the place holds data.
async fn claims(store: &dyn ObjectStore, prefix: &Key) -> Outcome<BTreeSet<Key>> {
    let mut claims = BTreeSet::new();
    let mut objects = store.list(Some(prefix));
    while let Some(object) = objects.try_next().await? {
        let name = object.location.filename().unwrap_or_default();
        // Other empty objects do not count, because some stores represent each folder by one.
        if object.size > 0 || name == LOCK {
            return Err(format!("it holds {} already; choose a new place", object.location).into());
        }
        if name.starts_with(CLAIM) && object.location != *prefix {
            claims.insert(object.location);
        }
    }
    Ok(claims)
}

fn new_claim(prefix: &Key) -> Outcome<Key> {
    let random = generate::<[u8; 16]>(&SystemRandom::new());
    let random = random.map_err(|_| "the system gives no random numbers")?.expose();
    Ok(prefix.clone().join(format!("{CLAIM}{:032x}", u128::from_le_bytes(random))))
}

fn claimed_by(claim: &Key) -> String {
    format!(
        "another backup has claimed this place; choose a new place, or delete {claim} if that backup no \
         longer runs"
    )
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
#[cfg(feature = "cloud")]
mod lost_response;

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering};

    use async_trait::async_trait;
    use futures::FutureExt;
    use futures::future::{pending, ready};
    use object_store::memory::InMemory;
    use object_store::throttle::{ThrottleConfig, ThrottledStore};
    use object_store::{PutResult, UploadPart};

    use super::*;

    static ROOT: LazyLock<Key> = LazyLock::new(Key::default);

    pub(super) fn upload(store: &dyn ObjectStore) -> Upload<'_> {
        let signal = pending().boxed().shared();
        Upload { store, prefix: &ROOT, is_local: false, signal, progress: &|_| {} }
    }

    pub(super) fn item(dir: &tempfile::TempDir, name: &str, content: &[u8]) -> Item {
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
            assert_eq!(store.list_with_delimiter(None).await.unwrap().objects.len(), 4);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_of_two_uploads_succeeds_and_keeps_its_files() {
        let names = ["log", "files", "identity"];
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let contents = [b"one", b"two"];
        let items = [0, 1].map(|run| names.map(|name| item(&dirs[run], name, contents[run])));
        let slow = ThrottleConfig {
            wait_put_per_call: Duration::from_secs(1),
            wait_delete_per_call: Duration::from_secs(1),
            ..ThrottleConfig::default()
        };
        for delay in (0..12).map(|step| Duration::from_millis(400) * step) {
            let store = ThrottledStore::new(InMemory::new(), slow);
            let upload = upload(&store);
            let later = async {
                sleep(delay).await;
                upload.run(&items[1]).await
            };
            let (first, second) = tokio::join!(upload.run(&items[0]), later);
            assert_ne!(first.is_ok(), second.is_ok(), "{delay:?}: {first:?}, {second:?}");
            for name in names {
                let stored = store.get(&Key::from(name)).await.unwrap().bytes().await.unwrap();
                assert_eq!(&stored[..], &contents[usize::from(second.is_ok())][..]);
            }
            assert_eq!(store.list_with_delimiter(None).await.unwrap().objects.len(), 4);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_leaves_a_claimed_or_locked_place_alone() {
        let dir = tempfile::tempdir().unwrap();
        let items = [item(&dir, "identity", b"1")];
        // These claims sort before and after any random one.
        for name in ["claim-", "claim-z", "lock"] {
            let store = InMemory::new();
            store.put(&Key::from(name), PutPayload::new()).await.unwrap();
            refuse_used(&store, &ROOT).await.unwrap_err();
            let error = upload(&store).run(&items).await.unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
            assert_eq!(store.list_with_delimiter(None).await.unwrap().objects.len(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn upload_fails_if_the_store_loses_a_file() {
        let store = InMemory::new();
        let dir = tempfile::tempdir().unwrap();
        let items = ["log", "identity"].map(|name| item(&dir, name, b"1"));
        let lose = |_: u64| store.delete(&items[0].key).now_or_never().unwrap().unwrap();
        let error = Upload { progress: &lose, ..upload(&store) }.run(&items).await.unwrap_err();
        assert!(error.to_string().contains("does not list log"), "{error}");
        assert_eq!(store.list_with_delimiter(None).await.unwrap().objects, []);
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
            let signal = sleep(2 * SEARCH_TIMEOUT).map(|()| "SIGTERM").boxed().shared();
            let upload = Upload { signal, ..upload(&store) };
            let error = upload
                .complete_or_abort(&mut failing, &"a".into(), &b"text"[..], 4)
                .await
                .unwrap_err();
            assert!(error.to_string().contains(words) && failing.is_aborted, "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn refused_completion_counts_if_a_bucket_has_the_object() {
        let store = InMemory::new();
        let key = Key::from("a");
        store.put(&key, "text".into()).await.unwrap();
        let mut failing = Failing { part: || ready(Ok(())).boxed(), is_aborted: false };
        upload(&store).complete(&mut failing, &key, 4).await.unwrap();
        upload(&store).complete(&mut failing, &key, 5).await.unwrap_err();
        let local = Upload { is_local: true, ..upload(&store) };
        local.complete(&mut failing, &key, 4).await.unwrap_err();
    }
}
