//! Creates cluster keys, and signs certificates with them.
//!
//! A cluster key is one PEM file with a private key and two certificates for that key:
//!
//! 1. The holder's certificate, with the URI [`URI`] and the host name [`HOST`]. Nodes and clients present it.
//! 2. The self-signed certificate of the authority, which has signed the first one.
//!
//! One certificate could not do both jobs. webpki refuses an authority's certificate in a handshake, and HTTPS
//! clients refuse a certificate whose issuer is no authority.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::{Arc, Mutex};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, Error, GeneralSubtree, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, NameConstraints, SanType, SerialNumber,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SigningKey};

use super::credentials::provider;
use crate::Principal;
use crate::maps::SmallMap;
use crate::sync::lock;

/// Marks both certificates of a cluster key. Its holder may be any node, and is an operator.
pub(super) const URI: &str = "raft://cluster/all";

/// The host name that a connection to any node asks for. So the key fits every address.
pub(super) const HOST: &str = "raft";

/// The hosts of every node. A client dials a loopback address if it comes through a tunnel or a container's published
/// port.
const COMMON_HOSTS: [&str; 4] = [HOST, "localhost", "127.0.0.1", "::1"];

/// The maximum number of remembered certificates for HTTPS. Clients choose the names, so at the limit all are
/// forgotten.
const ISSUED_MAX: usize = 256;

/// The authority of a cluster key.
pub(super) struct Signer {
    issuer: Issuer<'static, KeyPair>,
    /// The same key, for handshakes.
    key: Arc<dyn SigningKey>,
    /// The certificates for HTTPS, by their host names. They are reused because a browser remembers its user's
    /// consent for one certificate only.
    issued: Mutex<SmallMap<Vec<String>, Arc<CertifiedKey>>>,
}

/// Returns the text of a new cluster key.
pub(super) fn generate() -> Result<String, Error> {
    let issuer = issuer_with(new_key()?)?;
    let mut holder = signed_params("cluster key holder", vec![HOST.to_owned()])?;
    holder.subject_alt_names.push(SanType::URI(URI.try_into()?));
    holder.extended_key_usages = vec![ServerAuth, ClientAuth];
    file_text(&holder, issuer.key(), &issuer)
}

impl Signer {
    pub(super) fn new(der: &PrivateKeyDer<'_>, key: Arc<dyn SigningKey>) -> Result<Signer, Error> {
        Ok(Signer { issuer: issuer_with(KeyPair::try_from(der)?)?, key, issued: Mutex::default() })
    }

    /// Returns the text of a new key for `client`.
    pub(super) fn client_key(&self, client: &Principal) -> Result<String, Error> {
        let Principal { name, access, .. } = client;
        let uri = format!("raft://cluster/{access}/{name}");
        let mut params = signed_params(name, Vec::new())?;
        params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        params.extended_key_usages = vec![ClientAuth];
        file_text(&params, &new_key()?, &self.issuer)
    }

    /// Returns the authority's certificate, with name constraints that permit only these hosts and [`COMMON_HOSTS`].
    pub(super) fn authority_for(&self, hosts: &[String]) -> Result<String, Error> {
        let subtree = |host: &str| match host.parse() {
            Ok(ip) => GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(ip, 128)),
            Err(_) => GeneralSubtree::DnsName(host.to_owned()),
        };
        let permitted_subtrees =
            hosts.iter().map(String::as_str).chain(COMMON_HOSTS).map(subtree).collect();
        let mut params = authority_params(self.issuer.key())?;
        params.name_constraints =
            Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
        params.extended_key_usages = vec![ServerAuth];
        Ok(params.self_signed(self.issuer.key())?.pem())
    }

    /// Returns a server's certificate for these hosts. It has no URI, so it gives no role.
    fn certificate_for(&self, hosts: Vec<String>) -> Result<Arc<CertifiedKey>, Error> {
        let mut issued = lock(&self.issued);
        if let Some(known) = issued.get(&hosts) {
            return Ok(Arc::clone(known));
        }
        let mut params = signed_params("node", hosts.clone())?;
        params.extended_key_usages = vec![ServerAuth];
        let certificate = params.signed_by(self.issuer.key(), &self.issuer)?;
        let new = Arc::new(CertifiedKey::new(vec![certificate.into()], Arc::clone(&self.key)));
        if issued.len() >= ISSUED_MAX {
            issued.clear();
        }
        issued.insert(hosts, Arc::clone(&new));
        Ok(new)
    }
}

/// Gives an HTTPS client a certificate for the host that it has dialled.
pub(super) struct AnyName {
    pub(super) signer: Arc<Signer>,
    /// The server's host names and IP addresses. A client that dials an IP address does not tell the server which
    /// one, and many proxies do not send a name either.
    pub(super) hosts: Vec<String>,
}

impl ResolvesServerCert for AnyName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_dialled = |host: &&str| host.is_ascii() && !["0.0.0.0", "::"].contains(host);
        let own = self.hosts.iter().map(String::as_str).filter(is_dialled);
        let hosts = match hello.server_name() {
            Some(name) => vec![name.to_owned()],
            None => own.chain(COMMON_HOSTS).map(str::to_owned).collect(),
        };
        self.signer.certificate_for(hosts).ok()
    }
}

impl fmt::Debug for AnyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyName").field("hosts", &self.hosts).finish_non_exhaustive()
    }
}

/// A handshake with a P-256 key takes far less CPU time than with P-384, the default of rcgen.
fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn issuer_with(key: KeyPair) -> Result<Issuer<'static, KeyPair>, Error> {
    Ok(Issuer::new(authority_params(&key)?, key))
}

/// The name of the authority follows from its key, so that a file can hold two authorities. **Never change this
/// name**, because new certificates would then not match the authority in existing files.
fn authority_params(key: &KeyPair) -> Result<CertificateParams, Error> {
    let id = key.public_key_raw().last_chunk().copied().map_or(0, u64::from_be_bytes);
    let mut params = params(&format!("cluster key {id:016x}"), Vec::new())?;
    params.subject_alt_names.push(SanType::URI(URI.try_into()?));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

fn signed_params(name: &str, hosts: Vec<String>) -> Result<CertificateParams, Error> {
    let mut params = params(name, hosts)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// The certificate is valid from 1970 to 4096, so neither an expiry nor a wrong clock stops a cluster.
fn params(name: &str, hosts: Vec<String>) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.distinguished_name.push(DnType::CommonName, name);
    // By default, the serial number follows from the key. But several certificates share one key here, and Firefox
    // refuses a repeated number.
    let mut serial = [0; 16];
    provider().secure_random.fill(&mut serial).map_err(|_| Error::RingUnspecified)?;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

fn file_text(
    own: &CertificateParams,
    key: &KeyPair,
    issuer: &Issuer<'_, KeyPair>,
) -> Result<String, Error> {
    let own = own.signed_by(key, issuer)?;
    let authority = authority_params(issuer.key())?.self_signed(issuer.key())?;
    Ok([key.serialize_pem(), own.pem(), authority.pem()].concat())
}

/// Writes a file that only its owner can read. Fails if the file exists.
pub(super) fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.write(true).create_new(true).open(path)?;
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    // A user may be allowed to write to the folder, but not to read it.
    let _ = File::open(path.with_file_name(".")).and_then(|folder| folder.sync_all());
    // An incomplete file would block the next attempt.
    written.inspect_err(|_| drop(fs::remove_file(path)))
}
