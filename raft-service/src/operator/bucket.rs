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
use tokio::fs;
use tokio::io::AsyncWriteExt;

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
/// The folders that every backup has, where `""` is the top folder. Empty files in these folders, such as
/// the lock file, are not part of the backup.
const FOLDERS: [&str; 3] = ["log", "snapshots", ""];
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
        let open = || Ok(object_stores::open(&url::Url::parse(url)?, std::env::vars_os(), warn)?);
        let (store, prefix) = open().map_err(failed(url))?;
        let parsed = url::Url::parse(url).ok().filter(|url| url.scheme() == "file");
        let local = parsed.and_then(|url| url.to_file_path().ok());
        Ok(Bucket { url: url.to_owned(), store, prefix, local })
    }

    pub(crate) async fn upload(&self, dir: &Path) -> Result<(), Failure> {
        self.upload_files(dir).await.map_err(failed(&self.url))
    }

    pub(crate) async fn download(&self, dir: &Path) -> Result<(), Failure> {
        self.download_files(dir).await.map_err(failed(&self.url))
    }

    fn key(&self, folder: &str, name: &str) -> Key {
        self.prefix.parts().chain([folder.into(), name.into()]).collect()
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
            // In a local folder, `object_store` creates files that all users can read. To protect them,
            // give the target folder the private permissions of `dir`.
            fs::create_dir_all(local).await?;
            fs::set_permissions(local, fs::metadata(dir).await?.permissions()).await?;
        }
        let mut items = self.database_items(dir)?;
        for folder in FOLDERS {
            for file in std::fs::read_dir(dir.join(folder))? {
                let file = file?;
                let metadata = file.metadata()?;
                if metadata.is_file() && metadata.len() > 0 {
                    let key = self.key(folder, &file.file_name().to_string_lossy());
                    items.push(Item { path: file.path(), key, bytes: metadata.len() });
                }
            }
        }
        items.sort_by_key(|item| item.key == self.key("", IDENTITY));
        let progress = Progress::start("uploading", items.iter().map(|item| item.bytes).sum());
        let progress = &|bytes| progress.add(bytes);
        Upload { store: &*self.store, prefix: &self.prefix, signal, progress }.run(&items).await
    }

    /// Returns the files of the database in the backup `dir`.
    fn database_items(&self, dir: &Path) -> io::Result<Vec<Item>> {
        let mut items = Vec::new();
        let mut unvisited = vec![(dir.join(STATE), self.key("", STATE))];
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
            } else if path.try_exists()? {
                items.push(Item { bytes: path.metadata()?.len(), path, key });
            }
        }
        Ok(items)
    }

    /// Lists the stored objects that hold the database's files, each with its download path in `dir`. Also
    /// creates the parent folders of these paths.
    async fn database_objects(&self, dir: &Path) -> Outcome<Vec<(PathBuf, ObjectMeta)>> {
        let state = self.key("", STATE);
        let objects: Vec<_> = self.store.list(Some(&state)).try_collect().await?;
        let path_of = |object: &ObjectMeta| {
            // A key has no part such as `..`, so the path stays within `dir`.
            let parts = object.location.prefix_match(&state).into_iter().flatten();
            parts.fold(dir.join(STATE), |path, part| path.join(part.as_ref()))
        };
        let mut files: Vec<_> = objects.into_iter().map(|it| (path_of(&it), it)).collect();
        for (path, _) in &files {
            fs::create_dir_all(path.parent().unwrap_or(dir)).await?;
        }
        // Some stores represent each folder by an empty object.
        files.retain(|(path, _)| !path.is_dir());
        Ok(files)
    }

    async fn download_files(&self, dir: &Path) -> Outcome<()> {
        match self.store.head(&self.key("", IDENTITY)).await {
            Err(object_store::Error::NotFound { .. }) => {
                return Err(
                    "there is no complete backup; check the URL, or repeat an interrupted backup"
                        .into(),
                );
            }
            found => found?,
        };
        let mut files = self.database_objects(dir).await?;
        for folder in FOLDERS {
            let listed = self.store.list_with_delimiter(Some(&self.key(folder, ""))).await?;
            fs::create_dir_all(dir.join(folder)).await?;
            for object in listed.objects {
                if let Some(name) = object.location.filename().filter(|_| object.size > 0) {
                    files.push((dir.join(folder).join(name), object));
                }
            }
        }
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
async fn database_keeps_its_subfolders_and_empty_files() {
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
    let url = url::Url::from_file_path(store).unwrap();
    let bucket = Bucket::open(url.as_str()).unwrap();
    bucket.upload_files(&from).await.unwrap();
    bucket.download_files(&to).await.unwrap();
    for (name, text) in files {
        assert_eq!(std::fs::read_to_string(to.join(name)).unwrap(), text);
    }
}
