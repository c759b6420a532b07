//! Certificates, and the authority that issues them.

use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, SanType, date_time_ymd,
};

/// Describes a certificate for this URI and for the host 127.0.0.1.
pub(super) fn certificate(uri: &str) -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
    params
}

/// Like [`certificate`], with a serial number that a list can revoke.
pub(super) fn numbered(uri: &str, serial: u64) -> CertificateParams {
    let mut params = certificate(uri);
    params.serial_number = Some(serial.into());
    params
}

/// Lets a certificate expire this many seconds from now.
pub(super) fn expiring(mut params: CertificateParams, seconds: i64) -> CertificateParams {
    let end = UNIX_EPOCH.elapsed().unwrap().as_secs().saturating_add_signed(seconds);
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(end);
    params
}

/// Returns a key on P-256, like those of the command `certs`. Handshakes take many times as long on P-384,
/// which is the default of `rcgen`.
pub(super) fn generate_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

pub(super) struct Authority(pub(super) CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub(super) fn new(name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Authority(CertifiedIssuer::self_signed(params, generate_key()).unwrap())
    }

    /// Writes a certificate and its key. A new folder trusts this authority.
    pub(super) fn issue(&self, dir: &Path, params: &CertificateParams) {
        if fs::create_dir(dir).is_ok() {
            fs::write(dir.join("ca.crt"), self.0.pem()).unwrap();
        }
        let key = generate_key();
        fs::write(dir.join("tls.crt"), params.signed_by(&key, &self.0).unwrap().pem()).unwrap();
        fs::write(dir.join("tls.key"), key.serialize_pem()).unwrap();
    }

    pub(super) fn revoke(&self, dir: &Path, serial: u64) {
        fs::write(dir.join("ca.crl"), self.list(&[serial])).unwrap();
    }

    /// Returns a revocation list that has expired.
    pub(super) fn list(&self, serials: &[u64]) -> String {
        let then = date_time_ymd(2020, 1, 1);
        let list = CertificateRevocationListParams {
            this_update: then,
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: Vec::from_iter(serials.iter().map(|serial| RevokedCertParams {
                serial_number: (*serial).into(),
                revocation_time: then,
                reason_code: None,
                invalidity_date: None,
            })),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.0).unwrap().pem().unwrap()
    }
}
