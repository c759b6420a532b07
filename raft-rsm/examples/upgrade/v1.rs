//! The first release of a job queue.

use std::collections::VecDeque;
use std::io::{self, Read};

use raft_rsm::{Context, SnapshotView, StateMachine};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) id: u64,
    pub(crate) name: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Appends a job to the queue, and returns it.
    Add { name: String },
    /// Removes the first job from the queue, and returns it.
    Take,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Queue {
    last_id: u64,
    waiting: VecDeque<Job>,
}

impl StateMachine for Queue {
    type Command = Command;
    type Response = Option<Job>;
    type Query = ();
    type Answer = Vec<Job>;

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, _: &Context, command: Command) -> Option<Job> {
        match command {
            Command::Add { name } => {
                self.last_id += 1;
                let job = Job { id: self.last_id, name };
                self.waiting.push_back(job.clone());
                Some(job)
            }
            Command::Take => self.waiting.pop_front(),
        }
    }

    fn query(&self, (): ()) -> Vec<Job> {
        self.waiting.iter().cloned().collect()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(self)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(self, image)
    }
}
