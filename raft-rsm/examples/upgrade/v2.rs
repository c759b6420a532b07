//! The second release of the job queue. Jobs have a priority, and can be cancelled.

use std::collections::VecDeque;
use std::io::{self, Read};

use raft_rsm::{Context, Since, SnapshotView, StateMachine};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) id: u64,
    pub(crate) name: String,
    #[serde(with = "Since::<2>")]
    pub(crate) priority: u8,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Adds a job to the queue, behind all jobs with at least its priority, and returns it.
    Add {
        name: String,
        #[serde(with = "Since::<2>")]
        priority: u8,
    },
    /// Removes the first job from the queue, and returns it.
    Take,
    /// Removes a job from the queue, and returns it.
    Cancel { id: u64 },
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

    fn version() -> u32 {
        2
    }

    fn since(command: &Command) -> u32 {
        match command {
            Command::Add { .. } | Command::Take => 1,
            Command::Cancel { .. } => 2,
        }
    }

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, _: &Context, command: Command) -> Option<Job> {
        match command {
            Command::Add { name, priority } => {
                self.last_id += 1;
                let job = Job { id: self.last_id, name, priority };
                let at = self.waiting.iter().position(|other| other.priority < priority);
                self.waiting.insert(at.unwrap_or(self.waiting.len()), job.clone());
                Some(job)
            }
            Command::Take => self.waiting.pop_front(),
            Command::Cancel { id } => {
                let at = self.waiting.iter().position(|job| job.id == id)?;
                self.waiting.remove(at)
            }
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
