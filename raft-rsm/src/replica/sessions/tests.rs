use quickcheck::{Arbitrary, Gen};

use super::*;

const LIMITS: TableLimits =
    TableLimits { age_max_nanos: 60 * SECOND, count_max: 3, bytes_max: 1000 };

/// One second, in nanoseconds.
const SECOND: u64 = 1_000_000_000;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn request(session: SessionId, sequence: u64, answered_below: u64) -> SessionRequest {
    SessionRequest { session, sequence, answered_below }
}

fn opened(sessions: &mut Sessions, index: u64, at: u64) -> SessionId {
    sessions.open(LogIndex(index), seconds(at), LIMITS).unwrap()
}

/// Applies the command if it has arrived for the first time, with `answer` as its response.
fn carry_out(sessions: &mut Sessions, request: SessionRequest, at: u64, answer: &[u8]) -> Turn {
    let turn = sessions.request(request, false, seconds(at));
    if turn == Turn::First {
        let place = AnswerKey::Session(request.session, request.sequence);
        sessions.answered(place, Some(answer));
    }
    turn
}

fn stored(answer: &[u8]) -> Answer {
    Answer { version: 1, bytes: answer.into() }
}

fn again(answer: &[u8]) -> Turn {
    Turn::Again(stored(answer))
}

/// Diss. §6.3: a repeated command gets its first response.
#[test]
fn repeated_command_gets_its_first_response() {
    let mut sessions = Sessions::default();
    let id = opened(&mut sessions, 7, 0);
    assert_eq!(id, SessionId(7));
    assert_eq!(carry_out(&mut sessions, request(id, 0, 0), 1, b"one"), Turn::First);
    assert_eq!(carry_out(&mut sessions, request(id, 1, 0), 2, b"two"), Turn::First);
    assert_eq!(carry_out(&mut sessions, request(id, 0, 0), 3, b"other"), again(b"one"));
    assert_eq!(carry_out(&mut sessions, request(id, 1, 0), 3, b"other"), again(b"two"));
}

#[test]
fn answered_commands_are_forgotten_and_refused() {
    let mut sessions = Sessions::default();
    let id = opened(&mut sessions, 1, 0);
    carry_out(&mut sessions, request(id, 0, 0), 1, b"zero");
    assert_eq!(carry_out(&mut sessions, request(id, 2, 2), 1, b"two"), Turn::First);
    let forgotten = || Turn::Refused(SessionRefusal::Forgotten);
    assert_eq!(carry_out(&mut sessions, request(id, 0, 0), 1, b"x"), forgotten());
    // The client gave this command up before its first transmission was committed.
    assert_eq!(carry_out(&mut sessions, request(id, 1, 0), 1, b"x"), forgotten());
    assert_eq!(sessions.session_size, cost(Some(&stored(b"two"))));
}

#[test]
fn following_command_needs_its_predecessor() {
    let mut sessions = Sessions::default();
    let id = opened(&mut sessions, 1, 0);
    let mut follow = |sequence, answered_below| {
        let turn = sessions.request(request(id, sequence, answered_below), true, seconds(0));
        if turn == Turn::First {
            sessions.answered(AnswerKey::Session(id, sequence), Some(b"done"));
        }
        turn
    };
    let overtakes = || Turn::Refused(SessionRefusal::TooMany);
    assert_eq!([follow(1, 0), follow(0, 0), follow(2, 0)], [overtakes(), Turn::First, overtakes()]);
    assert_eq!([follow(1, 0), follow(2, 0)], [Turn::First, Turn::First]);
    assert_eq!([follow(1, 0), follow(2, 0)], [again(b"done"), again(b"done")]);
    // The client has given up command 3, so late copies of the later ones no longer wait for it.
    assert_eq!([follow(5, 4), follow(4, 0), follow(5, 0)], [overtakes(), Turn::First, Turn::First]);
    assert_eq!(follow(3, 0), Turn::Refused(SessionRefusal::Forgotten));
}

#[test]
fn session_limits_its_commands_in_flight() {
    let mut sessions = Sessions::default();
    let id = opened(&mut sessions, 1, 0);
    let too_many = || Turn::Refused(SessionRefusal::TooMany);
    for beyond in [IN_FLIGHT_MAX, u64::MAX] {
        assert_eq!(sessions.request(request(id, beyond, 0), false, seconds(0)), too_many());
    }
    assert_eq!(sessions.request(request(id, IN_FLIGHT_MAX - 1, 0), false, seconds(0)), Turn::First);
    assert_eq!(sessions.request(request(id, IN_FLIGHT_MAX, 1), false, seconds(0)), Turn::First);
}

#[test]
fn idle_session_expires_and_refuses_commands() {
    let mut sessions = Sessions::default();
    let idle = opened(&mut sessions, 1, 0);
    let busy = opened(&mut sessions, 2, 0);
    carry_out(&mut sessions, request(busy, 0, 0), 30, b"x");
    sessions.expire(seconds(59));
    assert_eq!(sessions.open.len(), 2);
    sessions.expire(seconds(60));
    let expired = Turn::Refused(SessionRefusal::Expired);
    assert_eq!(carry_out(&mut sessions, request(idle, 0, 0), 60, b"x"), expired);
    // A repeated command also keeps the session alive.
    assert_eq!(carry_out(&mut sessions, request(busy, 0, 0), 60, b"y"), again(b"x"));
    sessions.expire(seconds(119));
    assert_eq!(sessions.open.len(), 1);
    sessions.expire(seconds(120));
    assert_eq!(sessions.usage(), TableUsage::default());
}

/// If the table dropped its oldest session, a command of a live client could be applied twice.
#[test]
fn full_table_refuses_new_sessions_and_keeps_live_ones() {
    let mut sessions = Sessions::default();
    let live: Vec<_> = (1..=3).map(|index| opened(&mut sessions, index, 0)).collect();
    assert_eq!(sessions.open(LogIndex(4), seconds(1), LIMITS), Err(SessionRefusal::Full));
    for id in &live {
        assert_eq!(carry_out(&mut sessions, request(*id, 0, 0), 2, b"x"), Turn::First);
    }
    sessions.close(live[0]);
    assert_eq!(opened(&mut sessions, 9, 3), SessionId(9));
    let expired = Turn::Refused(SessionRefusal::Expired);
    assert_eq!(carry_out(&mut sessions, request(live[0], 0, 0), 3, b"x"), expired);
}

#[test]
fn command_is_applied_once_without_room_for_its_response() {
    let mut sessions = Sessions::default();
    let id = opened(&mut sessions, 1, 0);
    let long = vec![0; 1000];
    assert_eq!(carry_out(&mut sessions, request(id, 0, 0), 1, &long), Turn::First);
    let forgotten = Turn::Refused(SessionRefusal::Forgotten);
    assert_eq!(carry_out(&mut sessions, request(id, 0, 0), 1, b"x"), forgotten);
    // The table must at least record that a command was applied. If there is no room for this
    // record, the command is refused.
    let full = Turn::Refused(SessionRefusal::Full);
    let last = (1..IN_FLIGHT_MAX)
        .find(|sequence| carry_out(&mut sessions, request(id, *sequence, 0), 1, b"x") == full);
    assert!(last.is_some() && sessions.session_size.total() <= LIMITS.bytes_max);
    // There is room again once the client has reported that it has received its responses.
    let next = request(id, last.unwrap(), last.unwrap());
    assert_eq!(carry_out(&mut sessions, next, 1, b"x"), Turn::First);
}

/// When commits are slow, a client may give up waiting for a new session and open another one. All
/// of these sessions are opened, but the client uses only one.
#[test]
fn unused_session_expires_after_a_minute() {
    let hour = TableLimits { age_max_nanos: 3600 * SECOND, ..LIMITS };
    let mut sessions = Sessions::default();
    let [unused, used, late] =
        [1, 2, 3].map(|index| sessions.open(LogIndex(index), seconds(10), hour).unwrap());
    assert_eq!(carry_out(&mut sessions, request(used, 0, 0), 11, b"zero"), Turn::First);
    sessions.expire(seconds(69));
    assert_eq!(carry_out(&mut sessions, request(late, 0, 0), 69, b"zero"), Turn::First);
    assert_eq!(sessions.open(LogIndex(4), seconds(69), hour), Err(SessionRefusal::Full));
    sessions.expire(seconds(70));
    let expired = Turn::Refused(SessionRefusal::Expired);
    assert_eq!(carry_out(&mut sessions, request(unused, 0, 0), 70, b"zero"), expired);
    // A session still counts as used when none of its responses is stored any more.
    assert_eq!(carry_out(&mut sessions, request(late, 1, 1), 71, b"one"), Turn::First);
    assert_eq!(carry_out(&mut sessions, request(late, 2, 2), 72, b"two"), Turn::First);
    sessions.expire(seconds(3610));
    assert_eq!(sessions.usage().sessions, 2);
    sessions.expire(seconds(3611));
    assert_eq!(sessions.usage().sessions, 1);
}

/// There may be a hundred thousand sessions, so each of them must free the memory of its earlier
/// commands.
#[test]
fn session_frees_the_memory_of_many_commands_in_flight() {
    let mut sessions = Sessions::default();
    let roomy = TableLimits { bytes_max: 1 << 20, ..LIMITS };
    let id = sessions.open(LogIndex(1), seconds(0), roomy).unwrap();
    for sequence in 0..IN_FLIGHT_MAX {
        assert_eq!(carry_out(&mut sessions, request(id, sequence, 0), 1, b"x"), Turn::First);
    }
    let next = request(id, IN_FLIGHT_MAX, IN_FLIGHT_MAX);
    assert_eq!(carry_out(&mut sessions, next, 1, b"x"), Turn::First);
    let room = sessions.open.get(&id).unwrap().kept.capacity();
    assert!(room <= 4, "room for {room} answers");
}

#[test]
fn name_identifies_one_command_until_it_is_forgotten() {
    let mut sessions = Sessions::default();
    let named = |sessions: &mut Sessions, name: &[u8], command: &[u8], at| {
        let turn = sessions.named(name, command, Default::default(), seconds(at), LIMITS);
        if turn == Turn::First {
            sessions.answered(AnswerKey::Name(name), Some(command));
        }
        turn
    };
    assert_eq!(named(&mut sessions, b"a", b"one", 0), Turn::First);
    assert_eq!(named(&mut sessions, b"a", b"one", 1), again(b"one"));
    let taken = Turn::Refused(SessionRefusal::NameTaken);
    assert_eq!(named(&mut sessions, b"a", b"two", 2), taken);
    assert_eq!(named(&mut sessions, b"b", b"two", 30), Turn::First);
    // A repetition does not extend the life of a name.
    sessions.expire(seconds(60));
    assert_eq!((sessions.named.len(), sessions.by_age.len()), (1, 1));
    assert_eq!(named(&mut sessions, b"a", b"two", 61), Turn::First);
    sessions.expire(seconds(1000));
    assert_eq!((sessions.usage(), sessions.by_age.len()), (TableUsage::default(), 0));
}

/// Named commands must not take the room of sessions, and sessions must not take the room of names.
#[test]
fn sessions_and_names_have_separate_limits() {
    let mut sessions = Sessions::default();
    let name_limits = TableLimits { age_max_nanos: 10_000_000_000, count_max: 2, bytes_max: 522 };
    let named = |sessions: &mut Sessions, name: &[u8], at| {
        let turn = sessions.named(name, b"command", Default::default(), seconds(at), name_limits);
        if turn == Turn::First {
            sessions.answered(AnswerKey::Name(name), Some(b"done"));
        }
        turn
    };
    let full = || Turn::Refused(SessionRefusal::Full);
    assert_eq!(named(&mut sessions, b"a", 0), Turn::First);
    assert_eq!(named(&mut sessions, b"b", 0), Turn::First);
    assert_eq!(named(&mut sessions, b"c", 0), full());
    let ids: Vec<_> = (1..=3).map(|index| opened(&mut sessions, index, 1)).collect();
    assert_eq!(sessions.open(LogIndex(4), seconds(1), LIMITS), Err(SessionRefusal::Full));
    // Sessions and names also have separate limits for their bytes. With one common limit, there
    // would be no room for the last response.
    let mut keeps = ids.iter().cycle();
    let answer = [7; 100];
    for sequence in 0..2 {
        for id in keeps.by_ref().take(3) {
            assert_eq!(
                carry_out(&mut sessions, request(*id, sequence, 0), 1, &answer),
                Turn::First
            );
        }
    }
    let TableUsage { names, name_bytes, sessions: count, session_bytes, .. } = sessions.usage();
    let name = NAME_OVERHEAD_BYTES + 1 + cost(Some(&stored(b"done"))).total();
    assert_eq!((names, name_bytes, count), (2, 2 * name, 3));
    assert_eq!(session_bytes, 6 * cost(Some(&stored(&answer))).total());
    assert!(session_bytes + name_bytes > LIMITS.bytes_max);
    // Names are forgotten after 10 seconds, sessions after 60.
    assert_eq!(named(&mut sessions, b"c", 9), full());
    assert_eq!(named(&mut sessions, b"c", 10), Turn::First);
    assert_eq!((sessions.usage().names, sessions.usage().sessions), (1, 3));
    sessions.expire(seconds(61));
    assert_eq!(sessions.usage(), TableUsage::default());
}

#[test]
fn fill_predicts_whether_a_session_is_refused() {
    // The test runs twice: the maximum age of all sessions is first below the age limit for unused sessions,
    // and then above that limit.
    for limits in [20, 200].map(|seconds| TableLimits { age_max_nanos: seconds * SECOND, ..LIMITS })
    {
        let mut sessions = Sessions::default();
        for step in 0..500 {
            let at = step * 7;
            let index = step + 1;
            let mut would =
                Sessions::read_from(&mut image(&sessions).as_slice(), sessions.version).unwrap();
            let refused = would.open(LogIndex(index), seconds(at), limits).is_err();
            let fill = sessions.usage();
            assert_eq!(fill.has_no_room_for_a_session(&limits, seconds(at)), refused, "{fill:?}");
            if step % 3 > 0
                && let Ok(id) = sessions.open(LogIndex(index), seconds(at), limits)
                && step % 5 > 1
            {
                carry_out(&mut sessions, request(id, 0, 0), at, b"zero");
            }
        }
    }
    let none = TableLimits { count_max: 0, ..LIMITS };
    assert!(TableUsage::default().has_no_room_for_a_session(&none, seconds(1000)));
}

fn image(sessions: &Sessions) -> Vec<u8> {
    let mut image = Vec::new();
    sessions.freeze().write_to(&mut image).expect("it is written to memory");
    image
}

/// Returns a table with a session and a name, each with a response.
fn table() -> Sessions {
    let mut sessions = Sessions::default();
    let id = opened(&mut sessions, 1, 0);
    carry_out(&mut sessions, request(id, 0, 0), 0, b"zero");
    carry_out(&mut sessions, request(id, 1, 0), 0, &[1; 2000]);
    assert_eq!(sessions.named(b"a", b"one", Default::default(), seconds(0), LIMITS), Turn::First);
    sessions.answered(AnswerKey::Name(b"a"), Some(b"done"));
    sessions
}

#[test]
fn damaged_table_image_is_an_error() {
    let sessions = table();
    let image = image(&sessions);
    let mut rest = &[&image[..], &[99]].concat()[..];
    assert_eq!(Sessions::read_from(&mut rest, sessions.version).unwrap(), sessions);
    assert_eq!(rest, [99], "it knows where it ends");
    for len in 0..image.len() {
        assert!(Sessions::read_from(&mut &image[..len], sessions.version).is_err());
    }
    // No damaged byte may cause a panic. A damaged length must not cause an allocation of that
    // length.
    for place in 0..image.len() {
        for byte in [0, 1, 2, 65, 255] {
            let mut damaged = image.clone();
            damaged[place] = byte;
            let _ = Sessions::read_from(&mut damaged.as_slice(), sessions.version);
        }
    }
}

/// The image is written in another task while the machine applies more commands.
#[test]
fn frozen_table_hides_later_changes() {
    let mut sessions = table();
    let before = image(&sessions);
    let frozen = sessions.freeze();
    carry_out(&mut sessions, request(SessionId(1), 2, 2), 9, b"two");
    opened(&mut sessions, 2, 9);
    let _ = sessions.named(b"b", b"two", Default::default(), seconds(9), LIMITS);
    sessions.expire(seconds(1000));
    let mut after = Vec::new();
    frozen.write_to(&mut after).unwrap();
    assert_eq!(after, before);
}

/// Two versions of a program may serialize the same response in different lengths.
#[test]
fn session_refusal_ignores_response_length_in_version_1() {
    let refusals = |version: u32, answer: &[u8]| {
        let mut sessions = Sessions::default();
        sessions.activate_version(version);
        let id = opened(&mut sessions, 1, 0);
        let in_session =
            (0..40).map(|sequence| carry_out(&mut sessions, request(id, sequence, 0), 1, answer));
        let in_session = in_session.filter(|turn| matches!(turn, Turn::Refused(_))).count();
        let roomy = TableLimits { count_max: 100, ..LIMITS };
        let names = (0..40_u8).map(|name| {
            let turn = sessions.named(&[name], b"command", Default::default(), seconds(1), roomy);
            if turn == Turn::First {
                sessions.answered(AnswerKey::Name(&[name]), Some(answer));
            }
            turn
        });
        (in_session, names.filter(|turn| matches!(turn, Turn::Refused(_))).count())
    };
    assert_eq!(refusals(1, b"short"), refusals(1, &[7; 90]));
    assert_ne!(refusals(versions::UNKNOWN, b"short"), refusals(versions::UNKNOWN, &[7; 90]));
}

/// A change to a table.
#[derive(Clone, Debug)]
enum Step {
    Open,
    Close(u8),
    Request(u8, u8, u8, u8),
    Named(u8, u8),
    Wait(u8),
    PutInForce,
}

impl Arbitrary for Step {
    fn arbitrary(g: &mut Gen) -> Step {
        let byte = |g: &mut Gen| u8::arbitrary(g) % 6;
        match u8::arbitrary(g) % 9 {
            8 => Step::PutInForce,
            0 | 1 => Step::Open,
            2 => Step::Close(byte(g)),
            3..=5 => Step::Request(byte(g), byte(g), byte(g), byte(g)),
            6 => Step::Named(byte(g), byte(g) % 2),
            _ => Step::Wait(u8::arbitrary(g) % 50),
        }
    }
}

/// Known faults of other implementations: the session table is missing in the snapshot, or sessions
/// do not expire at the same entry on all replicas. The test also checks that no command is applied
/// twice.
#[test]
fn restored_table_behaves_like_the_original() {
    fn property(steps: Vec<Step>) -> bool {
        let mut replicas = [Sessions::default(), Sessions::default()];
        let mut ids = Vec::new();
        let mut now = 0;
        let mut carried_out = BTreeSet::new();
        for (index, step) in (1..).zip(steps) {
            let id = |which: u8| ids.get(usize::from(which)).copied().unwrap_or(SessionId(0));
            let answers = replicas.each_mut().map(|sessions| match step {
                Step::Open => {
                    format!("{:?}", sessions.open(LogIndex(index), seconds(now), LIMITS))
                }
                Step::Close(which) => format!("{:?}", sessions.close(id(which))),
                Step::Request(which, sequence, below, len) => {
                    let request = request(id(which), sequence.into(), below.into());
                    let answer = vec![sequence; usize::from(len) * 60];
                    format!("{:?}", carry_out(sessions, request, now, &answer))
                }
                Step::Named(name, command) => {
                    format!(
                        "{:?}",
                        sessions.named(
                            &[name],
                            &[command],
                            Default::default(),
                            seconds(now),
                            LIMITS
                        )
                    )
                }
                Step::Wait(some) => {
                    sessions.expire(seconds(now + u64::from(some)));
                    String::new()
                }
                Step::PutInForce => {
                    sessions.activate_version(sessions.version + 1);
                    String::new()
                }
            });
            if let Step::Request(which, sequence, ..) = step
                && answers[0] == "First"
                && !carried_out.insert((id(which), sequence))
            {
                return false;
            }
            match step {
                Step::Open => ids.push(SessionId(index)),
                Step::Wait(some) => now += u64::from(some),
                Step::Close(_) | Step::Request(..) | Step::Named(..) | Step::PutInForce => {}
            }
            let image = image(&replicas[0]);
            let restored = Sessions::read_from(&mut image.as_slice(), replicas[0].version).unwrap();
            if answers[0] != answers[1] || restored != replicas[0] {
                return false;
            }
            replicas[1] = restored;
        }
        true
    }
    test_support::quickcheck().quickcheck(property as fn(Vec<Step>) -> bool);
}
