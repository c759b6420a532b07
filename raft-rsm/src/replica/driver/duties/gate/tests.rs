use std::num::NonZeroU16;

use raft_core::{Configuration, Incarnation, Input, Member, Node, Restored};

use super::*;
use crate::replica::driver::callers::Callers;
use crate::replica::driver::duties::upgrade::Upgrade;
use crate::replica::driver::fixtures::*;

type Cause = fn(&mut Duties, &mut State);

fn leader_after(cause: Cause) -> (Duties, State) {
    let mut state = leader();
    let mut duties = duties(&mut state, None);
    cause(&mut duties, &mut state);
    (duties, state)
}

fn begin_trial(duties: &mut Duties, state: &mut State) {
    let upgrade = &mut duties.upgrade;
    *upgrade = Upgrade::new(2, Box::default(), Some(NonZeroU16::MIN));
    upgrade.run(state);
    for id in state.other_members() {
        upgrade.heard(id, upgrade.offer(state), state);
    }
    upgrade.run(state);
}

fn begin_shutdown(duties: &mut Duties, state: &mut State) {
    state.queued = state.queued.next();
    duties.shutdown.begin(state, &Callers::default()).unwrap();
}

fn begin_transfer(_: &mut Duties, state: &mut State) {
    state.node.transfer_leadership(Some(NodeId(2))).unwrap();
}

fn settle_versions(duties: &mut Duties, state: &mut State) {
    duties.upgrade.run(state);
    state.now += SECOND;
}

#[test]
fn each_hold_has_its_cause_and_ends_at_a_follower() {
    let causes: [(Cause, Hold); 3] = [
        (|_, state| state.is_founded = false, Hold::Founding),
        (begin_trial, Hold::TryingMigration),
        (|_, state| state.up_to_date_in = None, Hold::LoadingState),
    ];
    for (cause, hold) in causes {
        let (mut duties, mut state) = leader_after(cause);
        assert_eq!(duties.hold(&state), Some(hold));
        assert!(duties.refuse_held(hold, &state).to_string().contains("not ready yet"));
        state.node = follower().node;
        assert_eq!(duties.hold(&state), None, "a follower redirects at once");
    }
}

#[test]
fn each_refusal_has_its_error_and_adds_no_entry() {
    let options = leader().options;
    let fill_disk: Cause = |duties, state| duties.free_space_measured(Some(0), state);
    let refusals: [(Cause, Draft, &str); 10] = [
        (|duties, _| duties.set_claimants(vec![NodeId(9)]), command(1), "NotAdmitted"),
        (begin_shutdown, command(1), "Stopped"),
        (
            |_, state| state.usage.sessions = u64::MAX,
            Draft::open(options.session_limits()),
            "SessionsFull",
        ),
        (|_, _| {}, command(1).since(2), "Busy"),
        (settle_versions, command(1).since(2), "NotAdmitted"),
        (|_, state| state.up_to_date_in = None, command(1).with_fingerprint(Some(7)), "Busy"),
        (fill_disk, command(1), "DiskFull"),
        (fill_disk, command(options.core.limits.command_bytes_max), "TooLarge"),
        (begin_transfer, command(1), "NotLeader { leader: Some"),
        (|_, state| state.node = follower().node, command(1), "NotLeader { leader: None"),
    ];
    for (cause, draft, expected) in refusals {
        let (mut duties, mut state) = leader_after(cause);
        let last = state.node.last();
        let error = format!("{:?}", duties.append(draft, &mut state).unwrap_err());
        assert!(error.starts_with(expected), "{error} instead of {expected}");
        assert_eq!(state.node.last(), last);
    }
}

#[test]
fn first_commands_of_a_database_wait_once_for_a_version() {
    let (mut duties, mut state) =
        leader_after(|duties, state| duties.gate = Gate::new(true, state));
    let until = state.after(FIRST_VERSION_WAIT_MAX);
    duties.command_arrived(&state);
    assert_eq!(duties.awaits_first_version_until(&state), Some(until));
    state.now = until;
    duties.command_arrived(&state);
    assert_eq!(duties.awaits_first_version_until(&state), None);
}

#[test]
fn claim_ends_only_when_each_claimant_has_stored_entries() {
    let (mut state, mut others) = leader_with_followers();
    let mut duties = duties(&mut state, None);
    let claimants = [NodeId(4), NodeId(5)];
    duties.set_claimants(claimants.into());
    state.now += 1000 * SECOND;
    for id in claimants {
        let learner = Member::of_incarnation(id, Incarnation(0), "");
        state.node.change_membership(&state.node.configuration().with_learner(learner)).unwrap();
        exchange(&mut state, &mut others);
        assert!(state.is_member(id) && duties.append(command(1), &mut state).is_err());

        let empty = Restored::first_start(Configuration::default());
        others.push(Node::new(raft_core::Options::new(id), empty).unwrap());
        state.node.step(Input::Tick(state.node.next_tick()));
        exchange(&mut state, &mut others);
    }
    assert_eq!(duties.append(command(1), &mut state), Ok(state.node.last()));
}
