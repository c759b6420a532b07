//! The version of the library comes into force once all members offer it.

use raft_rsm::{Options, StateMachine, block_on};
use test_support::eventually;

use super::departures::Count;
use super::site::{IDS, Kind, Site, on_both};

fn hold_back(options: &mut Options) {
    options.version_max = <Count as StateMachine>::version();
}

fn versions(site: &Site<Count>) -> Vec<u32> {
    site.replicas.values().map(|raft| raft.status().library_version).collect()
}

fn version_waits_for_the_last_member_and_then_stays(kind: Kind) {
    let mut site = Site::<Count>::with(kind, hold_back);
    for id in IDS {
        block_on(site.client.session().propose(&())).unwrap();
        assert_eq!(versions(&site), [0; 3]);
        site.restart(id, |_| {});
    }
    eventually("the version", || (versions(&site) == [3; 3]).then_some(()));
    for id in IDS {
        block_on(site.replicas[&id].snapshot()).unwrap();
        site.restart(id, hold_back);
    }
    assert_eq!(block_on(site.client.session().propose(&())), Ok(4));
    eventually("the version", || (versions(&site) == [3; 3]).then_some(()));
}

on_both! {
    version_waits_for_the_last_member_and_then_stays
}
