//! Tests of HTTPS, tokens, and `StateMachine::authorization`.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use raft_rsm::transport::Tls;
use raft_service::http::{Options, Routes};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::json;
use test_support::Ran;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use super::{Service, own_routes};

/// Writes the certificate of a node, and returns the configuration of a client that trusts it.
fn write_certificate(dir: &Path) -> ClientConfig {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "authority");
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let own = params.signed_by(&key, &authority).unwrap();
    let files =
        [("ca.crt", authority.pem()), ("tls.crt", own.pem()), ("tls.key", key.serialize_pem())];
    for (name, text) in files {
        std::fs::write(dir.join(name), text).unwrap();
    }
    let mut roots = RootCertStore::empty();
    roots.add(authority.der().clone()).unwrap();
    #[allow(deprecated, reason = "the node uses ring too")]
    let config = ClientConfig::builder_with_provider(crypto::ring::default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap();
    config.with_root_certificates(roots).with_no_client_auth()
}

#[test]
fn token_decides_role_and_authorization_at_follower() {
    let dir = tempfile::tempdir().unwrap();
    let config = write_certificate(dir.path());
    let file = dir.path().join("tokens");
    let owners = [("guest", "read"), ("clerk", "write"), ("manager", "operator")];
    let tokens = owners.map(|(name, role)| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_raftctl"));
        command.args(["token", "--name", name, "--role", role, "--file"]).arg(&file);
        Ran::of(&mut command).ok().text().trim_end().to_owned()
    });
    let tls = Tls::open(dir.path()).unwrap();
    let with_tls = |server: &mut Options| {
        (server.tls, server.tokens) = (Some(tls.clone()), Some(file.clone()))
    };
    let service =
        Service::start_with(2, || Routes::new().merge(own_routes::router()), |_| (), with_tls);
    let mut stranger = service.at(service.follower());
    stranger.post("/v1/queries", "").refused(403, "tls-required");
    assert!([200, 503].contains(&stranger.get("/leaderz").status));
    stranger.tls = Some(Arc::new(config));
    let [guest, clerk, manager] =
        tokens.each_ref().map(|token| stranger.with("authorization", &format!("Bearer {token}")));

    for path in ["/v1/queries", "/v1/subscriptions", "/v1/members", "/v1/version", "/operator"] {
        stranger.get(path).refused(401, "unauthenticated");
    }
    for path in ["/v1/commands", "/items/nail"] {
        guest.post(path, "1").refused(403, "forbidden");
    }
    assert_eq!(clerk.stock("key", 2), 2);
    let clear = clerk.post("/v1/commands", r#""Clear""#);
    assert!(clear.refused(403, "forbidden").contains("clerk may not clear"));
    assert_eq!(guest.count("nail"), 2);
    assert_eq!(manager.insist("/v1/commands", r#""Clear""#).json(200), json!({ "Ok": 0 }));
    clerk.get("/operator").refused(403, "forbidden");
    assert_eq!(manager.get("/operator").json(200), "manager");

    let in_url = |path: &str, token: &str| format!("{path}?access_token={token}");
    let query = r#"{"Count": "nail"}"#;
    let mut stream = stranger.insist(&in_url("/v1/subscriptions", &tokens[0]), query);
    assert_eq!(stream.event().unwrap().data, json!({ "Ok": 0 }));
    for token in &tokens[1..] {
        let answer = stranger.post(&in_url("/v1/subscriptions", token), query);
        assert!(answer.refused(403, "forbidden").contains("only a token with the role read"));
    }
    let clear = stranger.post(&in_url("/v1/commands", &tokens[2]), r#""Clear""#);
    clear.refused(401, "unauthenticated");
}

#[test]
fn authorization_sees_client_without_tls() {
    let service = Service::start(1);
    let clear = service.first().post("/v1/commands", r#""Clear""#);
    assert!(clear.refused(403, "forbidden").contains("no name may not clear"));
}
