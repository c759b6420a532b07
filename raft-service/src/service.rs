//! Combines the commands into a program.

use std::cell::Cell;
use std::ffi::OsString;
use std::fmt;
use std::process::ExitCode;
use std::rc::Rc;

use clap::{ArgMatches, Args, Command, FromArgMatches, Subcommand};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use raft_rsm::StateMachine;
use raft_rsm::host::HostOptions;
use raft_rsm::storage::Inspection;

use crate::command_line::{matches, named, program};
use crate::failure::Failure;
use crate::host::commands::HostCommand;
use crate::host::process;
use crate::machine_commands::MachineCommand;
use crate::operator::try_restore::Machines;
use crate::operator::{CheckBackup, DatabaseTools};
use crate::output::print_json_error;
use crate::stdio::{finish, usage};
use crate::{Node, NodeArgs, OperatorCommand};

const EXAMPLE: &str = "\
A cluster of three nodes on one machine (run each node in its own terminal):
  export RAFT_CLUSTER=1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
  mkdir node1 node2 node3
  {program} node --auto --id 1 --data node1
  {program} node --auto --id 2 --data node2
  {program} node --auto --id 3 --data node3
  {program} status

On a network, the nodes and clients need a key: see `{program} key --help`.

";

const EXAMPLE_OF_HOSTS: &str = "\
Three hosts on one machine (run each host in its own terminal):
  export RAFT_CLUSTER=1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
  export RAFT_CLUSTER_ID=6f1c02d49be37a55
  mkdir host1 host2 host3
  {program} host --id 1 --data host1
  {program} host --id 2 --data host2
  {program} host --id 3 --data host3
  {program} hosts

On a network, the hosts and clients need a key: see `{program} key --help`.

";

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the cluster refused the request
  2  the arguments are wrong, or a file, a port or a majority of the nodes is not available";

/// Runs the program of a state machine, and returns its exit code. This is the short form of
/// `Service::new(Node::new(machine)).run()`.
pub fn run<M: StateMachine>(machine: M) -> ExitCode {
    Service::new(Node::new(machine)).run()
}

/// A program with [all commands](crate#commands) of a service, and with your own.
///
/// ```no_run
/// # use raft_service::raft_rsm::StateMachine;
/// use raft_service::{ClientArgs, Node, Service, clap};
///
/// #[derive(clap::Subcommand)]
/// enum Own {
///     /// Add one to the counter
///     Increment(ClientArgs),
/// }
///
/// # fn run<Counter: StateMachine<Command = u64, Response = u64> + Default>() -> std::process::ExitCode {
/// Service::new(Node::new(Counter::default()))
///     .version(env!("CARGO_PKG_VERSION"))
///     .commands(async |Own::Increment(args)| {
///         println!("{}", args.connect::<Counter>()?.propose(&1).await?);
///         Ok(())
///     })
///     .run()
/// # }
/// ```
#[must_use]
pub struct Service {
    name: &'static str,
    version: Option<&'static str>,
    about: &'static str,
    example: &'static str,
    groups: Vec<Group>,
    /// Shared with the group of the operator's commands, so that [`Service::trial_machine`] can set it later.
    machines: Rc<Cell<Option<MakeMachines>>>,
}

type MakeTools = Box<dyn FnOnce() -> Option<DatabaseTools>>;
type MakeMachines = Box<dyn FnOnce() -> Option<Machines>>;

/// Some subcommands, and the function that runs them.
struct Group {
    commands: Vec<Command>,
    start: Start,
    /// Whether `--json` also prints errors as JSON. False for the commands that the program adds, because
    /// this crate does not know their output format.
    has_json_errors: bool,
}

/// Starts a subcommand. The arguments are the parsed command line and clap's definition of the whole program.
type Start = Box<dyn FnOnce(&ArgMatches, &Command) -> Result<Running, clap::Error>>;
type Running = LocalBoxFuture<'static, Result<(), Failure>>;

#[derive(Args)]
struct NoArgs {}

impl Service {
    /// Creates a program whose `node` subcommand runs the given `Node`.
    pub fn new<M: StateMachine>(node: Node<M>) -> Service {
        // Three closures need the node, so they share it in a `Cell`. A process runs only one command, so at
        // most one of them takes the node.
        let node = Rc::new(Cell::new(Some(node)));
        let for_backup = Rc::clone(&node);
        let for_trial = Rc::clone(&node);
        Service::of(
            move |NoArgs {}, _| node.take().ok_or_else(|| Failure::environment("there is no node")),
            move || for_backup.take()?.into_database_tools(),
        )
        .with_machines(Box::new(move || for_trial.take().map(Node::into_machines)))
    }

    /// Creates a program whose `node` subcommand takes the additional options `A`, and runs the node that
    /// `make` returns. No other subcommand calls `make`, so `make` is free to open a database or read a
    /// secret. The drawback is that the other subcommands have no instance of the state machine: for a
    /// stopped node, `backup --data` cannot verify the database, and prints a warning. `backup` and `restore`
    /// also cannot convert between a backup and a plain database file, such as an SQLite file. For
    /// `inspect --try-restore`, add [`Service::trial_machine`].
    ///
    /// ```no_run
    /// # use raft_service::raft_rsm::StateMachine;
    /// use raft_service::{Node, Service, clap};
    ///
    /// #[derive(clap::Args)]
    /// struct Own {
    ///     /// The URL that the leader calls
    ///     #[arg(long)]
    ///     webhook: String,
    /// }
    ///
    /// # async fn call(url: String, fencing_number: u64) {}
    /// # fn run<Queue: StateMachine + Default>() -> std::process::ExitCode {
    /// Service::with_args(|own: Own, _| {
    ///     Ok(Node::new(Queue::default()).while_leading(move |_raft, leadership| {
    ///         call(own.webhook.clone(), leadership.fencing_number())
    ///     }))
    /// })
    /// .trial_machine(Queue::default)
    /// .run()
    /// # }
    /// ```
    pub fn with_args<A: Args, M: StateMachine>(
        make: impl FnOnce(A, &NodeArgs) -> Result<Node<M>, Failure> + 'static,
    ) -> Service {
        Service::of(make, || None)
    }

    fn of<A: Args, M: StateMachine>(
        make: impl FnOnce(A, &NodeArgs) -> Result<Node<M>, Failure> + 'static,
        tools: impl FnOnce() -> Option<DatabaseTools> + 'static,
    ) -> Service {
        let command = crate::node::args::node_command::<A>()
            .about("Run one node of a cluster until a signal stops it")
            .long_about(None);
        let start = |matches: &ArgMatches, program: &Command| {
            let matches = matches.subcommand_matches("node").unwrap_or(matches);
            let args = NodeArgs::from_arg_matches(matches)?;
            let node = make(A::from_arg_matches(matches)?, &args).map(|node| node.of(program));
            Ok(async { node?.run(args).await }.boxed_local())
        };
        let node = Group { commands: vec![command], start: Box::new(start), has_json_errors: true };
        Service::of_node(
            node,
            group(MachineCommand::run::<M>),
            Inspection::check_program::<M>,
            Box::new(tools),
        )
        .with_machines(Box::new(|| Some(Machines::of_type::<M>(None))))
    }

    fn of_node(
        node: Group,
        requests: Group,
        check_backup: CheckBackup,
        tools: MakeTools,
    ) -> Service {
        let service = Service::named();
        let groups = vec![node, requests, service.operator_group(Some(check_backup), tools)];
        Service {
            about: "A replicated service: server and client",
            example: EXAMPLE,
            groups,
            ..service
        }
    }

    fn operator_group(&self, check_backup: Option<CheckBackup>, tools: MakeTools) -> Group {
        let machines = Rc::clone(&self.machines);
        group(async move |command: OperatorCommand| {
            command
                .checking(check_backup)
                .with_machines(|| machines.take()?())
                .run_with_tools(tools())
                .await
        })
    }

    fn with_machines(self, make: MakeMachines) -> Service {
        self.machines.set(Some(make));
        self
    }

    /// Returns the program of a [host of many groups](raft_rsm::host). Its command `host` calls `configure`,
    /// which adds the state machines. An option on the command line overrides any value that `configure` sets
    /// with [`HostOptions::options`] or [`HostOptions::groups_max`]. `inspect --try-restore` calls `configure`
    /// too, and creates a machine for each group that it checks. `inspect --entries` calls it to learn the
    /// types of the commands.
    ///
    /// The program also has the commands `hosts`, `group`, `drain`, `inspect`, `key`, `certs` and `token`. Add your
    /// own client commands with [`Service::commands`] and [`crate::ClientArgs::connect_hosts`].
    ///
    /// ```no_run
    /// # use raft_service::{Service, raft_rsm::StateMachine};
    /// # fn run<Counter: StateMachine + Default, Queue: StateMachine + Default>() -> std::process::ExitCode {
    /// Service::host(|host| host.machine(|_| Counter::default()).machine(|_| Queue::default())).run()
    /// # }
    /// ```
    pub fn host(configure: impl FnOnce(HostOptions) -> HostOptions + 'static) -> Service {
        Service::of_host(Box::new(configure))
    }

    fn of_host(configure: Box<dyn FnOnce(HostOptions) -> HostOptions>) -> Service {
        // A process runs only one command, so only one copy of this closure is called.
        let once = Rc::new(Cell::new(Some(configure)));
        let configure = move |options| match once.take() {
            Some(configure) => configure(options),
            None => options,
        };
        let for_trial = configure.clone();
        let service = Service::named().with_machines(Box::new(|| Machines::of_host(for_trial)));
        let start = |matches: &ArgMatches, program: &Command| {
            let matches = matches.subcommand_matches("host").unwrap_or(matches).clone();
            let version = program.get_version().map(|it| (program.get_name().into(), it.into()));
            Ok(process::run(matches, configure, version).boxed_local())
        };
        let host = Group {
            commands: vec![process::command()],
            start: Box::new(start),
            has_json_errors: true,
        };
        let mut shared = service.operator_group(None, Box::new(|| None));
        shared.commands.retain(|it| ["inspect", "key", "certs", "token"].contains(&it.get_name()));
        Service {
            about: "A replicated service with many groups",
            example: EXAMPLE_OF_HOSTS,
            groups: vec![host, group(HostCommand::run), shared],
            ..service
        }
    }

    /// Returns a program without commands.
    fn named() -> Service {
        Service {
            name: program(),
            version: None,
            about: "",
            example: "",
            groups: Vec::new(),
            machines: Rc::default(),
        }
    }

    /// Returns the program with only the operator's commands.
    #[doc(hidden)]
    pub fn operator() -> Service {
        let groups = vec![group(OperatorCommand::run), group(HostCommand::run)];
        Service { about: "Operates a replicated service", groups, ..Service::named() }
    }

    /// Sets the name that is shown with the [version](Service::version). Default: the name of the running
    /// program. The help always uses the running program's name, whatever is set here.
    pub fn name(self, name: &'static str) -> Service {
        Service { name, ..self }
    }

    /// Sets the version that `--version` and `GET /v1/version` show. Default: the program has no
    /// option `--version`.
    pub fn version(self, version: &'static str) -> Service {
        Service { version: Some(version), ..self }
    }

    /// Sets the first line of the help.
    pub fn about(self, about: &'static str) -> Service {
        Service { about, ..self }
    }

    /// Sets the state machine for `inspect --try-restore`, like [`OperatorCommand::trial_machine`]. Only a
    /// program from [`Service::with_args`] needs this call, because the others know their machines.
    pub fn trial_machine<M: StateMachine>(
        self,
        make: impl FnOnce() -> M + Send + 'static,
    ) -> Service {
        self.with_machines(Box::new(|| Some(Machines::of_node(make))))
    }

    /// Adds the subcommands `C`, and the function that runs them. A subcommand replaces an earlier
    /// one with the same name.
    pub fn commands<C: Subcommand + 'static>(
        mut self,
        run: impl AsyncFnOnce(C) -> Result<(), Failure> + 'static,
    ) -> Service {
        let own = Group { has_json_errors: false, ..group(run) };
        for Group { commands, .. } in &mut self.groups {
            commands.retain(|earlier| !own.has(earlier.get_name()));
        }
        self.groups.insert(0, own);
        self
    }

    /// Runs the command line of the process on a new tokio runtime, and returns the exit code. Call
    /// this function from a `main` that is not `async`.
    pub fn run(self) -> ExitCode {
        self.run_with(std::env::args_os())
    }

    /// Does the same as [`Service::run`] with the command line `args`. The first item is the name of
    /// the program.
    pub fn run_with(self, args: impl IntoIterator<Item = OsString>) -> ExitCode {
        self.run_args(args.into_iter().collect())
    }

    fn run_args(self, args: Vec<OsString>) -> ExitCode {
        let command = self.command();
        match matches(command.clone(), args) {
            Ok(matches) => self.run_matches(&matches, &command),
            Err(code) => code,
        }
    }

    fn command(&self) -> Command {
        let commands = self.groups.iter().flat_map(|group| group.commands.clone()).enumerate();
        Command::new(self.name)
            .version(self.version)
            .about(self.about)
            .after_help(named(self.example) + EXIT_CODES)
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommands(commands.map(|(order, command)| command.display_order(order)))
    }

    fn run_matches(self, matches: &ArgMatches, command: &Command) -> ExitCode {
        let name = matches.subcommand_name().unwrap_or_default();
        let Some(group) = self.groups.into_iter().find(|group| group.has(name)) else {
            return Failure::environment(format!("there is no command {name}")).report();
        };
        if tokio::runtime::Handle::try_current().is_ok() {
            let problem = "the service starts its own runtime; remove `#[tokio::main]` and `async`";
            return Failure::environment(problem).report();
        }
        let runtime = match tokio::runtime::Runtime::new() {
            Ok(runtime) => runtime,
            Err(error) => {
                return Failure::environment(format!("cannot start threads: {error}")).report();
            }
        };
        let prints_json = group.has_json_errors && has_json_flag(matches);
        let report = |failure: Failure| {
            if prints_json {
                print_json_error(&failure);
            }
            failure.report()
        };
        let code = runtime.block_on(async {
            match (group.start)(matches, command) {
                Ok(running) => running.await.map_or_else(report, |()| ExitCode::SUCCESS),
                Err(error) => usage(&error),
            }
        });
        finish();
        // Do not wait for threads that are still busy, for example with a DNS lookup.
        runtime.shutdown_background();
        code
    }
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Group {
    fn has(&self, name: &str) -> bool {
        self.commands.iter().any(|command| command.get_name() == name)
    }
}

fn has_json_flag(matches: &ArgMatches) -> bool {
    matches!(matches.try_get_one("json"), Ok(Some(true)))
        || matches.subcommand().is_some_and(|(_, matches)| has_json_flag(matches))
}

fn group<C: Subcommand + 'static>(
    run: impl AsyncFnOnce(C) -> Result<(), Failure> + 'static,
) -> Group {
    let commands = subcommands(C::augment_subcommands);
    let start = |matches: &ArgMatches, _: &Command| {
        let command = C::from_arg_matches(matches)?;
        Ok(async move { run(command).await }.boxed_local())
    };
    Group { commands, start: Box::new(start), has_json_errors: true }
}

fn subcommands(add: fn(Command) -> Command) -> Vec<Command> {
    add(Command::new("")).get_subcommands().cloned().collect()
}
