//! Follows the advice of errors about the user's types, on three nodes that are upgraded one at a time.

use std::fmt::Debug;
use std::{fs, io};

use raft_rsm::testing::{from_bytes_in, to_bytes_in};
use raft_rsm::{
    Context, SelfDescribing, Since, StateMachine, block_on, checked_snapshot_of, restore_into,
    with_causes,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use test_cluster::{Kind, snapshots_of};
use test_support::{eventually, wait_until};

/// The commands and responses of one release. All releases have the same default command.
trait Release:
    Clone + Debug + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
    const VERSION: u32 = 1;

    fn since(&self) -> u32 {
        1
    }

    fn response(&self) -> Option<Self> {
        None
    }
}

/// Keeps all commands except the default one.
struct List<R>(Vec<R>);

impl<R: Release> StateMachine for List<R> {
    type Command = R;
    type Response = Option<R>;
    type Query = ();
    type Answer = String;

    fn version() -> u32 {
        R::VERSION
    }

    fn since(command: &R) -> u32 {
        command.since()
    }

    fn apply(&mut self, _: &Context, command: R) -> Option<R> {
        let response = command.response();
        if command != R::default() {
            self.0.push(command);
        }
        response
    }

    fn query(&self, (): ()) -> String {
        format!("{:?}", self.0)
    }

    snapshots_of!(self.0);
}

type Site<R> = test_cluster::Site<List<R>>;

const ALL: [u64; 3] = [1, 2, 3];

fn started<R: Release>() -> Site<R> {
    let mut site = Site::stopped(Kind::Files, ALL.len(), |_| List(Vec::new()));
    site.set_options(|options| options.divergence_check_entries = 1);
    ALL.into_iter().for_each(|id| start(&mut site, id).unwrap());
    assert_all_have(&site, &[]);
    site
}

/// `Site::start` would also compile the code of hosts for each release.
fn start<R: Release>(site: &mut Site<R>, id: u64) -> Result<(), String> {
    fs::create_dir_all(site.path(id)).unwrap();
    site.serve(id, site.serve_options(id)).map_err(|error| with_causes(&error))
}

fn state_of<R: Release>(site: &Site<R>, id: u64) -> String {
    eventually("an answer", || {
        site.assert_runs(id);
        block_on(site.nodes[&id].query(())).ok()
    })
}

fn assert_all_have<R: Release>(site: &Site<R>, expected: &[R]) {
    ALL.into_iter().for_each(|id| assert_eq!(state_of(site, id), format!("{expected:?}")));
}

/// The client may have another release than the site.
fn propose<R: Release>(site: &Site<impl Release>, command: &R) -> Result<Option<R>, String> {
    let client = site.connect_options().connect::<List<R>>();
    block_on(client.session().propose(command)).map_err(|error| error.to_string())
}

/// Runs `New` on one node until it stops, and then starts the previous program. Returns the reason.
fn fail_upgrade<Old: Release, New: Release>(old: &mut Site<Old>) -> String {
    let before = state_of(old, 1);
    old.stop(1);
    let mut new = old.for_program(|_| List::<New>(Vec::new()));
    let stopped = start(&mut new, 1).map(|()| {
        wait_until("the stop", || {
            let _ = propose(old, &Old::default());
            new.running() == 0
        });
        new.problem(1)
    });
    new.stop(1);
    start(old, 1).unwrap();
    propose(old, &Old::default()).unwrap();
    ALL.into_iter().for_each(|id| assert_eq!(state_of(old, id), before));
    stopped.unwrap_or_else(|error| error)
}

fn upgrade<Old: Release, New: Release>(mut old: Site<Old>) -> Site<New> {
    let mut new = old.for_program(|_| List(Vec::new()));
    for id in ALL {
        state_of(&old, id);
        old.stop(id);
        start(&mut new, id).unwrap();
        propose(&old, &Old::default()).unwrap();
        state_of(&new, id);
    }
    new.wait_for(&ALL, |status| status.version == New::VERSION);
    new
}

/// Defines the commands of a release, which begin with the default command.
macro_rules! commands {
    ($name:ident { $($variants:tt)* }) => {
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        enum $name { #[default] Nothing, $($variants)* }
    };
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?} are not all in: {text}");
}

#[test]
fn unmarked_field_needs_the_previous_program_and_since() {
    commands!(Old { Sell { cents: u32 } });
    commands!(Unmarked { Sell { cents: u32, #[serde(default)] fee: u32 } });
    commands!(Marked { Sell { cents: u32, #[serde(with = "Since::<2>")] fee: u32 } });
    impl Release for Old {}
    impl Release for Unmarked {}
    impl Release for Marked {
        const VERSION: u32 = 2;
    }

    let mut site = started::<Old>();
    propose(&site, &Old::Sell { cents: 50 }).unwrap();
    let request = propose(&site, &Unmarked::Sell { cents: 1, fee: 1 }).unwrap_err();
    let entry = fail_upgrade::<_, Unmarked>(&mut site);
    block_on(site.nodes[&1].snapshot()).unwrap();
    let snapshot = fail_upgrade::<_, Unmarked>(&mut site);
    for (text, place) in [(request, "request"), (entry, "entry"), (snapshot, "snapshot")] {
        assert_says(&text, &[place, "Since", "the previous program"]);
        assert!(!text.contains("SelfDescribing"), "{text}");
    }

    let site = upgrade(site);
    propose(&site, &Marked::Sell { cents: 60, fee: 6 }).unwrap();
    assert_all_have(
        &site,
        &[Marked::Sell { cents: 50, fee: 0 }, Marked::Sell { cents: 60, fee: 6 }],
    );
}

#[test]
fn attributes_of_a_command_are_corrected_in_place() {
    commands!(Old {
        Note { #[serde(skip_serializing_if = "Option::is_none")] text: Option<u8> },
        Login { #[serde(skip_serializing)] secret: Option<u8> },
        #[serde(skip)] _Reset,
        Pay,
    });
    commands!(New { Note { text: Option<u8> }, Login { secret: Option<u8> }, Pay, #[serde(skip)] _Reset });
    impl Release for Old {}
    impl Release for New {}

    let site = started::<Old>();
    propose(&site, &Old::Note { text: Some(1) }).unwrap();
    let refusal = |command| block_on(site.nodes[&1].propose(command)).unwrap_err().to_string();
    assert_says(&refusal(Old::Note { text: None }), &["remove `skip_serializing_if`"]);
    assert_says(&refusal(Old::Pay), &["to the end of the enum", "unless a response"]);
    let login = Old::Login { secret: Some(7) };
    let as_state = checked_snapshot_of(&login).write_to(&mut io::sink()).unwrap_err();
    assert_says(&as_state.to_string(), &["would lose"]);
    assert_says(&refusal(login.clone()), &["would lose"]);
    let wrapped = to_bytes_in(1, &SelfDescribing::new(login)).unwrap();
    assert_eq!(from_bytes_in(1, &wrapped), Ok(SelfDescribing::new(Old::Login { secret: None })));

    // Even the old nodes read the corrected commands, so the order of the upgrade does not matter.
    let all = [
        New::Note { text: Some(1) },
        New::Note { text: None },
        New::Login { secret: Some(7) },
        New::Pay,
    ];
    for command in &all[1..] {
        propose(&site, command).unwrap();
    }
    assert_all_have(&upgrade(site), &all);
}

#[test]
fn refused_response_is_corrected_by_a_new_command() {
    commands!(Old { Sell, Sold { #[serde(skip_serializing_if = "Option::is_none")] note: Option<u8> } });
    commands!(InPlace { Sell, Sold { note: Option<u8> } });
    commands!(New {
        Sell,
        Sold { #[serde(skip_serializing_if = "Option::is_none")] note: Option<u8> },
        Sell2,
        Sold2 { note: Option<u8> },
    });
    impl Release for Old {
        fn response(&self) -> Option<Old> {
            (*self == Old::Sell).then_some(Old::Sold { note: None })
        }
    }
    impl Release for InPlace {
        fn response(&self) -> Option<InPlace> {
            (*self == InPlace::Sell).then_some(InPlace::Sold { note: None })
        }
    }
    impl Release for New {
        const VERSION: u32 = 2;

        fn since(&self) -> u32 {
            if *self == New::Sell2 { 2 } else { 1 }
        }

        fn response(&self) -> Option<New> {
            match self {
                New::Sell => Some(New::Sold { note: None }),
                New::Sell2 => Some(New::Sold2 { note: None }),
                New::Nothing | New::Sold { .. } | New::Sold2 { .. } => None,
            }
        }
    }

    let mut site = started::<Old>();
    assert_says(&propose(&site, &Old::Sell).unwrap_err(), &["docs/types.md"]);
    site.wait_for_record(&ALL);
    let reason = fail_upgrade::<_, InPlace>(&mut site);
    assert_says(&reason, &["gives other responses", "start the previous program"]);
    let site = upgrade(site);
    assert_eq!(propose(&site, &New::Sell2), Ok(Some(New::Sold2 { note: None })));
    assert_all_have(&site, &[New::Sell, New::Sell2]);
}

#[test]
fn wrapper_is_added_in_a_new_variant() {
    commands!(Old { Put(Option<Value>) });
    commands!(InPlace { Put(SelfDescribing<Option<Value>>) });
    commands!(New { Put(Option<Value>), Put2(SelfDescribing<Value>) });
    impl Release for Old {}
    impl Release for InPlace {}
    impl Release for New {
        const VERSION: u32 = 2;

        fn since(&self) -> u32 {
            if matches!(self, New::Put2(_)) { 2 } else { 1 }
        }
    }

    let mut site = started::<Old>();
    propose(&site, &Old::Put(None)).unwrap();
    let refusal = propose(&site, &Old::Put(Some(json!(1)))).unwrap_err();
    assert_says(&refusal, &["SelfDescribing", "only as docs/types.md shows"]);
    assert_says(&fail_upgrade::<_, InPlace>(&mut site), &["the previous program"]);

    let site = upgrade(site);
    let put = New::Put2(json!(1).into());
    propose(&site, &put).unwrap();
    assert_all_have(&site, &[New::Put(None), put]);
}

#[test]
fn renamed_field_in_the_wrapper_needs_its_stored_name() {
    commands!(Old { Add { mail: Option<u8> } });
    commands!(Aliased { Add { #[serde(alias = "mail")] email: Option<u8> } });
    commands!(Renamed { Add { #[serde(rename = "mail")] email: Option<u8> } });
    fn read_as<T: DeserializeOwned>(value: impl Serialize) -> T {
        let bytes = to_bytes_in(1, &SelfDescribing::new(value)).unwrap();
        from_bytes_in::<SelfDescribing<T>>(1, &bytes).unwrap().0
    }

    assert_eq!(read_as::<Old>(Aliased::Add { email: Some(1) }), Old::Add { mail: None });
    assert_eq!(read_as::<Old>(Renamed::Add { email: Some(1) }), Old::Add { mail: Some(1) });
    assert_eq!(read_as::<Renamed>(Old::Add { mail: Some(1) }), Renamed::Add { email: Some(1) });
}

#[test]
fn unreadable_unchecked_image_warns_against_restarts() {
    let image = postcard::to_allocvec(&json!(1)).unwrap();
    let error = restore_into(&mut Value::Null, &mut image.as_slice()).unwrap_err();
    assert_says(&error.to_string(), &["restart no other node"]);
}
