//! Checks revocation lists before their use. webpki verifies the signature of a list only during a handshake.
//! If that signature is wrong, webpki refuses every certificate of the list's authority. So a bad list that
//! took effect unchecked could disconnect the whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use rustls::pki_types::CertificateRevocationListDer;
use webpki::{CertRevocationList, Error, OwnedCertRevocationList};

use super::unsupported;
use super::x509::{Fields, Signed, quoted_name};

/// The DER-encoded names of the authorities that have a revocation list in `ca.crl`.
#[derive(Default)]
pub(super) struct Issuers {
    /// The authorities whose certificates are in `ca.crt` or `tls.crt`.
    pub(super) known: BTreeSet<Vec<u8>>,
    /// Other authorities. They may be the intermediate authorities of other nodes or of clients.
    pub(super) unknown: BTreeSet<Vec<u8>>,
    /// Names that are shared by several known authorities with different keys. The revocation list under such
    /// a name is valid for only some of these authorities.
    pub(super) ambiguous: BTreeSet<Vec<u8>>,
    /// The authorities whose revocation lists cannot be verified, each with the reason. Either the
    /// authority's key is unsupported, or the authority is unknown and its list has an unsupported signature
    /// algorithm.
    pub(super) unverifiable: BTreeMap<Vec<u8>, String>,
}

impl Issuers {
    /// Checks that each list is well-formed, and verifies its signature if its issuer is among `authorities`.
    pub(super) fn check(
        lists: &[CertificateRevocationListDer<'_>],
        authorities: &[Fields<'_>],
    ) -> Result<Issuers, String> {
        let mut issuers = Issuers::default();
        for list in lists {
            let signed = Signed::parse(list).ok_or("a list is damaged; create it again")?;
            let parsed = OwnedCertRevocationList::from_der(list)
                .map_err(|error| format!("a list {}", explain(&error, &signed)))?;
            issuers.add(CertRevocationList::from(parsed).issuer(), &signed, authorities)?;
        }
        Ok(issuers)
    }

    fn add(
        &mut self,
        issuer: &[u8],
        list: &Signed<'_>,
        authorities: &[Fields<'_>],
    ) -> Result<(), String> {
        let name = quoted_name(issuer);
        let named: Vec<_> = authorities.iter().filter(|known| known.subject == issuer).collect();
        // Refuse a second list of the same authority, because webpki would silently ignore it.
        let set = if named.is_empty() { &mut self.unknown } else { &mut self.known };
        if !set.insert(issuer.to_vec()) {
            return Err(format!("two lists name the authority {name}; keep only the newer one"));
        }
        let signers = named.iter().filter(|authority| has_signed(authority, list)).count();
        let has_usable_key = named.iter().any(|named| unsupported::key(named, false).is_none());
        let of_key = named.iter().find_map(|named| unsupported::key(named, false));
        let unsupported = match of_key {
            Some(problem) => Some(format!("the authority {name} {problem}")),
            None => unsupported::signature(list.algorithm)
                .map(|problem| format!("the list of {name} {problem}")),
        };
        if signers > 0 {
            if signers < named.len() {
                self.ambiguous.insert(issuer.to_vec());
            }
            Ok(())
        } else if has_usable_key {
            Err(unsupported.unwrap_or_else(|| format!(
                "the list of {name} is not signed by the trusted authority of this name; create it with that authority's key"
            )))
        } else {
            self.unverifiable.extend(unsupported.map(|problem| (issuer.to_vec(), problem)));
            Ok(())
        }
    }

    /// Checks that every authority that has a list in `earlier` still has one.
    pub(super) fn check_keeps_all_of(&self, earlier: &Issuers) -> Result<(), String> {
        let is_dropped =
            |name: &&Vec<u8>| !self.known.contains(*name) && !self.unknown.contains(*name);
        match earlier.known.union(&earlier.unknown).find(is_dropped) {
            Some(name) => Err(format!("the list of {} is missing; add it", quoted_name(name))),
            None => Ok(()),
        }
    }

    /// Checks that these lists can replace the `earlier` ones. This catches mistakes that affect only other
    /// nodes' or clients' certificates. The test handshake in `self_test.rs` misses those mistakes, because it
    /// uses only this side's own certificate.
    pub(super) fn check_successor_of(&self, earlier: &Issuers) -> Result<(), String> {
        if let Some(name) = self.ambiguous.difference(&earlier.ambiguous).next() {
            return Err(format!(
                "two authorities have the name {}, and its list would lock out the certificates of one; remove that one from ca.crt first",
                quoted_name(name)
            ));
        }
        // Refuse a new list if it cannot be verified and its authority is unknown. That authority may be an
        // intermediate one that has issued the certificates of current clients. If the list took effect,
        // webpki would refuse all those certificates.
        let is_new = |name| self.unknown.contains(name) && !earlier.unverifiable.contains_key(name);
        if let Some((_, problem)) = self.unverifiable.iter().find(|(name, _)| is_new(*name)) {
            return Err(problem.clone());
        }
        // Refuse a file that drops the list of a known authority, and has only lists of unknown ones. It is
        // probably the `ca.crl` of another cluster, copied here by mistake. With that file, all revoked
        // certificates of this cluster would be valid again.
        if self.known.is_empty()
            && let Some(unknown) = self.unknown.difference(&earlier.known).next()
            && let Some(dropped) = earlier.known.difference(&self.unknown).next()
        {
            return Err(format!(
                "the file has a list of {}, which is not in ca.crt, instead of the list of {}; add that list",
                quoted_name(unknown),
                quoted_name(dropped)
            ));
        }
        Ok(())
    }
}

fn has_signed(authority: &Fields<'_>, list: &Signed<'_>) -> bool {
    unsupported::algorithms().any(|algorithm| {
        *algorithm.signature_alg_id() == *list.algorithm
            && *algorithm.public_key_alg_id() == *authority.key_algorithm
            && algorithm.verify_signature(authority.key, list.data.whole, list.signature).is_ok()
    })
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other errors mean a malformed list")]
fn explain(error: &Error, list: &Signed<'_>) -> &'static str {
    match error {
        _ if list.is_list_of_version_1() => {
            "has version 1, which is not supported; create version 2 (`openssl ca` needs the setting crlnumber)"
        }
        Error::UnsupportedCriticalExtension => {
            "has a critical extension that is not supported; create it without this extension"
        }
        Error::UnsupportedDeltaCrl => "is a delta list, which is not supported; use the full list",
        Error::UnsupportedIndirectCrl => {
            "is an indirect list, which is not supported; let each authority sign its own list"
        }
        Error::UnsupportedCrlIssuingDistributionPoint
        | Error::UnsupportedRevocationReasonsPartitioning => {
            "has an issuingDistributionPoint that is not supported; create it without this extension"
        }
        _ => "is damaged, or lacks its number or the date of its next update; create it again",
    }
}
