//! The *self-test* of one version of the TLS files: this side performs a handshake with itself, in memory. The
//! result shows how any peer or client with the same `ca.crt` and `ca.crl` will treat the certificate.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use raft_core::NodeId;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct, Error,
    ServerConnection, SignatureScheme,
};

use super::credentials::Credentials;
use super::errors::{TlsError, explain, is_final};
use super::files::{CERTIFICATE, Files, file_of};
use super::x509::Fields;
use super::{certificate, unsupported};
use crate::transport::net::security::{Denial, DenialKind};

/// The node that uses the certificate.
pub(super) struct Owner {
    pub(super) node: NodeId,
    /// The host of the node's address.
    pub(super) host: Option<ServerName<'static>>,
}

/// The side of a connection on which the certificate is tried.
#[derive(Copy, Clone)]
enum Side<'a> {
    Dialling,
    /// Contains the host name that the certificate must match, if any.
    Accepting(Option<&'a ServerName<'static>>),
}

struct Failure {
    denial: Denial,
    /// Whether the failure is permanent: it depends neither on the time nor on the authorities that the other
    /// side trusts.
    is_final: bool,
}

impl Credentials {
    /// Builds the credentials, and refuses files with which no connection can ever succeed.
    pub(super) fn tried(path: &Path, files: &Files) -> Result<Credentials, TlsError> {
        let credentials = Credentials::new(path, files)?;
        let is_node = certificate::is_of_node(&credentials.chain);
        match credentials.self_test(if is_node { Side::Accepting(None) } else { Side::Dialling }) {
            Err(Failure { denial, is_final: true }) => {
                Err(TlsError::at(&file_of(path, CERTIFICATE), denial))
            }
            Ok(()) | Err(Failure { is_final: false, .. }) => Ok(credentials),
        }
    }

    /// Fails if no peer can ever accept the certificate. An unknown authority is not an error here, because the
    /// peers may have a different `ca.crt`. A node without peers does not need this check.
    pub(super) fn check_for_peers(&self) -> Result<(), Denial> {
        match self.self_test(Side::Dialling) {
            Err(Failure { denial, is_final: true }) => Err(denial),
            Ok(()) | Err(Failure { is_final: false, .. }) => Ok(()),
        }
    }

    /// Checks the certificate as the peers of `node` would.
    pub(super) fn check_own(&self, node: NodeId) -> Result<(), Denial> {
        certificate::check_node(&self.chain, &self.clusters, node)?;
        self.self_test(Side::Dialling).map_err(|failure| failure.denial)
    }

    /// Fails if these credentials fail a check that the `old` ones pass. `owner` is the node that uses the
    /// credentials, or `None` for a client.
    pub(super) fn check_successor_of(
        &self,
        old: &Credentials,
        owner: Option<&Owner>,
    ) -> Result<(), Denial> {
        self.compare(old, Side::Dialling)?;
        let Some(Owner { node, host }) = owner else { return Ok(()) };
        // The new certificate must match the node's host name only if the old one does. Requiring a match in
        // all cases could refuse a working certificate, because peers might dial the node by a different host
        // name than the one in the node's own options.
        self.compare(old, Side::Accepting(host.as_ref().filter(|host| old.names(host))))?;
        if certificate::check_node(&old.chain, &old.clusters, *node).is_err() {
            return Ok(());
        }
        let clusters = if old.check_own(*node).is_ok() { &old.clusters } else { &self.clusters };
        certificate::check_node(&self.chain, clusters, *node)
    }

    /// Fails if these credentials do worse than `old` in the self-test on `side`. A failed self-test is tolerated if,
    /// for example, `old` fails for the same cause.
    fn compare(&self, old: &Credentials, side: Side<'_>) -> Result<(), Denial> {
        let Err(Failure { denial, .. }) = self.self_test(side) else { return Ok(()) };
        let is_renewed = self.chain != old.chain;
        let is_no_worse =
            match (old.self_test(side).err().map(|old| old.denial.cause), denial.cause) {
                // A revocation list must take effect even if it revokes this side's own certificate, because it may
                // revoke other certificates too.
                (_, DenialKind::Revoked) if !is_renewed => true,
                // Accept the replacement for an expired certificate even if its authority is not in `ca.crt`,
                // because a client's `ca.crt` need not contain the client's own authority. Comparing the two
                // causes would not work here: even if the old certificate's authority is missing too, rustls
                // reports only the expiry.
                (Some(DenialKind::Expired), DenialKind::Authority) => is_renewed,
                (before, now) => before == Some(now),
            };
        if is_no_worse { Ok(()) } else { Err(denial) }
    }

    fn names(&self, host: &ServerName<'_>) -> bool {
        let parsed = self.chain.first().and_then(|own| ParsedCertificate::try_from(own).ok());
        parsed.is_some_and(|own| verify_server_name(&own, host).is_ok())
    }

    fn self_test(&self, side: Side<'_>) -> Result<(), Failure> {
        let Err(error) = self.handshake(side) else { return Ok(()) };
        let name = certificate::describe(&self.chain);
        let denial = explain(&error, &name);
        // With `Accepting(None)`, the handshake uses a placeholder as the host name, so a mismatch of the
        // name is no failure. rustls checks the name last, so this error also shows that the chain is valid.
        if denial.cause == DenialKind::HostName && matches!(side, Side::Accepting(None)) {
            return Ok(());
        }
        let mut chain = Fields::of_all(&self.chain);
        // If this side lacks the issuer, look for unsupported parts only in the first certificate. The other
        // side may trust that certificate's issuer directly, and would then ignore the rest of the chain.
        if matches!(error, Error::InvalidCertificate(CertificateError::UnknownIssuer)) {
            chain.truncate(1);
        }
        let authorities = Fields::of_all(&self.authorities);
        Err(match unsupported::in_chain(&chain, &authorities, name) {
            Some(part) => {
                Failure { denial: Denial::new(DenialKind::Unsupported, part), is_final: true }
            }
            None => Failure { denial, is_final: is_final(&error) },
        })
    }

    /// Performs a handshake up to the point at which the certificate on `side` is verified.
    fn handshake(&self, side: Side<'_>) -> Result<(), Error> {
        let mut config = ClientConfig::clone(&self.client);
        config.resumption = Resumption::disabled();
        let host = match side {
            Side::Accepting(host) => host.cloned(),
            Side::Dialling => {
                let verifier = AnyServer(Arc::clone(&self.of_servers));
                config.dangerous().set_certificate_verifier(Arc::new(verifier));
                None
            }
        };
        let host = host.unwrap_or_else(|| Ipv4Addr::LOCALHOST.into());
        let mut client = ClientConnection::new(Arc::new(config), host)?.into();
        let mut server = ServerConnection::new(Arc::clone(&self.server))?.into();
        deliver(&mut client, &mut server)?;
        deliver(&mut server, &mut client)?;
        match side {
            Side::Accepting(_) => Ok(()),
            Side::Dialling => deliver(&mut client, &mut server),
        }
    }
}

fn deliver(from: &mut Connection, to: &mut Connection) -> Result<(), Error> {
    let failed = |error: std::io::Error| Error::General(error.to_string());
    let mut wire = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut wire).map_err(failed)?;
    }
    let mut rest = &wire[..];
    while !rest.is_empty() && to.read_tls(&mut rest).map_err(failed)? > 0 {
        to.process_new_packets()?;
    }
    Ok(())
}

/// A verifier that accepts any server certificate. A self-test of the dialling side needs it, because the self-test's
/// server presents this side's own certificate, and a client certificate is not valid for a server. This
/// verifier must never be used on a real connection.
#[derive(Debug)]
struct AnyServer(Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rustls::ServerConfig;

    use super::super::Tls;
    use super::super::credentials::provider;
    use super::*;

    fn handshake(client: &Arc<ClientConfig>, server: Arc<ServerConfig>) -> Result<(), Error> {
        let host = "node.example".try_into().unwrap();
        let mut client = ClientConnection::new(Arc::clone(client), host)?.into();
        let mut server = ServerConnection::new(server)?.into();
        deliver(&mut client, &mut server)?;
        deliver(&mut server, &mut client)?;
        deliver(&mut client, &mut server)
    }

    #[test]
    fn server_config_refuses_a_client_without_a_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let tls = Tls::create_key(dir.path().join("cluster.key")).unwrap();
        let current = tls.current();
        let stranger = ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_webpki_verifier(Arc::clone(&current.of_servers))
            .with_no_client_auth();
        let stranger = Arc::new(stranger);
        let refused = handshake(&stranger, tls.server_config());
        assert_matches!(refused, Err(Error::NoCertificatesPresented));
        handshake(&current.client, tls.server_config()).unwrap();
        handshake(&stranger, tls.server_config_for_anyone(Vec::new())).unwrap();
    }
}
