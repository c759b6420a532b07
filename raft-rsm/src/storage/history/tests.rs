use std::io;

use bytes::Bytes;
use raft_core::{EntryId, Term};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::*;
use crate::codec::payload::{Deduplicated, Draft};
use crate::deduplication::{SessionId, SessionRequest, TableLimits};
use crate::{Context, SelfDescribing, Since, SnapshotView};

#[derive(Serialize, Deserialize)]
enum Command {
    Sell {
        #[serde(with = "Since::<2>")]
        fee: u8,
        seat: u8,
    },
    Nested(Box<Command>),
    Panic(#[serde(deserialize_with = "panics")] ()),
    Free(SelfDescribing<Value>, char),
    Clear,
}

fn panics<'de, D: Deserializer<'de>>(_: D) -> Result<(), D::Error> {
    panic!("on\npurpose")
}

struct Seats;

impl StateMachine for Seats {
    type Command = Command;
    type Response = ();
    type Query = ();
    type Answer = ();

    fn version() -> u32 {
        2
    }

    fn apply(&mut self, _: &Context, _: Command) {}

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        StateMachine::snapshot(&())
    }

    fn restore(&mut self, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

fn entry(index: u64, payload: Bytes) -> Entry {
    Entry::command(EntryId::new(Term(1), LogIndex(index)), payload)
}

fn shown(draft: Draft) -> Value {
    entry_json::<Seats>(&entry(1, draft.stamp(Duration::ZERO))).unwrap().parse().unwrap()
}

#[test]
fn commands_of_each_version_are_shown_with_session_or_name() {
    let request = SessionRequest { session: SessionId(3), sequence: 4, answered_below: 0 };
    let limits = TableLimits { age_max_nanos: 1, count_max: 1, bytes_max: 1 };
    for command in [
        Command::Sell { fee: 0, seat: 7 },
        Command::Sell { fee: 1, seat: 7 },
        Command::Nested(Box::new(Command::Clear)),
        Command::Free(SelfDescribing(json!({ "a": [-1, 0.5, 1e300, null, true, {}, []] })), '"'),
    ] {
        let with = |known| shown(Draft::command(known, &command).unwrap());
        assert_eq!(with(Deduplicated::Not), json!({ "command": command }));
        assert_eq!(
            with(Deduplicated::ByName(b"n", limits)),
            json!({ "name": "n", "command": command })
        );
        assert_eq!(
            with(Deduplicated::InSession(request)),
            json!({ "session": 3, "sequence": 4, "command": command })
        );
    }
    for draft in [
        Draft::tick(),
        Draft::open(limits),
        Draft::close(SessionId(3)),
        Draft::activate_version(2),
        Draft::recovered(1),
    ] {
        assert!(shown(draft)["event"].is_string());
    }
}

#[test]
fn unreadable_command_is_shown_as_an_error() {
    let deep = vec![1; 1_000_000];
    for (version, bytes) in
        [(1, &[0][..]), (1, &[4, 0]), (1, &[9]), (1, &[2]), (3, &[4]), (1, &deep)]
    {
        let shown = shown(Draft::encoded_command(Deduplicated::Not, version, bytes));
        assert!(shown["error"].is_string() && shown.get("command").is_none(), "{shown}");
    }
    assert!(entry_json::<Seats>(&entry(1, Bytes::new())).unwrap().contains("too short"));
}

#[test]
fn json_shows_any_key_and_no_control_character() {
    let value = (
        BTreeMap::from([((1, "a"), f64::NAN)]),
        [Bytes::from("é\\"), Bytes::from_static(&[255, 0])],
        "\t\x1b\x7f\u{9b}\u{202e}",
        1_u128 << 64,
    );
    let expected = r#"[{"[1,\"a\"]":"NaN"},["é\\",[255,0]],"\t\u001b\u007f\u009b\u202e",18446744073709551616]"#;
    assert_eq!(json::write(&value).unwrap(), expected);

    #[derive(Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
    struct Keys(BTreeMap<Keys, u8>);
    json::write(&(0..10).fold(Keys::default(), |key, _| Keys([(key, 0)].into()))).unwrap_err();
}

#[test]
fn dates_follow_the_snapshot_and_each_correction() {
    let seconds = Duration::from_secs;
    let plain = |index, time| entry(index, Draft::tick().stamp(seconds(time)));
    let corrected = entry(8, Draft::tick().stamp_with_date(seconds(30), seconds(530)));
    let log = [plain(5, 0), plain(6, 10), plain(7, 20), corrected, plain(9, 40), plain(10, 0)];
    let dates = |entries: usize, snapshot: Option<(u64, u64, u64)>| {
        let snapshot = snapshot.map(|(last, time, offset)| {
            let date_offset = nanos(seconds(offset));
            let time = seconds(time);
            (
                LogIndex(last),
                ImageHeader {
                    version: 1,
                    library: 2,
                    date_offset,
                    skipped: 0,
                    time,
                    checksum: None,
                    provenance: Default::default(),
                },
            )
        });
        let dates = Dates::read(log.iter().take(entries).cloned(), snapshot);
        log.each_ref().map(|it| {
            dates.of(it).map_or(0, |date| date.duration_since(UNIX_EPOCH).unwrap().as_secs())
        })
    };
    assert_eq!(dates(6, None), [0, 0, 0, 530, 540, 540]);
    assert_eq!(dates(6, Some((4, 5, 900))), [905, 910, 920, 530, 540, 540]);
    assert_eq!(dates(6, Some((7, 20, 900))), [0, 910, 920, 530, 540, 540]);
    assert_eq!(dates(3, Some((7, 20, 900))), [0, 910, 920, 0, 0, 0]);
    assert_eq!(dates(6, Some((9, 40, 500))), [0, 0, 0, 530, 540, 540]);
}
