use super::*;
use crate::error::StopReason;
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
    assert_eq!(duties(&mut state, None).shut_down(&mut state, &callers), Err(StopReason::Shutdown));

    let (mut state, mut others) = leader_with_followers();
    let mut duties = duties(&mut state, None);
    let (caller, mut receipt) = caller();
    duties.transfer(Some(NodeId(3)), caller, &mut state, &mut callers);
    assert_eq!(duties.shut_down(&mut state, &callers), Ok(()));
    assert_eq!(duties.shutdown.next_deadline(), state.after(state.election_timeout()));
    assert_eq!(duties.settle(&state, &mut callers), Ok(()));
    exchange(&mut state, &mut others);
    assert_eq!(duties.settle(&state, &mut callers), Err(StopReason::Shutdown));
    assert_eq!(receipt.result(), Some(Ok(NodeId(3))));
}
