//! One node of a service: its disk, its ports and its replica.
//!
//! | file | content |
//! |---|---|
//! | `args`, `starting` | the options of the command line |
//! | `own_id` | the id of a node without `--id` |
//! | `settings` | the checked settings, and the start of the replica |
//! | `process` | runs the process: logging, signal handling, the HTTP port, readiness and shutdown |
//! | `signals`, `systemd` | receive the operating system's signals, and report the node's state to systemd |

pub(crate) mod args;
pub(crate) mod own_id;
pub(crate) mod process;
pub(crate) mod settings;
pub(crate) mod signals;
pub(crate) mod starting;
pub(crate) mod systemd;

use std::fmt;

use clap::Command;
use futures::FutureExt;
use raft_rsm::storage::Inspection;
use raft_rsm::{Leadership, Options, Raft, StateMachine};

use self::process::{NodeProcess, Task};
use crate::NodeArgs;
use crate::failure::Failure;
use crate::http::Routes;
use crate::operator::DatabaseTools;
use crate::operator::try_restore::Machines;
use crate::stdio::finish;

type Change = Box<dyn FnOnce(&mut Options) + Send>;

/// The parts of a node: a state machine, its HTTP routes, and the tasks that run while the node leads.
///
/// [`crate::Service`] turns a `Node` into a program. In a program of your own, call [`Node::run`]. If the
/// state machine or the routes need the address of the node, use [`NodeProcess`] instead.
#[must_use]
pub struct Node<M: StateMachine> {
    machine: M,
    routes: Routes<M>,
    changes: Vec<Change>,
    tasks: Vec<Task<M>>,
}

impl<M: StateMachine> Node<M> {
    /// Returns a node with the routes of [`Routes::new`].
    pub fn new(machine: M) -> Node<M> {
        Node { machine, routes: Routes::new(), changes: Vec::new(), tasks: Vec::new() }
    }

    /// Sets the routes that the node serves with `--http`. Use [`Routes::merge`] to add your own.
    pub fn routes(self, routes: Routes<M>) -> Node<M> {
        Node { routes, ..self }
    }

    /// Changes the options of the replica, except its id. An option on the command line overrides
    /// the change.
    pub fn options(mut self, change: impl FnOnce(&mut Options) + Send + 'static) -> Node<M> {
        self.changes.push(Box::new(change));
        self
    }

    /// Calls `work` each time the node becomes the leader, and drops its future when this leadership ends:
    /// see [`Raft::while_leading`]. Call this method several times to register several tasks.
    ///
    /// If the work panics, the node stops with an error, so that another node does the work.
    pub fn while_leading<F: Future<Output = ()> + Send + 'static>(
        mut self,
        mut work: impl FnMut(Raft<M>, Leadership) -> F + Send + 'static,
    ) -> Node<M> {
        self.tasks.push(Box::new(|raft| {
            async move { raft.while_leading(|leadership| work(raft.clone(), leadership)).await }
                .boxed()
        }));
        self
    }

    /// Runs the node until SIGTERM or SIGINT stops it. The caller must run on a tokio runtime. The node
    /// logs to stderr, unless the program has set up `tracing` already.
    ///
    /// # Errors
    /// The node cannot start, or has stopped by itself. [`Failure::report`] prints the error.
    pub async fn run(self, args: NodeArgs) -> Result<(), Failure> {
        let Node { machine, routes, changes, tasks } = self;
        let settings =
            args.settings(|options| changes.into_iter().for_each(|change| change(options)))?;
        let Some(process) = NodeProcess::prepare(settings).await? else { return Ok(()) };
        let client = process.client();
        let outcome = process.run_tasks(machine, client, routes, tasks).await;
        finish();
        outcome
    }

    /// Returns the database functions that the commands `backup` and `restore` need, or `None` if the state
    /// machine has no database.
    pub(crate) fn into_database_tools(self) -> Option<DatabaseTools> {
        let mut machine = self.machine;
        let plain = machine.database()?.plain_files();
        let back_up =
            Box::new(move |dir: &_, to: &_| Inspection::back_up_with(&mut machine, dir, to));
        Some(DatabaseTools { back_up, plain })
    }

    pub(crate) fn into_machines(self) -> Machines {
        let machine = self.machine;
        Machines::of_node(|| machine)
    }

    /// Lets the node report the name and the version of `program`.
    pub(crate) fn of(self, program: &Command) -> Node<M> {
        match program.get_version() {
            Some(version) => {
                Node { routes: self.routes.version(program.get_name(), version), ..self }
            }
            None => self,
        }
    }
}

impl<M: StateMachine> fmt::Debug for Node<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").finish_non_exhaustive()
    }
}
