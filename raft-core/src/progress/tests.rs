use super::*;

/// Returns a peer that has acknowledged the entries up to index 5, and takes further ones.
fn replicating() -> Progress {
    let window = SendWindow::new(Duration::from_millis(500));
    let mut peer =
        Progress::new(&Member::new(NodeId(2), ""), LogIndex(5), 0, Duration::ZERO, window);
    peer.accepted(LogIndex(5), LogIndex::ZERO);
    peer
}

#[test]
fn question_ends_with_the_acknowledgement_of_its_entry() {
    let mut peer = replicating();
    peer.ask = Some(LogIndex(7));
    peer.accepted(LogIndex(6), LogIndex::ZERO);
    assert_eq!(peer.ask, Some(LogIndex(7)));
    peer.accepted(LogIndex(7), LogIndex::ZERO);
    assert_eq!(peer.ask, None);
}

/// Only one message is timed at once, so a small one would keep the window from growing.
#[test]
fn small_message_is_not_timed() {
    for (bytes, is_timed) in [(100, false), (10_000, true)] {
        let mut peer = replicating();
        peer.sent(1, LogIndex(6), bytes);
        peer.time_latest(Duration::ZERO);
        assert_eq!(peer.timed.is_some(), is_timed);
    }
}

#[test]
fn lost_entries_can_lower_the_window_but_not_raise_it() {
    let window_after = |received, millis| {
        let mut peer = replicating();
        peer.sent(1, LogIndex(6), 20_000);
        peer.takes_round(2, RoundKind::Due, &Limits::default(), Duration::ZERO);
        peer.heartbeat_answered(2, LogIndex(received), Duration::from_millis(millis));
        peer.window
    };
    assert!(window_after(6, 1).has_room(70_000));
    assert!(!window_after(5, 1).has_room(16_384));
    assert!(!window_after(5, 5000).has_room(8192));
}

#[test]
fn probe_in_transit_is_not_repeated_for_a_restarted_peer() {
    let mut peer = replicating();
    peer.probe(LogIndex(6));
    peer.takes_round(1, RoundKind::Due, &Limits::default(), Duration::ZERO);
    peer.sent(1, LogIndex(6), 100);
    peer.heartbeat_answered(1, LogIndex::ZERO, Duration::ZERO);
    assert!(!peer.may_send(&Limits::default()));
}

#[test]
fn trust_returns_when_the_peer_has_the_entry_in_doubt() {
    for (trust, index) in [(Trust::Restarted, 5), (Trust::Readmitted(LogIndex(9)), 9)] {
        let mut peer = replicating();
        peer.trust = trust;
        peer.confirmed(LogIndex(index - 1));
        assert_eq!(peer.trust, trust);
        peer.confirmed(LogIndex(index));
        assert_eq!(peer.trust, Trust::Intact);
    }
}
