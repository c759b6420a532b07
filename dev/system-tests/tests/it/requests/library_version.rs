//! A new cluster has the latest version of the library before its first command.

use raft_rsm::{Begin, Context, StateMachine, block_on};
use test_cluster::{Kind, Site, on_each_kind, snapshots_of};

/// Responds whether its command has a date. `VERSION` is the version of the machine.
struct HasDate<const VERSION: u32>;

impl<const VERSION: u32> StateMachine for HasDate<VERSION> {
    type Command = ();
    type Response = bool;
    type Query = ();
    type Answer = ();

    fn service_name() -> Option<&'static str> {
        Some("dates")
    }

    fn version() -> u32 {
        VERSION
    }

    fn apply(&mut self, context: &Context, (): ()) -> bool {
        context.date().is_some()
    }

    fn query(&self, (): ()) {}

    snapshots_of!(());
}

#[track_caller]
fn assert_first_command_has_date<const VERSION: u32>(site: &Site<HasDate<VERSION>>) {
    assert_eq!(block_on(site.client.propose_once(b"first", &())), Ok(true));
    let ids = Vec::from_iter(site.nodes.keys().copied());
    site.wait_for(&ids, |status| status.library_version >= 4);
}

fn version_max_does_not_hold_the_library_back(kind: Kind) {
    let mut site = Site::stopped(kind, 3, |_| HasDate::<2>);
    site.set_options(|options| options.version_max = 0).found(&[1, 2, 3]);
    assert_first_command_has_date(&site);
}

on_each_kind! {
    version_max_does_not_hold_the_library_back
}

fn begin_without_node_3<const VERSION: u32>() -> Site<HasDate<VERSION>> {
    let mut site = Site::stopped(Kind::Files, 3, |_| HasDate);
    site.begin(1, Begin::Anew);
    site.begin(2, Begin::Anew);
    site
}

#[test]
fn member_that_never_starts_holds_no_version_back() {
    assert_first_command_has_date(&begin_without_node_3::<1>());
    let site = begin_without_node_3::<2>();
    assert_first_command_has_date(&site);
    assert_eq!(site.leader().status().version, 2);
}
