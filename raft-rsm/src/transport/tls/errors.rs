//! Explains the errors of rustls to an operator.

use std::fmt::Display;
use std::path::Path;

use rustls::{AlertDescription as Alert, CertificateError as Invalid, Error};

use crate::transport::net::security::{Cause, Denial};

/// Why a file or a certificate cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(super) String);

impl TlsError {
    pub(super) fn at(path: &Path, problem: impl Display) -> TlsError {
        TlsError(format!("{}: {problem}", path.display()))
    }
}

const UNTRUSTED: &str = "is not signed by a trusted authority; compare ca.crt on both sides";
const REVOKED: &str = "is revoked";
const PURPOSE: &str =
    "is not for this purpose; a node needs serverAuth and clientAuth, a client clientAuth";

/// `theirs` names the certificate of the other side.
#[expect(clippy::wildcard_enum_match_arm, reason = "rustls has over a hundred other errors")]
pub(super) fn explain(error: &Error, theirs: &str) -> Denial {
    let other = || Denial::new(Cause::Handshake, format!("TLS failed: {error}"));
    match error {
        Error::InvalidCertificate(invalid) => {
            let (cause, problem) = match invalid {
                Invalid::Expired | Invalid::ExpiredContext { .. } => {
                    (Cause::Expired, "has expired")
                }
                Invalid::NotValidYet | Invalid::NotValidYetContext { .. } => {
                    (Cause::Expired, "is not valid yet; compare the clocks")
                }
                Invalid::Revoked => (Cause::Revoked, REVOKED),
                Invalid::UnknownIssuer | Invalid::BadSignature => (Cause::Authority, UNTRUSTED),
                // `openssl req -x509` marks a certificate as an authority by default.
                Invalid::Other(other)
                    if matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
                {
                    (Cause::Authority, "is marked as an authority; it needs CA:FALSE")
                }
                Invalid::InvalidPurpose | Invalid::InvalidPurposeContext { .. } => {
                    (Cause::Identity, PURPOSE)
                }
                Invalid::NotValidForNameContext { expected, .. } => {
                    let reason = format!("{theirs} does not name the host {:?}", expected.to_str());
                    return Denial::new(Cause::HostName, reason);
                }
                _ => return other(),
            };
            Denial::new(cause, format!("{theirs} {problem}"))
        }
        Error::AlertReceived(alert) => {
            let (cause, problem) = match alert {
                Alert::CertificateExpired => (Cause::Expired, "has expired, or is not valid yet"),
                Alert::CertificateRevoked => (Cause::Revoked, REVOKED),
                Alert::UnknownCA | Alert::DecryptError => (Cause::Authority, UNTRUSTED),
                Alert::UnsupportedCertificate => (Cause::Identity, PURPOSE),
                Alert::CertificateUnknown => {
                    (Cause::Handshake, "is unusable, for example because it lacks CA:FALSE")
                }
                Alert::BadCertificate => {
                    (Cause::HostName, "does not name the host that was dialled, or is malformed")
                }
                _ => return other(),
            };
            Denial::new(cause, format!("the other side says that our certificate {problem}"))
        }
        Error::NoCertificatesPresented => {
            Denial::new(Cause::Identity, "the other side has no certificate")
        }
        _ => other(),
    }
}
