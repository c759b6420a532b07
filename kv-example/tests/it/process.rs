//! Runs the program as processes, for the tests: its command lines, and its client commands.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::Command;

use test_support::{NodeProcess, ProcessCluster, Ran, eventually, free_address};

/// The maximum number of attempts to start a cluster. A start can fail because another process has
/// taken a port that was free a moment ago.
const STARTS_MAX: usize = 5;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_kv-example");

/// Runs the program with these arguments, and waits until it exits.
pub(crate) fn run(args: &[&str]) -> Ran {
    // A short command would spend a sixth of its time on clearing huge pages for its allocator.
    Ran::of(Command::new(PROGRAM).args(args).env("MIMALLOC_ALLOW_THP", "0"))
}

/// Starts a node outside of any [`Cluster`], and returns when it listens. If the node ends instead,
/// returns its output on stderr.
pub(crate) fn start_node(args: &[String], log: &Path) -> Result<NodeProcess, String> {
    NodeProcess::start(Command::new(PROGRAM).args(args), log)
}

/// A cluster of nodes of this program. It dereferences to [`ProcessCluster`], which has the field
/// `members`, the directories, and the methods that kill a node.
pub(crate) struct Cluster {
    processes: ProcessCluster,
    /// More options for later starts. `{id}` in an option stands for the id of the node.
    pub(crate) options: Vec<String>,
    /// The current addresses of nodes that do not listen at the address in `members`.
    moved: BTreeMap<usize, String>,
    /// The HTTP address that each node has reported at its latest start, if it serves HTTP.
    reported_http: BTreeMap<usize, String>,
}

impl Cluster {
    /// Chooses the addresses of nodes 1 to `count`, and starts none of them.
    pub(crate) fn new(count: usize, options: &[&str]) -> Cluster {
        Cluster {
            processes: ProcessCluster::new(count),
            options: options.iter().map(|option| (*option).to_owned()).collect(),
            moved: BTreeMap::new(),
            reported_http: BTreeMap::new(),
        }
    }

    /// Starts nodes 1 to `count` for the first time, with `options` added to their command lines.
    /// `{id}` in an option stands for the id of the node.
    pub(crate) fn start(count: usize, options: &[&str]) -> Cluster {
        Cluster::start_as(PROGRAM, count, options)
    }

    /// Starts a cluster whose nodes run `program`, which must accept the same command line.
    pub(crate) fn start_as(program: &str, count: usize, options: &[&str]) -> Cluster {
        for _ in 0..STARTS_MAX {
            let mut cluster = Cluster::new(count, options);
            let started = (1..=count).try_for_each(|id| {
                let command = cluster.command(id, true);
                cluster.launch(id, program, &command)
            });
            if started.is_ok() {
                return cluster;
            }
        }
        panic!("no cluster could be started in {STARTS_MAX} tries");
    }

    /// Starts a node, waits until it listens, and remembers its HTTP address. If the node ends instead,
    /// returns its output on stderr.
    fn launch(&mut self, id: usize, program: &str, args: &[String]) -> Result<(), String> {
        self.processes.try_start(id, Command::new(program).args(args))?;
        self.reported_http.remove(&id);
        let line = self.processes.node(id).line(0);
        let http = line.rsplit(' ').next().filter(|_| line.contains(", serves HTTP"));
        if let Some(address) = http {
            self.reported_http.insert(id, address.to_owned());
        }
        Ok(())
    }

    /// Returns the command line of a node.
    pub(crate) fn command(&self, id: usize, init: bool) -> Vec<String> {
        let data = self.data(id).display().to_string();
        let id = id.to_string();
        let mut args: Vec<String> =
            ["node", "--id", &id, "--cluster", &self.members, "--data", &data]
                .map(str::to_owned)
                .into();
        if init {
            args.push("--init".to_owned());
        }
        if let Some(address) = self.moved.get(&id.parse().expect("a number")) {
            args.extend(["--listen".to_owned(), address.clone()]);
        }
        args.extend(self.options.iter().map(|option| option.replace("{id}", &id)));
        args
    }

    #[track_caller]
    pub(crate) fn restart(&mut self, id: usize) {
        self.restart_with(id, &[]);
    }

    /// Restarts a node with additional options.
    #[track_caller]
    pub(crate) fn restart_with(&mut self, id: usize, options: &[&str]) {
        let mut command = self.command(id, false);
        command.extend(options.iter().map(|option| (*option).to_owned()));
        self.launch(id, PROGRAM, &command).unwrap_or_else(|error| panic!("node {id}: {error}"));
    }

    /// Kills a node, and starts it again with another program.
    #[track_caller]
    pub(crate) fn replace(&mut self, id: usize, program: &str) {
        self.kill(id);
        let command = self.command(id, false);
        self.launch(id, program, &command).unwrap_or_else(|error| panic!("node {id}: {error}"));
    }

    /// Starts a node with an empty directory on a free port, so that it can be added. Returns its
    /// address.
    #[track_caller]
    pub(crate) fn join(&mut self, id: usize, flag: &str) -> String {
        let address = self.moves(id);
        self.restart_with(id, &[flag]);
        address
    }

    /// Gives the node a new address, which it uses from its next start on. Returns the address.
    pub(crate) fn moves(&mut self, id: usize) -> String {
        let address = free_address();
        self.moved.insert(id, address.clone());
        address
    }

    /// Starts a node that is not a member of this cluster, with its data from an earlier cluster.
    #[track_caller]
    pub(crate) fn start_with_old_data(&mut self, id: usize, members: &str) -> NodeProcess {
        let now = std::mem::replace(&mut self.members, members.to_owned());
        let command = self.command(id, false);
        self.members = now;
        start_node(&command, &self.log(id)).expect("its directory is sound")
    }

    /// Returns the addresses of nodes that were started by [`Cluster::join`], in the form of
    /// `--cluster`.
    pub(crate) fn addresses(&self, ids: &[usize]) -> String {
        let texts = ids.iter().map(|id| format!("{id}={}", self.moved[id]));
        texts.collect::<Vec<_>>().join(",")
    }

    /// Adds a node to the cluster, with the command `add`.
    #[track_caller]
    pub(crate) fn add(&self, id: usize, address: &str) {
        self.run(&["add", "--id", &id.to_string(), "--address", address]).ok();
    }

    /// Returns the output of `members --json`.
    #[track_caller]
    pub(crate) fn members(&self) -> serde_json::Value {
        self.run(&["members", "--json"]).ok().json()
    }

    /// Returns the part of `members --json` about one member.
    #[track_caller]
    pub(crate) fn member(&self, id: usize) -> serde_json::Value {
        let members = self.members();
        let mut members = members["members"].as_array().expect("an array").iter();
        members.find(|member| member["id"] == id).cloned().unwrap_or_default()
    }

    /// Returns the ids of the voters, once a leader answers.
    #[track_caller]
    pub(crate) fn voters(&self) -> Vec<u64> {
        let members = eventually("a leader answers", || {
            let members = self.members();
            (!members["leader"].is_null()).then_some(members)
        });
        let members = members["members"].as_array().expect("an array").clone();
        let voters = members.into_iter().filter(|member| member["role"] == "voter");
        voters.filter_map(|member| member["id"].as_u64()).collect()
    }

    /// Returns the HTTP address of a node, or `None` if the node is down.
    pub(crate) fn http_if_it_runs(&self, id: usize) -> Option<String> {
        let is_started = self.started().contains(&id);
        self.reported_http.get(&id).filter(|_| is_started).cloned()
    }

    #[track_caller]
    pub(crate) fn http(&self, id: usize) -> &str {
        assert!(self.started().contains(&id), "node {id} is down");
        self.reported_http.get(&id).map(String::as_str).expect("the node serves HTTP")
    }

    /// Runs a client command. `args` begins with the name of the command.
    pub(crate) fn run(&self, args: &[&str]) -> Ran {
        // The lease commands have a subcommand, so their names are two words.
        let (command, rest) = args.split_at(if args[0] == "lease" { 2 } else { 1 });
        let mut all = command.to_vec();
        all.extend(["--cluster", &self.members]);
        all.extend(rest);
        run(&all)
    }

    /// Returns the output of `status --json`, which has one item for each node.
    pub(crate) fn status(&self) -> Vec<serde_json::Value> {
        let ran = self.run(&["status", "--json"]);
        serde_json::from_slice(&ran.stdout).unwrap_or_default()
    }

    /// Waits until there is a leader, and returns its id.
    #[track_caller]
    pub(crate) fn leader(&self) -> usize {
        eventually("a node leads", || {
            let leader = self.status().into_iter().find(|status| status["role"] == "leader")?;
            leader["id"].as_u64().and_then(|id| usize::try_from(id).ok())
        })
    }
}

impl Deref for Cluster {
    type Target = ProcessCluster;

    fn deref(&self) -> &ProcessCluster {
        &self.processes
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut ProcessCluster {
        &mut self.processes
    }
}
