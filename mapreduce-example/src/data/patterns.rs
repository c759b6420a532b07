//! Finds the files that a pattern or a folder names.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use glob::{MatchOptions, Pattern};

use super::inputs::{InputError, SPLITS_MAX};
use super::layout::{MERGED, PART, SUCCESS, SUCCESS_PREFIX};
use super::location::{DataError, Location, Stores};

/// A path segment that stands for any number of folders.
const ANY_FOLDERS: &str = "**";

/// The files that an input names, with their sizes in bytes, in the order of their URLs.
pub(super) fn matching(stores: &Stores, pattern: &str) -> Result<Vec<(Location, u64)>, InputError> {
    let place = stores.locate(pattern)?;
    let missing = match bytes_of(&place) {
        Ok(bytes) => return Ok(vec![(place, bytes)]),
        Err(DataError::Missing { .. }) => DataError::Missing { place: pattern.to_owned() },
        Err(error @ (DataError::Failed { .. } | DataError::Damaged { .. })) => {
            return Err(error.into());
        }
    };
    let mut found = if is_folder(&place)? {
        files_of(place)?
    } else if place.segments().iter().any(|segment| is_pattern(segment)) {
        files_like(&place, pattern)?
    } else {
        return Err(missing.into());
    };
    if found.is_empty() {
        return Err(InputError::NoMatch { pattern: pattern.to_owned() });
    }
    found.sort_by(|(one, _), (other, _)| one.url().cmp(other.url()));
    Ok(found)
}

/// Removes the files that only accompany the results of a job: `_SUCCESS` beside any result, and `merged`
/// beside all the parts that it repeats. `files` must hold all inputs together, because a shell turns a
/// pattern into separate names.
pub(super) fn count_results_once(files: &mut Vec<(Location, u64)>) {
    // A typed URL may escape other characters than one that `join` has built.
    let identity = |file: &Location| (file.root().url().to_owned(), file.segments());
    let mut wanted: BTreeSet<_> = files.iter().map(|(file, _)| identity(file)).collect();
    for (file, _) in files.iter().filter(|(file, _)| [MERGED, SUCCESS].contains(&file.file_name()))
    {
        let Some(folder) = folder_of(file) else { continue };
        let is_wanted = |name: &str| wanted.contains(&identity(&folder.join(name)));
        // A user may have the right to read a named file, but not to list its folder.
        let parts = list(&folder, &|name| name.starts_with(PART)).unwrap_or_default().objects;
        let has_a_part = parts.iter().any(|part| is_wanted(part));
        let is_surplus = match file.file_name() == SUCCESS {
            true => has_a_part || is_wanted(MERGED),
            false => has_a_part && parts.iter().all(|part| is_wanted(part)),
        };
        if is_surplus && has_published_results(&folder) {
            wanted.remove(&identity(file));
        } else if has_a_part && file.file_name() == MERGED {
            tracing::warn!("lines count twice if {} repeats the parts beside it", file.name());
        }
    }
    files.retain(|(file, _)| wanted.contains(&identity(file)));
}

fn folder_of(file: &Location) -> Option<Location> {
    let segments = file.segments();
    let (_, parents) = segments.split_last()?;
    Some(parents.iter().fold(file.root(), |folder, name| folder.join(name)))
}

/// Whether a job of this program has published its results in `folder`.
fn has_published_results(folder: &Location) -> bool {
    let success = folder.join(SUCCESS);
    let bytes = SUCCESS_PREFIX.len() as u64;
    bytes_of(&success).is_ok_and(|size| size >= bytes)
        && success.read_range(0..bytes).is_ok_and(|head| head == SUCCESS_PREFIX)
}

/// Whether any of these files in `folder` is a result of a job, also of another program such as Hadoop.
fn are_results(folder: &Location, names: &[String]) -> bool {
    names.iter().any(|name| name == MERGED || name.starts_with(PART))
        && folder.join(SUCCESS).head().is_ok()
}

fn warn_of_results(folder: &Location) {
    tracing::warn!("the input contains the results of another job: {}", folder.name());
}

fn is_folder(place: &Location) -> Result<bool, DataError> {
    if let Some(path) = place.local_path() {
        return Ok(path.is_dir());
    }
    let list = place.list()?;
    Ok(!list.objects.is_empty() || !list.common_prefixes.is_empty())
}

/// The files in a folder and in all folders below it. As in Hadoop, names that begin with `.` or
/// `_` are skipped.
fn files_of(folder: Location) -> Result<Vec<(Location, u64)>, InputError> {
    let is_wanted = |name: &str| !name.starts_with(['.', '_']);
    let mut found = Vec::new();
    let named = folder.url().to_owned();
    for folder in folders_below(vec![folder], &is_wanted)? {
        let names = list(&folder, &is_wanted)?.objects;
        let are_results = are_results(&folder, &names);
        if are_results && folder.url() != named {
            warn_of_results(&folder);
        }
        for name in names {
            // Skip the file `merged` among the results of a job, because it repeats the content of
            // the other files.
            if !are_results || name != MERGED {
                add(&mut found, folder.join(&name))?;
            }
        }
    }
    Ok(found)
}

/// The files whose paths match the path of `place`.
fn files_like(place: &Location, pattern: &str) -> Result<Vec<(Location, u64)>, InputError> {
    let mut segments = place.segments();
    if segments.last().is_some_and(|last| last == ANY_FOLDERS) {
        segments.push("*".to_owned());
    }
    let Some((last, parents)) = segments.split_last() else { return Ok(Vec::new()) };
    // Treat only the segments that the user typed as patterns. If the user typed a relative path, `place`
    // begins with the working directory, and a `*` or `[` in that directory's name is not a wildcard.
    let typed = pattern
        .split(std::path::is_separator)
        .filter(|part| !matches!(*part, "" | "." | ".."))
        .count();
    let (literal, parents) =
        parents.split_at(place.segments().len().saturating_sub(typed).min(parents.len()));
    let mut folders = vec![literal.iter().fold(place.root(), |folder, name| folder.join(name))];
    for segment in parents {
        folders = descend(folders, segment, pattern)?;
    }
    // The user has chosen the folder before the first wildcard, but may not know of results below it.
    let named_depth = literal.len() + parents.iter().take_while(|name| !is_pattern(name)).count();
    let mut found = Vec::new();
    for folder in folders {
        if is_pattern(last) {
            let names = list(&folder, &matcher(last, pattern)?)?.objects;
            if folder.segments().len() > named_depth && are_results(&folder, &names) {
                warn_of_results(&folder);
            }
            for name in names {
                // A listed file may still be unreadable. This is an error, because the results
                // would be incomplete without the file.
                add(&mut found, folder.join(&name))?;
            }
            continue;
        }
        match add(&mut found, folder.join(last)) {
            Ok(()) | Err(InputError::Data(DataError::Missing { .. })) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

fn add(found: &mut Vec<(Location, u64)>, input: Location) -> Result<(), InputError> {
    let bytes = bytes_of(&input)?;
    found.push((input, bytes));
    if found.len() > SPLITS_MAX { Err(InputError::TooMany) } else { Ok(()) }
}

fn descend(
    folders: Vec<Location>,
    segment: &str,
    pattern: &str,
) -> Result<Vec<Location>, InputError> {
    if segment == ANY_FOLDERS {
        return folders_below(folders, &matcher("*", pattern)?);
    }
    if !is_pattern(segment) {
        return Ok(folders.into_iter().map(|folder| folder.join(segment)).collect());
    }
    let is_wanted = matcher(segment, pattern)?;
    let mut below = Vec::new();
    for folder in folders {
        below.extend(list(&folder, &is_wanted)?.folders.iter().map(|name| folder.join(name)));
        if below.len() > SPLITS_MAX {
            return Err(InputError::TooMany);
        }
    }
    Ok(below)
}

/// These folders and all folders below them, each of them once. Symbolic links to folders are not
/// followed, because they may lead back to a folder above.
fn folders_below(
    mut folders: Vec<Location>,
    is_wanted: &dyn Fn(&str) -> bool,
) -> Result<Vec<Location>, InputError> {
    let mut seen: BTreeSet<String> = folders.iter().map(|folder| folder.url().to_owned()).collect();
    let mut next = 0;
    while let Some(folder) = folders.get(next).cloned() {
        next += 1;
        for name in list(&folder, is_wanted)?.folders {
            let below = folder.join(&name);
            let is_link = below.local_path().is_some_and(|path| path.is_symlink());
            if !is_link && seen.insert(below.url().to_owned()) {
                folders.push(below);
            }
        }
        if folders.len() > SPLITS_MAX {
            return Err(InputError::TooMany);
        }
    }
    Ok(folders)
}

/// The names of the folders and files in a folder that pass a filter.
#[derive(Default)]
struct Listed {
    folders: Vec<String>,
    objects: Vec<String>,
}

fn list(folder: &Location, is_wanted: &dyn Fn(&str) -> bool) -> Result<Listed, DataError> {
    if let Some(path) = folder.local_path() {
        return list_local(folder, &path, is_wanted);
    }
    let list = folder.list()?;
    let names = |paths: Vec<object_store::path::Path>| {
        let names = paths.into_iter().filter_map(|path| Some(path.filename()?.to_owned()));
        names.filter(|name| is_wanted(name)).collect()
    };
    let objects = list.objects.into_iter().map(|object| object.location).collect();
    Ok(Listed { folders: names(list.common_prefixes), objects: names(objects) })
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
        if is_folder { &mut listed.folders } else { &mut listed.objects }.push(name);
    }
    Ok(listed)
}

/// The size of an input in bytes. A local input must be a regular file, and its path must lead to the same
/// file in every process (unlike `/dev/stdin`, for example).
fn bytes_of(input: &Location) -> Result<u64, DataError> {
    if let Some(path) = input.local_path() {
        // These checks come before the file is opened, because opening a pipe may block forever.
        match fs::metadata(&path) {
            Ok(metadata) if metadata.is_dir() => {}
            Ok(metadata) if !metadata.is_file() => {
                return Err(unreadable(input, "it is no regular file: it can be read only once"));
            }
            Ok(_) if is_of_a_process(&path) => {
                return Err(unreadable(input, "another process finds something else there"));
            }
            Ok(_) if is_hidden(input.file_name()) => {
                let reason = "a name that ends with # and digits is reserved for unfinished \
                     files: rename the file";
                return Err(unreadable(input, reason));
            }
            // `head` below reports all other problems.
            Ok(_) | Err(_) => {}
        }
    }
    Ok(input.head()?.size)
}

/// Whether the path is below `/proc`, or is a link into it, such as `/dev/stdin`. Such a path can lead to a
/// different file in each process.
fn is_of_a_process(path: &Path) -> bool {
    let leads_there =
        |path: std::io::Result<PathBuf>| path.is_ok_and(|path| path.starts_with("/proc"));
    leads_there(fs::read_link(path))
        || path.parent().is_some_and(|path| leads_there(fs::canonicalize(path)))
}

/// Whether the name ends with `#` and digits. `object_store` mistakes such a file for one of its own
/// unfinished uploads, and hides the file.
fn is_hidden(name: &str) -> bool {
    name.split_once('#').is_some_and(|(_, number)| {
        !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
    })
}

fn unreadable(place: &Location, reason: &str) -> DataError {
    DataError::Failed { place: place.name(), reason: reason.to_owned() }
}

const AS_A_SHELL: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: true,
};

fn is_pattern(segment: &str) -> bool {
    segment.contains(['*', '?', '['])
}

/// Returns a function that compares a name with a segment of a pattern.
fn matcher(segment: &str, pattern: &str) -> Result<impl Fn(&str) -> bool, InputError> {
    let matcher = Pattern::new(segment).map_err(|error| InputError::Pattern {
        pattern: pattern.to_owned(),
        reason: error.msg.to_owned(),
    })?;
    Ok(move |name: &str| matcher.matches_with(name, AS_A_SHELL))
}
