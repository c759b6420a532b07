//! Keeps two imports from writing at the same time.
//!
//! Each write of an import is a transaction, on the condition that the manifest and the key `import~` are unchanged.
//! The next import deletes that key, and so ends the earlier one, even if that is only paused. Changing the manifest
//! would do the same, but a full store admits only deletions.

use bytes::Bytes;
use ring::rand::{SystemRandom, generate};

use super::import::{ImportError, Place};
use super::{MANIFEST_KEY, Manifest};
use crate::clerk::Clerk;
use crate::store::{Command, Condition, Response, Transaction, Version, Versioned, Write};

/// The key that names the running import.
const OWNER_KEY: &str = "import~";

/// The right to change the text, until the next import begins.
pub(super) struct Claim<'a> {
    clerk: &'a Clerk,
    /// The stored manifest, or the default if there is none.
    pub(super) manifest: Manifest,
    pub(super) manifest_version: Version,
    owner_version: Version,
}

impl<'a> Claim<'a> {
    /// Ends any other import. Until [`Claim::set`] has succeeded, the caller may delete only leftovers, because
    /// another import can hold the same claim.
    pub(super) async fn take(clerk: &'a Clerk) -> Result<Claim<'a>, ImportError> {
        let dismiss = Command::Delete { key: OWNER_KEY.to_owned(), version: None };
        clerk.client().propose_until_answered(&dismiss).await.map_err(Place::Manifest.failed())?;
        let (manifest, manifest_version) = read_manifest(clerk).await?;
        Ok(Claim { clerk, manifest, manifest_version, owner_version: Version::ABSENT })
    }

    /// Makes the writes, unless another import has begun. It is harmless if they are made twice.
    pub(super) async fn write(&self, writes: Vec<Write>, place: Place) -> Result<(), ImportError> {
        let conditions = vec![
            Condition { key: MANIFEST_KEY.to_owned(), version: self.manifest_version },
            Condition { key: OWNER_KEY.to_owned(), version: self.owner_version },
        ];
        let command = Command::Transact(Transaction { conditions, writes });
        let answered = self.clerk.client().propose_until_answered(&command).await;
        let is_made =
            matches!(answered.map_err(place.failed())?.response, Response::Committed { .. });
        is_made.then_some(()).ok_or_else(contended)
    }

    pub(super) async fn set(&mut self, manifest: Manifest) -> Result<(), ImportError> {
        // Without random numbers, the versions still tell most imports apart.
        let random = generate::<[u8; 8]>(&SystemRandom::new()).map(|random| random.expose());
        let id = Bytes::from(format!("{:016x}", u64::from_le_bytes(random.unwrap_or_default())));
        let put = |key: &str, value| Write::Put { key: key.to_owned(), value, lease: None };
        let writes = vec![put(MANIFEST_KEY, manifest.to_bytes()), put(OWNER_KEY, id.clone())];
        match self.write(writes, Place::Manifest).await {
            // A resent transaction fails if its first copy has succeeded. The id shows whether it has.
            Ok(()) | Err(ImportError::Contended { .. }) => {}
            Err(error) => return Err(error),
        }
        let (stored, version) = read_manifest(self.clerk).await?;
        let owner = self.clerk.get(OWNER_KEY).await.map_err(Place::Manifest.failed())?;
        let owner =
            owner.filter(|owner| owner.value == id && stored == manifest).ok_or_else(contended)?;
        *self =
            Claim { manifest, manifest_version: version, owner_version: owner.version, ..*self };
        Ok(())
    }

    /// Ends the import. If that fails, the next import deletes the key.
    pub(super) async fn release(self) {
        let _ =
            self.write(vec![Write::Delete { key: OWNER_KEY.to_owned() }], Place::Manifest).await;
    }
}

pub(super) async fn read_manifest(clerk: &Clerk) -> Result<(Manifest, Version), ImportError> {
    let stored = clerk.get(MANIFEST_KEY).await.map_err(Place::Manifest.failed())?;
    let Some(Versioned { version, value, .. }) = stored else {
        return Ok((Manifest::default(), Version::ABSENT));
    };
    let foreign = || ImportError::Foreign { key: MANIFEST_KEY.to_owned() };
    Ok((Manifest::from_bytes(&value).ok_or_else(foreign)?, version))
}

fn contended() -> ImportError {
    ImportError::Contended { key: MANIFEST_KEY.to_owned() }
}
