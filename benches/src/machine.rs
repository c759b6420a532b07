//! The counter as a state machine of `raft-rsm`.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use raft_rsm::{Context, SnapshotView, StateMachine};

use crate::Counter;

impl Counter {
    /// Applies a command, and returns the response for the client.
    pub(crate) fn count(&mut self, command: &[u8]) -> u64 {
        self.commands += 1;
        self.check = self.check.rotate_left(5) ^ u64::from(command.first().copied().unwrap_or(0));
        self.commands
    }

    pub(crate) fn to_image(self) -> Vec<u8> {
        [self.commands.to_le_bytes(), self.check.to_le_bytes()].concat()
    }

    pub(crate) fn from_image(mut image: impl Read) -> io::Result<Counter> {
        let mut fields = [[0; 8]; 2];
        image.read_exact(fields.as_flattened_mut())?;
        let [commands, check] = fields.map(u64::from_le_bytes);
        Ok(Counter { commands, check })
    }
}

#[derive(Copy, Clone, Default)]
pub(crate) struct Machine {
    counter: Counter,
    hangs: bool,
    never_blocks: bool,
}

impl Machine {
    /// If `hangs` is set, the machine blocks forever when it applies its first command.
    pub(crate) fn new(never_blocks: bool, hangs: bool) -> Machine {
        Machine { counter: Counter::default(), hangs, never_blocks }
    }
}

impl StateMachine for Machine {
    type Command = Bytes;
    type Response = u64;
    type Query = ();
    type Answer = (u64, u64);

    fn service_name() -> Option<&'static str> {
        Some("counter")
    }

    fn never_blocks(&self) -> bool {
        self.never_blocks && !self.hangs
    }

    fn apply(&mut self, _: &Context, command: Bytes) -> u64 {
        if self.hangs {
            std::thread::sleep(Duration::MAX);
        }
        self.counter.count(&command)
    }

    fn query(&self, (): ()) -> (u64, u64) {
        (self.counter.commands, self.counter.check)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let image = self.counter.to_image();
        Box::new(move |writer: &mut dyn Write| writer.write_all(&image))
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        Counter::from_image(image).map(|counter| self.counter = counter)
    }
}
