//! A [`Model`] specifies the correct answers of a service. The linearizability checker compares the
//! clients' answers with it.

pub mod machine;
pub mod register;

use std::fmt::Debug;
use std::hash::Hash;

use bytes::Bytes;

use crate::checkers::linearizability::Verdict;
use crate::event::Digest;
use crate::history::History;
use crate::observed::Told;

/// A sequential specification of a service. It defines the correct answer to each operation when only
/// one operation runs at a time.
///
/// Only `key`, `initial` and `step` define what is correct. The other methods are hints, which make
/// a check faster or its report easier to read. Their defaults are always correct. A wrong hint can
/// lead to a wrong verdict, unless its documentation says otherwise.
pub trait Model: Send + Sync + 'static {
    /// The request of a client. Its effect must not depend on which client sends it.
    type Input: Clone + Debug + Eq + Hash + Send;
    /// The answer that a client gets.
    type Output: Clone + Debug + Send;
    /// The state that answers depend on. Equal states give equal answers to all later operations.
    type State: Clone + Debug + Eq + Hash;
    /// Divides the operations into independent groups: see [`Model::key`].
    type Key: Clone + Debug + Ord;

    /// Returns the key of the part of the state that an operation touches. Operations with
    /// different keys must never affect each other. Each key is then checked separately
    /// (P-compositionality), from the initial state. `None`: the operation touches the whole state,
    /// so all operations are checked together.
    fn key(&self, input: &Self::Input) -> Option<Self::Key>;

    /// Returns the state in which a run begins.
    fn initial(&self) -> Self::State;

    /// Returns the state after `input` was carried out in `state`, or `None` if `output` is not a
    /// correct answer. If `output` is `None`, the answer is unknown, and every answer counts as
    /// correct.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Hint: whether an operation that got the answer `output` can change the state. `output` is `None` if
    /// the answer is unknown. Return `true` if there is any state that the operation would change. Return
    /// `false` for reads and refusals. The checker looks for an order of all operations that explains the
    /// answers. If an operation changes nothing, the checker puts it at the first place where the operation's
    /// answer is correct, and tries no other place.
    fn may_change(&self, _input: &Self::Input, _output: Option<&Self::Output>) -> bool {
        true
    }

    /// A hint for [`Model::changes_only_at`]. Returns a number that distinguishes states, such as the version
    /// of a key in a versioned store.
    fn mark(&self, _state: &Self::State) -> u64 {
        0
    }

    /// Hint for an operation with an unknown outcome. Returns the [`Model::mark`] that a state must have for
    /// this operation to change it. An example is a conditional write, which takes effect only if its key has
    /// a given version. The checker then tries the operation only in states with this mark. That saves much
    /// time if thousands of outcomes are unknown. `None`: the operation can change any state.
    fn changes_only_at(&self, _input: &Self::Input) -> Option<u64> {
        None
    }

    /// Hint for operations with an unknown outcome. If no answer shows which of several operations
    /// took effect, this method can replace their inputs by one common input. An example is two
    /// writes of values that were never read. The checker then only counts how many of these
    /// operations took effect, instead of trying each one.
    ///
    /// `unknown` contains the inputs of the operations with an unknown outcome, and `told` contains
    /// all answers of the history. Returns one input for each input in `unknown`: its replacement,
    /// or the same input.
    fn representatives(
        &self,
        unknown: &[&Self::Input],
        _told: &[&Self::Output],
    ) -> Vec<Self::Input> {
        unknown.iter().map(|input| (*input).clone()).collect()
    }

    /// Hint: the digest ([`Digest::of_value`]) of the command that the state machines apply for
    /// this input. `None` for a read. With these digests, the checker first tries the order in
    /// which the state machines applied the commands. A wrong digest only costs time.
    fn command_digest(&self, _input: &Self::Input) -> Option<Digest> {
        None
    }

    /// Returns the version of the data that an answer shows, such as the version of a key. A later state must
    /// never have a lower version. The checker of stale reads uses the result: a running replica must not
    /// return an older version than before. `None`: the answer shows no version.
    fn version(&self, _input: &Self::Input, _output: &Self::Output) -> Option<u64> {
        None
    }

    /// Checks all answers of a run against its log, if the model can do that. The simulator then
    /// does not search for an order of the operations. Implement this method if an answer depends
    /// on the index of a command in the log, or on its log time.
    ///
    /// `log` contains all entries that the state machines received, in log order, with serialized commands.
    /// Each entry comes with the version of the state machine that was in force
    /// ([`raft_rsm::StateMachine::version`]). `history` is sorted by the times of the calls. A stale read
    /// counts as called at the start of the run.
    fn judge_by_log(
        &self,
        _log: &[(u32, Told<Bytes>)],
        _history: &History<Self::Input, Self::Output>,
    ) -> Option<Verdict> {
        None
    }

    /// Formats an input for reports.
    fn describe_input(&self, input: &Self::Input) -> String {
        format!("{input:?}")
    }

    /// Formats the answer to an input for reports.
    fn describe_output(&self, _input: &Self::Input, output: &Self::Output) -> String {
        format!("{output:?}")
    }

    /// Formats a state for reports.
    fn describe_state(&self, state: &Self::State) -> String {
        format!("{state:?}")
    }

    /// Returns the correct answer in this state, formatted for reports, if the model can compute
    /// it.
    fn expected(&self, _state: &Self::State, _input: &Self::Input) -> Option<String> {
        None
    }
}
