//! Locations of files and folders in a store, named by a path or a URL.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::future::ready;
use std::ops::Range;
use std::path::{Component, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyMode, CopyOptions, GetOptions, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, ObjectStoreScheme, PutMode, PutOptions, PutPayload,
};
use url::{Position, Url};

use super::object::{ObjectLimits, copy, is_same};
use super::privacy::Privacy;
use super::wait::wait_while;
use crate::task::{Stop, TaskError};

/// Why data could not be read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DataError {
    /// The file does not exist.
    #[error("{place}: there is no such file")]
    Missing {
        /// The path of a local file, or the URL of any other file.
        place: String,
    },
    /// The content of the file is not what the program wrote.
    #[error("{place}: damaged: {reason}")]
    Damaged {
        /// The path or URL of the file.
        place: String,
        /// The kind of damage.
        reason: &'static str,
    },
    /// The access failed for another reason.
    #[error("{place}: {reason}")]
    Failed {
        /// The path or URL of the file.
        place: String,
        /// The reason.
        reason: String,
    },
}

impl From<DataError> for TaskError {
    fn from(error: DataError) -> TaskError {
        TaskError::Failed(error.to_string())
    }
}

/// The stores that a program uses. A store is the local file system, the memory of the process, or a bucket.
/// Each store is opened once, and is shared by all clones of this `Stores` value.
#[derive(Clone)]
pub struct Stores {
    local: Arc<LocalFileSystem>,
    memory: Arc<InMemory>,
    others: Arc<Mutex<BTreeMap<String, Arc<dyn ObjectStore>>>>,
    watchdog: Option<Arc<dyn Stop>>,
    /// The results of [`Location::real_folder`] for the only folders that may be used. `None` allows all.
    folders: Option<Arc<[String]>>,
}

/// The maximum number of remote stores that stay open. Any further store is opened anew for each
/// use. A worker uses the stores of all submitted jobs, so its memory would grow without this
/// limit.
const STORES_MAX: usize = 64;

/// How long a request that serves to clean up may go on after its attempt was told to stop.
const CLEANUP_GRACE: Duration = Duration::from_secs(10);

impl Stores {
    /// Creates a set of stores. Remote stores are opened on first use.
    #[must_use]
    pub fn new() -> Stores {
        Stores {
            local: Arc::new(LocalFileSystem::new().with_fsync(true)),
            memory: Arc::new(InMemory::new()),
            others: Arc::default(),
            watchdog: None,
            folders: None,
        }
    }

    /// Returns these stores, restricted to the contents of `folders`.
    pub(crate) fn within(self, folders: &[String]) -> Result<Stores, DataError> {
        let real = folders.iter().map(|it| Ok(self.locate(it)?.real_folder()));
        Ok(Stores { folders: Some(real.collect::<Result<_, DataError>>()?), ..self })
    }

    /// Returns a copy of these stores that calls `stop.is_stopped()` before and after each request. Each call
    /// shows that the attempt makes progress, so the worker does not mistake an attempt with many slow
    /// requests for a hung one. `stop` also cancels a slow request to a bucket.
    pub(crate) fn with_watchdog(&self, stop: Arc<dyn Stop>) -> Stores {
        Stores { watchdog: Some(stop), ..self.clone() }
    }

    /// Returns the location of a path or URL. This does not access the file.
    ///
    /// Supported are local paths, `file:///…`, and `memory:///…`. A `memory` store ends with the
    /// process, and is meant for tests. The feature `cloud` adds the URLs of S3-compatible stores,
    /// Google Cloud Storage and Azure. These stores take their credentials and settings from
    /// environment variables that start with `AWS_`, `GOOGLE_` or `AZURE_`, and from `SERVICE_ACCOUNT`
    /// and `IDENTITY_ENDPOINT`.
    ///
    /// # Errors
    /// The URL is invalid, or belongs to no supported store.
    pub fn locate(&self, place: &str) -> Result<Location, DataError> {
        let failed = |reason| DataError::Failed { place: place.to_owned(), reason };
        let url = url(place).map_err(failed)?;
        let (scheme, path) =
            ObjectStoreScheme::parse(&url).map_err(|error| failed(innermost(&error)))?;
        let is_local = scheme == ObjectStoreScheme::Local;
        let (store, limits): (Arc<dyn ObjectStore>, _) = if is_local {
            (self.local.clone(), ObjectLimits::LOCAL)
        } else if scheme == ObjectStoreScheme::Memory {
            (self.memory.clone(), ObjectLimits::LOCAL)
        } else {
            let limits = ObjectLimits::remote(&scheme);
            let store = self.other(&url, &path).map_err(|error| {
                let advice = if cfg!(feature = "cloud") {
                    ""
                } else {
                    "; build the program with --features cloud"
                };
                failed(innermost(&error) + advice)
            })?;
            (store, limits.map_err(failed)?)
        };
        let watchdog = self.watchdog.clone();
        let location = Location { store, path, url, is_local, limits, watchdog, privacy: None };
        if let Some(folders) = &self.folders
            && let real = location.real_folder()
            && !folders.iter().any(|folder| real.starts_with(folder))
        {
            return Err(failed(
                "this worker may not use it; name its folder with `worker --folder`".to_owned(),
            ));
        }
        Ok(location)
    }

    fn other(&self, url: &Url, path: &Path) -> object_store::Result<Arc<dyn ObjectStore>> {
        let origin = store_name(url, path)?;
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(store) = others.get(&origin) {
            return Ok(store.clone());
        }
        #[cfg(feature = "cloud")]
        let (store, _) =
            raft_service::object_stores::open(url.as_str(), std::env::vars_os(), |text| {
                tracing::warn!("{text}")
            })?;
        #[cfg(not(feature = "cloud"))]
        let (store, _) = object_store::parse_url(url)?;
        let store: Arc<dyn ObjectStore> = Arc::from(store);
        if others.len() < STORES_MAX {
            others.insert(origin, store.clone());
        }
        Ok(store)
    }
}

impl Default for Stores {
    fn default() -> Stores {
        Stores::new()
    }
}

impl fmt::Debug for Stores {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stores").finish_non_exhaustive()
    }
}

/// The location of an object or a folder in a store.
#[derive(Clone)]
pub struct Location {
    store: Arc<dyn ObjectStore>,
    path: Path,
    url: Url,
    is_local: bool,
    limits: ObjectLimits,
    watchdog: Option<Arc<dyn Stop>>,
    /// `None` unless this place lies in a private local folder.
    privacy: Option<Privacy>,
}

impl Location {
    /// Blocks this thread until `call`, a request to the store, has completed. Cancels a slow
    /// request to a bucket if the attempt must stop, so that the attempt can still abort its
    /// upload before the process exits.
    pub(super) fn wait<T>(
        &self,
        call: impl Future<Output = object_store::Result<T>>,
    ) -> object_store::Result<T> {
        self.wait_for(call, Duration::ZERO)
    }

    /// Like [`Location::wait`], but cancels the request only [`CLEANUP_GRACE`] after the stop.
    pub(super) fn wait_with_grace<T>(
        &self,
        call: impl Future<Output = object_store::Result<T>>,
    ) -> object_store::Result<T> {
        self.wait_for(call, CLEANUP_GRACE)
    }

    fn wait_for<T>(
        &self,
        call: impl Future<Output = object_store::Result<T>>,
        grace: Duration,
    ) -> object_store::Result<T> {
        // Each call of `is_stopped` tells the worker that the attempt does not hang. So call `is_stopped`
        // before and after the request, even though these two calls ignore the result.
        let is_stopped = || self.watchdog.as_ref().is_some_and(|stop| stop.is_stopped());
        is_stopped();
        // A request to a bucket may take long on a slow link, but it cannot hang, because it has its own time
        // limits. So keep calling `is_stopped` while such a request runs. A local request has no time limit
        // and can hang. So do not call `is_stopped` during a local request, or the worker would never notice
        // the hang.
        let stopped_at = OnceCell::new();
        let is_overdue = || is_stopped() && stopped_at.get_or_init(Instant::now).elapsed() >= grace;
        let output = wait_while(call, || match !self.is_local && is_overdue() {
            true => Err(object_store::Error::Generic { store: "task", source: "stopped".into() }),
            false => Ok(()),
        });
        is_stopped();
        output?
    }

    /// The limits of the store for single requests.
    pub(super) fn limits(&self) -> ObjectLimits {
        self.limits
    }

    #[cfg(test)]
    pub(super) fn with_limits(self, limits: ObjectLimits) -> Location {
        Location { limits, ..self }
    }

    /// Returns this folder as a private one. If it is local, only this user can read what is written below it.
    pub(super) fn private(self) -> Location {
        let privacy = self.local_path().map(|folder| Privacy { folder, becomes_result: false });
        Location { privacy, ..self }
    }

    /// Returns this file as one that keeps the mode of the umask, even in a private folder.
    pub(super) fn becoming_result(self) -> Location {
        let privacy = self.privacy.map(|privacy| Privacy { becomes_result: true, ..privacy });
        Location { privacy, ..self }
    }

    /// Runs `write`, which creates this file, and keeps the file private if its folder is.
    pub(super) fn protecting<T>(&self, write: impl FnOnce() -> T) -> T {
        let Some((privacy, path)) = self.privacy.as_ref().zip(self.local_path()) else {
            return write();
        };
        privacy.before_write();
        let written = write();
        privacy.after_write(&path);
        written
    }

    /// Returns the URL of this place.
    #[must_use]
    pub fn url(&self) -> &str {
        self.url.as_str()
    }

    /// Returns the name of this place for messages: the path of a local file, or the URL.
    #[must_use]
    pub fn name(&self) -> String {
        match self.local_path() {
            Some(path) => path.display().to_string(),
            None => self.url().to_owned(),
        }
    }

    /// Returns the path in the local file system, or `None` for any other store.
    #[must_use]
    pub fn local_path(&self) -> Option<PathBuf> {
        if self.is_local { self.url.to_file_path().ok() } else { None }
    }

    /// Returns the URL without symbolic links, and with a final slash. The place need not exist.
    fn real_folder(&self) -> String {
        let real = self.local_path().and_then(|path| {
            let resolve = |above: &std::path::Path| {
                Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?))
            };
            Url::from_file_path(path.ancestors().find_map(resolve)?).ok()
        });
        format!("{}/", real.as_ref().unwrap_or(&self.url).as_str().trim_end_matches('/'))
    }

    /// Returns the place with this name in this folder.
    #[must_use]
    pub fn join(&self, name: &str) -> Location {
        let mut url = self.url.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().push(name);
        }
        // `Path::join` would percent-encode special characters, and then the path would differ from
        // the name of the file.
        let path = Path::parse(format!("{}/{name}", self.path));
        let path = path.unwrap_or_else(|_| self.path.clone().join(name));
        Location { path, url, ..self.clone() }
    }

    /// The place in the same folder with `suffix` appended to the name.
    pub(crate) fn beside(&self, suffix: &str) -> Location {
        self.parent().join(&format!("{}{suffix}", self.file_name()))
    }

    /// The folder that holds this place. The root is its own parent.
    pub(super) fn parent(&self) -> Location {
        let mut segments = self.segments();
        segments.pop();
        segments.iter().fold(self.root(), |folder, name| folder.join(name))
    }

    /// The last segment of the path.
    pub(crate) fn file_name(&self) -> &str {
        self.path.filename().unwrap_or_default()
    }

    /// The root of the store.
    pub(crate) fn root(&self) -> Location {
        let mut url = self.url.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            for _ in self.path.parts() {
                segments.pop_if_empty().pop();
            }
        }
        Location { path: Path::default(), url, ..self.clone() }
    }

    /// The segments of the path, from the root of the store.
    pub(crate) fn segments(&self) -> Vec<String> {
        self.path.parts().map(|part| part.as_ref().to_owned()).collect()
    }

    /// Reads a whole object.
    ///
    /// # Errors
    /// [`DataError`].
    pub fn read(&self) -> Result<Bytes, DataError> {
        self.wait(async { self.store.get(&self.path).await?.bytes().await })
            .map_err(|error| self.failed(&error))
    }

    /// Reads the metadata and up to `bytes_max` first bytes of an object that is not empty, with one request.
    pub(super) fn read_start(&self, bytes_max: u64) -> Result<(ObjectMeta, Bytes), DataError> {
        let options = GetOptions::new().with_range(Some(0..bytes_max));
        let read = async {
            let found = self.store.get_opts(&self.path, options).await?;
            Ok((found.meta.clone(), found.bytes().await?))
        };
        self.wait(read).map_err(|error| self.failed(&error))
    }

    /// Reads a range of an object. A range beyond the end is an error.
    pub(crate) fn read_range(&self, range: Range<u64>) -> Result<Bytes, DataError> {
        self.read_range_if_match(range, None)
    }

    /// Reads a range of an object. Reports the object as damaged if `e_tag` is given and differs from the
    /// object's ETag.
    pub(super) fn read_range_if_match(
        &self,
        range: Range<u64>,
        e_tag: Option<&str>,
    ) -> Result<Bytes, DataError> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let expected = range.end - range.start;
        let options = GetOptions::new().with_range(Some(range)).with_if_match(e_tag);
        let read = async {
            let found = self.store.get_opts(&self.path, options).await?;
            Ok((found.meta.e_tag.clone(), found.bytes().await?))
        };
        let replaced = || DataError::Damaged { place: self.name(), reason: "it was replaced" };
        let bytes = match self.wait(read) {
            // Compare the ETag here too, because some stores ignore `If-Match`.
            Ok((Some(found), _)) if e_tag.is_some_and(|e_tag| e_tag != found) => {
                return Err(replaced());
            }
            Ok((_, bytes)) => bytes,
            Err(object_store::Error::Precondition { .. }) if e_tag.is_some() => {
                return Err(replaced());
            }
            Err(error) => return Err(self.failed(&error)),
        };
        if bytes.len() as u64 != expected {
            let reason = "it became shorter while it was read".to_owned();
            return Err(DataError::Failed { place: self.name(), reason });
        }
        Ok(bytes)
    }

    /// Writes an object, and replaces an existing one.
    pub(crate) fn put(&self, bytes: Bytes) -> Result<(), DataError> {
        self.protecting(|| self.wait(self.store.put(&self.path, PutPayload::from_bytes(bytes))))
            .map(drop)
            .map_err(|error| self.failed(&error))
    }

    /// Writes an object, unless it exists. Returns whether it was written. In a bucket, `false` can also
    /// mean that this call has written the object, and has repeated its request after a lost response.
    ///
    /// The local store needs hard links to make the check and the write atomic. On a file system without hard
    /// links, two concurrent calls may both succeed, and the later one overwrites the earlier one.
    pub(crate) fn put_new(&self, bytes: Bytes) -> Result<bool, DataError> {
        let options = PutOptions::from(PutMode::Create);
        let content = bytes.clone();
        let put = self.store.put_opts(&self.path, PutPayload::from_bytes(bytes), options);
        match self.protecting(|| self.wait(put)) {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(_) if self.is_local => self.put_without_link(content),
            Err(error) => Err(self.failed(&error)),
        }
    }

    fn put_without_link(&self, bytes: Bytes) -> Result<bool, DataError> {
        match self.head() {
            Ok(_) => Ok(false),
            Err(DataError::Missing { .. }) => self.put(bytes).map(|()| true),
            Err(error @ (DataError::Failed { .. } | DataError::Damaged { .. })) => Err(error),
        }
    }

    pub(crate) fn put_in_parts(&self) -> Result<Box<dyn MultipartUpload>, DataError> {
        // The response contains the id of the upload, without which the upload cannot be aborted.
        self.protecting(|| self.wait_with_grace(self.store.put_multipart(&self.path)))
            .map_err(|error| self.failed(&error))
    }

    /// Reads the metadata of an object.
    pub(crate) fn head(&self) -> Result<ObjectMeta, DataError> {
        self.wait(self.store.head(&self.path)).map_err(|error| self.failed(&error))
    }

    /// Lists the folders and objects in this folder. A missing folder gives an empty list.
    ///
    /// Some programs represent a folder by an empty object with the name of the folder. The list
    /// omits this object.
    ///
    /// # Errors
    /// [`DataError`].
    pub fn list(&self) -> Result<ListResult, DataError> {
        match self.wait(self.store.list_with_delimiter(Some(&self.path))) {
            Err(object_store::Error::NotFound { .. }) => Ok(ListResult {
                common_prefixes: Vec::new(),
                objects: Vec::new(),
                extensions: Default::default(),
            }),
            Err(error) => Err(self.failed(&error)),
            Ok(mut list) => {
                list.objects.retain(|object| object.location != self.path);
                Ok(list)
            }
        }
    }

    /// Returns whether this place is a folder. A user may have the right to read a named object, but not to
    /// list its bucket. So if `may_be_file` is set, a refusal of the store counts as no.
    pub(super) fn is_folder(&self, may_be_file: bool) -> Result<bool, DataError> {
        if let Some(path) = self.local_path() {
            return Ok(path.is_dir());
        }
        let ask = async {
            match self.store.list_with_delimiter(Some(&self.path)).await {
                Ok(list) => Ok(!list.common_prefixes.is_empty()
                    || list.objects.iter().any(|object| object.location != self.path)),
                Err(object_store::Error::NotFound { .. }) => Ok(false),
                Err(error) if may_be_file && is_refusal(&error) => {
                    tracing::warn!("{} counts as an empty file: cannot list it", self.name());
                    Ok(false)
                }
                Err(error) => Err(error),
            }
        };
        self.wait(ask).map_err(|error| self.failed(&error))
    }

    /// Lists the objects in this folder and in all folders below it. Returns `None` if there are more than
    /// `objects_max`, or if any of them has a name that `object_store` refuses, such as `a//b`.
    pub(super) fn list_below(
        &self,
        objects_max: usize,
    ) -> Result<Option<Vec<ObjectMeta>>, DataError> {
        let objects = self.store.list(Some(&self.path)).take(objects_max + 1);
        match self.wait(objects.try_collect::<Vec<_>>()) {
            Ok(objects) => Ok(Some(objects).filter(|objects| objects.len() <= objects_max)),
            Err(object_store::Error::InvalidPath { .. }) => Ok(None),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Deletes an object, if it exists.
    pub(crate) fn delete(&self) -> Result<(), DataError> {
        match self.wait_with_grace(self.store.delete(&self.path)) {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Deletes all objects below this folder.
    pub(crate) fn delete_below(&self) -> Result<(), DataError> {
        let found = self.store.list(Some(&self.path)).map_ok(|object| object.location).boxed();
        // A repeated request does not find the objects that its first attempt has deleted. Others may remain.
        let deleted = self
            .store
            .delete_stream(found)
            .filter(|result| ready(!matches!(result, Err(object_store::Error::NotFound { .. }))));
        self.wait(deleted.try_for_each(|_| ready(Ok(())))).map_err(|error| self.failed(&error))
    }

    /// Copies this object to `other`, a place in the same store. In the local file system, the copy
    /// is a hard link if possible. An existing local file is never replaced: if its content
    /// differs, this function returns an error.
    pub(crate) fn copy_to(&self, other: &Location) -> Result<(), DataError> {
        let bytes_max = self.limits.copy_bytes_max;
        if bytes_max < u64::MAX && self.head()?.size > bytes_max {
            return copy(self, other);
        }
        let mode = if self.is_local { CopyMode::Create } else { CopyMode::Overwrite };
        let options = CopyOptions::new().with_mode(mode);
        match self.wait(self.store.copy_opts(&self.path, &other.path, options)) {
            Err(object_store::Error::AlreadyExists { .. }) => {
                if self.head()?.e_tag == other.head()?.e_tag || is_same(self, other)? {
                    return Ok(());
                }
                let reason = "it is there already, and not from this job".to_owned();
                Err(DataError::Failed { place: other.name(), reason })
            }
            Err(error @ object_store::Error::NotFound { .. }) => Err(self.failed(&error)),
            // Some file systems have no hard links.
            Err(_) if self.is_local => copy(self, other),
            Err(error) => Err(other.failed(&error)),
            Ok(()) => Ok(()),
        }
    }

    pub(crate) fn failed(&self, error: &object_store::Error) -> DataError {
        if matches!(error, object_store::Error::NotFound { .. }) {
            return DataError::Missing { place: self.name() };
        }
        DataError::Failed { place: self.name(), reason: innermost(error) }
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Location").field(&self.url()).finish()
    }
}

/// Returns whether the user may not list. `object_store` has the status of a listing only in its text.
fn is_refusal(error: &object_store::Error) -> bool {
    error.to_string().contains("status code: 403")
}

/// Returns the part of `url` that all objects of its store share. `path` is the path of `url` in that store.
fn store_name(url: &Url, path: &Path) -> object_store::Result<String> {
    // In some URLs, the first segment names the bucket.
    let whole = Path::from_url_path(url.path())?;
    let bucket = whole.parts().next().filter(|_| whole != *path);
    Ok(format!("{}/{}", &url[..Position::BeforePath], Path::from_iter(bucket)))
}

fn url(place: &str) -> Result<Url, String> {
    if place.contains("://") {
        if place.contains(['#', '?', '\t', '\n', '\r']) || place.ends_with(' ') {
            return Err("the URL of a file must not have a query or a fragment, tabs or line ends; write # as \
                        %23, ? as %3F and a final space as %20"
                .to_owned());
        }
        return Url::parse(place).map_err(|error| format!("invalid URL: {error}"));
    }
    let path = std::path::absolute(place).map_err(|error| error.to_string())?;
    let path = without_parents(path);
    Url::from_file_path(&path).map_err(|()| "invalid path".to_owned())
}

/// Removes each `..` from a path. If the path before a `..` exists, its symbolic links are followed
/// first, as the file system does.
fn without_parents(path: PathBuf) -> PathBuf {
    if !path.components().any(|part| part == Component::ParentDir) {
        return path;
    }
    let mut place = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => {
                place = std::fs::canonicalize(&place).unwrap_or(place);
                place.pop();
            }
            part @ (Component::Prefix(_)
            | Component::RootDir
            | Component::CurDir
            | Component::Normal(_)) => place.push(part),
        }
    }
    place
}

/// The text of the innermost error. The outer errors only repeat the path or URL, which the caller
/// adds itself.
pub(crate) fn innermost(error: &dyn Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// Reports a stop from the third call of `is_stopped` on.
    struct Third(AtomicU32);

    impl Stop for Third {
        fn is_stopped(&self) -> bool {
            self.0.fetch_add(1, Ordering::Relaxed) >= 2
        }
    }

    #[test]
    fn objects_of_a_bucket_share_a_store_whatever_their_names() {
        for bucket in ["s3://bucket/", "https://s3.region.amazonaws.com/bucket"] {
            for name in ["", "/a", "/a b/ä", "/a%2Fb"] {
                let url = url(&format!("{}{name}", bucket.trim_end_matches('/'))).unwrap();
                let (_, path) = ObjectStoreScheme::parse(&url).unwrap();
                assert_eq!(store_name(&url, &path).unwrap(), bucket);
            }
        }
    }

    #[test]
    fn slow_request_gives_signs_of_life_until_stopped() {
        let stores = Stores::new().with_watchdog(Arc::new(Third(AtomicU32::new(0))));
        let location = stores.locate("memory:///slow").unwrap();
        let error = location.wait::<()>(std::future::pending()).unwrap_err();
        assert_eq!(innermost(&error), "stopped");
    }

    #[test]
    fn stop_ends_a_cleanup_request_after_its_grace() {
        let stores = Stores::new().with_watchdog(Arc::new(Third(AtomicU32::new(2))));
        let location = stores.locate("memory:///slow").unwrap();
        let grace = Duration::from_millis(300);
        let begun_at = Instant::now();
        location.wait_for::<()>(std::future::pending(), grace).unwrap_err();
        assert!(begun_at.elapsed() >= grace);
    }
}
