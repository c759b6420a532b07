//! The other implementations. raft-rs and OmniPaxos are cores without I/O: `lockstep` runs them in
//! one thread.

#![allow(clippy::cast_possible_truncation, reason = "positions in a log in memory fit in usize")]
#![allow(clippy::duplicate_mod, reason = "both versions of openraft compile `openraft_common.rs`")]

mod etcd;
mod lockstep;
mod omnipaxos;
mod openraft010;
mod openraft09;
mod raft_rs;

use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use bytes::Bytes;

pub(super) use self::etcd::Etcd;
pub(super) use self::lockstep::Lockstep;
pub(super) use self::omnipaxos::Omnipaxos;
pub(super) use self::openraft09::common::Openraft as Openraft09;
pub(super) use self::openraft010::common::Openraft as Openraft010;
pub(super) use self::raft_rs::RaftRs;
use super::contestant::Settings;
use crate::Counter;

/// A core without I/O, together with its log and its state machine.
pub(crate) trait Node: Sized {
    type Message;
    const TICK_MILLIS: u16;

    /// Creates a node. It may hold commands back until it has `batch` of them.
    fn new(node: usize, settings: Settings, batch: usize) -> Result<Self>;
    fn recipient(message: &Self::Message) -> usize;
    fn leads(&self) -> bool;
    fn counter(&self) -> Counter;
    fn tick(&mut self);
    fn receive(&mut self, message: Self::Message);
    fn propose(&mut self, commands: impl Iterator<Item = Bytes>) -> Result<()>;
    /// Does the node's pending work: stores, sends, applies and compacts.
    fn drain(&mut self, send: impl FnMut(Self::Message));
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
