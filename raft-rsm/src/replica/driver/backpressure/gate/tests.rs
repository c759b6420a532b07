use std::assert_matches;

use raft_core::{Configuration, Incarnation, Input, Member, Node, Restored};

use super::*;
use crate::replica::driver::fixtures::*;

type Cause = fn(&mut Duties, &mut State);

fn leader_after(cause: Cause) -> (Duties, State) {
    let mut state = leader();
    let mut duties = duties(&mut state, None);
    cause(&mut duties, &mut state);
    (duties, state)
}

fn begin_transfer(_: &mut Duties, state: &mut State) {
    state.node.transfer_leadership(Some(NodeId(2))).unwrap();
}

fn load_state(_: &mut Duties, state: &mut State) {
    state.up_to_date_in = None;
    state.in_force.library = 0;
}

#[test]
fn each_hold_has_its_cause_and_ends_at_a_follower() {
    let causes: [(Cause, Hold); 4] = [
        (|_, state| state.is_founded = false, Hold::Founding),
        (Duties::begin_trial, Hold::TryingMigration),
        (load_state, Hold::LoadingState),
        (|_, state| state.in_force.library = 2, Hold::FirstVersions),
    ];
    for (cause, hold) in causes {
        let (duties, mut state) = leader_after(cause);
        assert_eq!(Gate::hold(&duties, &state), Some(hold));
        state.node = follower().node;
        assert_eq!(Gate::hold(&duties, &state), None, "a follower redirects at once");
    }
}

#[test]
fn each_refusal_has_its_error_and_adds_no_entry() {
    let options = leader().options;
    let fill_disk: Cause = |duties, state| duties.free_space_measured(Some(0), state);
    let refusals: [(Cause, Draft, &str); 8] = [
        (Duties::begin_shutdown, command(1), "Stopped"),
        (
            |_, state| state.usage.sessions = u64::MAX,
            Draft::open(options.session_limits()),
            "SessionsFull",
        ),
        (|_, _| {}, command(1).since(2), "Busy"),
        (Duties::settle_versions, command(1).since(2), "NotAdmitted"),
        (fill_disk, command(1), "DiskFull"),
        (fill_disk, command(options.core.limits.command_bytes_max), "TooLarge"),
        (begin_transfer, command(1), "NotLeader { leader: Some"),
        (|_, state| state.node = follower().node, command(1), "NotLeader { leader: None"),
    ];
    for (cause, draft, expected) in refusals {
        let (mut duties, mut state) = leader_after(cause);
        let last = state.node.last();
        let error =
            format!("{:?}", Gate::default().append(draft, &mut duties, &mut state).unwrap_err());
        assert!(error.starts_with(expected), "{error} instead of {expected}");
        assert_eq!(state.node.last(), last);
    }
}

#[test]
fn claim_ends_only_when_each_claimant_has_stored_entries() {
    let (mut state, mut others) = leader_with_followers();
    let mut duties = duties(&mut state, None);
    let claimants = [NodeId(4), NodeId(5)];
    let mut gate = Gate::default();
    gate.set_claimants(claimants.into());
    state.now += 1000 * SECOND;
    for id in claimants {
        let learner = Member::of_incarnation(id, Incarnation(0), "");
        state.node.change_membership(&state.node.configuration().with_learner(learner)).unwrap();
        exchange(&mut state, &mut others);
        assert!(state.is_member(id));
        let refused = gate.append(command(1), &mut duties, &mut state);
        assert_matches!(refused, Err(ProposeError::NotAdmitted { .. }));

        let empty = Restored::first_start(Configuration::default());
        others.push(Node::new(raft_core::Options::new(id), empty).unwrap());
        state.node.step(Input::Tick(state.node.next_tick()));
        exchange(&mut state, &mut others);
    }
    assert_eq!(gate.append(command(1), &mut duties, &mut state), Ok(state.node.last()));
}
