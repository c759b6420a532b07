//! The file of bearer tokens. Each line is `ROLE NAME sha256:HASH`.
//!
//! A token consists of 256 random bits and cannot be guessed, so neither a salt nor a slow hash function is
//! needed. The node compares only hashes, so the duration of a look-up reveals nothing about a token.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::thread;
use std::time::Duration;

use data_encoding::HEXLOWER;
use raft_rsm::Principal;
use raft_rsm::storage::fs::{FileSystem, StdFileSystem};
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};

#[cfg(unix)]
use crate::stdio::{one_line, tell};
use crate::text;

/// The maximum size of the file. It suffices for about 10,000 tokens.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The interval at which the file is read. A change takes effect only when two reads in a row
/// return the same content, so that a half-written file is never used.
const RELOAD_INTERVAL: Duration = Duration::from_millis(250);

/// The owners of the tokens, by hash.
type Owners = BTreeMap<String, Principal>;

#[derive(Debug)]
pub(super) struct Tokens(Arc<RwLock<Owners>>);

impl Tokens {
    /// Reads the file, and starts a thread that reloads it after each change. The thread ends when
    /// this value is dropped.
    pub(super) fn open(path: PathBuf) -> Result<Tokens, String> {
        let owners = Arc::new(RwLock::new(read_valid(&path)?));
        // A pipe can be read only once.
        if !path.is_file() {
            return Ok(Tokens(owners));
        }
        let followed = Arc::downgrade(&owners);
        let started = thread::Builder::new()
            .name("tokens".to_owned())
            .spawn(move || follow(&path, &followed));
        started.map(|_| Tokens(owners)).map_err(|error| format!("cannot start a thread: {error}"))
    }

    pub(super) fn owner(&self, hash: &str) -> Option<Principal> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(hash).cloned()
    }
}

/// Creates a token, adds its hash to the file, and returns the token. The token begins with
/// `prefix` and an underscore.
pub(crate) fn add(path: &Path, owner: &Principal, prefix: &str) -> Result<String, String> {
    let failed = |error: io::Error| format!("cannot write {}: {error}", path.display());
    // A new file is private. An existing one stays readable, because a node of another user may need it.
    match StdFileSystem.create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => drop(created.map_err(failed)?),
    }
    let mut file = File::options().append(true).open(path).map_err(failed)?;
    read_valid(path)?;
    let random = generate::<[u8; 32]>(&SystemRandom::new())
        .map_err(|_| "the system provides no random numbers")?;
    let token = format!("{prefix}_{}", HEXLOWER.encode(&random.expose()));
    let open_line = if read(path)?.ends_with(|last| last != '\n') { "\n" } else { "" };
    let line = format!("{open_line}{} {} sha256:{}\n", owner.access, owner.name, hash(&token));
    let line = text::encode_for(path, &line).map_err(failed)?;
    // Nodes reject all tokens of a file that exceeds `FILE_BYTES_MAX`, so do not let the file grow beyond
    // that size.
    if file.metadata().map_err(failed)?.len() + line.len() as u64 > FILE_BYTES_MAX {
        let path = path.display();
        return Err(format!(
            "{path} would have more than {FILE_BYTES_MAX} bytes; delete old lines"
        ));
    }
    file.write_all(&line).and_then(|()| file.sync_all()).map_err(failed)?;
    Ok(token)
}

pub(crate) fn hash(token: &str) -> String {
    HEXLOWER.encode(digest(&SHA256, token.as_bytes()).as_ref())
}

/// Reloads the file after each change. If the changed file has invalid lines, its valid lines still replace
/// the old tokens. If the node kept the old tokens instead, a typing error in one line would leave a revoked
/// token valid.
fn follow(path: &Path, owners: &Weak<RwLock<Owners>>) {
    let mut previous = read(path);
    let mut is_used = false;
    loop {
        thread::sleep(RELOAD_INTERVAL);
        let Some(owners) = owners.upgrade() else { return };
        let text = read(path);
        if text != previous {
            previous = text;
            is_used = false;
        } else if !is_used {
            let (valid, error) =
                text.map_or_else(|error| (Owners::new(), Some(error)), |text| parse(path, &text));
            if error.is_some() {
                tracing::error!(error, valid = valid.len(), "cannot read all tokens");
            }
            *owners.write().unwrap_or_else(PoisonError::into_inner) = valid;
            is_used = true;
        }
    }
}

fn read_valid(path: &Path) -> Result<Owners, String> {
    let (owners, error) = parse(path, &read(path)?);
    error.map_or(Ok(owners), Err)
}

pub(crate) fn read(path: &Path) -> Result<String, String> {
    let text = File::open(path).and_then(|file| {
        #[cfg(unix)]
        protect(&file, path)?;
        text::read(file, FILE_BYTES_MAX)
    });
    text.map_err(|error| {
        let is_missing = error.kind() == io::ErrorKind::NotFound;
        let advice = if is_missing { "; the command `token` creates this file" } else { "" };
        let name = path.display().to_string();
        let is_folder = |it: &Path| it.parent().is_some() && it.is_dir();
        let is_secret = name.len() >= 64 && !path.ancestors().any(is_folder);
        let name =
            if is_secret { "a value that may be a secret, and so is not shown" } else { &name };
        format!("{name}: {error}{advice}")
    })
}

/// Takes the right to write from other users, who could add their own tokens. Fails if that right remains.
#[cfg(unix)]
fn protect(file: &File, path: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    let open_mode = || {
        let found = file.metadata()?;
        io::Result::Ok(Some(found.mode()).filter(|mode| found.is_file() && mode & 0o002 != 0))
    };
    let Some(mode) = open_mode()? else { return Ok(()) };
    let _ = file.set_permissions(std::fs::Permissions::from_mode(mode & 0o755));
    if open_mode()?.is_some() {
        let problem =
            "all users of this machine can add tokens to it; let its owner run `chmod o-w`";
        return Err(io::Error::other(problem));
    }
    let path = one_line(&path.to_string_lossy());
    tell(&format!("warning: all users could add tokens to {path} until now; check its lines"));
    Ok(())
}

/// Returns the tokens of the valid lines, and an error for the first invalid line. The error does
/// not quote the line, which might contain a token.
fn parse(path: &Path, text: &str) -> (Owners, Option<String>) {
    let mut owners = Owners::new();
    let mut error = None;
    for (number, line) in (1..).zip(text.lines()) {
        let words: Vec<_> =
            line.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
        if let [role, name, hash] = words[..]
            && let (Ok(role), Some(hash)) = (role.parse(), hash.strip_prefix("sha256:"))
            && hash.len() == 64
            && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            owners.insert(hash.to_ascii_lowercase(), Principal::new(name, role));
        } else if !words.is_empty() && error.is_none() {
            error = Some(format!(
                "{}, line {number}: expected ROLE NAME sha256:HASH, as the command `token` writes it",
                path.display()
            ));
        }
    }
    (owners, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_not_added_to_a_full_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "#".repeat(usize::try_from(FILE_BYTES_MAX).unwrap() - 10)).unwrap();
        let error =
            add(file.path(), &Principal::new("bob", raft_rsm::Access::Read), "t").unwrap_err();
        assert!(error.contains("would have more than"), "{error}");
        read_valid(file.path()).unwrap();
    }

    #[test]
    fn edited_file_keeps_its_tokens() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text =
            format!("# team\r\n\r\n read\tbob  sha256:{} # laptop", hash("old").to_uppercase());
        let alice = Principal::new("alice", raft_rsm::Access::Write);
        let mut token = String::new();
        for bytes in text::with_marks(&text) {
            std::fs::write(&file, bytes).unwrap();
            token = add(file.path(), &alice, "t").unwrap();
            let tokens = Tokens::open(file.path().to_owned()).unwrap();
            assert_eq!(tokens.owner(&hash("old")).unwrap().name, "bob");
            assert_eq!(tokens.owner(&hash(&token)).as_ref(), Some(&alice));
        }

        std::fs::write(&file, format!("\nwrite alice {token}")).unwrap();
        let error = Tokens::open(file.path().to_owned()).unwrap_err();
        assert!(error.contains("line 2") && !error.contains(&token), "{error}");
    }

    #[cfg(unix)]
    #[test]
    fn new_file_is_private_and_only_the_owner_can_change_an_old_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tokens");
        let owner = Principal::new("bob", raft_rsm::Access::Read);
        add(&path, &owner, "t").unwrap();
        assert!(test_support::readable_by_others(&path).is_empty());
        test_support::open_to_all(&path);
        add(&path, &owner, "t").unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap()) & 0o777, 0o644);
    }

    #[test]
    fn token_in_the_place_of_the_path_is_not_shown() {
        let secret = hash("any");
        let error = Tokens::open(format!("t_{secret}").into()).unwrap_err();
        assert!(error.contains("may be a secret") && !error.contains(&secret), "{error}");
    }
}
