use bytes::Bytes;
use raft_core::{Effects, Entries, EntryId, Input};

use super::*;
use crate::replica::driver::Stored;
use crate::replica::driver::fixtures::*;

fn run(duty: &mut CatchUps, state: &State) {
    duty.run(state, &SnapshotSending::new(0), &Snapshots::new(&Stored::default(), 1, state), None);
}

fn from_node_2(state: &State, message: Message) -> Envelope {
    let incarnation = Incarnation::default();
    let term = state.node.term();
    Envelope { from: NodeId(2), incarnation, is_meant: true, to: NodeId(1), term, message }
}

/// Returns a leader whose followers lack an entry of `bytes` bytes, which it has sent.
fn leader_with_lost_entry(bytes: usize) -> (CatchUps, State) {
    let mut duty = CatchUps::default();
    let mut state = leader();
    let mut effects = Effects::default();
    run(&mut duty, &state);
    state.node.propose(Bytes::from(vec![0; bytes])).unwrap();
    state.node.drain(&mut effects);
    duty.sending(&effects.messages);
    (duty, state)
}

/// Lets time pass in which only node 2 responds to heartbeats.
fn answer_for(seconds: u32, duty: &mut CatchUps, state: &mut State) {
    for _ in 0..seconds {
        state.now += SECOND;
        let response = Message::HeartbeatResponse { round: 0, received: state.node.commit() };
        duty.take_message(&from_node_2(state, response), state);
        run(duty, state);
    }
}

fn shown(duty: &CatchUps) -> Vec<(u64, u64, bool)> {
    duty.shown.iter().map(|it| (it.id.0, it.entries_behind, it.stalled.is_some())).collect()
}

#[test]
fn leader_lists_only_followers_that_answer() {
    let (mut duty, mut state) = leader_with_lost_entry(10);
    answer_for(5, &mut duty, &mut state);
    assert_eq!(shown(&duty), [(2, 1, false)]);
    answer_for(10, &mut duty, &mut state);
    assert_eq!(shown(&duty), [(2, 1, true)]);
    state.now += SILENCE_MAX + SECOND;
    run(&mut duty, &state);
    assert_eq!(shown(&duty), []);
}

#[test]
fn outage_of_follower_does_not_count_as_stall() {
    let (mut duty, mut state) = leader_with_lost_entry(10);
    answer_for(1, &mut duty, &mut state);
    state.now += 1000 * SECOND;
    answer_for(1, &mut duty, &mut state);
    assert_eq!(shown(&duty), [(2, 1, false)]);
}

#[test]
fn leader_allows_a_large_entry_its_time() {
    let (mut duty, mut state) = leader_with_lost_entry(1_000_000);
    answer_for(70, &mut duty, &mut state);
    assert_eq!(shown(&duty), [(2, 1, false)]);
}

#[test]
fn warning_is_logged_once_a_minute() {
    let (mut duty, mut state) = leader_with_lost_entry(10);
    let mut next_warnings = Vec::new();
    for _ in 0..150 {
        answer_for(1, &mut duty, &mut state);
        next_warnings.extend(duty.followers.iter().find(|it| it.is_reported).map(|it| it.warn_at));
    }
    next_warnings.dedup();
    assert_eq!(next_warnings.len(), 3);
}

#[test]
fn former_leader_lists_no_followers() {
    let (mut duty, mut state) = leader_with_lost_entry(10);
    answer_for(15, &mut duty, &mut state);
    state.node.step(Input::Tick(state.now));
    assert!(!state.leads());
    run(&mut duty, &state);
    assert_eq!(shown(&duty), []);
}

#[test]
fn follower_lists_itself_while_it_lacks_committed_entries() {
    let mut duty = CatchUps::default();
    let mut state = follower();
    let previous = EntryId::ZERO;
    let entries = Entries::new();
    let message = Message::AppendEntries { previous, entries, commit: LogIndex(70) };
    let envelope = Envelope { term: Term(1), ..from_node_2(&state, message) };
    duty.take_message(&envelope, &state);
    state.node.step(Input::Receive(envelope));
    run(&mut duty, &state);
    assert_eq!(shown(&duty), []);
    state.now += SECOND;
    run(&mut duty, &state);
    assert_eq!(shown(&duty), [(1, 70, false)]);
}

#[test]
fn follower_does_not_list_a_snapshot_that_it_does_not_need() {
    let mut duty = CatchUps::default();
    let state = leader();
    let up_to = |last| Some(Reception { last, received_bytes: 3, image_bytes: 9 });
    assert_eq!(duty.sample_own(&state, up_to(state.node.commit())), None);
    let needed = duty.sample_own(&state, up_to(state.node.commit().next())).unwrap();
    assert_eq!((needed.entries_behind, needed.snapshot_received_bytes), (1, Some(3)));
}

#[test]
fn follower_is_sampled_again_before_its_group_sleeps() {
    let mut catch_ups = CatchUps::default();
    let mut state = follower();
    let snapshots = Snapshots::new(&Stored::default(), 1, &state);
    let run = |it: &mut CatchUps, state: &State| {
        it.run(state, &SnapshotSending::default(), &snapshots, None)
    };
    assert_eq!(run(&mut catch_ups, &state), NEVER);
    catch_ups.shown.push(CatchUp {
        id: state.node.id(),
        entries_behind: 1,
        snapshot_received_bytes: None,
        snapshot_bytes: None,
        stalled: None,
    });
    assert!(catch_ups.has_work(&state));
    state.now = run(&mut catch_ups, &state);
    assert_eq!(state.now, catch_ups.sample_at);
    assert_eq!(run(&mut catch_ups, &state), NEVER);
    assert!(catch_ups.shown.is_empty());
}
