//! The version of the library comes into force once all members offer it.

use raft_rsm::{Options, StateMachine, block_on};
use test_cluster::{Kind, Site, on_each_kind};
use test_support::eventually;

use crate::hosts::Sum;

fn hold_back(options: &mut Options) {
    options.version_max = <Sum as StateMachine>::version();
}

fn versions(site: &Site<Sum>) -> Vec<u32> {
    site.nodes.values().map(|raft| raft.status().library_version).collect()
}

fn version_waits_for_the_last_member_and_then_stays(kind: Kind) {
    let mut site = Site::stopped(kind, 3, |_| Sum::<0>(0));
    site.set_options(hold_back).found(&[1, 2, 3]);
    site.set_options(|_| {});
    for id in 1..=3 {
        block_on(site.client.session().propose(&1)).unwrap();
        assert_eq!(versions(&site), [0; 3]);
        site.restart(id);
    }
    eventually("the version", || (versions(&site) == [3; 3]).then_some(()));
    site.set_options(hold_back);
    for id in 1..=3 {
        block_on(site.nodes[&id].snapshot()).unwrap();
        site.restart(id);
    }
    assert_eq!(block_on(site.client.session().propose(&1)), Ok(4));
    eventually("the version", || (versions(&site) == [3; 3]).then_some(()));
}

on_each_kind! {
    version_waits_for_the_last_member_and_then_stays
}
