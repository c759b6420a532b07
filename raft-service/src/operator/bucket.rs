//! Copies a backup between a directory and an object store.

use std::error::Error;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::{FutureExt, TryStreamExt};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use object_store::path::{Path as Key, PathPart};
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt};
use raft_rsm::host::GroupId;
use raft_rsm::storage::fs::{FileSystem, StdFileSystem};
use tokio::fs;
use tokio::io::AsyncWriteExt;

use super::backup::NO_GROUPS;
use super::backup_set::{INDEX, LOCK, create_private};
use super::upload::{Item, Outcome, Upload, refuse_used};
use crate::failure::Failure;
use crate::node::signals::Signals;
use crate::object_stores;
use crate::output::size;
use crate::stdio::tell;

/// This file is uploaded last, so that an interrupted upload cannot be mistaken for a complete
/// backup.
const IDENTITY: &str = "identity";
/// Only the backup of a machine with a database has this folder. It may have subfolders and empty files.
const STATE: &str = "state";
/// The folders that every backup has. Empty files in these folders and in the top folder, such as the lock file,
/// are not part of the backup.
const LOG: &str = "log";
const SNAPSHOTS: &str = "snapshots";
/// How many bytes one request downloads. A file is downloaded in ranges, because `object_store` resumes a
/// broken download only for a limited time after the start of a request.
const RANGE_BYTES: usize = 8 << 20;
/// The least time between two lines of progress, if stderr is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The place of a backup in an object store.
pub(crate) struct Bucket {
    url: String,
    store: Box<dyn ObjectStore>,
    prefix: Key,
    /// The directory, if the URL begins with `file://`.
    local: Option<PathBuf>,
}

impl Bucket {
    /// Opens the object store at `url`. The address of the server and the credentials come from
    /// environment variables.
    pub(crate) fn open(url: &str) -> Result<Bucket, Failure> {
        let warn: fn(&str) = |text| tell(&format!("warning: {text}"));
        let opened = object_stores::open(url, std::env::vars_os(), warn);
        let (store, prefix) = opened.map_err(Box::from).map_err(failed(url))?;
        let parsed = url::Url::parse(url).ok().filter(|url| url.scheme() == "file");
        let local = parsed.and_then(|url| url.to_file_path().ok());
        Ok(Bucket { url: url.to_owned(), store, prefix, local })
    }

    pub(crate) async fn upload(&self, dir: &Path) -> Result<(), Failure> {
        self.upload_files(dir).await.map_err(failed(&self.url))
    }

    /// Downloads a backup. If the place holds several groups, `wanted` selects some of them.
    pub(crate) async fn download(
        &self,
        dir: &Path,
        wanted: Option<&[GroupId]>,
    ) -> Result<(), Failure> {
        self.download_files(dir, wanted).await.map_err(failed(&self.url))
    }

    async fn upload_files(&self, dir: &Path) -> Outcome<()> {
        // The first request may wait for minutes. A signal must then end it in order, so that the caller deletes `dir`.
        let mut signals = Signals::new()?;
        let signal = async move { signals.next().await }.boxed().shared();
        tokio::select! {
            unused = refuse_used(&*self.store, &self.prefix) => unused?,
            name = signal.clone() => return Err(format!("{name} stopped the upload").into()),
        }
        if let Some(local) = &self.local {
            // `object_store` creates files with the modes of the umask, so only this folder protects them
            // during the upload. The dot leads through a symbolic link.
            create_private(local)?;
            StdFileSystem.make_private(&local.join("."))?;
        }
        let mut items = self.items(dir)?;
        items.sort_by_key(|item| item.path == dir.join(IDENTITY));
        let progress = Progress::start("uploading", items.iter().map(|item| item.bytes).sum());
        let progress = &|bytes| progress.add(bytes);
        let is_local = self.local.is_some();
        Upload { store: &*self.store, prefix: &self.prefix, is_local, signal, progress }
            .run(&items)
            .await?;
        self.protect_local_files().await;
        Ok(())
    }

    /// Gives the uploaded files the modes of any other local backup, so that they stay private when they are
    /// moved. Errors are ignored, because the backup is complete, and its folder is private.
    async fn protect_local_files(&self) {
        let Some(local) = &self.local else { return };
        let mut objects = self.store.list(Some(&self.prefix));
        while let Ok(Some(object)) = objects.try_next().await {
            for name in Path::new(self.name_of(&object).as_ref()).ancestors() {
                let _ = StdFileSystem.make_private(&local.join(name));
            }
        }
    }

    /// Returns the key of `object` within the backup. A key has no part such as `..`, so it cannot lead out of a
    /// local directory.
    fn name_of(&self, object: &ObjectMeta) -> Key {
        Key::from_iter(object.location.prefix_match(&self.prefix).into_iter().flatten())
    }

    /// Returns the files of the backup `dir`.
    fn items(&self, dir: &Path) -> io::Result<Vec<Item>> {
        let mut items = Vec::new();
        let mut unvisited = vec![(dir.to_owned(), self.prefix.clone())];
        while let Some((path, key)) = unvisited.pop() {
            if path.is_dir() {
                for entry in std::fs::read_dir(&path)? {
                    let name = entry?.file_name();
                    // `PathPart::from` would percent-encode special characters. `parse` keeps them, so a
                    // download restores the file under its original name.
                    let text = name.to_string_lossy();
                    let part = PathPart::parse(&text).map_err(io::Error::other)?;
                    let below = key.parts().chain([part]).collect();
                    unvisited.push((path.join(&name), below));
                }
            } else {
                items.push(Item { bytes: path.metadata()?.len(), path, key });
            }
        }
        items.retain(|item| item.bytes > 0 || item.path.starts_with(dir.join(STATE)));
        Ok(items)
    }

    async fn has(&self, name: &str) -> Outcome<bool> {
        match self.store.head(&self.prefix.clone().join(name)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            found => Ok(found.map(|_| true)?),
        }
    }

    async fn download_files(&self, dir: &Path, wanted: Option<&[GroupId]>) -> Outcome<()> {
        let is_set = !self.has(IDENTITY).await?;
        if is_set && !self.has(INDEX).await? && !self.has(LOCK).await? {
            let problem =
                "there is no complete backup; check the URL, or repeat an interrupted backup";
            return Err(problem.into());
        }
        if is_set && wanted == NO_GROUPS {
            let remedy = "add the id of one group to the URL, or use `group restore --all`";
            return Err(format!("it holds the backups of several groups; {remedy}").into());
        }
        let is_wanted = |id| wanted.is_none_or(|ids| ids.binary_search(&GroupId(id)).is_ok());
        let mut files = Vec::new();
        let mut objects = self.store.list(Some(&self.prefix));
        while let Some(object) = objects.try_next().await? {
            let name = self.name_of(&object);
            let parts = Vec::from_iter(name.as_ref().split('/'));
            let (group, path) = parts.split_at(usize::from(is_set && parts.len() > 1));
            let is_needed = match path {
                [STATE, _, ..] => true,
                [INDEX | LOCK] if is_set && group.is_empty() => true,
                [_] | [LOG | SNAPSHOTS, _] => object.size > 0,
                _ => false,
            };
            if is_needed && group.iter().all(|id| id.parse().is_ok_and(is_wanted)) {
                let file = dir.join(name.as_ref());
                create_private(file.parent().unwrap_or(dir))?;
                if path == [IDENTITY] {
                    // A bucket has no empty folders.
                    create_private(&file.with_file_name(LOG))?;
                    create_private(&file.with_file_name(SNAPSHOTS))?;
                }
                files.push((file, object));
            }
        }
        // Some stores represent each folder by an empty object.
        files.retain(|(path, _)| !path.is_dir());
        let bytes = files.iter().map(|(_, object)| object.size).fold(0, u64::saturating_add);
        let progress = Progress::start("downloading", bytes);
        for (path, object) in &files {
            self.download_file(object, path, &progress).await?;
        }
        Ok(())
    }

    async fn download_file(
        &self,
        object: &ObjectMeta,
        path: &Path,
        progress: &Progress,
    ) -> Outcome<()> {
        // This gives the file its private mode.
        StdFileSystem.create(path)?;
        let mut file = fs::File::create(path).await?;
        for start in (0..object.size).step_by(RANGE_BYTES) {
            let end = object.size.min(start.saturating_add(RANGE_BYTES as u64));
            let options = GetOptions::new().with_range(Some(start..end));
            let mut chunks = self.store.get_opts(&object.location, options).await?.into_stream();
            while let Some(chunk) = chunks.try_next().await? {
                file.write_all(&chunk).await?;
                progress.add(chunk.len() as u64);
            }
        }
        Ok(file.flush().await?)
    }
}

/// Shows the progress of a transfer on stderr: as a bar on a terminal, and otherwise as lines.
struct Progress {
    action: &'static str,
    bytes: u64,
    bar: ProgressBar,
    /// The time of the last line.
    printed_at: Mutex<Instant>,
}

impl Progress {
    fn start(action: &'static str, bytes: u64) -> Progress {
        let bar =
            ProgressBar::new(bytes).with_message(action).with_finish(ProgressFinish::AndClear);
        let template = "{msg} {wide_bar} {bytes}/{total_bytes}, {eta} left";
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        bar.tick();
        if bytes >= 1 << 20 && !io::stderr().is_terminal() {
            tell(&format!("{action} {}", size(bytes)));
        }
        Progress { action, bytes, bar, printed_at: Mutex::new(Instant::now()) }
    }

    fn add(&self, bytes: u64) {
        self.bar.inc(bytes);
        let mut printed_at = self.printed_at.lock().unwrap_or_else(PoisonError::into_inner);
        if printed_at.elapsed() >= PROGRESS_INTERVAL && !io::stderr().is_terminal() {
            *printed_at = Instant::now();
            let done = size(self.bar.position());
            let all = size(self.bytes);
            tell(&format!("{}: {done} of {all} done", self.action));
        }
    }
}

fn failed(url: &str) -> impl FnOnce(Box<dyn Error + Send + Sync>) -> Failure {
    move |error| Failure::environment(format!("{url}: {error}"))
}

#[cfg(test)]
#[tokio::test]
async fn copies_are_private_and_keep_subfolders_and_empty_files() {
    let temporary = tempfile::tempdir().unwrap();
    let [from, store, to] = ["from", "store", "to"].map(|name| temporary.path().join(name));
    let files = [
        ("identity", "the owner"),
        ("log/1.log", "entries"),
        ("snapshots/1.snapshot", "a state"),
        ("state/LOCK", ""),
        ("state/tables/0/identity", "rows"),
    ];
    for (name, text) in files {
        std::fs::create_dir_all(from.join(name).parent().unwrap()).unwrap();
        std::fs::write(from.join(name), text).unwrap();
    }
    let url = url::Url::from_file_path(&store).unwrap();
    let bucket = Bucket::open(url.as_str()).unwrap();
    bucket.upload_files(&from).await.unwrap();
    bucket.download_files(&to, None).await.unwrap();
    for (name, text) in files {
        assert_eq!(std::fs::read_to_string(to.join(name)).unwrap(), text);
    }
    #[cfg(unix)]
    for copy in [store, to] {
        assert_eq!(test_support::readable_by_others(&copy), [""; 0]);
    }
}

#[cfg(test)]
#[tokio::test]
async fn download_of_a_set_takes_only_the_wanted_groups() {
    let store = tempfile::tempdir().unwrap();
    for name in ["groups", "7/identity", "7/log/1.log", "9/identity"] {
        std::fs::create_dir_all(store.path().join(name).parent().unwrap()).unwrap();
        std::fs::write(store.path().join(name), "bytes").unwrap();
    }
    let bucket = Bucket::open(url::Url::from_file_path(&store).unwrap().as_str()).unwrap();
    for (wanted, expected) in [(None, [true; 3]), (Some(&[GroupId(9)][..]), [true, false, true])] {
        let to = tempfile::tempdir().unwrap();
        bucket.download_files(to.path(), wanted).await.unwrap();
        let found = ["groups", "7/log/1.log", "9/identity"].map(|it| to.path().join(it).exists());
        assert_eq!(found, expected);
    }
}
