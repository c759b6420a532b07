//! The state machine and the workload of the simulator's own command line: versioned registers. Each write
//! states which version of the register it expects to replace.

mod forwarded;
pub(crate) mod ordered;
mod panicking;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use raft_rsm::{Admission, ClientError, Context, LogIndex, SnapshotView, StateMachine};
use serde::{Deserialize, Serialize};

use crate::event::Digest;
use crate::history::Ended;
use crate::model::register::{Reply, Request, VersionedStore};
use crate::random::Random;
use crate::workload::{Factory, Session, Workload, command_failed};

/// In a run with slow links, the maximum length of a value is raised to this many bytes. Sending such a value
/// over the slowest link takes longer than any election timeout that a plan can choose.
const SLOW_LINK_VALUE_BYTES_MAX: usize = 20_000;

/// The admission refuses an outdated write if its value begins with these bytes. The values of other writes begin with
/// zeros or with a small number.
const CHECKED_EARLY: &[u8] = b"checked early";

/// The reason for that refusal.
const OUTDATED: &str = "the register has a later version";

/// The admission refuses each write of this value.
const INADMISSIBLE: &[u8] = b"inadmissible";

/// A write that expects this version always succeeds.
const ANY_VERSION: u64 = u64::MAX;

/// Returns whether the admission refuses the serialized `command` once it has been applied.
pub(crate) fn is_admitted_only_once(command: &[u8]) -> bool {
    postcard::from_bytes::<Write>(command).is_ok_and(|it| it.value.starts_with(CHECKED_EARLY))
}

/// A set of registers. The version of a register is the number of its writes.
#[derive(Clone, Debug, Default)]
pub struct Registers {
    registers: BTreeMap<u8, Register>,
    /// The version of each register, for the admission. It may lag, because a restore leaves it alone.
    published: Arc<Mutex<BTreeMap<u8, u64>>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Register {
    version: u64,
    value: Bytes,
    /// The index of the latest write.
    written_at: LogIndex,
}

/// Writes a register if the register has the given version.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Write {
    /// The register.
    pub register: u8,
    /// The version that the register must have for the write to succeed. It is 0 for a register
    /// that was never written. `u64::MAX` matches any version.
    pub version: u64,
    /// The new value.
    pub value: Vec<u8>,
}

/// The result of a [`Write`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Written {
    /// The value was written, and the register has this new version.
    Done(u64),
    /// Nothing was written, because the register has this version instead of the expected one.
    Version(u64),
}

impl StateMachine for Registers {
    type Command = Write;
    type Response = Written;
    /// The register to read. A query of register 255 panics, unless that register has been written.
    type Query = u8;
    /// The version and value of the register, if it was ever written.
    type Answer = Option<(u64, Vec<u8>)>;

    /// Version 2 of this state machine behaves like version 1. It exists so that a node of version 1 can be
    /// too old for its cluster.
    fn version() -> u32 {
        2
    }

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, context: &Context, write: Write) -> Written {
        let Write { register, version, value } = write;
        let current = self.registers.get(&register).map_or(0, |register| register.version);
        let version = if version == ANY_VERSION { current } else { version };
        if current != version {
            return Written::Version(current);
        }
        let value = Bytes::from(value);
        self.registers
            .insert(register, Register { version: version + 1, value, written_at: context.index });
        self.published.lock().unwrap_or_else(PoisonError::into_inner).insert(register, version + 1);
        Written::Done(version + 1)
    }

    /// Like a quota, this refuses the repetition of a write because of that write's own effect.
    fn admission(&self) -> Admission<Write> {
        let published = Arc::clone(&self.published);
        Arc::new(move |write| {
            let published = published.lock().unwrap_or_else(PoisonError::into_inner);
            let is_outdated = published.get(&write.register) > Some(&write.version);
            match is_outdated && write.value.starts_with(CHECKED_EARLY) {
                true => Err(OUTDATED.to_owned()),
                false if write.value == INADMISSIBLE => {
                    Err("no register takes this value".to_owned())
                }
                false => Ok(()),
            }
        })
    }

    fn query(&self, register: u8) -> Option<(u64, Vec<u8>)> {
        let found = self.registers.get(&register);
        if found.is_none() && register == panicking::REGISTER {
            panicking::panic();
        }
        found.map(|register| (register.version, register.value.to_vec()))
    }

    /// A query of an odd register is always ready, as by default. A query of an even one waits for a write.
    fn is_ready(&self, register: &u8, since: LogIndex) -> bool {
        register % 2 == 1 || self.registers.get(register).is_some_and(|it| it.written_at > since)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.registers)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.registers, image)
    }
}

/// Clients that read a register and then write it with the version that they read. They hand some
/// writes to any node, which forwards them to the leader.
#[derive(Clone, Debug)]
pub struct ReadsAndWrites {
    /// How many registers there are.
    pub registers: u8,
    /// The maximum length of a value, in bytes, not counting the 16 bytes that are appended to make it
    /// unique. In a run with [slow links](crate::faults::Faults::slow_links), the maximum is at least 20,000.
    pub value_bytes_max: usize,
}

impl Default for ReadsAndWrites {
    /// Five registers, values of up to 100 bytes.
    fn default() -> ReadsAndWrites {
        ReadsAndWrites { registers: 5, value_bytes_max: 100 }
    }
}

#[async_trait]
impl Workload for ReadsAndWrites {
    type Machine = Registers;
    type Model = VersionedStore<u8, Digest>;

    fn model(&self, _: &Factory<Registers>) -> VersionedStore<u8, Digest> {
        VersionedStore::new()
    }

    fn state(&self, machine: &Registers) -> Option<Digest> {
        Some(Digest::of_value(&machine.registers))
    }

    fn subscription(&self, random: &mut Random) -> Option<u8> {
        u8::try_from(random.index(self.registers.into())).ok()
    }

    /// Reads a register, then in 80 % of the operations writes it with the version that was read.
    async fn operation(&self, session: &mut Session<ReadsAndWrites>) {
        let register = u8::try_from(session.random().index(self.registers.into())).unwrap_or(0);
        panicking::try_query(session).await;
        let read = read(session, register).await;
        let Ended::Answered(Reply::Value(found)) = read else { return };
        if session.random().chance(0.2) {
            return;
        }
        let version = found.map_or(0, |(version, _)| version);
        let long_bytes = if session.has_slow_links() { SLOW_LINK_VALUE_BYTES_MAX } else { 0 };
        let mut value = vec![0; session.random().index(self.value_bytes_max.max(long_bytes) + 1)];
        // These 16 bytes make each value unique.
        value.extend_from_slice(&session.number().to_le_bytes());
        value.extend_from_slice(&session.begun().to_le_bytes());
        let command = Write { register, version, value };
        let is_sent_once = session.random().chance(0.5);
        if forwarded::try_write(session, &command).await {
            return;
        }
        if is_sent_once {
            write(session, command).await;
        } else {
            write_until_answered(session, command).await;
        }
    }
}

type Outcome = Ended<Reply<Digest>>;

async fn read(session: &mut Session<ReadsAndWrites>, register: u8) -> Outcome {
    let answered = |found: Option<(u64, Vec<u8>)>| {
        let found = found.map(|(version, value)| (version, Digest::of(&value)));
        Ended::Answered(Reply::Value(found))
    };
    session.query(Request::Get { key: register }, register, answered).await
}

/// Sends the write once. If no answer arrives, it is unknown whether the write took effect.
async fn write(session: &mut Session<ReadsAndWrites>, write: Write) -> Outcome {
    let client = session.client();
    let request = request(&write);
    let call = async move { outcome(client.propose(&write).await.map(|written| (written, false))) };
    session.record(request, call).await
}

/// Sends the write again and again until an answer arrives. If a resent write is answered with a version
/// mismatch, an earlier transmission may have succeeded and changed the version. The outcome is then unknown.
async fn write_until_answered(session: &mut Session<ReadsAndWrites>, write: Write) -> Outcome {
    let client = session.client();
    let request = request(&write);
    let call = async move {
        let answered = client.propose_until_answered(&write).await;
        outcome(answered.map(|answered| (answered.response, answered.resent)))
    };
    session.record(request, call).await
}

fn request(write: &Write) -> Request<u8, Digest> {
    let Write { register, version, value } = write;
    Request::Put { key: *register, value: Digest::of(value), version: *version }
}

fn outcome(answer: Result<(Written, bool), ClientError>) -> Outcome {
    match answer {
        Ok((Written::Done(version), _)) => Ended::Answered(Reply::Written { version }),
        Ok((Written::Version(_), true)) => Ended::Maybe,
        // Registers are never deleted, so version 0 means that the register was never written.
        Ok((Written::Version(0), false)) => Ended::Answered(Reply::NoKey),
        Ok((Written::Version(current), false)) => {
            Ended::Answered(Reply::VersionMismatch { current })
        }
        Err(error) => command_failed(&error),
    }
}

/// Returns a function that creates a state machine without any values.
#[must_use]
pub fn factory() -> Factory<Registers> {
    Arc::new(Registers::default)
}
