use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::LogIndex;

use super::super::{AnswerKey, SessionRefusal, SessionRequest, TableLimits, Turn};
use super::*;

const FORGOTTEN: Turn = Turn::Refused(SessionRefusal::Forgotten);
const FULL: Turn = Turn::Refused(SessionRefusal::Full);

/// Has the sessions from 0 on. 1,000 bytes hold 15 records.
fn table(sessions: u64, bytes_max: u64) -> Sessions {
    let limits = TableLimits { age_max_nanos: u64::MAX, count_max: u64::MAX, bytes_max };
    let mut table = Sessions::default();
    table.activate_version(1);
    for id in 0..sessions {
        table.open(LogIndex(id), Duration::ZERO, limits).unwrap();
    }
    table
}

/// Sends a command whose response has `bytes`.
fn send(table: &mut Sessions, (id, sequence): (u64, u64), second: u64, bytes: usize) -> Turn {
    let request = SessionRequest { session: SessionId(id), sequence, answered_below: 0 };
    let turn = table.request(request, false, Duration::from_secs(second));
    if turn == Turn::First {
        table.answered(AnswerKey::Session(request.session, sequence), Some(&vec![7; bytes]));
    }
    turn
}

fn has_response(table: &Sessions, (id, sequence): (u64, u64)) -> bool {
    let request = SessionRequest { session: SessionId(id), sequence, answered_below: 0 };
    matches!(table.find_request(request), Some(Turn::Again(_)))
}

#[test]
fn response_displaces_those_of_the_idlest_session() {
    let mut table = table(3, 1000);
    send(&mut table, (0, 0), 0, 400);
    send(&mut table, (1, 0), 1, 400);
    send(&mut table, (0, 1), 2, 1);
    send(&mut table, (2, 0), 9, 2000);
    assert!(has_response(&table, (1, 0)), "a response that can never fit displaces nothing");
    send(&mut table, (2, 1), 9, 400);
    assert_eq!([(0, 0), (1, 0), (2, 1)].map(|it| has_response(&table, it)), [true, false, true]);
    assert_eq!(send(&mut table, (1, 0), 9, 400), FORGOTTEN);
}

#[test]
fn active_session_keeps_its_responses_and_records() {
    let mut table = table(2, 1000);
    (0..14).for_each(|sequence| drop(send(&mut table, (0, sequence), 5, 60)));
    assert_eq!([0, 1].map(|it| send(&mut table, (1, it), 6, 400)), [Turn::First, FULL]);
    assert!((0..14).all(|sequence| has_response(&table, (0, sequence))));
}

#[test]
fn record_displaces_consecutive_records_of_idle_session() {
    let mut table = table(2, 1000);
    (0..16).rev().filter(|it| *it != 12).for_each(|it| drop(send(&mut table, (0, it), 0, 1)));
    assert_eq!(send(&mut table, (1, 0), 2, 1), Turn::First);
    assert_eq!([11, 12].map(|it| send(&mut table, (0, it), 2, 1)), [FORGOTTEN, Turn::First]);
    assert!(has_response(&table, (0, 13)));
}

#[test]
fn records_of_idle_session_leave_room_for_a_response() {
    let mut table = table(2, 1000);
    (0..14).for_each(|sequence| drop(send(&mut table, (0, sequence), 0, 1)));
    send(&mut table, (1, 0), 2, 900);
    assert!(has_response(&table, (1, 0)));
}

#[test]
fn idle_session_keeps_its_room_before_version_4() {
    Rules { library: 3, date_offset: 0 }.apply_to(|| {
        let mut table = table(2, 1000);
        (0..14).for_each(|sequence| drop(send(&mut table, (0, sequence), 0, 1)));
        assert_eq!(
            [0, 0, 1].map(|it| send(&mut table, (1, it), 9, 99)),
            [Turn::First, FORGOTTEN, FULL]
        );
    });
}

/// With a search from the beginning for each command, this test would run for hours.
#[test]
fn search_for_room_passes_each_session_once() {
    const SESSIONS: u64 = 100_000;
    let mut table = table(SESSIONS, 6000 * 64);
    for id in 0..SESSIONS {
        assert_eq!(send(&mut table, (id, 0), id / 2000, 70), Turn::First);
        assert!(has_response(&table, (id, 0)));
    }
}

/// One replica is restored before each command, and one is built from the changes. A third has shorter responses.
#[test]
fn replicas_take_the_same_room() {
    fn check(steps: Vec<(u8, u8, u8)>) {
        let [mut original, mut restored, mut from_changes, mut shorter] =
            [(); 4].map(|()| table(5, 500));
        let mut applied = BTreeSet::new();
        let mut next = [0; 5];
        let mut second = 0;
        for (id, kind, bytes) in steps {
            let id = usize::from(id % 5);
            // Some commands overtake their predecessor, and some are repeated.
            let command = (id as u64, next[id] + u64::from(kind >= 240));
            second += u64::from(kind / 8 % 3);
            original.begin_changes();
            let turn = send(&mut original, command, second, bytes.into());
            next[id] += u64::from(turn != FULL && kind % 8 > 0 && kind < 240);
            assert!(turn != Turn::First || applied.insert(command), "it is applied twice");
            assert_eq!(send(&mut restored, command, second, bytes.into()), turn);
            assert_eq!(send(&mut shorter, command, second, 1) == Turn::First, turn == Turn::First);

            let mut bytes = Vec::new();
            original.write_changes(&mut bytes).unwrap();
            restored.freeze().write_to(&mut bytes).unwrap();
            let mut rest = &bytes[..];
            from_changes.read_changes(&mut rest, 1).unwrap();
            restored = Sessions::read_from(&mut rest, 1).unwrap();
            original.changes = None;
            assert_eq!([&restored, &from_changes], [&original; 2]);
        }
    }
    test_support::quickcheck().quickcheck(check as fn(_));
}
