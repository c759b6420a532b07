//! The steps that the tests take on a site of [`Ledger`].

use std::time::UNIX_EPOCH;

use raft_rsm::storage::Inspection;
use raft_rsm::{Consistency, NodeId, Options, block_on, with_causes};
use test_cluster::Kind;
use test_support::eventually;

use super::ledger::{Ledger, Phase, Program};

pub(super) type Site = test_cluster::Site<Ledger>;

pub(super) const ALL: [u64; 3] = [1, 2, 3];

/// With this `divergence_check_entries`, [`Steps::compare`] causes a comparison of the states.
pub(super) const OFTEN: u64 = 4;

/// The part of a refusal that names a changed `apply`.
pub(super) const OTHER_RESULTS: &str = "than the first run did";

pub(super) fn options(
    check_entries: u64,
    accept_change: Option<u64>,
) -> impl Fn(&mut Options) + Send + Sync {
    move |options| {
        options.core.limits.kept_entries_max = 0;
        options.divergence_check_entries = check_entries;
        options.accept_change = accept_change;
    }
}

/// Returns a value for `accept_change` that a refusal would print now.
pub(super) fn todays_value() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600
}

/// Returns when all nodes have applied a first command.
pub(super) fn ledgers(kind: Kind, ids: &[u64], program: Program, check_entries: u64) -> Site {
    found(Site::stopped(kind, ids.len(), machines(program, false)), check_entries)
}

pub(super) fn ledgers_with_databases(check_entries: u64) -> Site {
    found(Site::stopped(Kind::Files, ALL.len(), machines(Program::First, true)), check_entries)
}

pub(super) fn machines(program: Program, has_database: bool) -> impl Fn(u64) -> Ledger {
    move |_| Ledger::new(program, Phase::Sold, has_database)
}

fn found(mut site: Site, check_entries: u64) -> Site {
    site.set_options(options(check_entries, None));
    site.set_host_options(|_, host| host.without_healing());
    site.found(&site.ids());
    site.add(1);
    site.all_show(1);
    site
}

pub(super) trait Steps {
    /// Stops these nodes, and starts them with `program`.
    fn run(&mut self, ids: &[u64], program: Program);

    /// Proposes the command through node 1.
    fn add(&self, amount: u64);

    /// Transfers the leadership to this node.
    fn lead(&self, id: u64);

    /// Adds enough entries for a comparison of the states.
    fn compare(&self);

    fn stale_sum(&self, id: u64) -> Option<u64>;

    fn all_show(&self, sum: u64);

    /// Waits until this node lists itself as outvoted, and checks that it answers nothing.
    fn is_outvoted(&self, id: u64);

    fn trial(&self, id: u64, program: Program) -> Result<Ledger, String>;

    /// Waits until these nodes have stored an undisputed record that `program` would not repeat.
    fn wait_for_protection(&self, ids: &[u64], program: Program);
}

impl Steps for Site {
    fn run(&mut self, ids: &[u64], program: Program) {
        self.stop_together(ids);
        let has_database = self.path("1/state").exists();
        self.set_machine(machines(program, has_database));
        ids.iter().for_each(|id| self.start(*id));
    }

    fn add(&self, amount: u64) {
        self.propose_at(1, &(amount, Phase::Sold));
    }

    fn lead(&self, id: u64) {
        eventually("the leadership", || {
            _ = block_on(self.leader().transfer_leadership(Some(NodeId(id))));
            self.nodes[&id].leadership()
        });
    }

    fn compare(&self) {
        (0..OFTEN).for_each(|_| self.add(0));
    }

    fn stale_sum(&self, id: u64) -> Option<u64> {
        block_on(self.nodes[&id].query_with((), Consistency::Stale)).ok()
    }

    #[track_caller]
    fn all_show(&self, sum: u64) {
        for id in self.nodes.keys() {
            eventually("the sum", || {
                self.assert_runs(*id);
                self.stale_sum(*id).filter(|it| *it == sum)
            });
        }
    }

    #[track_caller]
    fn is_outvoted(&self, id: u64) {
        self.wait_for(&[id], |status| status.running && status.outvoted.contains(&NodeId(id)));
        assert_eq!(self.stale_sum(id), None);
    }

    fn trial(&self, id: u64, program: Program) -> Result<Ledger, String> {
        Inspection::of(&self.path(id))
            .and_then(|it| it.try_restore(machines(program, false)(id)))
            .map_err(|it| with_causes(&it))
    }

    #[track_caller]
    fn wait_for_protection(&self, ids: &[u64], program: Program) {
        for id in ids {
            eventually("a refusal", || {
                self.trial(*id, program).err().filter(|it| it.contains(OTHER_RESULTS))
            });
        }
    }
}
