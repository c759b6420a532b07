//! Options that cannot work with the connections of a node.

use raft_rsm::raft_core::Member;
use raft_rsm::{Begin, MembershipChange, NodeId, ServeOptions, block_on};
use test_cluster::assert_fails;
use test_support::{eventually, free_members};

use crate::embedding::hub::{Fault, Hub};
use crate::embedding::pipes::Pipes;
use crate::embedding::sum::{Site, Sums, address, members, on_pipes, stopped, sums};

fn on_streams(options: ServeOptions) -> ServeOptions {
    options.streams(Pipes::default().dialler(None))
}

fn on_hub(options: ServeOptions) -> ServeOptions {
    options.own_transport(Hub::new(Fault::None))
}

#[test]
fn node_starts_on_the_connections_that_errors_name() {
    let mut site = sums(1, |_, options| on_streams(options));
    site.stop(1);
    site.set_serve_options(|_, options| on_hub(on_streams(options)));
    assert_fails(site.try_start(1), "choose one of both");
    site.set_serve_options(|_, options| on_hub(options));
    site.returns(1);

    site.set_serve_options(|_, options| options);
    assert_fails(site.try_start(1), "list it as HOST:PORT, or use streams");
    site.set_serve_options(|_, options| on_streams(options));
    site.returns(1);
    site.set_serve_options(|_, options| options);
    site.set_list(free_members(1).parse().unwrap());
    site.returns(1);
}

#[test]
fn unlisted_node_on_streams_joins_with_advertise() {
    let mut site = sums(1, on_pipes(&Pipes::default()));
    let join = site.begin_options(2, Begin::Join);
    assert_fails(site.serve(2, join.clone().listen(address(2))), "use `advertise`");
    site.serve(2, join.advertise(address(2))).unwrap();
    add_second_voter(&site);
}

#[test]
fn nodes_without_identify_start_with_begin_and_cluster_id() {
    let hub = Hub::new(Fault::LacksIdentify);
    let mut site = stopped(members(1), move |_, options| options.own_transport(hub.clone()));
    assert_fails(site.try_start(1), "or start the node with a `Begin`");
    site.begin(1, Begin::Anew);
    site.add_at(1);

    let join = site.set_list(members(2)).begin_options(2, Begin::Join);
    assert_fails(site.serve(2, join.clone()), "or set the id of the cluster");
    let cluster = site.nodes[&1].cluster_id();
    site.serve(2, join.storage(|storage| storage.cluster = cluster)).unwrap();
    add_second_voter(&site);
}

fn add_second_voter(site: &Site) {
    let member = Member::of_incarnation(NodeId(2), site.nodes[&2].status().incarnation, address(2));
    let change = MembershipChange::AddVoter(member);
    eventually("the change", || block_on(site.leader().change_membership(change.clone())).ok());
    site.add_at(2);
}
