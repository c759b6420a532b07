//! Checks which node or client a certificate identifies. This file does not verify the signature chain or the
//! validity dates: `Credentials::verify` in `credentials.rs` does.

use std::time::Duration;

use raft_core::NodeId;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::errors::of_webpki;
use super::x509::Fields;
use super::{Roles, key, unsupported};
use crate::Principal;
use crate::panics::catch;
use crate::transport::net::security::{Denial, DenialKind};

/// The verified certificate of a client: see [`super::Tls::roles`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Certificate<'a> {
    /// The whole certificate in DER form, for a parser such as `x509-parser`.
    pub der: &'a [u8],
    /// The URIs among the subject alternative names.
    pub uris: Vec<&'a str>,
    /// The DNS names among the subject alternative names.
    pub dns_names: Vec<&'a str>,
    /// The client's name and role, if the certificate has a `raft://CLUSTER/ROLE/NAME` URI for this cluster.
    pub principal: Option<Principal>,
}

/// The parts of a URI `raft://CLUSTER/ROLE/NAME`. A node has the role `node`, and its id as its name.
struct Claim<'a> {
    cluster: &'a str,
    role: &'a str,
    name: &'a str,
}

impl Claim<'_> {
    fn node(&self) -> Option<NodeId> {
        self.name.parse().ok().filter(|_| self.role == "node").map(NodeId)
    }
}

impl<'a> Certificate<'a> {
    fn first_of(chain: &'a [CertificateDer<'a>]) -> Result<Certificate<'a>, Denial> {
        let missing = || Denial::new(DenialKind::Identity, "the other side has no certificate");
        let der = chain.first().ok_or_else(missing)?;
        let parsed = EndEntityCert::try_from(der).map_err(|error| {
            let (cause, problem) = of_webpki(&error);
            let exact = Fields::parse(der).and_then(|fields| unsupported::extension(&fields));
            Denial::new(cause, format!("the certificate {}", exact.as_deref().unwrap_or(problem)))
        })?;
        let uris = parsed.valid_uri_names().collect();
        let dns_names = parsed.valid_dns_names().collect();
        Ok(Certificate { der, uris, dns_names, principal: None })
    }

    fn is_of_cluster_key(&self) -> bool {
        self.uris.contains(&key::URI)
    }

    fn claims(&self) -> impl Iterator<Item = Claim<'a>> {
        self.uris.iter().filter_map(|uri| {
            let (cluster, path) = uri.strip_prefix("raft://")?.split_once('/')?;
            let (role, name) = path.split_once('/').unwrap_or((path, path));
            Some(Claim { cluster, role, name })
        })
    }

    /// Returns the claims for these clusters. Fails if all claims are for other clusters.
    fn claims_in(&self, clusters: &[String]) -> Result<Vec<Claim<'a>>, Denial> {
        let (ours, others): (Vec<_>, Vec<_>) =
            self.claims().partition(|claim| clusters.iter().any(|ours| ours == claim.cluster));
        if let ([], [Claim { cluster, .. }, ..]) = (&*ours, &*others) {
            let reason = format!(
                "the certificate belongs to the cluster {cluster:?}, not to {:?}",
                clusters.join(", ")
            );
            return Err(Denial::new(DenialKind::Cluster, reason));
        }
        Ok(ours)
    }
}

pub(super) fn clusters(chain: &[CertificateDer<'_>]) -> Result<Vec<String>, Denial> {
    Ok(Certificate::first_of(chain)?.claims().map(|claim| claim.cluster.to_owned()).collect())
}

/// Returns whether this is one of the two certificates of a cluster key.
pub(super) fn is_of_cluster_key(der: &CertificateDer<'_>) -> bool {
    Certificate::first_of(std::slice::from_ref(der)).is_ok_and(|it| it.is_of_cluster_key())
}

pub(super) fn is_of_node(chain: &[CertificateDer<'_>]) -> bool {
    Certificate::first_of(chain)
        .is_ok_and(|first| first.claims().any(|claim| claim.node().is_some()))
}

/// Checks that the certificate belongs to `node` in one of these clusters.
pub(super) fn check_node(
    chain: &[CertificateDer<'_>],
    clusters: &[String],
    node: NodeId,
) -> Result<(), Denial> {
    let certificate = Certificate::first_of(chain)?;
    let claims = certificate.claims_in(clusters)?;
    if certificate.is_of_cluster_key() || claims.iter().any(|claim| claim.node() == Some(node)) {
        return Ok(());
    }
    let shown = describe(chain);
    let reason = format!(
        "node {node} has {shown}, but needs one with the URI raft://{}/node/{node}, or a cluster key",
        clusters.first().map_or("CLUSTER", String::as_str)
    );
    Err(Denial::new(DenialKind::Identity, reason))
}

/// Returns the client that owns the certificate.
pub(super) fn client(
    chain: &[CertificateDer<'_>],
    clusters: &[String],
    roles: &Roles,
) -> Result<Principal, Denial> {
    let mut certificate = Certificate::first_of(chain)?;
    let claims = certificate.claims_in(clusters)?;
    if certificate.is_of_cluster_key() {
        return Ok(Principal::of_cluster_key());
    }
    if let Some(node) = claims.iter().find_map(Claim::node) {
        return Ok(Principal::of_node(node));
    }
    certificate.principal =
        claims.iter().find_map(|claim| Some(Principal::new(claim.name, claim.role.parse().ok()?)));
    let principal = catch("the function for roles", || roles(&certificate));
    principal.map_err(|problem| Denial::new(DenialKind::Role, problem))?.ok_or_else(|| {
        let reason = format!(
            "{} has no role here; by default, the URI raft://CLUSTER/ROLE/NAME grants one",
            describe(chain)
        );
        Denial::new(DenialKind::Role, reason)
    })
}

/// Describes a certificate for use in an error message, for example "the certificate of node 3".
pub(super) fn describe(chain: &[CertificateDer<'_>]) -> String {
    if chain.first().is_some_and(is_of_cluster_key) {
        return "the cluster key".to_owned();
    }
    let claim = Certificate::first_of(chain).ok().and_then(|first| first.claims().next());
    match claim.map(|claim| (claim.node(), claim.name)) {
        Some((Some(node), _)) => format!("the certificate of node {node}"),
        Some((None, name)) => format!("the certificate of the client {name:?}"),
        None => "a certificate without a raft URI".to_owned(),
    }
}

/// Returns the certificate's expiry time (`notAfter`), in seconds since 1970.
pub(super) fn expires_at_seconds(der: &CertificateDer<'_>) -> Option<u64> {
    let webpki::Error::CertExpired { not_after, .. } = error_at(der, Duration::MAX)? else {
        return None;
    };
    Some(not_after.as_secs())
}

/// Returns the certificate's `notBefore`, in seconds since 1970.
pub(super) fn valid_from_seconds(der: &CertificateDer<'_>) -> Option<u64> {
    let webpki::Error::CertNotValidYet { not_before, .. } = error_at(der, Duration::ZERO)? else {
        return None;
    };
    Some(not_before.as_secs())
}

/// webpki has no getters for the period of validity. But if a verification fails because of the date, the
/// error names the start or the end of that period.
fn error_at(der: &CertificateDer<'_>, date: Duration) -> Option<webpki::Error> {
    let date = UnixTime::since_unix_epoch(date);
    let parsed = EndEntityCert::try_from(der).ok()?;
    parsed.verify_for_usage(&[], &[], &[], date, KeyUsage::client_auth(), None, None).err()
}
