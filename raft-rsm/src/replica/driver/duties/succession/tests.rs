use super::*;
use crate::error::StopReason;
use crate::replica::driver::duties::Duties;
use crate::replica::driver::fixtures::*;

#[test]
fn transfer_succeeds_only_if_the_chosen_node_leads() {
    let answer = |is_chosen, successor: u64| {
        Transfer { to: NodeId(2), is_chosen }.result(Some(NodeId(successor)))
    };
    assert_eq!(answer(true, 2), Ok(NodeId(2)));
    assert_eq!(answer(true, 3), Err(TransferError::TimedOut { to: NodeId(2) }));
    assert_eq!(answer(false, 3), Ok(NodeId(3)));
}

#[test]
fn leader_without_priorities_tells_the_chosen_node() {
    let mut state = leader();
    let (caller, _receipt) = caller();
    duties(&mut state, None).transfer(Some(NodeId(3)), caller, &mut state, &mut Callers::default());
    assert_eq!(sent(&mut state), [(3, PeerMessage::Chosen)]);
}

#[test]
fn leader_stops_after_the_handover_and_a_follower_at_once() {
    let mut callers = Callers::default();
    let mut state = follower();
    assert_eq!(
        duties(&mut state, None).shut_down(state.now, &mut state, &callers),
        Err(StopReason::Shutdown)
    );

    let (mut state, mut others) = leader_with_followers();
    let mut duties = duties(&mut state, None);
    let (caller, mut receipt) = caller();
    duties.transfer(Some(NodeId(3)), caller, &mut state, &mut callers);
    assert_eq!(duties.shut_down(state.now, &mut state, &callers), Ok(()));
    assert_eq!(duties.shutdown.next_deadline(), state.after(state.election_timeout()));
    assert_eq!(duties.settle(&state, &mut callers), Ok(()));
    exchange(&mut state, &mut others);
    assert_eq!(duties.settle(&state, &mut callers), Err(StopReason::Shutdown));
    assert_eq!(receipt.result(), Some(Ok(NodeId(3))));
}

/// Asks the leader for a transfer to node 3, which has this impairment.
fn transfer_to_impaired(
    impairment: Impairment,
    duties: &mut Duties,
    state: &mut State,
) -> Receipt<NodeId, TransferError> {
    let (caller, receipt) = caller();
    duties.health.take_report(NodeId(3), Some(impairment), state);
    duties.transfer(Some(NodeId(3)), caller, state, &mut Callers::default());
    receipt
}

#[test]
fn transfer_waits_only_for_a_target_that_may_recover() {
    for (impairment, waits) in [
        (Impairment::Restoring, true),
        (Impairment::Lagging, true),
        (Impairment::DiskFull, false),
        (Impairment::MachineHangs, false),
        (Impairment::RefusesClients, false),
    ] {
        let mut state = leader();
        let mut duties = duties(&mut state, None);
        let mut receipt = transfer_to_impaired(impairment, &mut duties, &mut state);
        if waits {
            assert_eq!(receipt.result(), None);
            state.now = duties.succession.next_deadline();
            duties.run(&mut state, &mut Callers::default(), None, false);
        }
        assert_eq!(receipt.error(), Some(TransferError::NoCandidate));
        assert!(stays_leader(&state));
    }
}

#[test]
fn only_one_transfer_waits_and_a_stop_ends_it() {
    let mut state = leader();
    let mut duties = duties(&mut state, None);
    let mut first = transfer_to_impaired(Impairment::Restoring, &mut duties, &mut state);
    let mut second = transfer_to_impaired(Impairment::Restoring, &mut duties, &mut state);
    assert_eq!(second.error(), Some(TransferError::Busy));
    duties.stop();
    assert_eq!(first.error(), Some(TransferError::Stopped));
}

#[test]
fn lagging_leader_transfers_to_a_lagging_voter() {
    let (mut state, mut others) = leader_with_followers();
    let mut duties = duties(&mut state, None);
    state.propose(command(1)).unwrap();
    exchange(&mut state, &mut others);
    for _ in 0..2 {
        duties.health.heartbeat_answered(NodeId(3), &state);
        state.now += 2 * SECOND;
    }
    transfer_to_impaired(Impairment::Lagging, &mut duties, &mut state);
    assert_eq!(state.node.transferring(), Some(NodeId(3)));
}

#[test]
fn waiting_transfer_needs_a_recovered_target_and_its_caller() {
    let target = NodeId(3);
    for (crashes, caller_stays, expected) in
        [(false, true, Some(target)), (true, true, None), (false, false, None)]
    {
        let mut state = leader();
        let mut duties = duties(&mut state, None);
        duties.followers.run(&state);
        duties.followers.heard(target, state.now);
        let receipt = transfer_to_impaired(Impairment::Restoring, &mut duties, &mut state);
        let _kept = caller_stays.then_some(receipt);
        match crashes {
            true => duties.peer_disconnected(target, &state),
            false => duties.health.take_report(target, None, &state),
        }
        duties.run(&mut state, &mut Callers::default(), None, false);
        assert_eq!(state.node.transferring(), expected);
        assert_eq!(duties.have_waiting_caller(), crashes, "the target may connect again");
    }
}
