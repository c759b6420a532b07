//! Certificates and modes change while a cluster runs.

use std::fs;
use std::time::Duration;

use futures::future::try_join_all;
use raft_rsm::{NodeId, block_on};
use test_support::wait_until;

use super::authority::{Authority, certificate, expiring, numbered};
use super::load::Load;
use super::secured::Secured;
use crate::sockets::{Sockets, on_both_transports};

on_both_transports! {
    two_rotations_under_load_fail_no_request
    move_from_plain_under_load_fails_no_request
    revocation_ends_connection_of_client
    revocation_ends_connections_of_node
    expiry_ends_connection_and_resumption
    broken_files_leave_earlier_ones_in_use
    resumed_session_carries_long_frames
    followers_get_many_long_commands
}

/// Each rotation replaces the authority, and all certificates and keys.
fn two_rotations_under_load_fail_no_request(sockets: Sockets) {
    let mut site = Secured::new(sockets, 0, 3);
    let owners = ["node/1", "node/2", "node/3", "write"];
    let all = owners.map(|owner| site.tls(owner));
    site.found_with(all[..3].iter().cloned().map(Some).collect());
    let client = site.client(all[3].clone());
    let load = Load::start(&client);
    for name in ["second", "third"] {
        let old = std::mem::replace(&mut site.authority, Authority::new(name));
        let change_each = |change: &dyn Fn(&str)| {
            for (owner, tls) in owners.iter().zip(&all) {
                change(owner);
                tls.reload().unwrap();
                load.advances();
            }
        };
        let trust = |pem: &str| {
            change_each(&|owner| fs::write(site.folder(owner).join("ca.crt"), pem).unwrap())
        };
        trust(&(old.0.pem() + &site.authority.0.pem()));
        let connects = |id| site.nodes[&id].metrics().transport.unwrap().connects;
        let before = [1, 2, 3].map(connects);
        change_each(&|owner| drop(site.tls(owner)));
        wait_until("new links", || {
            (1..).zip(before).all(|(id, before)| connects(id) >= before + 2)
        });
        trust(&site.authority.0.pem());
    }
    // A connection that had kept an old certificate would end within this time.
    std::thread::sleep(Duration::from_secs(4));
    load.advances();
    assert_eq!(Ok(load.stop()), block_on(client.query(&())));
    assert!((1..=3).all(|id| site.status(id).reloads == 6));
}

fn move_from_plain_under_load_fails_no_request(sockets: Sockets) {
    let mut site = Secured::new(sockets, 0, 3);
    site.found_with(vec![None; 3]);
    assert_eq!(site.nodes[&1].status().tls, None);
    let restart_all = |site: &mut Secured, load: &Load, accepts_plain| {
        for id in 1..=3 {
            site.start_with(id, site.tls(&format!("node/{id}")).accept_plain(accepts_plain));
            site.wait_for_voters(&[id]);
            assert_eq!(site.status(id).accepts_plain, accepts_plain);
            load.advances();
        }
    };
    let plain = Load::start(&site.client(None));
    restart_all(&mut site, &plain, true);
    assert!((1..=3).any(|id| site.status(id).plain_connections > 0));

    let client = site.client(site.tls("write"));
    let secure = Load::start(&client);
    let before = plain.stop();
    wait_until("no plain connection", || (1..=3).all(|id| site.status(id).plain_connections == 0));
    restart_all(&mut site, &secure, false);
    assert_eq!(Ok(before + secure.stop()), block_on(client.query(&())));
}

fn revocation_ends_connection_of_client(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let stolen = numbered("raft://test/write/carol", 7);
    let client = site.client(site.tls_with("carol", &stolen));
    block_on(client.query(&())).unwrap();
    site.authority.revoke(&site.folder("node/1"), 7);
    wait_until("the refusal", || {
        block_on(client.status(NodeId(1))).is_err_and(|error| error.to_string().contains("revoked"))
    });
    site.has_refused("revoked", r#"the certificate of the client "carol" is revoked"#);
    site.serves();
}

fn revocation_ends_connections_of_node(sockets: Sockets) {
    let mut site = Secured::new(sockets, 2, 3);
    site.start_with(3, site.tls_with("node/3", &numbered("raft://test/node/3", 7)));
    wait_until("node 3 takes part", || site.nodes[&3].status().applied.0 > 0);
    for folder in ["node/1", "node/2"] {
        site.authority.revoke(&site.folder(folder), 7);
    }
    site.has_refused("revoked", "the certificate of node 3 is revoked");
    wait_until("node 3 is cut off", || site.nodes[&3].status().leader.is_none());
    site.serves();
}

fn expiry_ends_connection_and_resumption(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    // On a slow machine, the first certificate can expire before its first use.
    let lives = [1, 4, 16]
        .into_iter()
        .map(|seconds| expiring(certificate("raft://test/read/dave"), seconds));
    let mut clients = lives.map(|params| site.client(site.tls_with("dave", &params)));
    let client = clients.find(|client| block_on(client.status(NodeId(1))).is_ok()).unwrap();
    wait_until("the refusal", || {
        block_on(client.status(NodeId(1))).is_err_and(|error| error.to_string().contains("expired"))
    });
    site.has_refused("expired", r#"the certificate of the client "dave" has expired"#);
    assert!(site.status(1).resumed > 0);
}

fn broken_files_leave_earlier_ones_in_use(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let wait_for_error = |problem: &str| {
        let has_problem = |error: String| error.contains(problem);
        wait_until(problem, || site.status(1).reload_error.is_some_and(has_problem));
    };
    fs::write(site.folder("node/1").join("tls.key"), "").unwrap();
    wait_for_error("tls.key");
    site.serves();

    let mut nameless = certificate("raft://test/node/1");
    nameless.subject_alt_names.remove(0);
    for (bad, problem) in [
        (nameless, "does not name the host"),
        (certificate("raft://other/node/1"), "belongs to the cluster"),
        (expiring(certificate("raft://test/node/1"), -60), "has expired"),
        (certificate("raft://test/node/2"), "of node 2"),
    ] {
        site.tls_with("node/1", &bad);
        wait_for_error(problem);
        site.serves();
    }

    let renewed = expiring(certificate("raft://test/node/1"), 3600);
    site.tls_with("node/1", &renewed);
    wait_until("the reload", || site.status(1).reload_error.is_none());
    assert_eq!(
        Ok(site.status(1).expires_at_seconds),
        renewed.not_after.unix_timestamp().try_into()
    );
}

fn resumed_session_carries_long_frames(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let tls = site.tls("write");
    for (resumed, numbers) in (0..).zip([1, 5_000, 150_000]) {
        let text: String = (0..numbers).map(|number| number.to_string()).collect();
        assert_eq!(block_on(site.client(tls.clone()).propose(&text)), Ok(text));
        assert_eq!(site.status(1).resumed, resumed);
    }
}

/// These commands are long, so the leader writes each one as a separate slice, without a copy.
fn followers_get_many_long_commands(sockets: Sockets) {
    let site = Secured::stable(sockets, 3);
    site.serves();
    let client = site.client(site.tls("write"));
    let texts: Vec<String> = (0..200).map(|number| format!("{number:5}").repeat(1000)).collect();
    let answers = block_on(try_join_all(texts.iter().map(|text| client.propose(text))));
    assert!(answers.unwrap() == texts);
    for node in site.nodes.values() {
        wait_until("all commands", || block_on(node.query(())).is_ok_and(|count| count > 200));
        assert_eq!(node.metrics().transport.unwrap().bad_frames, 0);
    }
}
