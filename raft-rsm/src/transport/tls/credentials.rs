//! Builds the rustls configurations from one version of the TLS files. [`Credentials::verify`] verifies a
//! certificate chain against the authorities in these files.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::Ticketer;
use rustls::crypto::ring::kx_group::X25519;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::connection::host_of;
use super::errors::{TlsError, explain};
use super::files::{AUTHORITIES, CERTIFICATE, Files, KEY, REVOCATIONS, file_of, parse};
use super::key::{self, Signer};
use super::revocations::Issuers;
use super::x509::Fields;
use super::{certificate, unsupported};
use crate::transport::net::security::Denial;

/// The rustls configurations for one version of the files. Each version has its own session tickets,
/// so no TLS session is resumed after the files have changed.
pub(super) struct Credentials {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    /// Whether one of the authorities is a cluster key.
    trusts_cluster_key: bool,
    /// `None` unless this side holds a cluster key.
    pub(super) signer: Option<Arc<Signer>>,
    pub(super) list_issuers: Issuers,
    /// The cluster names in the certificate's `raft://` URIs.
    pub(super) clusters: Vec<String>,
    pub(super) valid_from_seconds: u64,
    pub(super) expires_at_seconds: u64,
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    /// Like `server`, but a client needs no certificate.
    pub(super) open_server: Arc<ServerConfig>,
    of_clients: Arc<dyn ClientCertVerifier>,
    pub(super) of_servers: Arc<WebPkiServerVerifier>,
    /// The time at which newer files replaced these. Open connections then verify the other side again.
    pub(super) replaced_at: OnceLock<Instant>,
}

impl Credentials {
    pub(super) fn new(path: &Path, files: &Files) -> Result<Credentials, TlsError> {
        let at = |name, problem: String| TlsError::at(&file_of(path, name), problem);
        let provider = Arc::new(provider());

        let (own, signer) = own_key(path, files)?;
        let chain = own.cert.clone();
        let clusters =
            certificate::clusters(&chain).map_err(|denial| at(CERTIFICATE, denial.reason))?;
        let own = Arc::new(SingleCertAndKey::from(own));

        let authorities = authorities(path, files)?;
        let roots = Arc::new(roots(&authorities).map_err(|problem| at(AUTHORITIES, problem))?);
        let lists = files.revocations.as_ref().map_err(TlsError::clone)?.as_ref();
        let lists = lists.map_or(Ok(Vec::new()), |lists| parse(path, REVOCATIONS, lists))?;
        let known = [Fields::of_all(&authorities), Fields::of_all(&chain[1..])].concat();
        let list_issuers =
            Issuers::check(&lists, &known).map_err(|problem| at(REVOCATIONS, problem))?;

        let bad_list = |error| TlsError::at(&file_of(path, REVOCATIONS), error);
        // Allow an unknown revocation status, because an authority without a revocation list has revoked
        // nothing.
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

        let failed = |error: rustls::Error| TlsError::at(path, error);
        let server = |verifier| {
            let mut server = ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(&[&TLS13])?
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(own.clone());
            server.ticketer = Ticketer::new()?;
            Ok(Arc::new(server))
        };
        // Every node supports X25519. If the client offered P-384 too, a node would choose that, and the handshake
        // would take several times as long.
        let of_client = CryptoProvider { kx_groups: vec![X25519], ..(*provider).clone() };
        let client = ClientConfig::builder_with_provider(Arc::new(of_client))
            .with_protocol_versions(&[&TLS13])
            .map_err(failed)?
            .with_webpki_verifier(of_servers.clone())
            .with_client_cert_resolver(own.clone());
        let ends = chain.iter().filter_map(certificate::expires_at_seconds);
        Ok(Credentials {
            valid_from_seconds: chain
                .first()
                .and_then(certificate::valid_from_seconds)
                .unwrap_or(0),
            expires_at_seconds: ends.min().unwrap_or(0),
            chain,
            trusts_cluster_key: authorities.iter().any(certificate::is_of_cluster_key),
            signer,
            authorities,
            list_issuers,
            clusters,
            client: Arc::new(client),
            server: server(of_clients.clone()).map_err(failed)?,
            open_server: server(of_anonymous).map_err(failed)?,
            of_clients,
            of_servers,
            replaced_at: OnceLock::new(),
        })
    }

    /// Returns the host that the certificate of the node at `address` must name.
    pub(super) fn expected_host(&self, address: &str) -> Result<ServerName<'static>, Denial> {
        host_of(if self.trusts_cluster_key { key::HOST } else { address })
    }

    /// Verifies a certificate in the same way as a full handshake would at this moment. `dialled` is the host
    /// name that a server's certificate must match, or `None` for a client's certificate.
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
}

#[allow(
    deprecated,
    reason = "ring lacks post-quantum algorithms, but is much easier to build than aws-lc"
)]
pub(super) fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

fn roots(authorities: &[CertificateDer<'static>]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for (number, root) in (1_u32..).zip(authorities) {
        roots.add(root.clone()).map_err(|_| {
            format!("certificate {number} in this file is not valid X.509; remove or replace it")
        })?;
    }
    Ok(roots)
}

fn authorities(path: &Path, files: &Files) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = files.authorities.as_ref().map_err(TlsError::clone)?;
    let mut all: Vec<CertificateDer<'static>> = parse(path, AUTHORITIES, text)?;
    if !files.is_key_file {
        return Ok(all);
    }
    let fields = Fields::of_all(&all);
    if fields.iter().any(|it| fields.iter().all(|issuer| issuer.subject != it.issuer)) {
        let problem = "the file lacks the certificate of an authority; copy the whole key again, or give the folder of the certificate";
        return Err(TlsError::at(path, problem));
    }
    // Suppose that a client's key was appended to a node's file. If the node trusted the client's certificate as an
    // authority, the client could give itself any role.
    all.retain(certificate::is_of_cluster_key);
    if all.is_empty() {
        let problem = "the file is no cluster key; create one with `raftctl key`, or give the folder of the certificate";
        return Err(TlsError::at(path, problem));
    }
    Ok(all)
}

/// Returns this side's certificate and key, and a signer if that is a cluster key.
fn own_key(path: &Path, files: &Files) -> Result<(CertifiedKey, Option<Arc<Signer>>), TlsError> {
    let (chain, key) = files.own.as_ref().map_err(TlsError::clone)?;
    let chain = parse(path, CERTIFICATE, chain)?;
    let key = parse(path, KEY, key)?.remove(0);
    let mut own = certified_key(path, chain, &key)?;
    if files.is_key_file {
        // The other certificates are authorities, or belong to another key.
        own.cert.truncate(1);
    }
    let is_signer = own.cert.first().is_some_and(certificate::is_of_cluster_key);
    let signer = is_signer.then(|| Signer::new(&key, Arc::clone(&own.key))).transpose();
    let signer = signer.map_err(|error| TlsError::at(&file_of(path, KEY), error))?;
    Ok((own, signer.map(Arc::new)))
}

/// Loads the private key, and moves the matching certificate to the start of the chain, because some tools
/// write the authorities' certificates first.
fn certified_key(
    path: &Path,
    mut chain: Vec<CertificateDer<'static>>,
    key: &PrivateKeyDer<'_>,
) -> Result<CertifiedKey, TlsError> {
    let key = any_supported_type(key).ok();
    let public = key.as_ref().and_then(|key| Some(key.public_key()?.to_vec()));
    let place = chain.iter().position(|certificate| {
        Fields::parse(certificate).is_some_and(|fields| public.as_deref() == Some(fields.key_info))
    });
    if let (Some(key), Some(place)) = (key, place) {
        chain[..=place].rotate_right(1);
        return Ok(CertifiedKey::new(chain, key));
    }
    let all = Fields::of_all(&chain);
    let has_issued_none = |one: &&Fields<'_>| all.iter().all(|other| other.issuer != one.subject);
    let Some(own) = all.iter().find(has_issued_none).or(all.first()) else {
        let problem = "the certificate is not valid X.509; copy it again";
        return Err(TlsError::at(&file_of(path, CERTIFICATE), problem));
    };
    if let Some(problem) = unsupported::key(own, true) {
        return Err(TlsError::at(
            &file_of(path, CERTIFICATE),
            format!("the certificate {problem}"),
        ));
    }
    let problem = match public {
        Some(_) => format!(
            "this is not a usable key for {CERTIFICATE}: it does not match the certificate; copy both files again"
        ),
        None => format!(
            "the key is damaged, lacks its public part, or is not supported; {} (with two primes, and an exponent of at least 65537)",
            unsupported::KEYS
        ),
    };
    Err(TlsError::at(&file_of(path, KEY), problem))
}
