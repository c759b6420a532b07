//! A small certificate authority. One file holds its key and the list of its certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use data_encoding::HEXLOWER;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::CertificateRevocationListDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use crate::client::read_pem;
use crate::text;

const STATE: &str = "authority.json";
const STATE_BYTES_MAX: u64 = 256 << 20;
const AUTHORITY_LIFETIME: Duration = Duration::from_secs(20 * 365 * 86_400);
/// A certificate becomes valid this long before its creation, so that machines whose clocks are
/// behind accept it.
const BACKDATED: Duration = Duration::from_hours(1);

#[derive(Serialize, Deserialize)]
pub(super) struct Authority {
    pub(super) cluster: String,
    /// The common name of the authority. It is unique, so that a node can trust two authorities at
    /// the same time.
    subject: String,
    /// The private key and the certificate, in PEM form.
    key: String,
    certificate: String,
    last_serial: u64,
    revoked: BTreeSet<u64>,
    /// The nodes and clients, by the names of their folders.
    owners: BTreeMap<String, Owner>,
}

#[derive(Default, Serialize, Deserialize)]
struct Owner {
    uri: String,
    /// The host names and IP addresses of a node. Empty for a client.
    hosts: BTreeSet<String>,
    /// The serial numbers of all certificates that this owner has had.
    serials: Vec<u64>,
    is_revoked: bool,
    needs_certificate: bool,
}

/// The folder of a node or a client, after [`Authority::write`].
pub(super) struct Folder {
    pub(super) name: String,
    pub(super) dir: PathBuf,
    pub(super) uri: String,
    pub(super) state: State,
}

/// The state of the certificate in a folder.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum State {
    New,
    Kept,
    Revoked,
}

impl Authority {
    pub(super) fn new(cluster: String) -> Result<Authority, String> {
        let key = new_key().map_err(cannot_sign)?;
        let id = HEXLOWER.encode(key.public_key_raw().last_chunk().unwrap_or(&[0; 4]));
        let subject = format!("{cluster} CA {id}");
        let certificate = of_authority(&subject).self_signed(&key).map_err(cannot_sign)?.pem();
        Ok(Authority {
            cluster,
            subject,
            key: key.serialize_pem(),
            certificate,
            last_serial: 0,
            revoked: BTreeSet::new(),
            owners: BTreeMap::new(),
        })
    }

    /// Reads the authority in the folder `out`. Returns `None` if the folder has none yet.
    pub(super) fn open(out: &Path) -> Result<Option<Authority>, String> {
        let path = out.join(STATE);
        let text = text::read_file(&path, STATE_BYTES_MAX);
        match text.and_then(|text| Ok(serde_json::from_str(&text)?)) {
            Ok(authority) => Ok(Some(authority)),
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && !out.join("ca.crt").exists() =>
            {
                Ok(None)
            }
            Err(error) => {
                Err(format!("{}: {error}; restore this file, or use another --out", path.display()))
            }
        }
    }

    /// Adds a node or a client, or adds host names to a known node. `path` is the last part of the
    /// URI in its certificate.
    pub(super) fn enrol(
        &mut self,
        out: &Path,
        folder: &str,
        path: &str,
        hosts: BTreeSet<String>,
    ) -> Result<(), String> {
        let uri = format!("raft://{}/{path}", self.cluster);
        let dir = out.join(folder);
        let is_missing = !dir.join("tls.crt").exists();
        let owner = self.owners.entry(folder.to_owned()).or_default();
        let is_free = is_missing && (owner.uri.is_empty() || owner.is_revoked);
        if dir.is_file() || (owner.uri != uri && !is_free) {
            return Err(format!(
                "{} has another owner or role; choose another name, or revoke and delete the folder",
                dir.display()
            ));
        }
        if is_free {
            *owner = Owner { uri, ..Owner::default() };
        }
        owner.needs_certificate |= is_missing || !hosts.is_subset(&owner.hosts);
        owner.hosts.extend(hosts);
        Ok(())
    }

    pub(super) fn revoke(&mut self, folder: &str) -> Result<(), String> {
        let Some(owner) = self.owners.get_mut(folder) else {
            let known: Vec<_> = self.owners.keys().map(String::as_str).collect();
            return Err(format!(
                "cannot revoke {}; expected one of {}",
                raft_rsm::Quoted(folder),
                known.join(", ")
            ));
        };
        owner.is_revoked = true;
        self.revoked.extend(&owner.serials);
        Ok(())
    }

    /// Signs the new certificates, and writes all files. Returns the folder of each node and client.
    pub(super) fn write(
        &mut self,
        out: &Path,
        lifetime: Duration,
        renews: bool,
    ) -> Result<Vec<Folder>, String> {
        let key = KeyPair::from_pem(&self.key).map_err(cannot_sign)?;
        let issuer = Issuer::new(of_authority(&self.subject), key);
        let revocations = self.revocations(&issuer).map_err(cannot_sign)?;
        let mut files = vec![(out.join("ca.crt"), self.certificate.clone())];
        let mut folders = Vec::new();
        for (folder, owner) in &mut self.owners {
            let dir = out.join(folder);
            let state = if owner.is_revoked {
                State::Revoked
            } else if renews || owner.needs_certificate {
                self.last_serial += 1;
                owner.serials.push(self.last_serial);
                let (key, certificate) =
                    owner.sign(folder, self.last_serial, lifetime, &issuer).map_err(cannot_sign)?;
                // Keep an existing `ca.crt`, because it may also contain the certificate of a
                // second authority.
                if !dir.join("ca.crt").exists() {
                    files.push((dir.join("ca.crt"), self.certificate.clone()));
                }
                files.extend([(dir.join("tls.key"), key), (dir.join("tls.crt"), certificate)]);
                State::New
            } else {
                State::Kept
            };
            if !owner.is_revoked && !self.revoked.is_empty() {
                let path = dir.join("ca.crl");
                let others = lists_of_others(&path, &self.subject).map_err(|error| {
                    format!(
                        "nothing was changed, because {} cannot be read: {error}; it may have lists of other \
                         authorities, so repair it, or delete it if it has none",
                        path.display()
                    )
                })?;
                files.push((path, revocations.clone() + &others));
            }
            folders.push(Folder { name: folder.clone(), dir, uri: owner.uri.clone(), state });
        }
        // Save the serial numbers before writing the certificates, so that every certificate on the disk can
        // still be revoked after a crash.
        self.save(out)?;
        files.iter().try_for_each(|(path, text)| replace(path, text))?;
        self.owners.values_mut().for_each(|owner| owner.needs_certificate = false);
        self.save(out)?;
        Ok(folders)
    }

    fn save(&self, out: &Path) -> Result<(), String> {
        replace(
            &out.join(STATE),
            &serde_json::to_string_pretty(self).map_err(|error| error.to_string())?,
        )
    }

    fn revocations(&self, issuer: &Issuer<'_, KeyPair>) -> Result<String, rcgen::Error> {
        let CertificateParams { not_before, not_after, .. } = of_authority(&self.subject);
        let revoked = self.revoked.iter().map(|serial| RevokedCertParams {
            serial_number: serial_number(*serial),
            revocation_time: not_before,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: not_before,
            next_update: not_after,
            crl_number: serial_number(self.revoked.len() as u64),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(issuer)?.pem()
    }
}

impl Owner {
    /// Returns a new key and its certificate, in PEM form.
    fn sign(
        &self,
        name: &str,
        serial: u64,
        lifetime: Duration,
        issuer: &Issuer<'_, KeyPair>,
    ) -> Result<(String, String), rcgen::Error> {
        let mut params =
            named(CertificateParams::new(Vec::from_iter(self.hosts.clone()))?, name, lifetime);
        params.subject_alt_names.push(SanType::URI(self.uri.as_str().try_into()?));
        params.serial_number = Some(serial_number(serial));
        params.use_authority_key_identifier_extension = true;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !self.hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = new_key()?;
        Ok((key.serialize_pem(), params.signed_by(&key, issuer)?.pem()))
    }
}

/// Creates a P-256 key. A TLS handshake with such a key takes far less CPU time than with P-384, the default
/// of rcgen.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Reads a file of revocation lists. Returns the lists of all authorities other than `subject`.
///
/// Only a missing or empty file has no lists. The caller replaces the file, so a list that is overlooked here
/// would be lost, and its certificates would be valid again.
fn lists_of_others(path: &Path, subject: &str) -> io::Result<String> {
    if path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Ok(String::new());
    }
    let text = read_pem(path)?;
    let mut others = String::new();
    for (number, pem) in text.trim().split_inclusive("-----END X509 CRL-----").enumerate() {
        let is_final_comment = number > 0 && !pem.contains("-----");
        if is_final_comment {
            break;
        }
        let list = CertificateRevocationListDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| io::Error::other("expected revocation lists in PEM form"))?;
        if !list.windows(subject.len()).any(|name| name == subject.as_bytes()) {
            others.extend([pem.trim(), "\n"]);
        }
    }
    Ok(others)
}

fn of_authority(subject: &str) -> CertificateParams {
    let mut params = named(CertificateParams::default(), subject, AUTHORITY_LIFETIME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn named(mut params: CertificateParams, name: &str, lifetime: Duration) -> CertificateParams {
    let now = date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap_or_default();
    params.not_before = now - BACKDATED;
    params.not_after = now + lifetime;
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn serial_number(serial: u64) -> SerialNumber {
    SerialNumber::from_slice(&serial.to_be_bytes())
}

fn cannot_sign(error: rcgen::Error) -> String {
    format!("cannot create a certificate: {error}")
}

/// Replaces a file atomically, and reads it back. On Unix, a file with a private key is readable only by its
/// owner. Certificates and revocation lists are public, but only the owner can replace them.
fn replace(path: &Path, text: &str) -> Result<(), String> {
    let write = || {
        let dir = path.parent().unwrap_or(path);
        let mut folders = fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut folders, 0o755);
        folders.recursive(true).create(dir)?;
        let mut builder = tempfile::Builder::new();
        #[cfg(unix)]
        if path.extension().is_some_and(|kind| kind == "crt" || kind == "crl") {
            builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644));
        }
        let mut file = builder.prefix(".tmp").tempfile_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        if fs::read(path)? != text.as_bytes() {
            return Err(io::Error::other("the file has another content after the write"));
        }
        Ok(())
    };
    write().map_err(|error| format!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates an authority that revokes one client. Returns it with the path of another client's `ca.crl`.
    fn revoking(out: &Path) -> (Authority, PathBuf) {
        let mut authority = Authority::new("c".to_owned()).unwrap();
        for name in ["read", "write"] {
            authority.enrol(out, name, name, BTreeSet::new()).unwrap();
        }
        authority.write(out, BACKDATED, false).unwrap();
        authority.revoke("read").unwrap();
        (authority, out.join("write/ca.crl"))
    }

    fn list_of_another() -> String {
        let out = tempfile::tempdir().unwrap();
        let (mut authority, path) = revoking(out.path());
        authority.write(out.path(), BACKDATED, false).unwrap();
        fs::read_to_string(path).unwrap()
    }

    #[test]
    fn list_of_another_authority_is_kept_in_each_form() {
        let list = list_of_another();
        let out = tempfile::tempdir().unwrap();
        let (mut authority, path) = revoking(out.path());
        for bytes in text::with_marks(&(list.replace('\n', "\r\n  ") + "a comment")) {
            fs::write(&path, bytes).unwrap();
            authority.write(out.path(), BACKDATED, false).unwrap();
            assert!(fs::read_to_string(&path).unwrap().ends_with(&list));
        }
    }

    #[test]
    fn unreadable_lists_are_not_replaced() {
        let list = list_of_another();
        let out = tempfile::tempdir().unwrap();
        let (mut authority, path) = revoking(out.path());
        let state = fs::read(out.path().join(STATE)).unwrap();
        let mut assert_refused = || {
            let error = authority.write(out.path(), BACKDATED, false).err().unwrap();
            assert!(error.contains("ca.crl cannot be read"), "{error}");
            assert_eq!(fs::read(out.path().join(STATE)).unwrap(), state);
        };
        let latin = [b"# M\xFCller\n", list.as_bytes()].concat();
        let truncated = list.clone() + &list[..100];
        for bytes in [&latin[..], truncated.as_bytes(), b"garbage", b"\x30\x82\x01\0"] {
            fs::write(&path, bytes).unwrap();
            assert_refused();
            assert_eq!(fs::read(&path).unwrap(), bytes);
        }
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert_refused();
        #[cfg(unix)]
        {
            fs::remove_dir(&path).unwrap();
            std::os::unix::fs::symlink("missing", &path).unwrap();
            assert_refused();
        }
    }
}
