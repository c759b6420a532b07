//! A [`MachineModel`] checks a replicated state machine against a single copy of the same machine:
//! clients must get the answers that the single copy gives.

mod any;
mod replay;

use std::fmt::{self, Debug};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use raft_rsm::raft_core::{LogIndex, Term};
use raft_rsm::testing::to_bytes_in;
use raft_rsm::{CodecError, Context, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use self::any::AnyMachine;
use self::replay::Replay;
use super::Model;
use crate::checkers::linearizability::Verdict;
use crate::event::Digest;
use crate::history::History;
use crate::observed::Told;

/// Returns the context that [`MachineModel`] passes with every command in [`Model::step`]. The linearizability
/// checker tries the commands in other orders than that of the log, so they have no real index, term and
/// time.
pub(crate) fn fixed_context<M: StateMachine>() -> Context {
    let version = M::version();
    let date = Some(UNIX_EPOCH);
    Context { index: LogIndex(1), term: Term(1), time: Duration::ZERO, version, date }
}

/// A command or a query, encoded with postcard as on the network.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// A command.
    Command(Bytes),
    /// A query.
    Query(Bytes),
}

impl Request {
    /// Encodes a command of `M`.
    ///
    /// # Errors
    /// The command cannot be encoded.
    pub fn command<M: StateMachine>(command: &M::Command) -> Result<Request, CodecError> {
        encode(command).map(Request::Command)
    }

    /// Encodes a query of `M`.
    ///
    /// # Errors
    /// The query cannot be encoded.
    pub fn query<M: StateMachine>(query: &M::Query) -> Result<Request, CodecError> {
        encode(query).map(Request::Query)
    }

    /// Compares two results of this request. The order within maps and sets does not count.
    fn has_same_results<M: StateMachine>(&self, one: &[u8], other: &[u8]) -> bool {
        let digest = |bytes| match self {
            Request::Command(_) => {
                postcard::from_bytes::<M::Response>(bytes).map(|it| Digest::of_value(&it))
            }
            Request::Query(_) => {
                postcard::from_bytes::<M::Answer>(bytes).map(|it| Digest::of_value(&it))
            }
        };
        one == other || digest(one).is_ok_and(|one| Ok(one) == digest(other))
    }

    fn decode<M: StateMachine>(&self) -> Result<Decoded<M>, postcard::Error> {
        match self {
            Request::Command(bytes) => postcard::from_bytes(bytes).map(Decoded::Command),
            Request::Query(bytes) => postcard::from_bytes(bytes).map(Decoded::Query),
        }
    }
}

/// A decoded [`Request`].
pub enum Decoded<M: StateMachine> {
    /// A command.
    Command(M::Command),
    /// A query.
    Query(M::Query),
}

/// The bytes of a snapshot, used as the state of the specification. Two states count as equal if
/// their images are equal. If a machine can write the same state as different images, for example
/// because it iterates over a hash map in random order, the check is still correct but slower.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Image(Bytes);

impl Debug for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an image of {} bytes, digest {}", self.0.len(), Digest::of(&self.0))
    }
}

/// Uses a state machine as its own specification. Each step restores a new machine from the image
/// of the previous state, executes the request, compares the encoded answer with the recorded one,
/// and takes a new image. The check finds differences between the replicated machine and a single
/// copy. It cannot find a defect that makes the single copy give the same wrong answer.
///
/// - An answer ([`Model::Output`]) is encoded with postcard, as on the network.
/// - In a simulation, answers may depend on the [`Context`]. The single copy then gets each entry
///   of the log with its real index, term and time ([`Model::judge_by_log`]). A history without a
///   log does not contain these values, so the specification uses the same values for all commands.
/// - The check keeps every state that it reaches in memory, so images should be small. With
///   [`MachineModel::by_key`], each image only contains the state of one key.
pub struct MachineModel<M: StateMachine> {
    machine: Box<dyn Fn() -> M + Send + Sync>,
    key: Option<Box<KeyOf<M>>>,
    changes_nothing: Option<Box<ChangesNothing<M>>>,
    describe: Option<Describe<M>>,
}

type KeyOf<M> = dyn Fn(&Decoded<M>) -> Option<String> + Send + Sync;
type ChangesNothing<M> =
    dyn Fn(&<M as StateMachine>::Command, &<M as StateMachine>::Response) -> bool + Send + Sync;

/// Formats inputs and outputs for reports, if their types implement `Debug`.
struct Describe<M: StateMachine> {
    input: fn(&Decoded<M>) -> String,
    output: fn(&Request, &Bytes) -> String,
}

impl<M: StateMachine> MachineModel<M> {
    /// Creates the specification of a state machine. `machine` must create a machine in the initial
    /// state of a replica.
    #[must_use]
    pub fn new(machine: impl Fn() -> M + Send + Sync + 'static) -> MachineModel<M> {
        MachineModel {
            machine: Box::new(move || create(&machine)),
            key: None,
            changes_nothing: None,
            describe: None,
        }
    }

    /// Checks the operations on each key separately. `key` returns the key of a request and must
    /// fulfil the conditions of [`Model::key`]. Without this method, all operations are checked
    /// together.
    #[must_use]
    pub fn by_key(
        self,
        key: impl Fn(&Decoded<M>) -> Option<String> + Send + Sync + 'static,
    ) -> MachineModel<M> {
        MachineModel { key: Some(Box::new(key)), ..self }
    }

    /// Makes the check faster. `changes_nothing` returns true if a command that got this response
    /// cannot have changed the state: see [`Model::may_change`]. Queries never change the state.
    #[must_use]
    pub fn changes_nothing_if(
        self,
        changes_nothing: impl Fn(&M::Command, &M::Response) -> bool + Send + Sync + 'static,
    ) -> MachineModel<M> {
        MachineModel { changes_nothing: Some(Box::new(changes_nothing)), ..self }
    }

    /// Makes reports show commands, queries and answers with their `Debug` format instead of as
    /// bytes.
    #[must_use]
    pub fn readable(self) -> MachineModel<M>
    where
        M::Command: Debug,
        M::Response: Debug,
        M::Query: Debug,
        M::Answer: Debug,
    {
        let input = |input: &Decoded<M>| match input {
            Decoded::Command(command) => format!("{command:?}"),
            Decoded::Query(query) => format!("{query:?}"),
        };
        let output = |request: &Request, output: &Bytes| match request {
            Request::Command(_) => debug_as::<M::Response>(output),
            Request::Query(_) => debug_as::<M::Answer>(output),
        };
        MachineModel { describe: Some(Describe { input, output }), ..self }
    }

    /// Returns the state after a request, and the answer to the request.
    fn carry_out(&self, state: &Image, request: &Request) -> Result<(Image, Bytes), Failure> {
        let mut machine = self.restored(state)?;
        match request.decode::<M>()? {
            Decoded::Command(command) => {
                let response = machine.apply(&fixed_context::<M>(), command);
                Ok((image(&mut machine)?, encode(&response)?))
            }
            Decoded::Query(query) => Ok((state.clone(), encode(&machine.query(query))?)),
        }
    }

    /// Returns whether the commands of a log depend on their [`Context`]. To find out, applies the log to two
    /// machines and compares their states and responses. One machine gets the real contexts. The other gets
    /// the same context for every command, as in [`Model::step`].
    fn depends_on_context(&self, log: &[(u32, Told<Bytes>)]) -> Result<bool, Failure> {
        let mut machine = (self.machine)();
        let mut other = (self.machine)();
        let mut in_force = 1;
        for (_, entry) in log {
            advance(&mut machine, &mut in_force, &entry.context);
            if let Some((command, _)) = &entry.command {
                let command_of_log = postcard::from_bytes(command)?;
                let response = machine.apply(&entry.context, command_of_log);
                let other = other.apply(&fixed_context::<M>(), postcard::from_bytes(command)?);
                if Digest::of_value(&response) != Digest::of_value(&other) {
                    return Ok(true);
                }
            }
            if image(&mut machine)? != image(&mut other)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn restored(&self, state: &Image) -> Result<M, Failure> {
        let mut machine = (self.machine)();
        machine.restore(&mut &*state.0).map_err(Failure::Image)?;
        save(&mut machine).map_err(Failure::Image)?;
        Ok(machine)
    }
}

/// Why a state machine cannot serve as its own specification.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("the machine cannot write its snapshot, or cannot read it again: {0}")]
    Image(io::Error),
    #[error("a request, or the answer to it, cannot be encoded or decoded: {0}")]
    Codec(#[from] postcard::Error),
    #[error("a request, or the answer to it, cannot be encoded or decoded: {0}")]
    Versioned(#[from] CodecError),
}

impl<M: StateMachine> Model for MachineModel<M> {
    type Input = Request;
    type Output = Bytes;
    type State = Image;
    type Key = String;

    fn key(&self, input: &Request) -> Option<String> {
        let key = self.key.as_ref()?;
        input.decode::<M>().ok().and_then(|input| key(&input))
    }

    fn initial(&self) -> Image {
        // If the machine cannot write its image, the state is an empty image. The first step then
        // fails, and the report gives the reason.
        image(&mut (self.machine)()).unwrap_or_else(|_| Image(Bytes::new()))
    }

    fn step(&self, state: &Image, input: &Request, output: Option<&Bytes>) -> Option<Image> {
        let (after, answer) = self.carry_out(state, input).ok()?;
        output.is_none_or(|output| input.has_same_results::<M>(output, &answer)).then_some(after)
    }

    fn may_change(&self, input: &Request, output: Option<&Bytes>) -> bool {
        let Request::Command(command) = input else { return false };
        let (Some(changes_nothing), Some(output)) = (&self.changes_nothing, output) else {
            return true;
        };
        match (postcard::from_bytes(command), postcard::from_bytes(output)) {
            (Ok(command), Ok(response)) => !changes_nothing(&command, &response),
            (Err(_), _) | (_, Err(_)) => true,
        }
    }

    fn command_digest(&self, input: &Request) -> Option<Digest> {
        match input.decode::<M>().ok()? {
            Decoded::Command(command) => Some(Digest::of_value(&command)),
            Decoded::Query(_) => None,
        }
    }

    fn judge_by_log(
        &self,
        log: &[(u32, Told<Bytes>)],
        history: &History<Request, Bytes>,
    ) -> Option<Verdict> {
        let mut replay = Replay::new(self, history);
        let verdict = replay.run(log).ok()?;
        if verdict.is_linearizable() && !replay.has_extra_commands {
            return Some(verdict);
        }
        // The replay has not proved the history linearizable. If the commands ignore their context, this
        // returns `None`, so that the checker searches for an order of the operations. The search may find
        // another order that explains the answers, or may show that a command has taken effect twice. If the
        // commands depend on their context, the verdict of the replay stands, because a search would pass
        // them the wrong context, which can even make a command panic.
        let depends = catch_unwind(AssertUnwindSafe(|| self.depends_on_context(log)));
        depends.unwrap_or(Ok(true)).ok()?.then_some(verdict)
    }

    fn describe_input(&self, input: &Request) -> String {
        match (&self.describe, input.decode::<M>()) {
            (Some(describe), Ok(decoded)) => (describe.input)(&decoded),
            (Some(_) | None, _) => format!("{input:?}"),
        }
    }

    fn describe_output(&self, input: &Request, output: &Bytes) -> String {
        match &self.describe {
            Some(describe) => (describe.output)(input, output),
            None => format!("{output:?}"),
        }
    }

    fn expected(&self, state: &Image, input: &Request) -> Option<String> {
        Some(match self.carry_out(state, input) {
            Ok((_, answer)) => self.describe_output(input, &answer),
            Err(failure) => failure.to_string(),
        })
    }
}

impl<M: StateMachine> Debug for MachineModel<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MachineModel").field("by_key", &self.key.is_some()).finish_non_exhaustive()
    }
}

/// Saves a machine that has a database of its own. Such a machine expects a save before each snapshot,
/// and after each restore.
pub(crate) fn save<M: StateMachine>(machine: &mut M) -> io::Result<()> {
    if let Some(database) = machine.database() {
        return database.save(b"simulated");
    }
    machine.saved_bookmark().map_or(Ok(()), |_| machine.save_with_bookmark(b"simulated"))
}

/// Creates a machine in its initial state. If the machine has a [`raft_rsm::Database`], this function opens
/// an in-memory database for it.
pub(crate) fn create<M: StateMachine>(factory: &(impl Fn() -> M + ?Sized)) -> M {
    let mut machine = factory();
    if let Some(Err(error)) = machine.database().map(|database| database.open(None)) {
        panic!("the state machine cannot open a database in memory: {error}");
    }
    machine
}

/// Calls the methods that a node calls at the beginning of an entry. `in_force` is the version of the state machine that
/// was in force before this entry.
fn advance<M: StateMachine>(machine: &mut M, in_force: &mut u32, context: &Context) {
    for version in *in_force + 1..=context.version {
        machine.migrate(&Context { version, ..*context });
    }
    *in_force = context.version;
    machine.advance(context);
}

fn image<M: StateMachine>(machine: &mut M) -> Result<Image, Failure> {
    save(machine).map_err(Failure::Image)?;
    let mut bytes = Vec::new();
    machine.snapshot().write_to(&mut bytes).map_err(Failure::Image)?;
    Ok(Image(bytes.into()))
}

fn encode<T: Serialize>(value: &T) -> Result<Bytes, CodecError> {
    to_bytes_in(u32::MAX, value).map(Bytes::from)
}

fn debug_as<T: DeserializeOwned + Debug>(bytes: &[u8]) -> String {
    match postcard::from_bytes::<T>(bytes) {
        Ok(value) => format!("{value:?}"),
        Err(error) => format!("{bytes:?}, which is no answer: {error}"),
    }
}

#[cfg(test)]
mod tests;
