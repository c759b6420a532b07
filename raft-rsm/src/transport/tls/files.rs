//! Reads a key file or a folder with TLS files, and decodes them from PEM.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;

use super::errors::TlsError;
use super::secret::{keep_private, may_be_secret};
use super::x509::{SEQUENCE, values};

pub(super) const CERTIFICATE: &str = "tls.crt";
pub(super) const KEY: &str = "tls.key";
pub(super) const AUTHORITIES: &str = "ca.crt";
pub(super) const REVOCATIONS: &str = "ca.crl";

/// The maximum size of each file. It suffices for about 50,000 revoked certificates.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The contents of the folder. Each part has its own `Result`, so that a reload can use one part even if
/// another cannot be read.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Files {
    /// Whether all parts come from one key file.
    pub(super) is_key_file: bool,
    /// The certificate and its key.
    pub(super) own: Result<(Vec<u8>, Vec<u8>), TlsError>,
    pub(super) authorities: Result<Vec<u8>, TlsError>,
    pub(super) revocations: Result<Option<Vec<u8>>, TlsError>,
}

impl Files {
    pub(super) fn read(path: &Path) -> Files {
        if path.is_dir() { Files::of_folder(path) } else { Files::of_key(path) }
    }

    fn of_key(path: &Path) -> Files {
        let needs = format!(
            "the path of a cluster key from `raftctl key`, or of a folder with {CERTIFICATE}, {KEY} and {AUTHORITIES}"
        );
        let all = read_limited(path, true, &needs).map_err(|problem| match may_be_secret(path) {
            true => TlsError(format!("a value that may be a key, and so is not shown: {problem}")),
            false => TlsError::at(path, problem),
        });
        Files {
            is_key_file: true,
            own: all.clone().map(|all| (all.clone(), all)),
            authorities: all.clone(),
            revocations: all.map(|_| None),
        }
    }

    fn of_folder(dir: &Path) -> Files {
        let needs = format!("a folder with {CERTIFICATE}, {KEY} and {AUTHORITIES}");
        let read = |name| {
            let path = dir.join(name);
            read_limited(&path, name == KEY, &needs).map_err(|problem| TlsError::at(&path, problem))
        };
        let own = read(CERTIFICATE).and_then(|certificate| Ok((certificate, read(KEY)?)));
        // If `ca.crl` has no directory entry, no certificate is revoked. `symlink_metadata` also finds a
        // symbolic link without a target. Reading such a link then fails, so the earlier revocation lists
        // stay in use.
        let entry = dir.join(REVOCATIONS).symlink_metadata();
        let has_revocations = !entry.is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let authorities = read(AUTHORITIES);
        let revocations = match &authorities {
            _ if has_revocations => read(REVOCATIONS).map(Some),
            Ok(_) => Ok(None),
            // `ca.crl` is absent, but `ca.crt` cannot be read either, so the whole folder may be missing for
            // a moment. Report an error instead of "no lists", so that revoked certificates do not become
            // valid again.
            Err(error) => Err(error.clone()),
        };
        Files { is_key_file: false, own, authorities, revocations }
    }
}

/// Returns the file that holds the part `name`, for an error message. `path` is a key file or a folder.
pub(super) fn file_of(path: &Path, name: &str) -> PathBuf {
    if path.is_dir() { path.join(name) } else { path.to_owned() }
}

/// If the file cannot be read, the error says what TLS `needs`.
fn read_limited(path: &Path, has_key: bool, needs: &str) -> Result<Vec<u8>, String> {
    let unreadable = |error: io::Error| format!("{error}; TLS needs {needs}");
    let file = File::open(path).map_err(unreadable)?;
    let mut bytes = Vec::new();
    (&file).take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("the file has more than {FILE_BYTES_MAX} bytes; TLS needs {needs}"));
    }
    // A path that was given by mistake must keep its mode.
    if has_key && String::from_utf8_lossy(&bytes).contains("PRIVATE KEY-----") {
        keep_private(&file, path).map_err(|error| error.to_string())?;
    }
    Ok(bytes)
}

/// Parses all PEM items of type `T` from the contents of the file `name`. Fails if there is none.
pub(super) fn parse<T: PemObject>(
    path: &Path,
    name: &str,
    bytes: &[u8],
) -> Result<Vec<T>, TlsError> {
    // Normalize the text, because the PEM parser silently skips an item whose `-----BEGIN` is not at the
    // start of a line. This happens if an editor has added a byte-order mark or indentation, or if `cat` has
    // joined two files of which the first lacks its final newline.
    let text = String::from_utf8_lossy(bytes).replace('\u{feff}', "");
    let text = text.replace("-----BEGIN ", "\n-----BEGIN ");
    let text = text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    // The message leaves out the parser's error, because that error could quote part of a private key.
    let parsed = T::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>().ok();
    // The parser also skips an item in UTF-16, which Windows PowerShell appends even to a file in ASCII.
    match parsed.filter(|_| !text.contains("B\0E\0G\0I\0N")) {
        Some(items) if !items.is_empty() => Ok(items),
        parsed => {
            Err(TlsError::at(&file_of(path, name), no_items(name, bytes, &text, parsed.is_some())))
        }
    }
}

/// Says what the file `name` contains instead of the expected items.
fn no_items(name: &str, bytes: &[u8], text: &str, is_well_formed: bool) -> String {
    let (kind, tool) = match name {
        KEY => ("a private key without a password", "pkey"),
        REVOCATIONS => ("a revocation list", "crl"),
        _ => ("a certificate", "x509"),
    };
    let label =
        text.lines().find_map(|line| line.strip_prefix("-----BEGIN ")?.strip_suffix("-----"));
    let is_encrypted = ["BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED"];
    if name == KEY && is_encrypted.iter().any(|mark| text.contains(mark)) {
        "the key is encrypted; remove its password with `openssl pkey`".to_owned()
    } else if values(bytes).next().is_some_and(|all| all.tag == SEQUENCE && all.whole == bytes) {
        format!(
            "the file is binary (DER or PKCS #12); convert it to PEM form with `openssl {tool} -inform DER` or `openssl pkcs12`"
        )
    } else if let Some(label) = label.filter(|label| is_well_formed && label.len() <= 40) {
        format!("the file contains {label:?} in PEM form; replace it with {kind}")
    } else {
        format!(
            "{}expected {kind} in PEM form: ASCII or UTF-8 text from a line -----BEGIN to a line -----END",
            damage(text).map_or_default(|it| format!("the file {it}; "))
        )
    }
}

/// Names what a secret store, a shell or a clipboard has done to `text`.
fn damage(text: &str) -> Option<&'static str> {
    const BEGIN_IN_BASE64: &str = "LS0tLS1CRUdJTi";
    let is_joined = |line: &str| line.contains("-----BEGIN ") && line.contains("-----END ");
    let is_cut = text.matches("-----BEGIN ").count() > text.matches("-----END ").count();
    let causes = [
        (text.trim().is_empty(), "is empty"),
        (text.trim().starts_with(BEGIN_IN_BASE64), "is in Base64, so decode it"),
        (text.lines().any(is_joined), "has lost its line ends, so copy it again"),
        (is_cut, "is cut off, so copy it again"),
    ];
    causes.into_iter().find_map(|(applies, cause)| applies.then_some(cause))
}
