//! A state machine that a test can observe and hold up.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raft_rsm::raft_core::LogIndex;
use raft_rsm::{Context, SnapshotView, StateMachine};
use serde::{Deserialize, Serialize};

/// A state machine that counts. Its state includes padding, to make logs and snapshots longer.
#[derive(Clone, Debug, Default)]
pub struct Counter {
    value: u64,
    padding: Vec<u8>,
    pub(crate) never_blocks: bool,
    probe: Arc<Probe>,
}

impl Counter {
    pub fn with(probe: Arc<Probe>) -> Counter {
        Counter { probe, ..Counter::default() }
    }
}

/// Lets a test observe and control a state machine.
#[derive(Debug, Default)]
pub struct Probe {
    pub seen: Mutex<Seen>,
    gate: (Mutex<Held>, Condvar),
    /// Whether the machine returns wrong responses. Its state stays correct.
    pub lies: AtomicBool,
}

/// The operations that the machine delays.
#[derive(Debug, Default)]
struct Held {
    commands: bool,
    queries: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Seen {
    pub value: u64,
    pub decs: u64,
    pub restores: u64,
    /// The name of the thread that has applied the latest command.
    pub thread: Option<String>,
    pub contexts: Vec<(LogIndex, Duration)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    Inc,
    Dec,
    /// Replaces the padding.
    Pad(Bytes),
    /// Panics in the state machine.
    Panic,
    /// A command that cannot be deserialized, because postcard does not support skipped fields.
    Unreadable {
        #[serde(skip_serializing_if = "Option::is_none")]
        left_out: Option<u8>,
    },
}

impl Probe {
    /// Delays all commands until [`Probe::release`].
    pub fn hold(&self) {
        self.gate.0.lock().unwrap().commands = true;
    }

    /// Delays all queries until [`Probe::release`].
    pub fn hold_queries(&self) {
        self.gate.0.lock().unwrap().queries = true;
    }

    pub fn release(&self) {
        *self.gate.0.lock().unwrap() = Held::default();
        self.gate.1.notify_all();
    }

    fn pass(&self, is_held: impl Fn(&Held) -> bool) {
        let held = self.gate.0.lock().unwrap();
        assert!(!(is_held(&held) && crate::simulated::is_on()), "a held machine needs a thread");
        drop(self.gate.1.wait_while(held, |held| is_held(held)).unwrap());
    }
}

impl StateMachine for Counter {
    type Command = Command;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn never_blocks(&self) -> bool {
        self.never_blocks
    }

    fn apply(&mut self, context: &Context, command: Command) -> u64 {
        self.probe.pass(|held| held.commands);
        let mut seen = self.probe.seen.lock().unwrap();
        seen.thread = std::thread::current().name().map(str::to_owned);
        seen.contexts.push((context.index, context.time));
        match command {
            Command::Inc => self.value += 1,
            Command::Dec => {
                seen.decs += 1;
                self.value -= 1;
            }
            Command::Pad(padding) => self.padding = padding.into(),
            Command::Unreadable { .. } => panic!("it cannot be read"),
            Command::Panic => {
                drop(seen);
                panic!("the machine was told to");
            }
        }
        seen.value = self.value;
        self.value + u64::from(self.probe.lies.load(Ordering::SeqCst))
    }

    fn query(&self, (): ()) -> u64 {
        self.probe.pass(|held| held.queries);
        self.value
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(Image(self.value, self.padding.clone()))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut value = [0; 8];
        image.read_exact(&mut value)?;
        self.value = u64::from_le_bytes(value);
        self.padding.clear();
        image.read_to_end(&mut self.padding)?;
        let mut seen = self.probe.seen.lock().unwrap();
        seen.value = self.value;
        seen.restores += 1;
        Ok(())
    }
}

struct Image(u64, Vec<u8>);

impl SnapshotView for Image {
    fn write_to(&self, image: &mut dyn io::Write) -> io::Result<()> {
        image.write_all(&self.0.to_le_bytes())?;
        image.write_all(&self.1)
    }
}
