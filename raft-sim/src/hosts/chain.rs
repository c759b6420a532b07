//! Checks that each group has one history, applies each command at most once, and is linearizable.
//!
//! Each command is a number that is unique within its group. The state of a [`Chain`] is the number of
//! applied commands together with the last one, so each answer names one position in the group's history. The
//! first replica that applies a command appends it to that history, and all other replicas and all answers
//! must agree with it. Suppose that a client has got the answer `(5, x)`. A read that begins later and
//! returns `(4, y)` is then stale, and fails the run.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use raft_rsm::host::GroupId;
use raft_rsm::raft_core::LogIndex;
use raft_rsm::{Admission, Context, SnapshotView, StateMachine};

/// The reason why the admission refuses a command.
pub(super) const APPLIED: &str = "the group has this command";

/// The admission always refuses this command.
pub(super) const INADMISSIBLE: u64 = 1 << 63;

/// The number of applied commands, and the last of these commands.
pub(super) type State = (usize, u64);

pub(super) struct Chain {
    pub(super) group: GroupId,
    pub(super) state: State,
    pub(super) never_blocks: bool,
    pub(super) checks: Arc<Checks>,
    /// Returns whether the machine must panic at the current command, as an injected fault.
    pub(super) trap: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl StateMachine for Chain {
    type Command = u64;
    type Response = State;
    type Query = ();
    type Answer = State;

    fn service_name() -> Option<&'static str> {
        Some("chain")
    }

    fn version() -> u32 {
        2
    }

    fn since(command: &u64) -> u32 {
        if command % 8 == 7 { 2 } else { 1 }
    }

    fn never_blocks(&self) -> bool {
        self.never_blocks
    }

    fn apply(&mut self, context: &Context, command: u64) -> State {
        assert!(
            context.version() >= Chain::since(&command),
            "command {command} comes before its version"
        );
        assert!(!(self.trap)(), "{}", super::PLANNED_PANIC);
        self.checks.applies(self.group, self.state, context.index, command);
        self.state = (self.state.0 + 1, command);
        self.state
    }

    /// Like a quota, this refuses the repetition of a command because of that command's own effect.
    fn admission(&self) -> Admission<u64> {
        let group = self.group;
        let checks = Arc::clone(&self.checks);
        Arc::new(move |command| match checks.of(group, |it| it.commands.contains(command)) {
            true => Err(APPLIED.to_owned()),
            false if *command == INADMISSIBLE => Err("no group accepts this command".to_owned()),
            false => Ok(()),
        })
    }

    fn query(&self, (): ()) -> State {
        self.state
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        // A third of the snapshots are large.
        let padding_bytes = if self.state.1.is_multiple_of(3) { 1500 } else { 0 };
        raft_rsm::checked_snapshot_of(&(self.state, " ".repeat(padding_bytes)))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut padded = (self.state, String::new());
        raft_rsm::restore_into(&mut padded, image).map(|()| self.state = padded.0)
    }
}

/// The history of each group, which all replicas and clients share. The methods panic at a violation.
#[derive(Default)]
pub(super) struct Checks(Mutex<BTreeMap<GroupId, History>>);

#[derive(Default)]
struct History {
    /// The commands of the group, in the order in which they were applied.
    commands: Vec<u64>,
    /// The log index of each command that a replica of this group has applied.
    indexes: Vec<LogIndex>,
    /// If this group was restored from a backup: all commands of the original group. The backup contains a
    /// prefix of them.
    inherited: Vec<u64>,
    /// The commands that have failed with the outcome *definitely not*. No replica may ever apply them.
    refused: BTreeSet<u64>,
    /// The greatest count of commands that an answer has shown so far. No later call may see fewer.
    acknowledged: usize,
}

impl History {
    /// Returns whether the group has passed through this state.
    fn has(&self, (count, last): State) -> bool {
        count == 0 || self.commands.get(count - 1) == Some(&last)
    }
}

impl Checks {
    fn of<T>(&self, group: GroupId, check: impl FnOnce(&mut History) -> T) -> T {
        check(self.0.lock().unwrap_or_else(|it| it.into_inner()).entry(group).or_default())
    }

    /// Checks that a replica in the state `before` may apply `command`. Extends the history if this replica
    /// is the first one to do so.
    fn applies(&self, group: GroupId, before: State, index: LogIndex, command: u64) {
        self.of(group, |history| {
            // A restored group's snapshot can contain more commands than `commands` does, because `inherit`
            // has added only those that the backup is sure to contain. So the missing commands are copied
            // from `inherited`.
            if history.indexes.is_empty() {
                let in_snapshot = history.inherited.get(history.commands.len()..before.0);
                history.commands.extend(in_snapshot.unwrap_or_default());
            }
            if before.0 == history.commands.len() {
                assert!(!history.commands.contains(&command), "group {group} repeats {command}");
                assert!(!history.refused.contains(&command), "group {group} has refused {command}");
                history.commands.push(command);
                history.indexes.push(index);
            }
            let is_same = history.has(before) && history.has((before.0 + 1, command));
            assert!(is_same, "group {group} has two histories after {before:?}");
        });
    }

    /// Records that `group` is restored from a backup of `source`. The backup must contain all commands up to
    /// the log index `durable`.
    pub(super) fn inherit(&self, group: GroupId, source: GroupId, durable: LogIndex) {
        let (inherited, acknowledged) = self.of(source, |it| {
            (it.commands.clone(), it.indexes.partition_point(|index| *index <= durable))
        });
        let commands = inherited[..acknowledged].to_vec();
        self.of(group, |it| {
            *it = History { commands, inherited, acknowledged, ..History::default() }
        });
    }

    pub(super) fn commands(&self, group: GroupId) -> Vec<u64> {
        self.of(group, |history| history.commands.clone())
    }

    pub(super) fn commands_up_to(&self, group: GroupId, last: LogIndex) -> usize {
        self.of(group, |history| history.indexes.partition_point(|index| *index <= last))
    }

    pub(super) fn acknowledged(&self, group: GroupId) -> usize {
        self.of(group, |history| history.acknowledged)
    }

    /// Checks the `state` in an answer: it must be part of the history, and its number of applied commands
    /// must be at least `before`. For a read, `before` is what [`Checks::acknowledged`] returned when the
    /// read began.
    pub(super) fn read(&self, group: GroupId, before: usize, state: State) {
        self.of(group, |history| {
            assert!(
                history.has(state) && state.0 >= before,
                "group {group}: {state:?} after {before}"
            );
            history.acknowledged = history.acknowledged.max(state.0);
        });
    }

    /// Checks the result of a proposal. `Err(true)` means that the command may take effect, and `Err(false)`
    /// that it definitely does not.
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
