//! The sessions between two hosts, on a network that loses, repeats and reorders messages.

use std::time::Duration;

use raft_core::sleep::Contact;

use crate::harness::ms;

const NOW: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_millis(500);

fn beat(from: &Contact, to: &mut Contact) {
    to.receive_beat(from.stamp(), from.hears(), NOW);
}

/// Exchanges enough beats to open a session from any state.
fn exchange(a: &mut Contact, b: &mut Contact) {
    for _ in 0..3 {
        beat(a, b);
        beat(b, a);
    }
}

fn connected() -> (Contact, Contact) {
    let mut a = Contact::new(1);
    let mut b = Contact::new(2);
    exchange(&mut a, &mut b);
    assert_eq!((open(&a), open(&b)), (Some(1), Some(1)));
    (a, b)
}

/// Returns the number of the session, if it is open.
fn open(contact: &Contact) -> Option<u64> {
    contact.session().is_open.then_some(contact.session().number)
}

#[test]
fn beats_in_one_direction_open_no_session() {
    let a = Contact::new(1);
    let mut b = Contact::new(2);
    (0..5).for_each(|_| beat(&a, &mut b));
    assert_eq!((b.hears(), open(&b)), (true, None));
}

#[test]
fn session_survives_lost_beats_within_the_timeout() {
    let (a, mut b) = connected();
    b.tick(NOW + TIMEOUT - ms(1), TIMEOUT);
    b.receive_beat(a.stamp(), true, NOW + TIMEOUT - ms(1));
    b.tick(NOW + TIMEOUT, TIMEOUT);
    assert_eq!((open(&b), b.session().heard_at), (Some(1), NOW + TIMEOUT - ms(1)));
}

#[test]
fn silence_in_one_direction_ends_the_session_on_both_hosts() {
    let (mut a, mut b) = connected();
    b.tick(NOW + TIMEOUT, TIMEOUT);
    beat(&b, &mut a);
    assert_eq!((open(&a), open(&b), b.hears()), (None, None, false));
}

#[test]
fn beat_of_a_stuck_host_ends_the_session() {
    let (a, mut b) = connected();
    b.receive_beat(a.stamp(), false, NOW);
    assert_eq!(open(&b), None);
}

/// A host that compared only `is_open` would miss this change, and would not wake its replicas.
#[test]
fn one_beat_can_end_a_session_and_open_the_next() {
    let (mut a, mut b) = connected();
    a.close();
    beat(&a, &mut b);
    assert_eq!(open(&b), Some(2));
}

#[test]
fn late_beat_does_not_reopen_a_session() {
    let (a, mut b) = connected();
    b.close();
    beat(&a, &mut b);
    assert_eq!(open(&b), None);
}

#[test]
fn late_beat_does_not_prolong_the_next_session() {
    let (mut a, mut b) = connected();
    let late = a.stamp();
    a.close();
    exchange(&mut a, &mut b);
    b.receive_beat(late, true, NOW + ms(400));
    assert_eq!((open(&b), b.session().heard_at), (Some(2), NOW));
}

#[test]
fn beat_that_a_notice_has_overtaken_keeps_the_session() {
    let (mut a, mut b) = connected();
    let late = a.stamp();
    assert!(b.receive_notice(a.stamp_notice()));
    b.receive_beat(late, true, NOW);
    b.receive_beat(late, true, NOW);
    exchange(&mut a, &mut b);
    assert_eq!((open(&a), open(&b)), (Some(1), Some(1)));
}

#[test]
fn next_beat_after_a_lost_notice_ends_the_session() {
    let (mut a, mut b) = connected();
    a.stamp_notice();
    beat(&a, &mut b);
    assert_eq!(open(&b), None);
    exchange(&mut a, &mut b);
    assert_eq!((open(&a), open(&b)), (Some(2), Some(2)));
}

#[test]
fn repeated_notice_counts_once() {
    let (mut a, mut b) = connected();
    let notice = a.stamp_notice();
    assert_eq!([b.receive_notice(notice), b.receive_notice(notice)], [true, false]);
    assert!(b.receive_notice(a.stamp_notice()));
    assert_eq!(open(&b), Some(1));
}

#[test]
fn reordered_notices_end_the_session() {
    let (mut a, mut b) = connected();
    let first = a.stamp_notice();
    let second = a.stamp_notice();
    assert_eq!([b.receive_notice(second), b.receive_notice(first)], [false, false]);
    assert_eq!(open(&b), None);
}

#[test]
fn late_notice_does_not_hide_a_loss_in_the_next_session() {
    let (mut a, mut b) = connected();
    let late = a.stamp_notice();
    a.close();
    exchange(&mut a, &mut b);
    a.stamp_notice();
    assert!(!b.receive_notice(late));
    beat(&a, &mut b);
    assert_eq!(open(&b), None);
}

#[test]
fn promise_is_void_after_a_later_notice() {
    let (mut a, mut b) = connected();
    let promise = a.stamp();
    assert!(b.receive_promise(promise));
    assert!(b.receive_notice(a.stamp_notice()));
    assert!(!b.receive_promise(promise));
}

#[test]
fn promise_that_overtakes_a_notice_ends_the_session() {
    let (mut a, mut b) = connected();
    a.stamp_notice();
    assert!(!b.receive_promise(a.stamp()));
    assert_eq!(open(&b), None);
}

#[test]
fn promise_is_void_in_the_next_session() {
    let (mut a, mut b) = connected();
    let promise = a.stamp();
    b.close();
    exchange(&mut a, &mut b);
    assert_eq!((b.receive_promise(promise), open(&b)), (false, Some(2)));
}

#[test]
fn promise_is_void_before_the_session_opens() {
    let (mut a, mut b) = connected();
    b.close();
    beat(&b, &mut a);
    assert_eq!((open(&a), b.receive_promise(a.stamp())), (Some(2), false));
}

#[test]
fn restart_between_two_beats_ends_the_session() {
    let (_, mut b) = connected();
    let mut a = Contact::new(3);
    beat(&a, &mut b);
    assert_eq!(open(&b), None);
    exchange(&mut a, &mut b);
    assert_eq!((open(&b), b.session().run), (Some(2), 3));
}

#[test]
fn late_beat_of_an_earlier_run_does_not_revive_it() {
    let (earlier, mut b) = connected();
    let mut a = Contact::new(3);
    exchange(&mut a, &mut b);
    (0..2).for_each(|_| beat(&earlier, &mut b));
    assert_eq!((b.receive_promise(earlier.stamp()), open(&b)), (false, None));
    exchange(&mut a, &mut b);
    assert_eq!((open(&b), b.session().run), (Some(3), 3));
}
