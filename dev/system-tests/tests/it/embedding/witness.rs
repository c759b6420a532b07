//! A witness beside two nodes with a database, on the plug-ins of an application.

use std::assert_matches;

use futures::StreamExt;
use raft_rsm::{Consistency, NodeId, ProposeError, QueryError, block_on};
use test_cluster::{Kind, assert_fails};
use test_support::wait_until;

use super::hub::{Fault, Hub};
use super::sum::{Site, Sum, members};

const WITNESS: u64 = 3;

fn stopped(kind: Kind) -> Site {
    let mut site = Site::stopped(kind, 3, |_| Sum::default());
    site.set_options(|options| {
        options.core.limits.kept_entries_max = 0;
        options.snapshot_log_bytes = 200;
        options.witness = options.core.id == NodeId(WITNESS);
    });
    site
}

/// Proposes commands at node 1 until the node `id` has stored several further snapshots.
fn compact(site: &Site, id: u64) {
    for _ in 0..3 {
        let before = site.nodes[&id].status().snapshot;
        wait_until("a snapshot", || {
            assert_eq!(site.propose_at(1, &1), site.proposed());
            site.nodes[&id].status().snapshot > before
        });
    }
}

fn survives_the_loss_of_the_only_current_state(mut site: Site) {
    site.found(&site.ids());
    compact(&site, WITNESS);
    let witness = &site.nodes[&WITNESS];
    assert_matches!(block_on(witness.propose(1)), Err(ProposeError::NotLeader { .. }));
    let stale = block_on(witness.query_with((), Consistency::Stale));
    assert_matches!(stale, Err(QueryError::NotLeader { .. }));
    let session = witness.forwarding().session();
    assert!(block_on(session.propose(&1)).unwrap_err().to_string().contains("is a witness"));
    for mut stream in [witness.subscribe(&()), session.client().subscribe(&())] {
        let error = block_on(stream.next()).unwrap().unwrap_err();
        assert!(error.ends_stream() && error.to_string().contains("is a witness"), "{error}");
    }

    site.stop(2);
    compact(&site, 1);
    site.wipe(1);
    for id in [2, 1] {
        site.start(id);
        assert_eq!(site.propose_at(id, &1), site.proposed());
    }
    site.wait_for_voters(&[1]);
    site.restart(WITNESS);
    site.stop(2);
    assert_eq!(site.propose_at(1, &1), site.proposed());

    site.set_options(|options| options.witness = options.core.id != NodeId(WITNESS));
    site.stop(WITNESS);
    assert_fails(site.try_start(2), "data of a full node");
    assert_fails(site.try_start(WITNESS), "data of a witness");
}

#[test]
fn witness_works_on_an_own_storage() {
    survives_the_loss_of_the_only_current_state(stopped(Kind::OwnStorage));
}

#[test]
fn witness_works_on_an_own_transport() {
    let hub = Hub::new(Fault::None);
    let mut site = stopped(Kind::Files);
    site.set_list(members(3));
    site.set_serve_options(move |_, options| options.own_transport(hub.clone()));
    survives_the_loss_of_the_only_current_state(site);
}

#[test]
fn start_from_parts_refuses_a_witness() {
    assert_fails(stopped(Kind::Memory).try_start(WITNESS), "through `ServeOptions`");
}
