//! Lists the folders in which inputs are searched, with few requests to a bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use super::inputs::SPLITS_MAX;
use super::layout::SUCCESS;
use super::location::{DataError, Location};

/// A bucket lists this many objects for each request, however many folders they are in.
const PAGE_OBJECTS: usize = 1000;

/// A tree with more objects is listed folder by folder, so that the unwanted objects take no memory.
const TREE_OBJECTS_MAX: usize = 2 * SPLITS_MAX;

/// The folders and files in a folder.
#[derive(Clone, Default)]
pub(super) struct Listed {
    pub(super) folders: BTreeSet<String>,
    /// The name of each file, and its size in bytes unless it is local.
    pub(super) objects: BTreeMap<String, Option<u64>>,
    /// Whether the folder has the file `_SUCCESS`, even if the filter has removed that name.
    pub(super) has_success: bool,
}

/// The folders of one store whose contents are already known, by the segments of their paths.
#[derive(Default)]
pub(super) struct Listings(BTreeMap<Vec<String>, Listed>);

impl Listings {
    /// Learns the contents of `folder` and of all folders below it, unless that takes more than `requests_max`
    /// requests.
    pub(super) fn load_tree(
        &mut self,
        folder: &Location,
        requests_max: usize,
    ) -> Result<(), DataError> {
        let top = folder.segments();
        if folder.local_path().is_some() || self.knows(folder) {
            return Ok(());
        }
        let objects_max = requests_max.saturating_mul(PAGE_OBJECTS).min(TREE_OBJECTS_MAX);
        for object in folder.list_below(objects_max)?.unwrap_or_default() {
            let mut path = Vec::from_iter(object.location.parts().map(|it| it.as_ref().to_owned()));
            let mut size = Some(object.size);
            while path.len() > top.len()
                && let Some(name) = path.pop()
            {
                let parent = self.0.entry(path.clone()).or_default();
                if size.is_some() {
                    // The empty marker `a/` is listed under the same name as the object `a`.
                    let known = parent.objects.entry(name).or_default();
                    *known = size.take().max(*known);
                } else {
                    parent.folders.insert(name);
                }
            }
        }
        Ok(())
    }

    /// Returns whether [`Listings::list`] needs no request for `folder`.
    pub(super) fn knows(&self, folder: &Location) -> bool {
        self.0.contains_key(&folder.segments())
    }

    /// Returns the folders and files in `folder` whose names pass a filter.
    pub(super) fn list(
        &self,
        folder: &Location,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<Listed, DataError> {
        if let Some(path) = folder.local_path() {
            return list_local(folder, &path, is_wanted);
        }
        let known = self.0.get(&folder.segments()).cloned();
        let Listed { mut folders, mut objects, .. } =
            known.map_or_else(|| list_remote(folder), Ok)?;
        let has_success = objects.contains_key(SUCCESS);
        // Some programs mark a folder by an empty object of the same name.
        objects.retain(|name, bytes| {
            is_wanted(name) && !(*bytes == Some(0) && folders.contains(name))
        });
        folders.retain(|name| is_wanted(name));
        Ok(Listed { folders, objects, has_success })
    }
}

fn list_remote(folder: &Location) -> Result<Listed, DataError> {
    let list = folder.list()?;
    let name = |path: &object_store::path::Path| path.filename().map(str::to_owned);
    let objects = list.objects.iter().filter_map(|it| Some((name(&it.location)?, Some(it.size))));
    let folders = list.common_prefixes.iter().filter_map(name);
    Ok(Listed { folders: folders.collect(), objects: objects.collect(), has_success: false })
}

/// Lists a local folder without `object_store`, which silently omits entries that it cannot read.
fn list_local(
    folder: &Location,
    path: &Path,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Listed, DataError> {
    let mut listed = Listed::default();
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(listed);
        }
        Err(error) => return Err(unreadable(folder, &error.to_string())),
    };
    for entry in entries {
        let entry = entry.map_err(|error| unreadable(folder, &error.to_string()))?;
        let name = entry.file_name();
        listed.has_success |= name == SUCCESS;
        if !is_wanted(&name.to_string_lossy()) {
            continue;
        }
        // `fs::metadata` follows symbolic links, so a link to a folder counts as a folder.
        let is_folder = fs::metadata(entry.path()).is_ok_and(|metadata| metadata.is_dir());
        let Ok(name) = name.into_string() else {
            let place = entry.path().display().to_string();
            return Err(DataError::Failed { place, reason: "its name is not UTF-8".to_owned() });
        };
        if name.contains(|c: char| c.is_ascii_control()) {
            let place = format!("{:?}", entry.path());
            let reason = "its name contains a control character: rename the file".to_owned();
            return Err(DataError::Failed { place, reason });
        }
        if is_folder {
            listed.folders.insert(name);
        } else {
            listed.objects.insert(name, None);
        }
    }
    Ok(listed)
}

pub(super) fn unreadable(place: &Location, reason: &str) -> DataError {
    DataError::Failed { place: place.name(), reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use crate::data::patterns::matching;
    use crate::data::{Stores, splits};
    use crate::task::Stop;

    /// Counts the calls of a watchdog, of which each request makes two.
    #[derive(Default)]
    struct Calls(AtomicUsize);

    impl Stop for Calls {
        fn is_stopped(&self) -> bool {
            self.0.fetch_add(1, Ordering::Relaxed);
            false
        }
    }

    fn put(stores: &Stores, name: &str, text: &'static str) {
        stores.locate(&format!("memory:///{name}")).unwrap().put(text.into()).unwrap();
    }

    #[test]
    fn empty_object_does_not_hide_the_folder_that_it_marks() {
        let stores = Stores::new();
        // A bucket answers for its root as if that were an empty object.
        for marker in ["", "logs", "logs/old"] {
            put(&stores, marker, "");
        }
        for name in ["logs/a", "logs/old/b", "logs/_skipped/c"] {
            put(&stores, name, "text");
        }
        for input in ["", "logs", "logs/", "logs/**/[ab]"] {
            let found = matching(&stores, &format!("memory:///{input}")).unwrap();
            let urls = Vec::from_iter(found.iter().map(|(file, _)| file.url()));
            assert_eq!(urls, ["memory:///logs/a", "memory:///logs/old/b"], "{input}");
        }
        assert!(matching(&stores, "memory:///l*").is_err());
    }

    #[test]
    fn whole_bucket_is_found_with_few_requests() {
        let stores = Stores::new();
        for number in 0..2000 {
            put(&stores, &format!("{}/a {number}", number % 200), "text");
        }
        let calls = Arc::new(Calls::default());
        let found = matching(&stores.with_watchdog(calls.clone()), "memory:///").unwrap();
        let requests = calls.0.load(Ordering::Relaxed) / 2;
        // A real bucket needs one more request for the second page of each listing.
        assert!(found.len() == 2000 && requests <= 10, "{} in {requests}", found.len());
    }

    #[test]
    fn submission_needs_one_request_for_each_object() {
        const OBJECTS: usize = 200;
        let stores = Stores::new();
        for number in 0..OBJECTS {
            put(&stores, &format!("in/{number}/part-0"), "text");
        }
        for input in ["memory:///in", "memory:///in/**/part-*", "memory:///in/*/part-0"] {
            let calls = Arc::new(Calls::default());
            splits(&stores.with_watchdog(calls.clone()), &[input.to_owned()], 100, &[].into())
                .unwrap();
            let requests = calls.0.load(Ordering::Relaxed) / 2;
            assert!((OBJECTS..OBJECTS + 5).contains(&requests), "{input}: {requests}");
        }
    }
}
