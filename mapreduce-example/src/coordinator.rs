//! The coordinator: a replicated state machine that holds the jobs, their tasks, and the attempts
//! of the workers.
//!
//! # Where a task is handed out
//!
//! `State::work` in `coordinator/state.rs` answers a worker that asks for tasks. It calls
//! `State::next_for`, which chooses a task, and `State::hand_out`, which creates an attempt at this
//! task.
//!
//! # Where a task is handed out again after a worker failed
//!
//! Each of these functions in `coordinator/state.rs` makes the task pending again, which means that
//! it waits for a worker. Then `State::next_for` chooses it for the next suitable worker.
//!
//! | event | function |
//! |---|---|
//! | the worker crashed or is silent, so the lease of its attempt expires | `State::advance` |
//! | the worker reports that its attempt failed | `State::failed` |
//! | the worker stops and gives its attempts back | `State::leave` |
//! | the output of a finished map task is lost | `State::map_lost` |
//!
//! # Files
//!
//! | file | content |
//! |---|---|
//! | `coordinator/command.rs` | commands, queries, and their answers |
//! | `coordinator/clerk.rs` | the client for programs that submit jobs |
//! | `coordinator/state.rs` | the state, and what each command changes |
//! | `coordinator/job.rs`, `coordinator/tasks.rs` | one job; the tasks of one phase, with their stragglers |
//! | `coordinator/offers.rs` | the pending tasks, and the workers that may get them |
//! | `coordinator/suspects.rs` | the workers that may be broken |
//! | `coordinator/attempts.rs` | the running attempts and their leases |
//! | `coordinator/view.rs` | the answers to queries |
//! | `coordinator/limits.rs` | limits and timeouts |
//! | `coordinator/image.rs` | the snapshot format |
//!
//! # Rules
//!
//! An attempt has a lease, which its worker renews. Leases and all other times here are measured in
//! log time ([`Context::time`]): the leader stores this time in each log entry, so all replicas
//! agree on it. A task is pending while it is unfinished and no attempt at it runs.
//!
//! A task gets another attempt when an attempt fails, is given back, or loses its lease. If an
//! attempt is a *straggler*, which means that it runs unusually long, its task also gets a second,
//! concurrent attempt. The first attempt that reports success finishes the task. A finished task
//! runs again only if its output is lost.
//!
//! A failed task goes to another worker if possible. The worker that failed gets the task again only after
//! a delay, the *backoff*. The backoff is `limits::BACKOFF_MAX` if another worker is *busy*, which
//! means that it runs an attempt. Otherwise the backoff is only `limits::BACKOFF`. The coordinator
//! does not wait for idle workers to take the task, because they may have exited unnoticed.
//!
//! A worker whose attempt fails may be broken, and is called a *suspect*. It stays a suspect until it
//! finishes a task, or until `limits::SUSPECTED_FOR` has passed since its last failure. Two rules apply
//! to suspects, as long as at least one busy worker is not a suspect:
//!
//! - Further failures of a suspect do not count against the job. So broken workers cannot make a
//!   job fail, as long as there are fewer of them than the `failures_max` of the job.
//! - For `limits::BACKOFF_MAX` after its last failure, a suspect gets only tasks that have
//!   not failed recently.
//!
//! If a job itself always fails, all of its workers become suspects. From then on all failures
//! count, so the job still ends soon.
//!
//! When a worker cannot read the output of a map task, the map task does not run again at once: the
//! worker itself may be broken. The map task runs again when a second worker reports a loss, when
//! no other worker is busy, or when no reduce attempt has managed to read all map outputs for
//! `limits::BACKOFF_MAX`.
//!
//! A worker is allowed to continue its attempt after the lease has expired, unless the coordinator has
//! given the task to another worker in the meantime.
//!
//! The coordinator neither reads nor writes the data of a job. It only records which attempt
//! provides the output of each task.

mod attempts;
mod clerk;
mod command;
mod image;
mod job;
pub(crate) mod limits;
mod median;
mod offers;
mod state;
mod suspects;
mod tasks;
#[cfg(test)]
mod tests;
mod view;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft_rsm::raft_core::LogIndex;
use raft_rsm::{Admission, Context, SnapshotView, StateMachine};

pub use self::clerk::{Clerk, ClerkError};
pub use self::command::*;
use self::state::State;

/// The coordinator's state machine.
///
/// A clone shares the contents of its collections with the original, so a snapshot is cheap. Only
/// three operations take time in proportion to the number of tasks of a job: its submission, its
/// end, and [`Query::Inputs`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coordinator {
    state: State,
}

impl StateMachine for Coordinator {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type Answer = Answer;

    fn service_name() -> Option<&'static str> {
        Some("mapreduce-example")
    }

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, context: &Context, command: Command) -> Response {
        let state = &mut self.state;
        // On a node, `advance` has already run with this context, so this call changes nothing. The call is
        // for tests that call only `apply`.
        state.advance(context.index.0, context.time);
        match command {
            Command::Submit { token, spec } => state.submit(token, spec),
            Command::Cancel { job } => state.cancel(job),
            Command::Work { worker, running, reports, slots } => {
                state.work(worker, &running, reports, slots)
            }
            Command::Leave { worker, reports } => state.leave(worker, reports),
            Command::Close => {
                state.is_closed = true;
                Response::Closed
            }
            Command::Forget { job } => state.forget(job),
            Command::Open => {
                state.is_closed = false;
                Response::Opened
            }
        }
    }

    fn advance(&mut self, context: &Context) {
        self.state.advance(context.index.0, context.time);
    }

    fn due(&self) -> Option<Duration> {
        self.state.due()
    }

    fn admission(&self) -> Admission<Command> {
        Arc::new(limits::admit)
    }

    fn query(&self, query: Query) -> Answer {
        self.query_with_time(query, self.state.time)
    }

    fn query_with_time(&self, query: Query, time: Duration) -> Answer {
        view::answer(&self.state, query, time)
    }

    fn is_ready(&self, query: &Query, _: LogIndex) -> bool {
        view::is_ready(&self.state, query)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(View(self.state.clone()))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        // Drops the old state first, so that memory never holds the old and the new state at once.
        self.state = State::default();
        self.state = image::read(image)?;
        Ok(())
    }
}

/// The state at the time of a snapshot.
struct View(State);

impl SnapshotView for View {
    fn write_to(&self, image: &mut dyn io::Write) -> io::Result<()> {
        image::write(&self.0, image)
    }
}
