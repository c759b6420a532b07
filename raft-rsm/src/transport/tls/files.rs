//! Reads the folder with a certificate, and builds the configurations of rustls from its files.
//! `Credentials::verify` verifies a certificate chain against the authorities in these files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use raft_core::NodeId;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::ring::{Ticketer, default_provider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use webpki::{BorrowedCertRevocationList, CertRevocationList};

use super::certificate;
use super::errors::{TlsError, explain};
use crate::transport::net::security::Denial;

const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";
const AUTHORITIES: &str = "ca.crt";
const REVOCATIONS: &str = "ca.crl";

/// The maximum size of each file. It suffices for about 50,000 revoked certificates.
const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Files {
    /// The certificate and its key. The other files are useful even if these cannot be read.
    own: Result<(Vec<u8>, Vec<u8>), TlsError>,
    authorities: Vec<u8>,
    revocations: Option<Vec<u8>>,
}

impl Files {
    pub(super) fn read(dir: &Path) -> Result<Files, TlsError> {
        let read = |name| {
            read_limited(&dir.join(name)).map_err(|error| {
                let problem = format!(
                    "{error}; TLS needs a folder with {CERTIFICATE}, {KEY} and {AUTHORITIES}"
                );
                TlsError::at(&dir.join(name), problem)
            })
        };
        let has_revocations = dir.join(REVOCATIONS).try_exists().unwrap_or(true);
        let own = read(CERTIFICATE).and_then(|certificate| Ok((certificate, read(KEY)?)));
        Ok(Files {
            authorities: read(AUTHORITIES).map_err(|error| own.clone().err().unwrap_or(error))?,
            own,
            revocations: has_revocations.then(|| read(REVOCATIONS)).transpose()?,
        })
    }

    /// Returns these files with the certificate and the key of `other`.
    pub(super) fn with_certificate_of(&self, other: &Files) -> Files {
        Files { own: other.own.clone(), ..self.clone() }
    }
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("the file has more than {FILE_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// Returns all items of one kind in a PEM file, and at least one.
fn parse<T: PemObject>(path: &Path, bytes: &[u8], kind: &str) -> Result<Vec<T>, TlsError> {
    // The parser silently skips an item that does not begin a line. Editors add byte-order marks and
    // indentation, and `cat` joins two files in one line if the first one lacks its last line end.
    let text = String::from_utf8_lossy(bytes).replace('\u{feff}', "");
    let text = text.replace("-----BEGIN ", "\n-----BEGIN ");
    let text = text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    // The parser's error is left out, because it can quote a part of a key.
    let items = T::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    items.ok().filter(|items| !items.is_empty()).ok_or_else(|| {
        let problem = format!("expected {kind} in PEM form: ASCII or UTF-8 text from a line -----BEGIN to a line -----END");
        TlsError::at(path, problem)
    })
}

/// Parses the revocation lists, and refuses two lists of one authority: webpki would silently
/// ignore the second one.
fn parse_revocations(
    path: &Path,
    bytes: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let lists = parse::<CertificateRevocationListDer<'_>>(path, bytes, "a revocation list")?;
    let mut issuers = BTreeSet::new();
    for list in lists.iter().filter_map(|list| BorrowedCertRevocationList::from_der(list).ok()) {
        if !issuers.insert(CertRevocationList::from(list).issuer().to_vec()) {
            return Err(TlsError::at(
                path,
                "two lists name the same authority; keep only the newer one",
            ));
        }
    }
    Ok(lists)
}

/// The rustls configurations for one version of the files. Each version has its own session tickets,
/// so no TLS session is resumed after the files have changed.
pub(super) struct Credentials {
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The clusters that the certificate names.
    pub(super) clusters: Vec<String>,
    pub(super) expires_at_seconds: u64,
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    /// Like `server`, but a client needs no certificate.
    pub(super) open_server: Arc<ServerConfig>,
    of_clients: Arc<dyn ClientCertVerifier>,
    of_servers: Arc<WebPkiServerVerifier>,
    /// When newer files have replaced these.
    pub(super) replaced_at: OnceLock<Instant>,
}

impl Credentials {
    pub(super) fn new(dir: &Path, files: &Files) -> Result<Credentials, TlsError> {
        let at = |name, problem: String| TlsError::at(&dir.join(name), problem);
        let provider = Arc::new(default_provider());

        let (chain, key) = files.own.as_ref().map_err(TlsError::clone)?;
        let chain = parse(&dir.join(CERTIFICATE), chain, "a certificate")?;
        let clusters =
            certificate::clusters(&chain).map_err(|denial| at(CERTIFICATE, denial.reason))?;
        let key = parse(&dir.join(KEY), key, "a private key without a password")?.remove(0);
        let own = CertifiedKey::from_der(chain.clone(), key, &provider).map_err(|error| {
            at(KEY, format!("this is not a usable key for {CERTIFICATE}: {error}"))
        })?;
        let own = Arc::new(SingleCertAndKey::from(own));

        let mut roots = RootCertStore::empty();
        for root in parse(&dir.join(AUTHORITIES), &files.authorities, "a certificate")? {
            roots.add(root).map_err(|error| at(AUTHORITIES, error.to_string()))?;
        }
        let roots = Arc::new(roots);
        let lists = files
            .revocations
            .as_ref()
            .map(|lists| parse_revocations(&dir.join(REVOCATIONS), lists));
        let lists = lists.transpose()?.unwrap_or_default();
        let bad_list = |error| at(REVOCATIONS, format!("{error}; expected a list of version 2"));
        // An authority without a revocation list has revoked nothing.
        let of_servers =
            WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
                .with_crls(lists.clone())
                .allow_unknown_revocation_status()
                .build()
                .map_err(bad_list)?;
        let of_clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .with_crls(lists)
            .allow_unknown_revocation_status();
        let of_anonymous = of_clients.clone().allow_unauthenticated().build().map_err(bad_list)?;
        let of_clients = of_clients.build().map_err(bad_list)?;

        let failed = |error: rustls::Error| TlsError::at(dir, error);
        let server = |verifier| {
            let mut server = ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(&[&TLS13])?
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(own.clone());
            server.ticketer = Ticketer::new()?;
            Ok(Arc::new(server))
        };
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(failed)?
            .with_webpki_verifier(of_servers.clone())
            .with_client_cert_resolver(own.clone());
        Ok(Credentials {
            expires_at_seconds: chain
                .iter()
                .filter_map(certificate::expires_at_seconds)
                .min()
                .unwrap_or(0),
            chain,
            clusters,
            client: Arc::new(client),
            server: server(of_clients.clone()).map_err(failed)?,
            open_server: server(of_anonymous).map_err(failed)?,
            of_clients,
            of_servers,
            replaced_at: OnceLock::new(),
        })
    }

    /// Verifies a certificate as a full handshake would do now. `dialled` is the host if the
    /// certificate is that of a server.
    pub(super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        dialled: Option<&ServerName<'_>>,
    ) -> Result<(), Denial> {
        let now = UnixTime::now();
        let verified = match (chain, dialled) {
            ([], _) => Err(rustls::Error::NoCertificatesPresented),
            ([first, rest @ ..], None) => {
                self.of_clients.verify_client_cert(first, rest, now).map(drop)
            }
            ([first, rest @ ..], Some(host)) => {
                self.of_servers.verify_server_cert(first, rest, host, &[], now).map(drop)
            }
        };
        verified.map_err(|error| explain(&error, &certificate::describe(chain)))
    }

    /// Checks the certificate in these files as the other side would. `node` is `None` for a client.
    pub(super) fn check_own(&self, node: Option<NodeId>) -> Result<(), Denial> {
        node.map_or(Ok(()), |node| certificate::check_node(&self.chain, &self.clusters, node))?;
        self.verify(&self.chain, None)
    }

    /// Checks that this certificate passes all checks that the valid one in `old` passes.
    pub(super) fn check_successor_of(
        &self,
        old: &Credentials,
        node: Option<NodeId>,
        host: Option<&ServerName<'_>>,
    ) -> Result<(), Denial> {
        self.check_own(node)?;
        node.map_or(Ok(()), |node| certificate::check_node(&self.chain, &old.clusters, node))?;
        if old.verify(&old.chain, host).is_ok() { self.verify(&self.chain, host) } else { Ok(()) }
    }
}
