//! Describes the keys, signatures and extensions that ring and webpki do not support, each with a remedy. The
//! errors from these crates do not help an operator: they show only raw bytes, or just report a bad signature.

use std::ops::RangeInclusive;

use rustls::pki_types::{SignatureVerificationAlgorithm, alg_id};

use super::credentials::provider;
use super::x509::{Fields, SEQUENCE, first, quoted_name, values};

pub(super) const KEYS: &str =
    "use ECDSA on P-256 or P-384, Ed25519, or RSA with 2048, 3072 or 4096 bits";

/// The RSA key sizes that ring supports for verifying, and those that it supports for signing.
const RSA_BITS_TO_VERIFY: RangeInclusive<usize> = 2048..=8192;
const RSA_BITS_TO_SIGN: [usize; 3] = [2048, 3072, 4096];

/// The first byte of an uncompressed elliptic-curve point.
const UNCOMPRESSED: u8 = 4;

const EC_KEY: &[u8] = b"\x2a\x86\x48\xce\x3d\x02\x01";
const RSA_PSS: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a";

/// Readable names for object identifiers (OIDs), or for OID prefixes.
const NAMES: &[(&[u8], &str)] = &[
    (b"\x2b\x81\x04\x00\x21", "P-224"),
    (b"\x2b\x81\x04\x00\x23", "P-521"),
    (b"\x2b\x81\x04\x00\x0a", "secp256k1"),
    (b"\x2b\x24\x03\x03\x02\x08", "Brainpool"),
    (b"\x2b\x65\x71", "Ed448"),
    (b"\x2a\x86\x48\xce\x38\x04", "DSA"),
    (RSA_PSS, "RSA-PSS"),
    (b"\x55\x1d\x20", "certificatePolicies"),
    (b"\x55\x1d\x21", "policyMappings"),
    (b"\x55\x1d\x24", "policyConstraints"),
    (b"\x55\x1d\x36", "inhibitAnyPolicy"),
];

/// Signature algorithms that are unsupported only because of their hash function.
const HASHES: &[(&[u8], &str)] = &[
    (b"\x2a\x86\x48\xce\x3d\x04\x01", "ECDSA and SHA-1"),
    (b"\x2a\x86\x48\xce\x3d\x04\x03\x01", "ECDSA and SHA-224"),
    (b"\x2a\x86\x48\xce\x3d\x04\x03\x04", "ECDSA and SHA-512"),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x04", "RSA and MD5"),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05", "RSA and SHA-1"),
    (b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0e", "RSA and SHA-224"),
    (b"\x60\x86\x48\x01\x65\x03\x04\x03\x0a", "ECDSA and SHA3-256"),
    (b"\x60\x86\x48\x01\x65\x03\x04\x03\x0e", "RSA and SHA3-256"),
];

pub(super) fn algorithms() -> impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm> {
    provider().signature_verification_algorithms.all.iter().copied()
}

/// Returns the readable name of an OID, or else its dotted-decimal form.
fn name_of(id: &[u8]) -> String {
    if let Some((_, name)) = NAMES.iter().find(|(known, _)| id.starts_with(known)) {
        return (*name).to_owned();
    }
    // Each number is encoded in base 128, and its last byte has the high bit clear. The first number combines
    // the OID's first two components.
    let mut numbers = id.split_inclusive(|byte| *byte < 0x80).take(12).map(|digits| {
        digits.iter().fold(0_u64, |number, digit| (number << 7) | u64::from(digit & 0x7f))
    });
    let both = numbers.next().unwrap_or(0);
    let top = (both / 40).min(2);
    numbers.fold(format!("{top}.{}", both - 40 * top), |text, number| format!("{text}.{number}"))
}

/// Describes the keys with this algorithm identifier, such as "a key on the curve P-521".
pub(super) fn kind_of_key(algorithm: &[u8]) -> String {
    let mut parts = values(algorithm);
    match (parts.next().map_or_default(|id| id.content), parts.next()) {
        (EC_KEY, Some(curve)) if curve.tag == SEQUENCE => {
            "a key with explicit curve parameters instead of a named curve".to_owned()
        }
        (EC_KEY, Some(curve)) => format!("a key on the curve {}", name_of(curve.content)),
        (id, _) => format!("a key of the type {}", name_of(id)),
    }
}

/// If a certificate's key is unsupported, describes that key. `signs` says whether this side must sign with
/// the key, and not only verify.
pub(super) fn key(certificate: &Fields<'_>, signs: bool) -> Option<String> {
    let Fields { key_algorithm, key, .. } = *certificate;
    let kind = if !algorithms().any(|known| *known.public_key_alg_id() == *key_algorithm) {
        kind_of_key(key_algorithm)
    } else if *key_algorithm == *alg_id::RSA_ENCRYPTION {
        let modulus = first(first(key)?)?;
        let bits = modulus.len() * 8 - modulus.first()?.leading_zeros() as usize;
        let fits = if signs {
            RSA_BITS_TO_SIGN.contains(&bits)
        } else {
            RSA_BITS_TO_VERIFY.contains(&bits)
        };
        (!fits).then(|| format!("an RSA key of {bits} bits"))?
    } else if first(key_algorithm) == Some(EC_KEY) && key.first() != Some(&UNCOMPRESSED) {
        "a key in compressed form".to_owned()
    } else {
        return None;
    };
    Some(format!("has {kind}, which is not supported; {KEYS}"))
}

/// Describes a signature with this algorithm identifier if it is unsupported.
pub(super) fn signature(algorithm: &[u8]) -> Option<String> {
    if algorithms().any(|known| *known.signature_alg_id() == *algorithm) {
        return None;
    }
    let id = first(algorithm).unwrap_or_default();
    let (name, remedy) = match HASHES.iter().find(|(known, _)| id == *known) {
        Some((_, name)) => ((*name).to_owned(), "sign it with SHA-256 or SHA-384"),
        None if id == RSA_PSS => (
            "RSA-PSS and an unusual hash or salt".to_owned(),
            "sign it with SHA-256 and a salt of 32 bytes, or without PSS",
        ),
        None => (name_of(id), "sign it with ECDSA or RSA and SHA-256, or with Ed25519"),
    };
    Some(format!("is signed with {name}, which is not supported; {remedy}"))
}

/// Describes the first critical extension that webpki does not know.
pub(super) fn extension(certificate: &Fields<'_>) -> Option<String> {
    // These are keyUsage, subjectAltName, basicConstraints, nameConstraints, cRLDistributionPoints
    // and extendedKeyUsage.
    let is_known = |id: &&[u8]| matches!(id, [0x55, 0x1d, 15 | 17 | 19 | 30 | 31 | 37]);
    let name = name_of(certificate.critical_extensions().find(|id| !is_known(id))?);
    Some(format!(
        "has the critical extension {name}, which is not supported; issue it without marking this extension as critical"
    ))
}

/// Follows a chain from its first certificate to an authority, and describes the first unsupported part. `name`
/// is how the description refers to the first certificate.
pub(super) fn in_chain(
    chain: &[Fields<'_>],
    authorities: &[Fields<'_>],
    mut name: String,
) -> Option<String> {
    let mut certificate = chain.first()?;
    // Take at most as many steps as the chain has certificates, in case their issuers form a cycle.
    for _ in chain {
        let is_issuer = |other: &&Fields<'_>| other.subject == certificate.issuer;
        let issuers = || authorities.iter().chain(chain).filter(is_issuer);
        let authority = quoted_name(certificate.issuer);
        if issuers().all(|issuer| key(issuer, false).is_some())
            && let Some(problem) = issuers().find_map(|issuer| key(issuer, false))
        {
            return Some(format!("the authority {authority} {problem}"));
        }
        let problem = extension(certificate).or_else(|| signature(certificate.signature_algorithm));
        if let Some(problem) = problem {
            return Some(format!("{name} {problem}"));
        }
        if authorities.iter().any(|other| is_issuer(&other)) {
            return None;
        }
        // Stop at a self-signed root certificate, because its signature and extensions are never verified.
        certificate = issuers().find(|issuer| issuer.subject != issuer.issuer)?;
        name = format!("the intermediate certificate {authority}");
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_identifier_is_written_as_numbers() {
        assert_eq!(name_of(b"\x2b\x06\x01\x04\x01\x82\x37\x15\x0a"), "1.3.6.1.4.1.311.21.10");
    }

    #[test]
    fn damaged_certificates_get_short_descriptions() {
        let der = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap().cert.der().to_vec();
        let mut described = 0;
        for (place, byte) in (0..der.len()).flat_map(|place| [0, 0x83, 0xff].map(|b| (place, b))) {
            let mut damaged = [der.clone()];
            damaged[0][place] = byte;
            if let Some(text) = in_chain(&Fields::of_all(&damaged), &[], String::new()) {
                assert!(text.len() < 250, "{text}");
                described += 1;
            }
        }
        assert!(described > 0);
    }
}
