//! The clients of the store in the simulator, and the checks of what they observe.
//!
//! | file | contents |
//! |---|---|
//! | this file | reads, puts, deletions and transactions |
//! | `swarm/leases_and_watches.rs` | leases and watches |
//! | `swarm/forwarded.rs` | writes that a node forwards to its leader |
//! | `swarm/model.rs`, `swarm/key_model.rs` | the models of all keys and of one for the linearizability checker |
//! | `swarm/outcome.rs` | what a client knows after an operation |
//! | `swarm/oracle.rs` | the effects that the commands in the log must have |
//! | `swarm/judge.rs` | compares these effects with the observations of the clients |

mod forwarded;
mod judge;
mod key_model;
mod leases_and_watches;
mod model;
pub(crate) mod oracle;
mod outcome;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raft_rsm::{Client, ClientOptions, Options, Runtime, StateMachine};
use raft_sim::event::Digest;
use raft_sim::history::Ended;
use raft_sim::model::register;
use raft_sim::random::Random;
use raft_sim::workload::{Factory, Session, ToldTo, Workload, command_failed};

use self::forwarded::Forwarded;
use self::judge::Observations;
pub use self::key_model::Model;
use self::model::TOGETHER;
pub use self::model::{Keys, Model as StoreModel, Reply, Request};
use self::outcome::{answered, deleted, of_key, transacted};
pub use self::outcome::{read, written};
use crate::clerk::{Clerk, Watch};
use crate::limits::Limits;
use crate::store::{
    Answer, Command, Condition, LeaseId, Query, Response, Store, Transaction, Version, Versioned,
    Write,
};

/// The maximum number of puts in an operation that repeats a put until its value is written.
const ROUNDS_MAX: usize = 10;

/// The size limit of the history of recent changes that each node keeps for watches. It is so small
/// that some watches fall behind.
const HISTORY_BYTES_MAX: usize = 16 * 1024;

/// The number of client sessions. The simulated clients share these sessions, so that a session has
/// several commands in flight.
const SESSIONS: u64 = 3;

/// The deadline of a request in an operation that may consist of several requests.
const SHORT_DEADLINE: Duration = Duration::from_secs(4);

/// Clients use idempotency keys only if the nodes remember the keys for at least this time, which is longer
/// than any client resends a command. If the nodes forgot a key while its command was still being resent,
/// they would miss a duplicate.
const NAMES_REMEMBERED_MIN: Duration = Duration::from_secs(30);

/// Returns the store that the simulated nodes run.
#[must_use]
pub fn store() -> Store {
    Store::new(Limits { history_bytes_max: HISTORY_BYTES_MAX, ..Limits::default() })
}

/// Clients that get, scan, put and delete a few keys, make transactions, hold leases and watch
/// keys. They write in three ways:
///
/// - With expected versions: the store's client, the [`Clerk`], resends a write until it is
///   answered, and relies on the version to reject duplicates. A deleted key starts again at
///   version 0, so a resent write to it could take effect twice. Therefore, clients send a write
///   only once if its key may be deleted. The clerk also sends a deletion without a version only
///   once.
/// - In sessions: the nodes recognize duplicates, so all writes are resent.
/// - With idempotency keys: the nodes carry out commands with the same idempotency key only once.
pub struct Clients<M = Store> {
    /// The number of keys of each kind, at most 10. There are three kinds: keys that are never
    /// deleted, keys that are created and deleted, and keys that transactions use.
    pub keys: usize,
    /// The maximum length of the random part of a value, in bytes.
    pub value_bytes_max: usize,
    members: Mutex<BTreeMap<u64, Member>>,
    sessions: Mutex<BTreeMap<u64, Clerk>>,
    kept: Mutex<Observations>,
    machine: PhantomData<fn() -> M>,
}

impl<M> Default for Clients<M> {
    /// Returns clients with four keys of each kind. The random part of a value has up to 100 bytes.
    fn default() -> Clients<M> {
        Clients {
            keys: 4,
            value_bytes_max: 100,
            members: Mutex::default(),
            sessions: Mutex::default(),
            kept: Mutex::default(),
            machine: PhantomData,
        }
    }
}

/// The state that a client keeps from one operation to the next.
struct Member {
    client: Client<Store>,
    clerk: Clerk,
    /// A clerk with a short deadline, for operations that consist of several requests.
    brief: Clerk,
    /// A clerk in one of the shared [`SESSIONS`].
    in_session: Clerk,
    may_use_names: bool,
    /// Whether the nodes have enough capacity for all sessions, for the idempotency keys of all
    /// commands, and for the responses to these commands.
    has_capacity: bool,
    favourite: Kind,
    runtime: Arc<dyn Runtime>,
    lease: Option<LeaseId>,
    watching: Option<(usize, Watch)>,
}

/// A kind of operation.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Kind {
    ByVersions,
    InSession,
    Transaction,
    Lease,
    Watch,
}

const KINDS: [Kind; 6] = [
    Kind::ByVersions,
    Kind::InSession,
    Kind::InSession,
    Kind::Transaction,
    Kind::Lease,
    Kind::Watch,
];

/// How a write is sent to the store.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum WriteMode {
    /// The clerk sends the write without a session. It resends the write only if the expected
    /// version lets the store reject duplicates.
    ByVersions,
    /// The client sends the write once.
    Once,
    InSession,
    /// The client sends the write twice at the same time, with this idempotency key.
    Named(u64),
}

/// The outcome of an operation on one key, as far as the client knows it.
pub type Outcome = Ended<register::Reply<Digest>>;

/// A state machine that has the commands and queries of the store.
pub trait StoreMachine:
    StateMachine<Command = Command, Response = Response, Query = Query, Answer = Answer>
{
}

impl<M> StoreMachine for M where
    M: StateMachine<Command = Command, Response = Response, Query = Query, Answer = Answer>
{
}

#[async_trait]
impl<M: StoreMachine> Workload for Clients<M> {
    type Machine = M;
    type Model = StoreModel;

    fn model(&self, _: &Factory<M>) -> StoreModel {
        StoreModel::default()
    }

    async fn operation(&self, session: &mut Session<Clients<M>>) {
        let found = self.members().remove(&session.number());
        let mut member = match found {
            Some(member) => member,
            None => self.member(session),
        };
        let kind = match session.random().chance(0.5) {
            true => member.favourite,
            false => *session.random().choose(&KINDS),
        };
        if session.must_be_answered() {
            self.read_to_end(session, &mut member).await;
        }
        match kind {
            Kind::ByVersions => self.by_versions(session, &member).await,
            Kind::InSession => self.in_session(session, &member).await,
            Kind::Transaction => self.transaction(session, &member).await,
            Kind::Lease => self.lease(session, &mut member).await,
            Kind::Watch => self.watch(session, &mut member).await,
        }
        self.members().insert(session.number(), member);
    }

    fn subscription(&self, random: &mut Random) -> Option<Query> {
        let kind = *random.choose(&["kept/", "deleted/", TOGETHER]);
        Some(Query::Get { key: format!("{kind}{}", random.index(self.keys)) })
    }

    fn judge(&self, told: &[ToldTo<M>]) -> Result<(), String> {
        self.kept().judge(told)
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        let kept = self.kept();
        kept.counts.iter().map(|(what, count)| ((*what).to_owned(), *count)).collect()
    }

    /// Returns the digest of a snapshot, which contains the whole replicated state.
    fn state(&self, machine: &M) -> Option<Digest> {
        let mut image = Vec::new();
        machine.snapshot().write_to(&mut image).ok()?;
        Some(Digest::of(&image))
    }
}

impl<M> Clients<M> {
    fn kept(&self) -> MutexGuard<'_, Observations> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<u64, Member>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn member<W: StoreWorkload>(&self, session: &mut Session<W>) -> Member {
        let briefly = || client_of(session, Some(SHORT_DEADLINE));
        let client = client_of(session, None);
        let brief = briefly();
        let mut sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        let in_session = sessions
            .entry(session.number() % SESSIONS)
            .or_insert_with(|| Clerk::in_session(briefly()));
        Member {
            clerk: Clerk::new(client.clone()),
            client,
            brief: Clerk::new(brief),
            in_session: in_session.clone(),
            may_use_names: session
                .cluster()
                .all_allow(|options| options.name_age_max >= NAMES_REMEMBERED_MIN),
            has_capacity: session.cluster().all_allow(has_capacity),
            favourite: *session.random().choose(&KINDS),
            runtime: session.cluster().world_runtime(session.number()),
            lease: None,
            watching: None,
        }
    }

    async fn by_versions<W: StoreWorkload>(&self, session: &mut Session<W>, member: &Member) {
        let number = session.random().index(self.keys);
        if session.random().chance(0.3) {
            let key = format!("deleted/{number}");
            return self.create_or_delete(session, member, key, WriteMode::Once).await;
        }
        let key = format!("kept/{number}");
        let Some(version) = self.read_version(session, member, &key).await else { return };
        let value = self.draw_value(session);
        match session.random().index(4) {
            0 => {}
            1 => self.put_until_written(session, member, &key, value, version).await,
            _ => {
                self.write(session, member, WriteMode::ByVersions, put(&key, value, version)).await;
            }
        }
    }

    /// Writes a key in a session or with an idempotency key. In both cases the nodes recognize
    /// duplicates, so the client can even resend a write that deletes or re-creates the key.
    async fn in_session<W: StoreWorkload>(&self, session: &mut Session<W>, member: &Member) {
        if session.random().chance(0.03) {
            // Close the session while other clients that share it still have commands in flight.
            let close = async {
                // If the nodes do not get the request, the session expires by itself.
                let _ = member.in_session.close().await;
                DONE
            };
            session.record(Request::Beside("close"), close).await;
            return;
        }
        let way = match member.may_use_names && session.random().chance(0.25) {
            _ if !may_be_in_session(session, member) => WriteMode::Once,
            true => WriteMode::Named(session.random().next()),
            false => WriteMode::InSession,
        };
        let number = session.random().index(self.keys);
        if session.random().chance(0.5) {
            return self.create_or_delete(session, member, format!("deleted/{number}"), way).await;
        }
        let key = format!("kept/{number}");
        let Some(version) = self.read_version(session, member, &key).await else { return };
        let value = self.draw_value(session);
        self.write(session, member, way, put(&key, value, version)).await;
    }

    /// Reads all keys that the transactions use, at one revision. Then sends a transaction that writes a
    /// random subset of the keys, on the condition that another random subset is unchanged.
    async fn transaction<W: StoreWorkload>(&self, session: &mut Session<W>, member: &Member) {
        let clerk = &member.clerk;
        let call = async {
            match clerk.scan(TOGETHER, None, u32::MAX).await {
                Ok(page) => Ended::Answered(Reply::Together(digests(page.entries))),
                Err(_) => Ended::Failed,
            }
        };
        let found = session.record(Request::ReadTogether, call).await;
        let Ended::Answered(Reply::Together(found)) = found else { return };
        let mut transaction = Transaction::default();
        for number in 0..self.keys {
            let key = format!("{TOGETHER}{number}");
            let version = found.get(&key).map_or(0, |(version, _)| *version);
            if session.random().chance(0.5) {
                let version = Version(version);
                transaction.conditions.push(Condition { key: key.clone(), version });
            }
            match session.random().index(4) {
                0 => transaction.writes.push(Write::Delete { key }),
                1 | 2 => {
                    let value = self.draw_value(session);
                    transaction.writes.push(Write::Put { key, value, lease: None });
                }
                _ => {}
            }
        }
        let way = *session.random().choose(&[
            WriteMode::Once,
            WriteMode::InSession,
            WriteMode::InSession,
        ]);
        let way = if may_be_in_session(session, member) { way } else { WriteMode::Once };
        self.write(session, member, way, Command::Transact(transaction)).await;
        if session.random().chance(0.3) {
            self.set(session, member, &found).await;
        }
    }

    /// Sets one of the keys that the transactions use, usually without an expected version. Without that
    /// version, the nodes can recognize a duplicate only by its idempotency key.
    async fn set<W: StoreWorkload>(&self, session: &mut Session<W>, member: &Member, found: &Keys) {
        let key = format!("{TOGETHER}{}", session.random().index(self.keys));
        let current = found.get(&key).map_or(0, |(version, _)| *version);
        let version = session.random().chance(0.3).then_some(Version(current));
        let value = self.draw_value(session);
        let way = match member.may_use_names && may_be_in_session(session, member) {
            true => WriteMode::Named(session.random().next()),
            false => WriteMode::Once,
        };
        self.write(session, member, way, Command::Set { key, value, version, lease: None }).await;
    }

    async fn create_or_delete<W: StoreWorkload>(
        &self,
        session: &mut Session<W>,
        member: &Member,
        key: String,
        way: WriteMode,
    ) {
        let Some(version) = self.read_version(session, member, &key).await else { return };
        let value = self.draw_value(session);
        let (way, command) = match (session.random().index(4), way) {
            (0, WriteMode::Once) => (WriteMode::ByVersions, Command::Delete { key, version: None }),
            (0, _) => (way, Command::Delete { key, version: None }),
            (1, _) => (way, Command::Delete { key, version: Some(version) }),
            (_, _) => (way, put(&key, value, version)),
        };
        self.write(session, member, way, command).await;
    }

    /// Puts a value on the condition that the key has the version `believed`. If the key has another version,
    /// reads the key and tries again, until the value is written or may have been written.
    async fn put_until_written<W: StoreWorkload>(
        &self,
        session: &mut Session<W>,
        member: &Member,
        key: &str,
        value: Bytes,
        believed: Version,
    ) {
        let mut version = believed;
        for _ in 0..ROUNDS_MAX {
            let command = put(key, value.clone(), version);
            let is_refused = match self.write(session, member, WriteMode::ByVersions, command).await
            {
                Ended::Answered(Reply::Key(register::Reply::Written { .. }))
                | Ended::Maybe
                | Ended::Failed => false,
                Ended::Answered(_) => true,
            };
            let found = self.read_version(session, member, key).await;
            match found.filter(|_| is_refused) {
                Some(current) => version = current,
                None => return,
            }
        }
    }

    /// Reads a key, and returns its version, or `None` if there was no answer. Some reads are scans
    /// with the key as the prefix. Such a scan returns only this key, because no other key has this
    /// prefix.
    async fn read_version<W: StoreWorkload>(
        &self,
        session: &mut Session<W>,
        member: &Member,
        key: &str,
    ) -> Option<Version> {
        let scans = session.random().chance(0.2);
        let call = async {
            let found =
                match scans {
                    true => member.clerk.scan(key, None, 1).await.map(|page| {
                        page.entries.into_iter().next().map(|(_, versioned)| versioned)
                    }),
                    false => member.clerk.get(key).await,
                };
            of_key(read(found))
        };
        let request = register::Request::Get { key: key.to_owned() };
        match session.record(Request::Key(request), call).await {
            Ended::Answered(Reply::Key(register::Reply::Value(found))) => {
                Some(Version(found.map_or(0, |(version, _)| version)))
            }
            Ended::Answered(_) | Ended::Maybe | Ended::Failed => None,
        }
    }

    async fn write<W: StoreWorkload>(
        &self,
        session: &mut Session<W>,
        member: &Member,
        way: WriteMode,
        command: Command,
    ) -> Ended<Reply> {
        let request = match &command {
            Command::Put { key, value, version } => Request::Key(register::Request::Put {
                key: key.clone(),
                value: Digest::of(value),
                version: version.0,
            }),
            Command::Delete { key, version } => Request::Key(register::Request::Delete {
                key: key.clone(),
                version: version.map(|version| version.0),
            }),
            Command::Transact(transaction) => Request::transact(transaction),
            Command::Set { key, value, version, .. } => Request::set(key, value, *version),
            Command::Overwrite { .. }
            | Command::Grant { .. }
            | Command::KeepAlive { .. }
            | Command::Revoke { .. } => {
                return Ended::Failed;
            }
        };
        let forwarded = Forwarded::draw(session, way);
        let call = async {
            let ended = match forwarded {
                Some(forwarded) => forwarded.carry_out(self, &command).await,
                None => self.carry_out(member, way, &command).await,
            };
            match (ended, &command) {
                (Ended::Answered(reply), Command::Set { key, .. }) => {
                    Ended::Answered(Reply::of_set(reply, key))
                }
                (ended, _) => ended,
            }
        };
        session.record(request, call).await
    }

    async fn carry_out(&self, member: &Member, way: WriteMode, command: &Command) -> Ended<Reply> {
        let ended = match way {
            WriteMode::ByVersions => return by_clerk(&member.clerk, command.clone()).await,
            WriteMode::Once => return once(&member.client, command).await,
            WriteMode::InSession => by_clerk(&member.in_session, command.clone()).await,
            WriteMode::Named(name) => self.named(member, name, command).await,
        };
        self.kept().count(match (&ended, command) {
            (Ended::Answered(_), Command::Set { .. }) => "set exactly once",
            (Ended::Answered(_), _) => "exactly once",
            (Ended::Maybe, _) => "maybe in a session",
            (Ended::Failed, _) => "no room for a session",
        });
        // If the command definitely failed, for example because the session table was full, send it
        // again without a session or an idempotency key.
        match ended {
            Ended::Failed => once(member.brief.client(), command).await,
            ended @ (Ended::Answered(_) | Ended::Maybe) => ended,
        }
    }

    /// Sends a command twice at the same time with one idempotency key. Both answers must be the
    /// same.
    async fn named(&self, member: &Member, name: u64, command: &Command) -> Ended<Reply> {
        let name = name.to_le_bytes();
        let client = member.brief.client();
        let (one, other) = futures::join!(
            client.propose_once(&name, command),
            client.propose_once(&name, command)
        );
        match (one, other) {
            (Ok(one), Ok(other)) if one != other => {
                let problem = format!("{command:?} was answered by {one:?} and by {other:?}");
                self.kept().problem.get_or_insert(problem);
                Ended::Maybe
            }
            (Ok(response), _) | (_, Ok(response)) => answered(response),
            (Err(one), Err(other)) => {
                let is_open = one.may_take_effect() || other.may_take_effect();
                if is_open { Ended::Maybe } else { Ended::Failed }
            }
        }
    }

    /// Returns a random value. All values of a run are different.
    fn draw_value<W: StoreWorkload>(&self, session: &mut Session<W>) -> Bytes {
        let mut value = vec![0; session.random().index(self.value_bytes_max + 1)];
        value.extend_from_slice(&session.number().to_le_bytes());
        value.extend_from_slice(&session.begun().to_le_bytes());
        value.extend_from_slice(&session.random().next().to_le_bytes());
        value.into()
    }
}

/// A workload whose clients use the store.
trait StoreWorkload: Workload<Machine: StoreMachine, Model = StoreModel> {}

impl<W: Workload<Machine: StoreMachine, Model = StoreModel>> StoreWorkload for W {}

const DONE: Ended<Reply> = Ended::Answered(Reply::Done);

/// Returns whether the nodes have enough capacity for the idempotency keys of all commands, and for
/// a few sessions in which 15 clients have commands in flight.
fn has_capacity(options: &Options) -> bool {
    options.sessions_max >= 1000
        && options.session_bytes_max >= 100_000
        && options.names_max >= 1000
        && options.name_bytes_max >= 100_000
}

/// Returns whether a client is allowed to send a command in a client session.
///
/// If the session table is full, the command gets no answer before its deadline, and its outcome is
/// unknown. That is allowed during faults. But once all faults have ended, every command must get
/// an answer, so clients then use sessions only if the table is large enough.
fn may_be_in_session<W: StoreWorkload>(session: &Session<W>, member: &Member) -> bool {
    member.has_capacity || !session.must_be_answered()
}

/// Returns a client that sends the store's commands, even if another state machine wraps the store.
fn client_of<W: StoreWorkload>(session: &Session<W>, deadline: Option<Duration>) -> Client<Store> {
    let mut options = ClientOptions::default();
    options.deadline = deadline.unwrap_or(options.deadline);
    options.call_timeout_max = (session.number() % 2 == 1).then_some(options.deadline / 2);
    let connector = Arc::clone(session.client().connector());
    let runtime = session.cluster().world_runtime(session.number());
    Client::new(connector, runtime, options)
}

fn put(key: &str, value: Bytes, version: Version) -> Command {
    Command::Put { key: key.to_owned(), value, version }
}

fn digests(entries: Vec<(String, Versioned)>) -> Keys {
    let digest = |(key, versioned): (String, Versioned)| {
        (key, (versioned.version.0, Digest::of(&versioned.value)))
    };
    entries.into_iter().map(digest).collect()
}

async fn by_clerk(clerk: &Clerk, command: Command) -> Ended<Reply> {
    match command {
        Command::Put { key, value, version } => {
            of_key(written(clerk.put(&key, value, version).await))
        }
        Command::Delete { key, version } => of_key(deleted(clerk.delete(&key, version).await)),
        Command::Transact(transaction) => transacted(clerk.transact(transaction).await),
        Command::Set { .. }
        | Command::Overwrite { .. }
        | Command::Grant { .. }
        | Command::KeepAlive { .. }
        | Command::Revoke { .. } => Ended::Failed,
    }
}

async fn once(client: &Client<Store>, command: &Command) -> Ended<Reply> {
    match client.propose(command).await {
        Ok(response) => answered(response),
        Err(error) => command_failed(&error),
    }
}

impl<M> std::fmt::Debug for Clients<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clients").field("keys", &self.keys).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
