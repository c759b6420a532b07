//! Decides which of the changed files take effect.
//!
//! The folder has three parts: the revocation lists, the authorities, and the certificate with its
//! key. A bad part must not stop the cluster, and must not hold back a good part. Parts can also depend on each
//! other, such as a new authority and a certificate that it has issued. So the reload first tries all changed
//! parts together, and then falls back to subsets of them. A key file takes effect as a whole, or not at all.

use std::path::Path;

use super::credentials::Credentials;
use super::errors::TlsError;
use super::files::{AUTHORITIES, CERTIFICATE, Files, REVOCATIONS, file_of};
use super::self_test::Owner;

/// The folder's three parts, as bit flags. Their combinations are tried in descending numeric order. So if
/// two changed parts each work alone but not together, the one with the higher bit takes effect.
const OWN: u8 = 1;
const TRUSTED: u8 = 2;
const REVOKED: u8 = 4;

pub(super) struct Reload<'a> {
    pub(super) path: &'a Path,
    /// The files in use, and their credentials.
    pub(super) used: (&'a Files, &'a Credentials),
    pub(super) read: &'a Files,
    pub(super) owner: Option<&'a Owner>,
}

impl Reload<'_> {
    /// Returns two things: the files to use from now on, or `None` if nothing changes; and an error if any
    /// changed file was refused.
    pub(super) fn decide(&self) -> (Option<(Files, Credentials)>, Result<(), TlsError>) {
        let (used, _) = self.used;
        let read = self.read;
        let mut changed: u8 = 0;
        if read.own != used.own {
            changed |= OWN;
        }
        if read.authorities != used.authorities {
            changed |= TRUSTED;
        }
        if read.revocations != used.revocations {
            changed |= REVOKED;
        }
        if changed == 0 {
            return (None, Ok(()));
        }
        let error = match self.attempt(changed) {
            Ok(new) => return (Some(new), Ok(())),
            Err(error) => error,
        };
        if read.is_key_file {
            return (None, Err(TlsError(format!("{error} (the change has no effect)"))));
        }
        let mut subsets = (1..changed).rev().filter(|parts| parts & !changed == 0);
        let found = subsets.find_map(|parts| Some((parts, self.attempt(parts).ok()?)));
        let (taken, new) = found.unzip();
        let refused = changed & !taken.unwrap_or(0);
        let names = [(OWN, CERTIFICATE), (TRUSTED, AUTHORITIES), (REVOKED, REVOCATIONS)];
        let names = names.iter().filter(|(part, _)| refused & part != 0).map(|(_, name)| *name);
        let names = names.collect::<Vec<_>>().join(" and ");
        (new, Err(TlsError(format!("{error} (the change of {names} has no effect)"))))
    }

    /// Tries a mix of files: the newly read version of `parts`, and the version in use of all other parts.
    fn attempt(&self, parts: u8) -> Result<(Files, Credentials), TlsError> {
        let (used, old) = self.used;
        let source = |part| if parts & part == 0 { used } else { self.read };
        let files = Files {
            is_key_file: self.read.is_key_file,
            own: source(OWN).own.clone(),
            authorities: source(TRUSTED).authorities.clone(),
            revocations: source(REVOKED).revocations.clone(),
        };
        let new = Credentials::tried(self.path, &files)?;
        new.check_successor_of(old, self.owner)
            .map_err(|denial| TlsError::at(self.path, denial))?;
        if parts & REVOKED != 0 {
            let now = &new.list_issuers;
            let before = &old.list_issuers;
            let mut checked = now.check_successor_of(before);
            // Both `ca.crl` and `ca.crt` have changed, but this attempt combines the new `ca.crl` with the
            // old `ca.crt`. Suppose that an authority was removed from both files. The old `ca.crt` would
            // still trust that authority, but its revocation list would be missing, so the revoked
            // certificates would be valid again. Therefore refuse this combination if it drops any list.
            if files.authorities != self.read.authorities {
                checked = checked.and_then(|()| now.check_keeps_all_of(before));
            }
            checked.map_err(|problem| TlsError::at(&file_of(self.path, REVOCATIONS), problem))?;
        }
        Ok((files, new))
    }
}
