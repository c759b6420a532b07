use raft_core::Node;

use super::*;
use crate::replica::driver::backpressure::Gate;
use crate::replica::driver::duties::catch_up::CatchUps;
use crate::replica::driver::duties::priorities::Priorities;
use crate::replica::driver::duties::succession::{Reason, Succession, View};
use crate::replica::driver::fixtures::*;

const RESTORES: Signs = Signs { rebuilds_state: true, machine_hangs: false };

/// Node 1 with the duty, and the cores of the nodes 2 and 3.
struct Stand {
    health: Health,
    state: State,
    others: Vec<Node>,
    disk: DiskSpace,
    followers: Followers,
    catch_ups: CatchUps,
    priorities: Priorities,
    succession: Succession,
    signs: Signs,
}

impl Stand {
    /// Both followers have just answered.
    fn leader() -> Stand {
        Stand::of(leader_with_followers())
    }

    fn of((state, others): (State, Vec<Node>)) -> Stand {
        let mut stand = Stand {
            health: Health::default(),
            priorities: Priorities::new(&state),
            state,
            others,
            disk: DiskSpace::new(None),
            followers: Followers::default(),
            catch_ups: CatchUps::default(),
            succession: Succession::default(),
            signs: Signs::default(),
        };
        stand.followers.run(&stand.state);
        [2, 3].into_iter().for_each(|id| stand.answer(id));
        stand
    }

    /// Node 1 follows node 2.
    fn follower() -> Stand {
        let mut stand = Stand::leader();
        stand.state.node.transfer_leadership(Some(NodeId(2))).unwrap();
        exchange(&mut stand.state, &mut stand.others);
        stand
    }

    fn answer(&mut self, id: u64) {
        self.followers.heard(NodeId(id), self.state.now);
        self.health.heartbeat_answered(NodeId(id), &self.state);
    }

    fn report(&mut self, id: u64, impairment: Impairment) {
        self.health.take_report(NodeId(id), Some(impairment), &self.state);
    }

    /// Returns the target of a transfer.
    fn run(&mut self) -> Option<u64> {
        let Stand {
            health, state, disk, followers, catch_ups, priorities, succession, signs, ..
        } = self;
        disk.run(state);
        health.run(state, *signs, disk);
        if let Some(own) = health.own() {
            let view = View { health, disk_space: disk, followers, catch_ups, priorities };
            succession.hand_over(Reason::Impaired(own), view, state);
        }
        state.node.transferring().map(|to| to.0)
    }

    fn successors(&mut self) -> Vec<u64> {
        self.run();
        let Stand { health, state, disk, followers, catch_ups, priorities, .. } = self;
        let successors =
            View { health, disk_space: disk, followers, catch_ups, priorities }.successors(state);
        successors.into_iter().map(|id| id.0).collect()
    }

    fn refusal(&mut self, voters: &[u64]) -> String {
        let Err(Objection::Refuse(problem)) = self.judge(voters) else {
            panic!("it is not refused")
        };
        problem
    }

    fn judge(&mut self, voters: &[u64]) -> Result<(), Objection> {
        self.run();
        let target = Configuration::new(voters.iter().copied().map(NodeId), []);
        self.health.check_change(&target, &self.state, &self.followers)
    }
}

#[test]
fn successor_answers_first_and_can_serve_second() {
    let mut stand = Stand::leader();
    assert_eq!(stand.successors(), [3, 2]);
    stand.report(3, Impairment::Restoring);
    assert_eq!(stand.successors(), [2, 3]);
    stand.report(2, Impairment::Lagging);
    assert_eq!(stand.successors(), [2, 3]);
    stand.followers.watch_with_timer(NodeId(2));
    assert_eq!(stand.successors(), [2, 3]);
    stand.followers.disconnected(NodeId(2));
    assert_eq!(stand.successors(), [3, 2]);
}

#[test]
fn restoring_leader_hands_over_only_to_a_voter_that_can_serve() {
    let mut stand = Stand::leader();
    stand.signs = RESTORES;
    stand.report(2, Impairment::MachineHangs);
    stand.followers.disconnected(NodeId(3));
    assert_eq!(stand.run(), None);
    stand.answer(3);
    assert_eq!(stand.run(), Some(3));
}

#[test]
fn full_leader_hands_over_only_if_a_majority_has_room() {
    let mut stand = Stand::leader();
    stand.disk.measured(Some(0), &mut stand.state);
    stand.disk.heard_of_disk(NodeId(3), true, &stand.state);
    assert_eq!(stand.run(), None);
    stand.disk.heard_of_disk(NodeId(3), false, &stand.state);
    assert_eq!(stand.run(), Some(3));
}

#[test]
fn leader_that_lags_under_its_own_load_stays() {
    let mut stand = Stand::leader();
    stand.health.lag.is_long = true;
    stand.state.applied = LogIndex::ZERO;
    assert_eq!((stand.run(), stand.health.own()), (None, Some(Impairment::Lagging)));
    stand.state.up_to_date_in = None;
    assert_eq!(stand.run(), Some(3));
}

#[test]
fn elected_leader_with_a_hanging_machine_hands_over_at_once() {
    let mut stand = Stand::leader();
    stand.signs.machine_hangs = true;
    stand.state.up_to_date_in = None;
    stand.state.in_force.library = crate::versions::LIBRARY;
    assert_eq!(stand.run(), Some(3));
    assert!(Gate::hold(&duties(&mut stand.state, None), &stand.state).is_some());
}

#[test]
fn leader_hands_over_while_its_certificate_is_not_valid() {
    for (valid_from_seconds, expires_at_seconds, target) in
        [(0, 0, None), (900, 1100, None), (1001, 1100, Some(3)), (900, 999, Some(3))]
    {
        let mut stand = Stand::leader();
        stand.state.date.follow(stand.state.now, || std::time::UNIX_EPOCH + 1000 * SECOND);
        let tls = TlsStatus { valid_from_seconds, expires_at_seconds, ..TlsStatus::default() };
        stand.health.run_each_second(|| Some(tls), &stand.state);
        assert_eq!(stand.run(), target, "{valid_from_seconds} to {expires_at_seconds}");
    }
}

#[test]
fn follower_reports_changes_and_repeats_an_impairment() {
    let mut stand = Stand::follower();
    let mut reports = |signs| {
        stand.signs = signs;
        stand.health.heartbeat_arrived(NodeId(2), &mut stand.state);
        stand.run();
        sent(&mut stand.state)
    };
    let restoring = (2, PeerMessage::Impaired(Some(Impairment::Restoring)));
    assert_eq!(reports(Signs::default()), []);
    assert_eq!(reports(RESTORES), [restoring]);
    assert_eq!(reports(RESTORES), [restoring]);
    assert_eq!(reports(Signs::default()), [restoring, (2, PeerMessage::Impaired(None))]);
    assert_eq!(reports(Signs::default()), []);
}

#[test]
fn report_ends_if_the_follower_does_not_repeat_it() {
    let mut stand = Stand::leader();
    stand.report(3, Impairment::Lagging);
    let known = [(); 6].map(|()| {
        stand.answer(3);
        stand.run();
        stand.health.of(NodeId(3)).is_some()
    });
    assert_eq!(known, [true, true, true, true, false, false]);
}

#[test]
fn node_restores_until_it_has_applied_its_log_again() {
    let mut stand = Stand::follower();
    stand.state.applied = LogIndex::ZERO;
    stand.state.replays_until = stand.state.node.commit();
    stand.run();
    assert_eq!(stand.health.own(), Some(Impairment::Restoring));
    stand.state.applied = stand.state.node.commit();
    stand.run();
    assert_eq!(stand.health.own(), None);
}

#[test]
fn lag_lasts_while_the_machine_reaches_each_goal_late() {
    let (mut state, mut others) = leader_with_followers();
    let mut lag = ApplyLag::default();
    let mut lags_after = |wait| {
        state.now += wait;
        state.applied = state.node.commit();
        state.propose(command(1)).unwrap();
        exchange(&mut state, &mut others);
        lag.sample(&state);
        state.now += wait;
        lag.sample(&state);
        lag.is_long
    };
    assert_eq!(
        [SECOND, 2 * SECOND, 2 * SECOND, MS].map(&mut lags_after),
        [false, true, true, true]
    );
    assert!(!lags_after(MS));
}

#[test]
fn change_must_leave_a_majority_with_room() {
    let mut stand = Stand::leader();
    stand.report(3, Impairment::DiskFull);
    assert!(stand.refusal(&[1, 3]).contains("have room: node 3 has a full disk"));
    assert_eq!([stand.judge(&[1, 2]), stand.judge(&[1, 2, 3, 4])], [Ok(()), Ok(())]);
    stand.report(3, Impairment::Restoring);
    assert_eq!(stand.judge(&[1, 3]), Ok(()), "node 3 still stores entries");
}

#[test]
fn change_must_leave_a_voter_that_can_lead() {
    let mut stand = Stand::leader();
    stand.report(2, Impairment::MachineHangs);
    assert_eq!(stand.judge(&[2, 3]), Ok(()));
    stand.report(3, Impairment::Restoring);
    assert_eq!(stand.judge(&[2, 3]), Err(Objection::WaitFor(NodeId(3))));
    stand.report(3, Impairment::RefusesClients);
    assert!(stand.refusal(&[2, 3]).contains("no voter that can lead"));
}

#[test]
fn new_leader_may_remove_a_voter_that_has_not_answered_yet() {
    let mut stand = Stand::leader();
    stand.followers = Followers::default();
    stand.followers.run(&stand.state);
    stand.answer(2);
    stand.report(2, Impairment::DiskFull);
    assert_eq!(stand.judge(&[1, 2]), Ok(()));
}

#[test]
fn removal_of_a_dead_or_full_voter_is_never_refused() {
    let harms: [fn(&mut Stand, u64); 4] = [
        |stand, id| stand.followers.disconnected(NodeId(id)),
        |stand, id| stand.report(id, Impairment::DiskFull),
        |stand, id| stand.report(id, Impairment::MachineHangs),
        |_, _| {},
    ];
    for harm_of_removed in &harms[..2] {
        for harm_of_other in harms {
            let mut stand = Stand::leader();
            harm_of_removed(&mut stand, 3);
            harm_of_other(&mut stand, 2);
            assert_eq!(stand.judge(&[1, 2]), Ok(()));
        }
    }
}

#[test]
fn change_is_refused_if_a_needed_node_cannot_store_it() {
    let mut stand = Stand::leader();
    stand.state.propose(command(1)).unwrap();
    stand.report(3, Impairment::DiskFull);
    assert_eq!(stand.judge(&[1, 2]), Ok(()));
    stand.followers.disconnected(NodeId(2));
    let Err(Objection::RefuseSoon(problem)) = stand.judge(&[1, 3]) else { panic!("it may begin") };
    assert!(problem.contains("needs node 3") && problem.contains("or start node 2"), "{problem}");
    exchange(&mut stand.state, &mut stand.others[1..]);
    assert_eq!(stand.judge(&[1, 3]), Ok(()), "the change fits into the reserve");
}

#[test]
fn witness_and_lagging_voters_must_not_become_a_majority() {
    let mut stand = Stand::of(leader_with_witness());
    stand.followers.disconnected(NodeId(2));
    assert_eq!(stand.judge(&[2, 3, 4]), Ok(()), "node 2 has all entries");
    stand.state.propose(command(1)).unwrap();
    exchange(&mut stand.state, &mut stand.others[1..]);
    for voters in [&[2, 3, 4][..], &[2, 3]] {
        let Err(Objection::RefuseSoon(problem)) = stand.judge(voters) else { panic!("{voters:?}") };
        assert!(problem.contains("first let node 2 catch up, or remove it"), "{problem}");
    }
    for voters in [&[1, 3][..], &[1, 2, 3], &[1, 3, 4], &[1, 2, 3, 4], &[1, 2, 4], &[1, 2, 3, 4, 5]]
    {
        assert_eq!(stand.judge(voters), Ok(()), "{voters:?}");
    }
}
