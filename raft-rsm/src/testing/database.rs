//! The conformance test for a state machine with a database of its own.

#![allow(clippy::expect_used, reason = "a check fails by a panic")]

use std::path::Path;
use std::time::Duration;

use raft_core::{LogIndex, Term};

use crate::versions::{FIRST, read_in, while_in_force, write_in};
use crate::{Context, StateMachine, wire};

/// Checks the rules of [`StateMachine::saved_bookmark`] and [`StateMachine::save_with_bookmark`].
///
/// `open` opens or creates a database at a path within the empty directory `dir`. Each command from
/// `command(1)` to `command(30)` must change the answer to `query()`, and not back to an earlier one.
///
/// If the machine has several versions ([`StateMachine::version`]), the check also sends a snapshot
/// while each earlier version is in force. The commands then lack their later fields.
///
/// The check restarts a machine by dropping it. It cannot show that a save survives a power failure.
///
/// # Panics
/// The machine violates a rule.
pub fn check_database<M: StateMachine>(
    dir: &Path,
    open: impl Fn(&Path) -> M,
    command: impl Fn(u64) -> M::Command,
    query: impl Fn() -> M::Query,
) {
    let state = |machine: &M| {
        postcard::to_stdvec(&machine.query(query())).expect("the answer can be serialized")
    };
    let apply = |machine: &mut M, first: u64, last: u64| {
        for index in first..=last {
            let before = state(machine);
            apply_at(machine, index, command(index));
            assert!(
                state(machine) != before,
                "a query must see command {index} before it is saved"
            );
        }
    };
    let found = |machine: &M| (machine.saved_bookmark(), state(machine));
    let save = |machine: &mut M, bookmark: &[u8]| {
        machine.save_with_bookmark(bookmark).expect("the state can be saved");
        (Some(bookmark.to_vec()), state(machine))
    };
    let restart = |machine: M, name: &str| {
        drop(machine);
        open(&dir.join(name))
    };

    let mut leader = open(&dir.join("leader"));
    let new = found(&leader);
    assert!(new.0 == Some(Vec::new()), "a new database must have an empty bookmark");
    apply(&mut leader, 1, 10);
    // A bookmark with many sessions is long.
    let saved = save(&mut leader, &vec![7; 1024 * 1024]);
    apply(&mut leader, 11, 20);
    leader = restart(leader, "leader");
    assert!(found(&leader) == saved, "a restart must return to the last save");

    apply(&mut leader, 11, 20);
    let (_, frozen) = save(&mut leader, b"second");
    let view = leader.snapshot();
    apply(&mut leader, 21, 30);
    save(&mut leader, b"third");
    let mut image = Vec::new();
    view.write_to(&mut image).expect("the view can be written");

    let mut follower = open(&dir.join("follower"));
    apply(&mut follower, 1, 25);
    let saved = save(&mut follower, b"before the snapshot");
    for length in [image.len() / 2, image.len()] {
        // The machine may refuse half of an image.
        let _ = follower.restore(&mut &image[..length]);
        follower = restart(follower, "follower");
        assert!(
            [&saved, &new].contains(&&found(&follower)),
            "a restore must not last without a save"
        );
    }
    follower.restore(&mut &image[..]).expect("the image can be restored");
    let saved = save(&mut follower, b"after the snapshot");
    assert!(saved.1 == frozen, "a restore must give exactly the state at the time of the snapshot");
    assert!(found(&restart(follower, "follower")) == saved, "a saved restore must last");

    for version in FIRST..M::version() {
        let open = |name: &str| open(&dir.join(format!("{name}-in-version-{version}")));
        check_upgrade(version, open, &command, state);
    }
}

/// Sends a snapshot from one database to another while the earlier `version` is in force.
fn check_upgrade<M: StateMachine>(
    version: u32,
    open: impl Fn(&str) -> M,
    command: impl Fn(u64) -> M::Command,
    state: impl Fn(&M) -> Vec<u8>,
) {
    let mut leader = open("leader");
    for index in 1..=30 {
        // An old client sends the command in this form.
        let command = wire::received_in(version, &command(index)).expect("the command can be sent");
        if M::since(&command) <= version {
            while_in_force(version, || apply_at(&mut leader, index, command));
        }
    }
    leader.save_with_bookmark(b"leader").expect("the state can be saved");
    let saved = state(&leader);
    let during = format!("while version {version} is in force");
    let advice = format!("{during}; write and read the rows with `encode_row` and `decode_row`");
    let mut image = Vec::new();
    let (written, needs) = write_in(version, || leader.snapshot().write_to(&mut image));
    assert!(written.is_ok(), "the view must be written {advice}: {written:?}");
    assert!(needs <= version, "a field of version {needs} must have its default value {during}");

    let mut follower = open("follower");
    let restored = read_in(version, || follower.restore(&mut &image[..]));
    assert!(restored.is_ok(), "the image must be restored {advice}: {restored:?}");
    follower.save_with_bookmark(b"follower").expect("the state can be saved");
    assert!(state(&follower) == saved, "a restore must give the state of the snapshot {advice}");
    drop((leader, follower));
    for name in ["leader", "follower"] {
        assert!(state(&open(name)) == saved, "a snapshot must leave the rows readable {advice}");
    }
}

fn apply_at<M: StateMachine>(machine: &mut M, index: u64, command: M::Command) {
    let time = Duration::from_millis(index);
    let context = Context { index: LogIndex(index), term: Term(1), time };
    machine.advance(&context);
    machine.apply(&context, command);
}

#[cfg(test)]
mod tests;
