//! Each side explains a refusal in one line, the node counts it, and the cluster keeps serving.

use std::assert_matches;
use std::collections::VecDeque;
use std::io::Write;
use std::net::TcpStream;

use raft_rsm::raft_core::Member;
use raft_rsm::transport::Tls;
use raft_rsm::{
    Access, Client, ClientError, LogIndex, MembershipChange, NodeId, Principal, block_on,
};
use test_support::{TIME_LIMIT, wait_until};

use super::authority::{Authority, certificate, expiring};
use super::load::Load;
use super::secured::{Echo, Secured};
use crate::logs::has_line;
use crate::sockets::{Sockets, on_both_transports};

on_both_transports! {
    plain_client_is_refused
    tls_client_refuses_plain_node
    expired_certificate_is_refused
    certificate_of_another_cluster_is_refused
    certificate_of_another_authority_is_refused
    wrong_host_name_is_refused
    node_with_certificate_of_another_node_is_refused
    node_with_certificate_of_a_client_is_refused
    node_with_certificate_of_another_cluster_is_refused
    node_without_tls_is_refused
    node_with_expired_certificate_is_refused
    node_of_another_authority_is_refused
    node_with_wrong_host_name_is_refused
    roles_limit_requests
    own_function_assigns_roles
    machine_refuses_command_by_its_sender
    name_in_certificate_cannot_forge_log_lines
    stalled_handshakes_lock_out_no_client
}

#[track_caller]
fn cannot_connect(client: &Client<Echo>, node: u64, line: &str) {
    let error = block_on(client.status(NodeId(node))).unwrap_err().to_string();
    assert!(error.contains(line) && error.lines().count() == 1, "{error}");
    assert!(!error.contains("cannot reach") && !error.contains("in time"), "{error}");
}

#[track_caller]
fn not_admitted<T: std::fmt::Debug>(
    request: impl Future<Output = Result<T, ClientError>>,
    line: &str,
) {
    let error = block_on(request).unwrap_err();
    assert_matches!(&error, ClientError::NotAdmitted { reason } if reason.contains(line));
}

fn plain_client_is_refused(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    cannot_connect(&site.client(None), 1, "this node requires TLS");
    site.has_refused("plain", "this node requires TLS");
    site.serves();
}

fn tls_client_refuses_plain_node(sockets: Sockets) {
    let mut site = Secured::new(sockets, 0, 1);
    site.start_with(1, None);
    cannot_connect(&site.client(site.tls("read")), 1, "the node has no TLS");
    wait_until("the line", || has_line(&["uses TLS, but this node has no certificate"]));
}

fn expired_certificate_is_refused(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let old = site.tls_with("old", &expiring(certificate("raft://test/write"), -60));
    cannot_connect(&site.client(old), 1, "our certificate has expired");
    site.has_refused("expired", "the certificate of the other side has expired");
    site.serves();
}

fn certificate_of_another_cluster_is_refused(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let other = site.tls_with("other", &certificate("raft://other/operator"));
    let line = r#"belongs to the cluster "other", not to "test""#;
    cannot_connect(&site.client(other), 1, line);
    site.has_refused("cluster", line);
    site.serves();
}

fn certificate_of_another_authority_is_refused(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let ours = "our certificate is not signed by";
    let theirs = "of the other side is not signed by";
    // The folder `write` trusts the authority of the node, and the folder `foreign` does not.
    site.tls("write");
    for (folder, at_client, at_node) in [("write", ours, theirs), ("foreign", theirs, ours)] {
        Authority::new("other").issue(&site.folder(folder), &certificate("raft://test/write"));
        cannot_connect(&site.client(Tls::open(site.folder(folder)).unwrap()), 1, at_client);
        site.has_refused("authority", at_node);
    }
    site.serves();
}

fn wrong_host_name_is_refused(sockets: Sockets) {
    let mut site = Secured::new(sockets, 1, 1);
    let by_address = site.list().clone();
    site.set_list(by_address.to_string().replace("127.0.0.1", "localhost").parse().unwrap());
    cannot_connect(&site.client(site.tls("read")), 1, r#"does not name the host "localhost""#);
    site.has_refused("host_name", "our certificate does not name the host");
    site.set_list(by_address);
    site.serves();
}

/// Node 3 presents the certificate of `uri`, both when it dials and when it accepts.
fn impostor_is_refused(sockets: Sockets, uri: &str, cause: &str, line: &str) {
    let mut site = Secured::new(sockets, 2, 3);
    site.start_with(3, site.tls_with("impostor", &certificate(uri)));
    site.has_refused(cause, line);
    let first = site.address(1);
    wait_until("the line of node 3", || has_line(&["cannot connect", "me=3", first, line]));
    cannot_connect(&site.client(site.tls("read")), 3, line);
    site.serves();
    assert_eq!(site.nodes[&3].status().commit, LogIndex::ZERO);
}

fn node_with_certificate_of_another_node_is_refused(sockets: Sockets) {
    let line = "node 3 has the certificate of node 2";
    impostor_is_refused(sockets, "raft://test/node/2", "identity", line);
}

fn node_with_certificate_of_a_client_is_refused(sockets: Sockets) {
    let line = "node 3 has the certificate of the client";
    impostor_is_refused(sockets, "raft://test/operator/3", "identity", line);
}

fn node_with_certificate_of_another_cluster_is_refused(sockets: Sockets) {
    impostor_is_refused(sockets, "raft://other/node/3", "cluster", "belongs to the cluster");
}

/// Starts node 3 with `tls`. `at_first` and `at_third` are the lines of the nodes 1 and 3.
fn third_node_is_refused(
    mut site: Secured,
    tls: Option<Tls>,
    cause: &str,
    [at_first, at_third]: [&str; 2],
) {
    site.start_with(3, tls);
    site.has_refused(cause, at_first);
    let first = site.address(1);
    wait_until("the line of node 3", || has_line(&["cannot connect", "me=3", first, at_third]));
    site.serves();
    assert_eq!(site.nodes[&3].status().commit, LogIndex::ZERO);
}

fn node_without_tls_is_refused(sockets: Sockets) {
    let site = Secured::new(sockets, 2, 3);
    third_node_is_refused(site, None, "plain", ["this node requires TLS"; 2]);
}

fn node_with_expired_certificate_is_refused(sockets: Sockets) {
    let site = Secured::new(sockets, 2, 3);
    let tls = site.tls_with("old", &expiring(certificate("raft://test/node/3"), -60));
    let lines = ["of the other side has expired", "our certificate has expired"];
    third_node_is_refused(site, Some(tls), "expired", lines);
}

fn node_of_another_authority_is_refused(sockets: Sockets) {
    let site = Secured::new(sockets, 2, 3);
    Authority::new("other").issue(&site.folder("foreign"), &certificate("raft://test/node/3"));
    let tls = Tls::open(site.folder("foreign")).unwrap();
    let lines = ["our certificate is not signed by", "of the other side is not signed by"];
    third_node_is_refused(site, Some(tls), "authority", lines);
}

/// Only the dialling side checks a host name.
fn node_with_wrong_host_name_is_refused(sockets: Sockets) {
    let mut site = Secured::new(sockets, 2, 3);
    let mut nameless = certificate("raft://test/node/3");
    nameless.subject_alt_names.remove(0);
    site.start_with(3, site.tls_with("nameless", &nameless));
    let third = site.address(3);
    wait_until("the line of node 1", || {
        has_line(&["cannot connect", "me=1", third, "does not name the host"])
    });
    wait_until("the counts", || [1, 3].iter().all(|id| site.status(*id).refused["host_name"] > 0));
    wait_until("the line of node 3", || has_line(&["our certificate does not name the host"]));
    site.serves();
    assert_eq!(site.nodes[&3].status().commit, LogIndex::ZERO);
}

fn roles_limit_requests(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let [reader, node, writer, operator] =
        ["read/bob", "node/2", "write", "operator"].map(|owner| site.client(site.tls(owner)));
    let text = "text".to_owned();
    for client in [&reader, &node] {
        not_admitted(client.propose(&text), "needs the role write");
        not_admitted(client.propose_once(b"name", &text), "needs the role write");
        not_admitted(client.session().propose(&text), "needs the role write");
    }
    site.has_refused("role", r#"the client "bob" has the role read"#);
    for client in [&reader, &writer] {
        let line = "needs the role operator";
        not_admitted(
            client.change_membership(&MembershipChange::Remove(NodeId(1)), TIME_LIMIT),
            line,
        );
        not_admitted(client.transfer_leadership(None), line);
        not_admitted(client.reaches(NodeId(1), &Member::new(NodeId(1), "")), line);
        not_admitted(client.snapshot(NodeId(1), TIME_LIMIT), line);
    }
    block_on(writer.session().propose(&text)).unwrap();
    block_on(operator.propose(&text)).unwrap();
    assert_eq!(block_on(operator.reaches(NodeId(1), &Member::new(NodeId(1), ""))), Ok(false));
    block_on(operator.snapshot(NodeId(1), TIME_LIMIT)).unwrap();
    assert_eq!(block_on(reader.query(&())), Ok(2));

    cannot_connect(&site.client(site.tls("admin")), 1, "has no role");
}

fn own_function_assigns_roles(sockets: Sockets) {
    let mut site = Secured::new(sockets, 0, 1);
    let tls = site.tls("node/1").roles(|client| {
        let name = client.uris.iter().find_map(|uri| uri.strip_prefix("spiffe://example/"))?;
        Some(Principal::new(name, Access::Write))
    });
    site.start_with(1, tls);
    let alice = site.client(site.tls_with("alice", &certificate("spiffe://example/alice")));
    block_on(alice.propose(&"private".to_owned())).unwrap();
    cannot_connect(&site.client(site.tls("operator")), 1, "has no role");
}

fn machine_refuses_command_by_its_sender(sockets: Sockets) {
    let mut site = Secured::new(sockets, 0, 1);
    site.start_with(1, site.tls("node/1").accept_plain(true));
    let alice = site.client(site.tls("write/alice"));
    let private = "private".to_owned();
    not_admitted(site.client(site.tls("operator/bob")).propose(&private), "bob is not alice");
    not_admitted(site.client(None).propose(&private), "a stranger is not alice");
    site.has_refused("role", "bob is not alice");
    block_on(alice.propose(&private)).unwrap();
    assert_eq!(block_on(alice.query(&())), Ok(1));
}

fn name_in_certificate_cannot_forge_log_lines(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let named = site.tls_with("named", &certificate("raft://test/write/a\nERROR \x1b[2J"));
    not_admitted(site.client(named).propose(&"private".to_owned()), "is not alice");
    site.has_refused("role", r"a\nERROR \u{1b}[2J is not alice");

    let foreign = site.tls_with("foreign", &certificate("raft://a\"\r\nb/write"));
    cannot_connect(&site.client(foreign), 1, r#""a\"\r\nb""#);
    site.has_refused("cluster", r#""a\"\r\nb""#);
}

fn stalled_handshakes_lock_out_no_client(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let load = Load::start(&site.client(site.tls("write")));
    // The node keeps far fewer handshakes than this queue, which spares the test's limit of open files.
    let mut stalled = VecDeque::new();
    for number in 1..=10_000 {
        let mut stream = TcpStream::connect(site.address(1)).unwrap();
        // This is the header of a handshake record of 16 KiB.
        stream.write_all(&[22, 3, 1, 64, 0]).unwrap();
        stalled.push_front(stream);
        stalled.truncate(150);
        if number % 500 == 0 {
            site.serves();
        }
    }
    load.stop();
}
