//! Checks that each group has one history, applies each command at most once, and is linearizable.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use raft_rsm::host::GroupId;
use raft_rsm::{Context, SnapshotView, StateMachine};

/// The number of commands, and the last one.
pub(super) type State = (usize, u64);

pub(super) struct Chain {
    pub(super) group: GroupId,
    pub(super) state: State,
    pub(super) checks: Arc<Checks>,
}

impl StateMachine for Chain {
    type Command = u64;
    type Response = State;
    type Query = ();
    type Answer = State;

    fn service_name() -> Option<&'static str> {
        Some("chain")
    }

    fn never_blocks(&self) -> bool {
        self.group.0 % 2 == 1
    }

    fn apply(&mut self, _: &Context, command: u64) -> State {
        self.checks.applies(self.group, self.state, command);
        self.state = (self.state.0 + 1, command);
        self.state
    }

    fn query(&self, (): ()) -> State {
        self.state
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::snapshot_of(&self.state)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.state, image)
    }
}

#[derive(Default)]
pub(super) struct Checks(Mutex<BTreeMap<GroupId, History>>);

#[derive(Default)]
struct History {
    commands: Vec<u64>,
    /// The commands whose callers were told that they have no effect.
    refused: BTreeSet<u64>,
    /// The greatest number of commands in an answer so far.
    acknowledged: usize,
}

impl History {
    fn has(&self, (count, last): State) -> bool {
        count == 0 || self.commands.get(count - 1) == Some(&last)
    }
}

impl Checks {
    fn of<T>(&self, group: GroupId, check: impl FnOnce(&mut History) -> T) -> T {
        check(self.0.lock().unwrap_or_else(|it| it.into_inner()).entry(group).or_default())
    }

    fn applies(&self, group: GroupId, before: State, command: u64) {
        self.of(group, |history| {
            if before.0 == history.commands.len() {
                assert!(!history.commands.contains(&command), "group {group} repeats {command}");
                assert!(!history.refused.contains(&command), "group {group} has refused {command}");
                history.commands.push(command);
            }
            let is_same = history.has(before) && history.has((before.0 + 1, command));
            assert!(is_same, "group {group} has two histories after {before:?}");
        });
    }

    pub(super) fn acknowledged(&self, group: GroupId) -> usize {
        self.of(group, |history| history.acknowledged)
    }

    /// `before` is the result of [`Checks::acknowledged`] when the call began.
    pub(super) fn read(&self, group: GroupId, before: usize, state: State) {
        self.of(group, |history| {
            assert!(
                history.has(state) && state.0 >= before,
                "group {group}: {state:?} after {before}"
            );
            history.acknowledged = history.acknowledged.max(state.0);
        });
    }

    /// An error tells whether the command may take effect.
    pub(super) fn proposed(
        &self,
        group: GroupId,
        before: usize,
        command: u64,
        result: Result<State, bool>,
    ) {
        match result {
            Ok(state) => {
                assert_eq!(state.1, command, "group {group} answers another command");
                self.read(group, before + 1, state);
            }
            Err(true) => {}
            Err(false) => self.of(group, |history| {
                assert!(
                    !history.commands.contains(&command),
                    "group {group} has refused {command}"
                );
                history.refused.insert(command);
            }),
        }
    }
}
