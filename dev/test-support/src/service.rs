//! Runs a program of `raft-service` as a cluster, with the command lines that all such programs share.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::process::Command;

use serde_json::Value;

use crate::{ProcessCluster, Ran, TIME_LIMIT, eventually, free_address, wait_until};

/// Returns a command that runs `program` with these arguments. It waits for the nodes for [`TIME_LIMIT`],
/// unless the arguments contain `--timeout`.
pub fn client_command(program: &str, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(args).env("RAFT_TIMEOUT", TIME_LIMIT.as_secs().to_string()).env_remove("RUST_LOG");
    // A short command would spend a sixth of its time on clearing huge pages for its allocator.
    command.env("MIMALLOC_ALLOW_THP", "0");
    command
}

/// A [`ProcessCluster`] that knows its program. It dereferences to that type, which has the field
/// `members`, the directories, and the methods that stop a node.
pub struct ServiceCluster {
    processes: ProcessCluster,
    /// The path of the program, for the nodes and the commands that start afterwards.
    pub program: String,
    /// The command of the program that runs a node. The default is `node`.
    pub node_name: &'static str,
    /// More options for later starts. `{id}` in an option stands for the id of the node.
    pub options: Vec<String>,
    /// The current addresses of nodes that do not listen at the address in `members`.
    moved: BTreeMap<usize, String>,
    /// The HTTP address that each node has reported at its latest start, if it serves HTTP.
    reported_http: BTreeMap<usize, String>,
}

impl ServiceCluster {
    /// Chooses the addresses of nodes 1 to `count`, and starts none of them.
    pub fn new(program: &str, count: usize, options: &[&str]) -> ServiceCluster {
        ServiceCluster {
            processes: ProcessCluster::new(count),
            program: program.to_owned(),
            node_name: "node",
            options: options.iter().map(|option| (*option).to_owned()).collect(),
            moved: BTreeMap::new(),
            reported_http: BTreeMap::new(),
        }
    }

    /// Starts all members for the first time.
    #[track_caller]
    pub fn init(mut self) -> ServiceCluster {
        for id in 1..=self.members.split(',').count() {
            self.restart_with(id, &["--init"]);
        }
        self
    }

    /// Returns the arguments of a node, with `flags` in addition to `options`.
    pub fn node_args(&self, id: usize, flags: &[&str]) -> Vec<String> {
        let name = id.to_string();
        let data = self.data(id).display().to_string();
        let mut args = vec![self.node_name, "--id", &name, "--cluster", &self.members];
        args.extend(["--data", &data]);
        if let Some(address) = self.moved.get(&id) {
            args.extend(["--listen", address]);
        }
        args.extend(flags);
        let options = self.options.iter().map(|option| option.replace("{id}", &name));
        args.into_iter().map(str::to_owned).chain(options).collect()
    }

    /// Returns the command that runs a node with [`ServiceCluster::node_args`].
    pub fn node_command(&self, id: usize, flags: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(self.node_args(id, flags));
        command
    }

    /// Kills a node if it runs, starts it, and waits until it listens.
    #[track_caller]
    pub fn restart(&mut self, id: usize) {
        self.restart_with(id, &[]);
    }

    /// Like [`ServiceCluster::restart`], with additional flags.
    #[track_caller]
    pub fn restart_with(&mut self, id: usize, flags: &[&str]) {
        self.kill(id);
        let mut command = self.node_command(id, flags);
        self.processes.start(id, &mut command);
        self.reported_http.remove(&id);
        let line = self.node(id).line(0);
        if let Some(address) = line.rsplit(' ').next().filter(|_| line.contains(", serves HTTP")) {
            self.reported_http.insert(id, address.to_owned());
        }
    }

    /// Starts a node with `--auto` and these flags, and does not wait for it.
    pub fn spawn_auto(&mut self, id: usize, flags: &[&str]) {
        self.test_dir().create_data(id);
        let mut command = self.node_command(id, flags);
        self.processes.spawn(id, command.arg("--auto"));
    }

    /// Runs a node that must refuse to start, and waits until it exits.
    #[track_caller]
    pub fn refused_start(&self, id: usize, flags: &[&str]) -> Ran {
        let ran = Ran::of(&mut self.node_command(id, flags));
        assert_eq!(ran.code, Some(2), "{ran:?}");
        ran
    }

    /// Starts a node with an empty directory on a free port, so that it can be added. Returns its address.
    #[track_caller]
    pub fn join(&mut self, id: usize, flag: &str) -> String {
        let address = self.moves(id);
        self.restart_with(id, &[flag]);
        address
    }

    /// Gives the node a new address, which it uses from its next start on. Returns the address.
    pub fn moves(&mut self, id: usize) -> String {
        let address = free_address();
        self.moved.insert(id, address.clone());
        address
    }

    /// Returns the HTTP address of a node, or `None` if the node is down.
    pub fn http_if_it_runs(&self, id: usize) -> Option<&str> {
        self.reported_http.get(&id).filter(|_| self.started().contains(&id)).map(String::as_str)
    }

    /// Returns the HTTP address of a running node.
    #[track_caller]
    pub fn http(&self, id: usize) -> &str {
        self.http_if_it_runs(id).expect("the node runs and serves HTTP")
    }

    /// Returns a [`client_command`] for this cluster, which runs in the directory of the test.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = client_command(&self.program, args);
        command.env("RAFT_CLUSTER", &self.members).current_dir(self.dir());
        command
    }

    /// Runs a [`ServiceCluster::command`], and waits until it exits.
    #[track_caller]
    pub fn run(&self, args: &[&str]) -> Ran {
        Ran::of(&mut self.command(args))
    }

    /// Adds a node to the cluster, with the command `add`.
    #[track_caller]
    pub fn add(&self, id: usize, address: &str) {
        self.change_members(&["add", "--id", &id.to_string(), "--address", address]).0.ok();
    }

    /// Removes a member, with the command `remove`.
    #[track_caller]
    pub fn remove(&self, id: usize) {
        let (ran, is_repeated) = self.change_members(&["remove", "--id", &id.to_string()]);
        // If the first attempt has removed the node, the next is refused.
        if !(is_repeated && self.member(id).is_null()) {
            ran.ok();
        }
    }

    /// Runs a command until it succeeds or is refused. Also returns whether it was repeated, as after an election.
    #[track_caller]
    fn change_members(&self, args: &[&str]) -> (Ran, bool) {
        let mut attempts = 0;
        let ran = eventually("the outcome of the change", || {
            attempts += 1;
            let ran = self.run(args);
            // If no attempt succeeds, this shows why.
            eprint!("{}", ran.stderr);
            Some(ran).filter(|ran| ran.code != Some(2))
        });
        (ran, attempts > 1)
    }

    /// Returns the members in the output of `members --json`, once a leader answers.
    #[track_caller]
    pub fn member_rows(&self) -> Vec<Value> {
        eventually("a leader answers", || {
            let listed = self.run(&["members", "--json"]).ok().json();
            listed["members"].as_array().filter(|_| !listed["leader"].is_null()).cloned()
        })
    }

    /// Returns the row of one member, or null if the node is no member.
    #[track_caller]
    pub fn member(&self, id: usize) -> Value {
        self.member_rows().into_iter().find(|member| member["id"] == id).unwrap_or_default()
    }

    /// Returns the ids of the voters.
    #[track_caller]
    pub fn voters(&self) -> Vec<usize> {
        let members = self.member_rows();
        members.iter().filter(|member| member["role"] == "voter").map(id_of).collect()
    }

    /// Returns the output of `status --json`, which has one item for each node.
    pub fn status(&self) -> Vec<Value> {
        serde_json::from_slice(&self.run(&["status", "--json"]).stdout).unwrap_or_default()
    }

    /// Waits until a node leads, and returns its id.
    #[track_caller]
    pub fn leader(&self) -> usize {
        eventually("a node leads", || {
            self.status().iter().find(|status| status["role"] == "leader").map(id_of)
        })
    }

    /// Waits until node `id` leads, and asks for a transfer as long as another node does.
    #[track_caller]
    pub fn make_leader(&self, id: usize) {
        let transfer = ["transfer", "--to", &id.to_string()];
        wait_until("the node leads", || self.run(&transfer).code == Some(0));
    }

    /// Waits until all running nodes have applied the longest of their logs.
    #[track_caller]
    pub fn wait_until_applied(&self) {
        wait_until("all nodes have applied the log", || {
            let mut all = self.status();
            all.retain(|status| self.started().contains(&id_of(status)));
            let last = all.iter().filter_map(|status| status["last"]["index"].as_u64()).max();
            last.is_some_and(|last| all.iter().all(|status| status["applied"] == last))
        });
    }
}

fn id_of(row: &Value) -> usize {
    row["id"].as_u64().and_then(|id| id.try_into().ok()).expect("the id of a node")
}

impl Deref for ServiceCluster {
    type Target = ProcessCluster;

    fn deref(&self) -> &ProcessCluster {
        &self.processes
    }
}

impl DerefMut for ServiceCluster {
    fn deref_mut(&mut self) -> &mut ProcessCluster {
        &mut self.processes
    }
}
