//! Explains rustls errors to an operator.

use std::fmt::Display;
use std::path::Path;

use rustls::{
    AlertDescription as Alert, CertRevocationListError, CertificateError as Invalid, Error,
    PeerIncompatible,
};

use super::unsupported;
use crate::transport::net::security::{Denial, DenialKind};

/// Why a file or a certificate cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(super) String);

impl TlsError {
    pub(super) fn at(path: &Path, problem: impl Display) -> TlsError {
        TlsError(format!("{}: {problem}", path.display()))
    }
}

/// Explains why a handshake with [`super::Tls::server_config`] has failed.
impl From<&Error> for TlsError {
    fn from(error: &Error) -> TlsError {
        TlsError(explain(error, THEIRS).reason)
    }
}

/// How messages refer to the other side's certificate during a handshake, when its owner is not known yet.
pub(super) const THEIRS: &str = "the certificate of the other side";

const UNTRUSTED: &str = "is not signed by a trusted authority; give both sides the same cluster key, or compare ca.crt on both sides and append any intermediate certificates to tls.crt";
const REVOKED: &str = "is revoked; issue a new one";
const PURPOSE: &str = "is not for this purpose; the extendedKeyUsage of a node needs serverAuth and clientAuth, that of a client clientAuth";
const MALFORMED: &str = "is not valid X.509; issue it again";

/// Returns whether a certificate with this error can never work. The result is `false` if the error may go away
/// over time, or depends on the other side's files or on the dialled host name.
pub(super) fn is_final(error: &Error) -> bool {
    !matches!(
        error,
        Error::InvalidCertificate(
            Invalid::Expired
                | Invalid::ExpiredContext { .. }
                | Invalid::NotValidYet
                | Invalid::NotValidYetContext { .. }
                | Invalid::Revoked
                | Invalid::UnknownIssuer
                | Invalid::BadSignature
                | Invalid::NotValidForNameContext { .. }
        )
    )
}

/// Turns a rustls error into a cause and a message with a remedy. `theirs` is the phrase that the message uses
/// for the other side's certificate.
#[expect(clippy::wildcard_enum_match_arm, reason = "rustls has over a hundred other errors")]
pub(super) fn explain(error: &Error, theirs: &str) -> Denial {
    let (cause, reason) = match error {
        Error::InvalidCertificate(invalid) => {
            let (cause, problem) = of_certificate(invalid);
            (cause, format!("{theirs} {problem}"))
        }
        Error::InvalidCertRevocationList(invalid) => {
            let problem = match invalid {
                CertRevocationListError::IssuerInvalidForCrl => {
                    "may not sign the list in ca.crl; its keyUsage needs cRLSign"
                }
                _ => "has not signed the list of its name in ca.crl; replace this list",
            };
            (DenialKind::Authority, format!("the authority of {theirs} {problem}"))
        }
        Error::AlertReceived(alert) => match of_alert(*alert) {
            Some((cause, problem)) => {
                (cause, format!("the other side says that our certificate {problem}"))
            }
            None => (
                DenialKind::Handshake,
                format!("the other side has ended TLS with the alert {alert:?}; see its log"),
            ),
        },
        Error::NoCertificatesPresented => (
            DenialKind::Identity,
            "the other side has no certificate, or none with a supported key".to_owned(),
        ),
        Error::PeerIncompatible(
            PeerIncompatible::SupportedVersionsExtensionRequired
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig,
        ) => (DenialKind::Handshake, "the other side does not offer TLS 1.3; update it".to_owned()),
        _ => (DenialKind::Handshake, format!("TLS failed: {error}")),
    };
    Denial::new(cause, reason)
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other errors mean a malformed certificate")]
fn of_certificate(invalid: &Invalid) -> (DenialKind, String) {
    let (cause, problem) = match invalid {
        Invalid::Expired | Invalid::ExpiredContext { .. } => {
            (DenialKind::Expired, "has expired, or an intermediate certificate has; renew it")
        }
        Invalid::NotValidYet | Invalid::NotValidYetContext { .. } => {
            (DenialKind::Expired, "is not valid yet; compare the clocks")
        }
        Invalid::Revoked => (DenialKind::Revoked, REVOKED),
        Invalid::UnknownIssuer => (DenialKind::Authority, UNTRUSTED),
        // The crate `ring` also reports a key that is too short as a bad signature.
        Invalid::BadSignature => (
            DenialKind::Authority,
            "is not signed by the authority of that name in ca.crt, or relies on an RSA key below 2048 bits; compare ca.crt on both sides",
        ),
        Invalid::InvalidPurpose | Invalid::InvalidPurposeContext { .. } => {
            (DenialKind::Identity, PURPOSE)
        }
        Invalid::NotValidForNameContext { expected, .. } => {
            let host = expected.to_str();
            return (
                DenialKind::HostName,
                format!("does not name the host {host:?} in subjectAltName"),
            );
        }
        Invalid::UnsupportedSignatureAlgorithmContext { signature_algorithm_id, .. } => {
            // This error has two possible causes. Either a certificate is signed with an unsupported
            // algorithm, which `unsupported::signature` describes. Or the handshake was signed with the
            // certificate's own key, and that key is unsupported.
            let problem = unsupported::signature(signature_algorithm_id);
            let other = || format!("has a key that is not supported; {}", unsupported::KEYS);
            return (DenialKind::Unsupported, problem.unwrap_or_else(other));
        }
        Invalid::UnsupportedSignatureAlgorithmForPublicKeyContext {
            public_key_algorithm_id: id,
            ..
        } => {
            let kind = unsupported::kind_of_key(id);
            let remedy = unsupported::KEYS;
            return (
                DenialKind::Unsupported,
                format!("relies on {kind}, which is not supported; {remedy}"),
            );
        }
        Invalid::Other(other) => {
            other.0.downcast_ref().map_or((DenialKind::Handshake, MALFORMED), of_webpki)
        }
        _ => (DenialKind::Handshake, MALFORMED),
    };
    (cause, problem.to_owned())
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other errors mean a malformed certificate")]
pub(super) fn of_webpki(error: &webpki::Error) -> (DenialKind, &'static str) {
    use webpki::Error;
    match error {
        // `openssl req -x509` marks a certificate as an authority by default.
        Error::CaUsedAsEndEntity => (
            DenialKind::Authority,
            "is marked as an authority, since it lacks CA:FALSE; issue it with this constraint",
        ),
        Error::EndEntityUsedAsCa => (
            DenialKind::Authority,
            "has an intermediate certificate that is no authority; issue that one with CA:TRUE",
        ),
        Error::PathLenConstraintViolated | Error::MaximumPathDepthExceeded => (
            DenialKind::Authority,
            "has more intermediate certificates than a pathlen constraint allows, or more than six; shorten its chain",
        ),
        Error::NameConstraintViolation => (
            DenialKind::Authority,
            "does not pass the name constraints of its authority; they must permit its hosts, and constraints on URIs or directory names are not supported",
        ),
        Error::MalformedNameConstraint | Error::InvalidNetworkMaskConstraint => (
            DenialKind::Authority,
            "has an authority with malformed name constraints; correct them",
        ),
        Error::EmptyEkuExtension => (DenialKind::Identity, PURPOSE),
        Error::UnsupportedCriticalExtension => (
            DenialKind::Unsupported,
            "relies on a critical extension that is not supported, such as certificatePolicies; do not mark it as critical",
        ),
        Error::UnsupportedCertVersion => (
            DenialKind::Unsupported,
            "relies on X.509 version 1, which is not supported; issue version 3, with the extension subjectAltName",
        ),
        _ => (DenialKind::Handshake, MALFORMED),
    }
}

/// Returns what an alert says about our certificate, if anything.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other alerts concern no certificate")]
fn of_alert(alert: Alert) -> Option<(DenialKind, &'static str)> {
    Some(match alert {
        Alert::CertificateExpired => (DenialKind::Expired, "has expired, or is not valid yet"),
        Alert::CertificateRevoked => (DenialKind::Revoked, REVOKED),
        Alert::UnknownCA => (DenialKind::Authority, UNTRUSTED),
        Alert::DecryptError => (
            DenialKind::Authority,
            "has a signature that it cannot verify; compare ca.crt on both sides, and see its log",
        ),
        Alert::UnsupportedCertificate => (DenialKind::Identity, PURPOSE),
        Alert::CertificateUnknown => (DenialKind::Handshake, "is unusable; its log has the reason"),
        Alert::BadCertificate => {
            (DenialKind::HostName, "does not name the host that was dialled, or is malformed")
        }
        _ => return None,
    })
}
