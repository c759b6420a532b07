//! The user's state machine behind one object-safe trait.
//!
//! The driver, the applier and the server know a machine only as a [`Machine`]. They see its commands,
//! responses, queries and answers only as bytes or as a [`Value`]. The code of the driver, the applier and
//! the server is therefore compiled once, in this crate, and not again for each machine. The handle
//! [`crate::Raft`] turns values back into the machine's types.

use std::any::{Any, TypeId};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::LogIndex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::payload::{Deduplicated, PayloadError, SHORT_BYTES, decode_body, decode_limited};
use crate::codec::protocol::{ProtocolError, RequestVersions};
use crate::panics::{catch, describe};
use crate::program::Program;
use crate::replica::lookup::refusal_to_check;
use crate::user_types::budget::Budget;
use crate::user_types::check::{Unfit, check};
use crate::user_types::encode::{Compared, Encode};
use crate::user_types::fingerprint::Fingerprints;
use crate::user_types::shape::{CommandShapes, MachineShapes};
use crate::versions::{self, FIRST, LIBRARY, LIBRARY_MIN, Rules};
use crate::{Admission, Authorization, Context, Principal, Restorer, SnapshotView, StateMachine};

/// The names of the user's functions, for the error after a panic in one of them.
pub(crate) const ADMISSION: &str = "the admission";
pub(crate) const AUTHORIZATION: &str = "the authorization";
pub(crate) const DECODING: &str = "decoding the request";

/// Runs a call of a database, and turns its panic into an error. An [`io::Error`] as the payload keeps its kind.
pub(crate) fn as_error<T>(what: &str, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|panic| match panic.downcast() {
        Ok(error) => Err(*error),
        Err(panic) => Err(io::Error::other(describe(what, &panic))),
    })
}

/// The content of a [`Value`].
pub(crate) trait Object: Encode + Any + Send {
    /// Fails if a reader of the state machine version `version` would decode another value.
    fn check_in(&self, version: u32) -> Result<(), Unfit>;
}

impl<T: Serialize + DeserializeOwned + Any + Send> Object for T {
    fn check_in(&self, version: u32) -> Result<(), Unfit> {
        let check = || versions::write_in(version, || check(self)).0;
        catch("`Serialize`", check).map_err(Unfit::Failed)?
    }
}

/// A query, a response or an answer whose type is erased, so that the replica need not be generic.
pub(crate) struct Value(Box<dyn Object>);

impl Value {
    pub(crate) fn new<T: Object>(value: T) -> Value {
        Value(Box::new(value))
    }

    pub(crate) fn check_in(&self, version: u32) -> Result<(), Unfit> {
        self.0.check_in(version)
    }

    /// Returns the value if it is a `T`.
    pub(crate) fn take<T: 'static>(self) -> Option<T> {
        let value: Box<dyn Any> = self.0;
        value.downcast().ok().map(|value| *value)
    }

    pub(crate) fn get<T: 'static>(&self) -> Option<&T> {
        let value: &dyn Any = &*self.0;
        value.downcast_ref()
    }
}

impl Encode for Value {
    fn append_to(&self, buffer: &mut Vec<u8>) -> postcard::Result<()> {
        self.0.append_to(buffer)
    }
}

impl std::fmt::Debug for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Value").finish_non_exhaustive()
    }
}

/// A command in the log.
pub(crate) struct Serialized<'a> {
    /// The payload of the entry, which contains `command`.
    pub(crate) entry: &'a Bytes,
    /// The state machine version in whose format `command` is serialized.
    pub(crate) version: u32,
    pub(crate) command: &'a [u8],
    /// Where to store the response. `None` if no caller can be waiting for it.
    pub(crate) response: Option<&'a mut Option<Value>>,
}

impl Serialized<'_> {
    /// Decodes the command. A long command of the type [`Bytes`] is not copied, but shares the buffer of its
    /// entry. But if that buffer has other references, the command is copied after all. Such a buffer may
    /// hold a whole batch of entries, and a machine that keeps the command would keep the whole batch in
    /// memory.
    #[inline(always)]
    fn decode<C: DeserializeOwned + 'static>(&self) -> Result<C, PayloadError> {
        let mut shared: Option<C> = None;
        if let Some(shared) = (&mut shared as &mut dyn Any).downcast_mut::<Option<Bytes>>()
            && let Ok((bytes, [])) = postcard::take_from_bytes::<&[u8]>(self.command)
        {
            *shared = Some(match bytes.len() < SHORT_BYTES || !self.entry.is_unique() {
                true => Bytes::copy_from_slice(bytes),
                false => self.entry.slice_ref(bytes),
            });
        }
        shared.map_or_else(|| decode_body(self.version, self.command), Ok)
    }
}

/// Checks that a command can be decoded after this node has serialized it. Otherwise the committed
/// command would stop every node, and would do so again after each restart.
pub(crate) fn check_decodable<C: DeserializeOwned + 'static>(
    version: u32,
    command: &[u8],
) -> Result<(), PayloadError> {
    if TypeId::of::<C>() == TypeId::of::<Bytes>() {
        return Ok(());
    }
    decode_limited::<C>(version, command, &Budget::for_request(command.len())).map(drop)
}

/// Returns the fingerprints to store in the command's entry. Only a command with a name needs them.
pub(crate) fn fingerprints_for(known: Deduplicated<'_>, command: &impl Serialize) -> Fingerprints {
    match known {
        Deduplicated::ByName(..) => Fingerprints::of(command),
        Deduplicated::Not | Deduplicated::InSession(_) | Deduplicated::Following(_) => {
            Fingerprints::default()
        }
    }
}

/// A [`StateMachine`] of any type. Each method does the same as the method of [`StateMachine`] with
/// the same name.
pub(crate) trait Machine: Any + Send {
    /// Returns the checks of requests, for a node that runs the state machine version `own`.
    fn validator(&self, own: u32) -> Arc<dyn Validator>;
    fn version(&self) -> u32;
    fn command_shapes(&self) -> CommandShapes;
    /// Returns the [`StateMachine::service_name`].
    fn service(&self) -> Option<&'static str>;
    fn program(&mut self) -> Program;
    fn never_blocks(&self) -> bool;
    fn advance(&mut self, context: &Context);
    fn recovered(&mut self, context: &Context);
    fn migrate(&mut self, context: &Context);
    fn digest(&self, context: &Context) -> Option<u64>;
    fn due(&self) -> Option<Duration>;
    /// Applies a command, and passes its response to `record`. The error is boxed, so that the result
    /// fits into a register.
    fn apply(
        &mut self,
        context: &Context,
        command: Serialized<'_>,
        record: &mut dyn FnMut(&dyn Compared),
    ) -> Result<(), Box<PayloadError>>;
    /// `response` is serialized in the format of the state machine version `version`.
    fn decode_response(&self, version: u32, response: &[u8]) -> Result<Value, PayloadError>;
    /// Returns whether `query` has the machine's query type. The placeholder query from `Raft::query_nothing`
    /// does not.
    fn knows(&self, query: &Value) -> bool;
    fn is_ready(&self, query: &Value, since: LogIndex) -> bool;
    /// Returns `None` if `query` is not of the machine's query type.
    fn query_with_time(&self, query: Value, time: Duration) -> Option<Value>;
    fn snapshot(&self) -> Box<dyn SnapshotView>;
    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()>;
    fn saved_bookmark(&self) -> Option<Vec<u8>>;
    /// Calls [`crate::Database::save`] if the machine has a [`crate::Database`].
    fn save_with_bookmark(&mut self, bookmark: &[u8]) -> io::Result<()>;
    /// Whether the machine has a [`crate::Database`], which the methods below require.
    fn commits(&mut self) -> bool;
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>>;
    fn commit(&mut self, addition: &[u8]) -> io::Result<()>;
    fn verify(&mut self) -> io::Result<()>;
    fn scrub(&mut self) -> io::Result<Option<Duration>>;
    fn marks_failures(&mut self) -> bool;
    fn uses_read_scopes(&mut self) -> bool;
    fn wants_commit(&mut self) -> bool;
    fn wants_reader(&mut self) -> bool;
    fn dry_run_checksum(&mut self) -> Option<u32>;
    fn try_migrations(&mut self, context: &Context, is_upgrade: bool) -> Result<(), String>;
    #[cfg(feature = "hosts")]
    fn share_process(&mut self);
    fn erased_restorer(&self) -> Option<Restorer<dyn Any>>;
    fn reader(&mut self) -> Option<Reader>;
}

/// The [`crate::Reader`] of any machine. It answers like [`Machine::query_with_time`].
pub(crate) type Reader = crate::Reader<Value, Option<Value>>;

/// Takes only the migrations from `known`.
fn program_of<M: StateMachine>(known: Program) -> Program {
    // The machine of a witness has no commands.
    let commands = (size_of::<M::Command>() > 0).then(|| MachineShapes::of::<M>().of_commands());
    Program { service: M::service_name().map(str::to_owned), commands, ..known }
}

impl<M: StateMachine> Machine for M {
    fn validator(&self, own: u32) -> Arc<dyn Validator> {
        MachineValidator::of(self, own)
    }

    fn version(&self) -> u32 {
        <M as StateMachine>::version()
    }

    fn service(&self) -> Option<&'static str> {
        <M as StateMachine>::service_name()
    }

    fn program(&mut self) -> Program {
        let [migrations, latest_migrations] = [LIBRARY_MIN, LIBRARY].map(|library| {
            let checksums = || self.database().map_or_default(|it| it.migration_checksums());
            Rules { library, date_offset: 0 }.apply_to(checksums)
        });
        program_of::<M>(Program { migrations, latest_migrations, ..Program::default() })
    }

    fn command_shapes(&self) -> CommandShapes {
        CommandShapes::of::<M::Command>(<M as StateMachine>::version())
    }

    fn never_blocks(&self) -> bool {
        StateMachine::never_blocks(self)
    }

    fn advance(&mut self, context: &Context) {
        StateMachine::advance(self, context);
    }

    fn recovered(&mut self, context: &Context) {
        StateMachine::recovered(self, context);
    }

    fn migrate(&mut self, context: &Context) {
        StateMachine::migrate(self, context);
    }

    fn digest(&self, context: &Context) -> Option<u64> {
        StateMachine::digest(self, context)
    }

    fn due(&self) -> Option<Duration> {
        StateMachine::due(self)
    }

    fn apply(
        &mut self,
        context: &Context,
        command: Serialized<'_>,
        record: &mut dyn FnMut(&dyn Compared),
    ) -> Result<(), Box<PayloadError>> {
        let response = StateMachine::apply(self, context, command.decode()?);
        record(&response);
        if let Some(place) = command.response {
            *place = Some(Value::new(response));
        }
        Ok(())
    }

    fn decode_response(&self, version: u32, response: &[u8]) -> Result<Value, PayloadError> {
        decode_body::<M::Response>(version, response).map(Value::new)
    }

    fn knows(&self, query: &Value) -> bool {
        query.get::<M::Query>().is_some()
    }

    fn is_ready(&self, query: &Value, since: LogIndex) -> bool {
        query.get().is_none_or(|query| StateMachine::is_ready(self, query, since))
    }

    fn query_with_time(&self, query: Value, time: Duration) -> Option<Value> {
        query.take().map(|query| Value::new(StateMachine::query_with_time(self, query, time)))
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        StateMachine::snapshot(self)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        StateMachine::restore(self, image)
    }

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        StateMachine::saved_bookmark(self)
    }

    fn save_with_bookmark(&mut self, bookmark: &[u8]) -> io::Result<()> {
        match self.database() {
            Some(database) => database.save(bookmark),
            None => StateMachine::save_with_bookmark(self, bookmark),
        }
    }

    fn commits(&mut self) -> bool {
        self.database().is_some()
    }

    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        let database = self.database().ok_or(io::ErrorKind::Unsupported)?;
        as_error("`Database::open`", || database.open(folder))
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.database().ok_or(io::ErrorKind::Unsupported)?.commit(addition)
    }

    fn verify(&mut self) -> io::Result<()> {
        self.database().map_or(Ok(()), |database| database.verify())
    }

    fn scrub(&mut self) -> io::Result<Option<Duration>> {
        self.database().map_or(Ok(None), |database| database.scrub())
    }

    fn marks_failures(&mut self) -> bool {
        self.database().is_some_and(|database| database.marks_failures())
    }

    fn uses_read_scopes(&mut self) -> bool {
        self.database().is_some_and(|database| database.uses_read_scopes())
    }

    fn dry_run_checksum(&mut self) -> Option<u32> {
        self.database()?.dry_run_checksum()
    }

    fn try_migrations(&mut self, context: &Context, is_upgrade: bool) -> Result<(), String> {
        self.database().map_or(Ok(()), |database| database.try_migrations(context, is_upgrade))
    }

    fn wants_reader(&mut self) -> bool {
        self.database().is_some_and(|database| database.wants_reader())
    }

    fn wants_commit(&mut self) -> bool {
        self.database().is_some_and(|database| database.wants_commit())
    }

    fn erased_restorer(&self) -> Option<Restorer<dyn Any>> {
        let restorer = self.restorer()?;
        Some(Restorer::new(move |image| {
            let replace = restorer.read(image)?;
            Ok(|machine: &mut dyn Any| {
                replace(machine.downcast_mut().ok_or(io::ErrorKind::InvalidInput)?)
            })
        }))
    }

    #[cfg(feature = "hosts")]
    fn share_process(&mut self) {
        if let Some(database) = self.database() {
            database.share_process();
        }
    }

    fn reader(&mut self) -> Option<Reader> {
        let reader = self.database()?.reader()?;
        Some(Arc::new(move |query: Value, time| Some(Value::new(reader(query.take()?, time)))))
    }
}

/// Why a request of a remote client does not reach the driver.
pub(crate) enum Objection {
    Unreadable(ProtocolError),
    /// This client may not send the request.
    NotAuthorized(String),
    /// No client may send the command.
    NotAdmitted(String),
    /// The user's code has panicked while it handled the request.
    Panicked(String),
    /// The client has asked for the service name `wanted`, but this machine's service name is `own`.
    OtherService {
        own: &'static str,
        wanted: String,
    },
}

impl From<ProtocolError> for Objection {
    fn from(error: ProtocolError) -> Objection {
        Objection::Unreadable(error)
    }
}

/// The original sender of a command.
#[derive(Copy, Clone)]
pub(crate) enum Sender<'s> {
    /// Another node has proposed the command on its own behalf, not for a client. The command needs no
    /// authorization.
    Node,
    Client(Option<&'s Principal>),
}

/// What the machine says about a client's command.
pub(crate) struct Verdict {
    /// The version of the machine that has added the command.
    pub(crate) since: u32,
    pub(crate) fingerprints: Fingerprints,
    /// See [`super::lookup::Examined::refusal`].
    pub(crate) refusal: Option<String>,
}

/// Checks the commands and queries of remote clients before they reach the driver.
pub(crate) trait Validator: Any + Send + Sync {
    /// Fails if the machine has a service name that differs from `wanted`.
    fn check_service(&self, wanted: &[u8]) -> Result<(), Objection>;

    fn shapes(&self) -> &MachineShapes;

    fn program(&self, migrations: Program) -> Program;

    /// Decodes and checks `command`, which is in the format of the state machine version `versions.body`.
    ///
    /// # Errors
    /// The machine refuses the command, or cannot decode it. An undecodable command must stay out of the log,
    /// because it would stop every node once it is committed.
    fn examine(
        &self,
        versions: RequestVersions,
        command: &[u8],
        sender: Sender<'_>,
        known: Deduplicated<'_>,
    ) -> Result<Verdict, Objection>;

    /// Decodes `query`, which is in the format of the state machine version `versions.body`. Also returns the
    /// number of bytes that count toward the limit for queries.
    fn decode_query(
        &self,
        versions: RequestVersions,
        query: &[u8],
    ) -> Result<(Value, usize), Objection>;
}

pub(crate) struct MachineValidator<M: StateMachine> {
    pub(crate) admission: Admission<M::Command>,
    pub(crate) authorization: Authorization<M::Command>,
    /// The version of the machine at this node.
    own: u32,
    shapes: Arc<MachineShapes>,
}

impl MachineValidator<()> {
    /// Returns a validator that admits no command.
    pub(crate) fn closed() -> Arc<MachineValidator<()>> {
        let admission: Admission<()> =
            Arc::new(|()| Err("this handle does not know the state machine".to_owned()));
        let shapes = MachineShapes::of::<()>();
        Arc::new(MachineValidator {
            admission,
            authorization: ().authorization(),
            own: FIRST,
            shapes,
        })
    }
}

impl<M: StateMachine> MachineValidator<M> {
    pub(crate) fn of(machine: &M, own: u32) -> Arc<MachineValidator<M>> {
        let admission = machine.admission();
        let authorization = machine.authorization();
        Arc::new(MachineValidator {
            admission,
            authorization,
            own,
            shapes: MachineShapes::of::<M>(),
        })
    }

    fn read<T: DeserializeOwned>(
        &self,
        versions: RequestVersions,
        body: &[u8],
        budget: &Budget,
    ) -> Result<T, Objection> {
        let own = self.own.max(FIRST);
        if versions.body > own {
            return Err(ProtocolError::TooNew { own }.into());
        }
        let decode = || decode_limited(versions.body, body, budget);
        catch(DECODING, decode).map_err(Objection::Panicked)?.map_err(|error| {
            if let PayloadError::Exceeded(limit) = error {
                Objection::NotAdmitted(limit.to_string())
            } else if versions.client > own {
                // A command or query that a newer version has added is an unknown variant here.
                ProtocolError::TooNew { own }.into()
            } else {
                ProtocolError::Body(error.for_received_value()).into()
            }
        })
    }
}

impl<M: StateMachine> Validator for MachineValidator<M> {
    fn check_service(&self, wanted: &[u8]) -> Result<(), Objection> {
        let other = M::service_name().filter(|own| own.as_bytes() != wanted);
        other.map_or(Ok(()), |own| {
            Err(Objection::OtherService {
                own,
                wanted: String::from_utf8_lossy(wanted).into_owned(),
            })
        })
    }

    fn shapes(&self) -> &MachineShapes {
        &self.shapes
    }

    fn program(&self, migrations: Program) -> Program {
        program_of::<M>(migrations)
    }

    fn examine(
        &self,
        versions: RequestVersions,
        command: &[u8],
        sender: Sender<'_>,
        known: Deduplicated<'_>,
    ) -> Result<Verdict, Objection> {
        let value = self.read(versions, command, &Budget::for_request(command.len()))?;
        if let Sender::Client(client) = sender {
            let allowed = catch(AUTHORIZATION, || (self.authorization)(client, &value));
            allowed.map_err(Objection::Panicked)?.map_err(Objection::NotAuthorized)?;
        }
        let admitted = catch(ADMISSION, || (self.admission)(&value));
        let refusal = refusal_to_check(admitted.map_err(Objection::Panicked)?, known)
            .map_err(Objection::NotAdmitted)?;
        let examine = move || (M::since(&value), fingerprints_for(known, &value));
        let (since, fingerprints) =
            catch("examining the command", examine).map_err(Objection::Panicked)?;
        Ok(Verdict { since, fingerprints, refusal })
    }

    fn decode_query(
        &self,
        versions: RequestVersions,
        query: &[u8],
    ) -> Result<(Value, usize), Objection> {
        let budget = Budget::for_request(query.len());
        let value = Value::new(self.read::<M::Query>(versions, query, &budget)?);
        Ok((value, size_of::<M::Query>().max(query.len()).max(budget.used_bytes())))
    }
}

#[test]
fn bytes_command_shares_only_a_buffer_of_its_own() {
    let sent = Bytes::from(vec![7; SHORT_BYTES]);
    let is_shared = |entry: &Bytes| {
        let got: Bytes =
            Serialized { entry, version: FIRST, command: entry, response: None }.decode().unwrap();
        assert_eq!(got, sent);
        entry.as_ptr_range().contains(&got.as_ptr())
    };
    let entry = postcard::to_stdvec(&sent).unwrap();
    let batch = Bytes::from(entry.repeat(2));
    assert!(!is_shared(&batch.slice(..entry.len())));
    assert!(is_shared(&entry.into()));
}
