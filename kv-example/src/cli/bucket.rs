//! Copies a backup between a directory and an object store.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::TryStreamExt;
use object_store::buffered::BufWriter;
use object_store::path::Path as Key;
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::fs;
use tokio::io::AsyncWriteExt;

use crate::failure::Failure;
use crate::output;
use crate::stdio::tell;

/// This file is uploaded last, so that an interrupted upload cannot be mistaken for a complete
/// backup.
const IDENTITY: &str = "identity";
const FOLDERS: [&str; 3] = ["log", "snapshots", ""];
/// The size of one part of an upload. S3 allows 10,000 parts for an object, so a snapshot can be as
/// large as 320 GB.
const PART_BYTES: usize = 32 * 1024 * 1024;

/// The place of a backup in an object store.
pub(super) struct Bucket {
    url: String,
    store: Arc<dyn ObjectStore>,
    prefix: Key,
    /// The directory, if the URL begins with `file://`.
    local: Option<PathBuf>,
}

impl Bucket {
    /// Opens the object store at `url`. The address of the server and the credentials come from
    /// environment variables.
    pub(super) fn open(url: &str) -> Result<Bucket, Failure> {
        let settings = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .filter(|(name, _)| {
                ["AWS_", "GOOGLE_", "AZURE_"].iter().any(|start| name.starts_with(start))
            });
        let open = || Ok(object_store::parse_url_opts(&url::Url::parse(url)?, settings)?);
        let (store, prefix) = open().map_err(failed(url))?;
        let parsed = url::Url::parse(url).ok().filter(|url| url.scheme() == "file");
        let local = parsed.and_then(|url| url.to_file_path().ok());
        Ok(Bucket { url: url.to_owned(), store: store.into(), prefix, local })
    }

    pub(super) async fn upload(&self, dir: &Path) -> Result<(), Failure> {
        self.upload_files(dir).await.map_err(failed(&self.url))
    }

    pub(super) async fn download(&self, dir: &Path) -> Result<(), Failure> {
        self.download_files(dir).await.map_err(failed(&self.url))
    }

    fn key(&self, folder: &str, name: &str) -> Key {
        self.prefix.parts().chain([folder.into(), name.into()]).collect()
    }

    async fn upload_files(&self, dir: &Path) -> Result<(), Box<dyn Error>> {
        let mut objects = self.store.list(Some(&self.prefix));
        while let Some(object) = objects.try_next().await? {
            // Skip empty objects: some stores represent each folder by one.
            if object.size > 0 {
                return Err(
                    format!("it holds {} already; choose a new place", object.location).into()
                );
            }
        }
        if let Some(local) = &self.local {
            // The object store creates files that all users can read. So give the directory the
            // private permissions of `dir`.
            fs::create_dir_all(local).await?;
            fs::set_permissions(local, fs::metadata(dir).await?.permissions()).await?;
        }
        let mut files = Vec::new();
        for folder in FOLDERS {
            for file in std::fs::read_dir(dir.join(folder))? {
                let file = file?;
                let metadata = file.metadata()?;
                if metadata.is_file() && metadata.len() > 0 {
                    files.push((
                        self.key(folder, &file.file_name().to_string_lossy()),
                        file.path(),
                        metadata.len(),
                    ));
                }
            }
        }
        files.sort_by_key(|(key, ..)| key.filename() == Some(IDENTITY));
        for (key, path, bytes) in files {
            announce("uploading", &key, bytes);
            let mut object = BufWriter::with_capacity(Arc::clone(&self.store), key, PART_BYTES)
                .with_max_concurrency(2);
            tokio::io::copy(&mut fs::File::open(path).await?, &mut object).await?;
            object.shutdown().await?;
        }
        Ok(())
    }

    async fn download_files(&self, dir: &Path) -> Result<(), Box<dyn Error>> {
        match self.store.head(&self.key("", IDENTITY)).await {
            Err(object_store::Error::NotFound { .. }) => {
                return Err("there is no complete backup; check the URL".into());
            }
            found => found?,
        };
        for folder in FOLDERS {
            fs::create_dir_all(dir.join(folder)).await?;
            for object in self.store.list_with_delimiter(Some(&self.key(folder, ""))).await?.objects
            {
                let Some(name) = object.location.filename().filter(|_| object.size > 0) else {
                    continue;
                };
                announce("downloading", &object.location, object.size);
                let mut file = fs::File::create(dir.join(folder).join(name)).await?;
                for start in (0..object.size).step_by(PART_BYTES) {
                    let end = object.size.min(start.saturating_add(PART_BYTES as u64));
                    file.write_all(&self.store.get_range(&object.location, start..end).await?)
                        .await?;
                }
                file.flush().await?;
            }
        }
        Ok(())
    }
}

fn announce(action: &str, key: &Key, bytes: u64) {
    if bytes >= 1024 * 1024 {
        tell(&format!("{action} {key}, {}", output::size(bytes)));
    }
}

fn failed(url: &str) -> impl FnOnce(Box<dyn Error>) -> Failure {
    move |error| Failure::environment(format!("{url}: {error}"))
}
