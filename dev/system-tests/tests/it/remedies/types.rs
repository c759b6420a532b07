//! Follows the advice of errors about the user's types, on three nodes that are upgraded one at a time.

use std::fmt::Debug;
use std::io::{self, Read};
use std::time::Duration;

use raft_rsm::testing::{from_bytes_in, to_bytes_in};
use raft_rsm::{
    Client, Cluster, ConnectOptions, Context, NodeId, Raft, SelfDescribing, ServeOptions, Since,
    SnapshotView, StateMachine, block_on, checked_snapshot_of, restore_into, snapshot_of,
    with_causes,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use test_support::{eventually, free_members};

use crate::logs::{count_lines, record_logs};
use crate::own_process::in_own_process;
use crate::teardown::shut_down_all;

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

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        restore_into(&mut self.0, image)
    }
}

struct Nodes<R: Release>(Vec<Raft<List<R>>>);

impl<R: Release> Drop for Nodes<R> {
    fn drop(&mut self) {
        shut_down_all(self.0.iter());
    }
}

impl<R: Release> Nodes<R> {
    fn assert_all_have(&self, expected: &[R]) {
        self.0.iter().for_each(|raft| assert_eq!(state_of(raft), format!("{expected:?}")));
    }
}

fn state_of<R: Release>(raft: &Raft<List<R>>) -> String {
    eventually("an answer", || {
        assert!(raft.status().running, "{}", block_on(raft.stopped()));
        block_on(raft.query(())).ok()
    })
}

struct Site {
    members: Cluster,
    dirs: [tempfile::TempDir; 3],
}

impl Site {
    fn new<R: Release>() -> (Site, Nodes<R>) {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let site = Site { members: free_members(3).parse().unwrap(), dirs };
        let nodes = Nodes((0..3).map(|at| site.start(at).unwrap()).collect());
        nodes.assert_all_have(&[]);
        (site, nodes)
    }

    fn start<R: Release>(&self, at: usize) -> Result<Raft<List<R>>, String> {
        let serve = ServeOptions::auto(&self.members, NodeId(at as u64 + 1), self.dirs[at].path());
        let serve = serve.options(|options| options.divergence_check_entries = 1);
        block_on(serve.serve(List(Vec::new()))).map_err(|error| with_causes(&error))
    }

    fn propose<R: Release>(&self, command: &R) -> Result<Option<R>, String> {
        let client: Client<List<R>> =
            ConnectOptions::new(&self.members).deadline(Duration::from_secs(60)).connect();
        block_on(client.session().propose(command)).map_err(|error| error.to_string())
    }

    /// Runs `New` on one node until it stops, and then starts the previous program. Returns the reason.
    fn fail_upgrade<Old: Release, New: Release>(&self, nodes: &mut Nodes<Old>) -> String {
        let before = state_of(&nodes.0[0]);
        block_on(nodes.0[0].shutdown());
        let stopped = self.start::<New>(0).map(|raft| {
            eventually("the stop", || {
                let _ = self.propose(&Old::default());
                (!raft.status().running).then_some(())
            });
            block_on(raft.shutdown());
            block_on(raft.stopped()).to_string()
        });
        nodes.0[0] = self.start(0).unwrap();
        self.propose(&Old::default()).unwrap();
        nodes.0.iter().for_each(|raft| assert_eq!(state_of(raft), before));
        stopped.unwrap_or_else(|error| error)
    }

    fn upgrade<Old: Release, New: Release>(&self, old: &Nodes<Old>) -> Nodes<New> {
        let mut new = Nodes(Vec::new());
        for (at, raft) in old.0.iter().enumerate() {
            state_of(raft);
            block_on(raft.shutdown());
            new.0.push(self.start(at).unwrap());
            self.propose(&Old::default()).unwrap();
            state_of(&new.0[at]);
        }
        let is_in_force = || new.0.iter().all(|raft| raft.status().version == New::VERSION);
        eventually("the new version", || is_in_force().then_some(()));
        new
    }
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

    let (site, mut old) = Site::new::<Old>();
    site.propose(&Old::Sell { cents: 50 }).unwrap();
    let request = site.propose(&Unmarked::Sell { cents: 1, fee: 1 }).unwrap_err();
    let entry = site.fail_upgrade::<_, Unmarked>(&mut old);
    block_on(old.0[0].snapshot()).unwrap();
    let snapshot = site.fail_upgrade::<_, Unmarked>(&mut old);
    for (text, place) in [(request, "request"), (entry, "entry"), (snapshot, "snapshot")] {
        assert_says(&text, &[place, "Since", "the previous program"]);
        assert!(!text.contains("SelfDescribing"), "{text}");
    }

    let new = site.upgrade(&old);
    site.propose(&Marked::Sell { cents: 60, fee: 6 }).unwrap();
    new.assert_all_have(&[Marked::Sell { cents: 50, fee: 0 }, Marked::Sell { cents: 60, fee: 6 }]);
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

    let (site, old) = Site::new::<Old>();
    site.propose(&Old::Note { text: Some(1) }).unwrap();
    let refusal = |command| block_on(old.0[0].propose(command)).unwrap_err().to_string();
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
        site.propose(command).unwrap();
    }
    site.upgrade(&old).assert_all_have(&all);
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

    let (site, mut old) = Site::new::<Old>();
    assert_says(&site.propose(&Old::Sell).unwrap_err(), &["docs/types.md"]);
    let reason = site.fail_upgrade::<_, InPlace>(&mut old);
    // The replay is refused only if the node had recorded the confirmed responses before it stopped.
    if reason.contains("gives other responses") {
        assert_says(&reason, &["start the previous program"]);
    } else {
        assert_says(&reason, &["has diverged", "start the previous program; otherwise"]);
    }

    let new = site.upgrade(&old);
    assert_eq!(site.propose(&New::Sell2), Ok(Some(New::Sold2 { note: None })));
    new.assert_all_have(&[New::Sell, New::Sell2]);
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

    let (site, mut old) = Site::new::<Old>();
    site.propose(&Old::Put(None)).unwrap();
    let refusal = site.propose(&Old::Put(Some(json!(1)))).unwrap_err();
    assert_says(&refusal, &["SelfDescribing", "only as docs/types.md shows"]);
    assert_says(&site.fail_upgrade::<_, InPlace>(&mut old), &["the previous program"]);

    let new = site.upgrade(&old);
    let put = New::Put2(json!(1).into());
    site.propose(&put).unwrap();
    new.assert_all_have(&[New::Put(None), put]);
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
    let mut image = Vec::new();
    snapshot_of(&json!(1)).write_to(&mut image).unwrap();
    let error = restore_into(&mut Value::Null, &mut image.as_slice()).unwrap_err();
    assert_says(&error.to_string(), &["restart no other node"]);
}

/// Runs in a process of its own, because other tests call `snapshot_of` too.
#[test]
fn snapshot_of_warns_once() {
    in_own_process("snapshot_of_warns_once", || {
        record_logs();
        let warnings = || count_lines(&["WARN", "`snapshot_of` can lose all data"]);
        checked_snapshot_of(&1).write_to(&mut io::sink()).unwrap();
        assert_eq!(warnings(), 0);
        drop([snapshot_of(&1), snapshot_of(&"another type")]);
        assert_eq!(warnings(), 1);
    });
}
