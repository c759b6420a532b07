//! Runs the program as processes, for the tests. Dropping a node kills its process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

/// The time limit of each wait. It is reached only if a test hangs.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(60);

const POLL: Duration = Duration::from_millis(10);

/// The maximum number of attempts to start a cluster. A start can fail because another process has
/// taken a port that was free a moment ago.
const STARTS_MAX: usize = 5;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_kv-example");

/// Runs the program with these arguments, and waits until it exits.
pub(crate) fn run(args: &[&str]) -> Ran {
    Ran::of(Command::new(PROGRAM).args(args))
}

/// The exit code and the output of a process.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl Ran {
    pub(crate) fn of(command: &mut Command) -> Ran {
        Ran::within(command, TIME_LIMIT)
    }

    pub(crate) fn within(command: &mut Command, time_limit: Duration) -> Ran {
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the program starts");
        let id = child.id();
        let (sender, receiver) = mpsc::channel();
        // A separate thread reads the output, so that the process never blocks on a full pipe.
        std::thread::spawn(move || sender.send(child.wait_with_output()));
        match receiver.recv_timeout(time_limit) {
            Ok(output) => Ran::from(output.expect("the output can be read")),
            Err(_) => {
                let _ = signal("KILL", id);
                panic!("{command:?} does not end");
            }
        }
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).expect("UTF-8")
    }

    /// Asserts that the process succeeded.
    #[track_caller]
    pub(crate) fn ok(self) -> Ran {
        assert_eq!(self.code, Some(0), "{self:?}");
        self
    }

    /// Asserts that the process failed with this code, and with one line on stderr that contains
    /// all `parts`.
    #[track_caller]
    pub(crate) fn fails(&self, code: i32, parts: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert_eq!(self.stderr.lines().count(), 1, "{self:?}");
        assert!(self.stderr.starts_with("error: "), "{self:?}");
        for part in parts {
            assert!(self.stderr.contains(part), "no {part:?} in {self:?}");
        }
    }
}

impl From<Output> for Ran {
    fn from(output: Output) -> Ran {
        Ran {
            code: output.status.code(),
            stdout: output.stdout,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// Sends a signal to a process with the `kill` that is built into the shell, because a separate
/// `kill` program might be missing.
pub(crate) fn signal(name: &str, process: u32) -> std::io::Result<()> {
    Command::new("sh").args(["-c", &format!("kill -{name} {process}")]).status().map(drop)
}

/// Waits until `condition` returns a value.
#[track_caller]
pub(crate) fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIME_LIMIT;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < deadline, "not in time: {what}");
        std::thread::sleep(POLL);
    }
}

/// A cluster of nodes in their own processes, with their data in a temporary directory.
pub(crate) struct Cluster {
    pub(crate) members: String,
    dir: tempfile::TempDir,
    pub(crate) options: Vec<String>,
    nodes: BTreeMap<usize, NodeProcess>,
    /// The current addresses of nodes that do not listen at the address in `members`.
    moved: BTreeMap<usize, String>,
}

impl Cluster {
    /// Starts nodes 1 to `count` for the first time, with `options` added to their command lines.
    /// `{id}` in an option stands for the id of the node.
    pub(crate) fn start(count: usize, options: &[&str]) -> Cluster {
        Cluster::start_as(PROGRAM, count, options)
    }

    /// Starts a cluster whose nodes run `program`, which must accept the same command line.
    pub(crate) fn start_as(program: &str, count: usize, options: &[&str]) -> Cluster {
        for _ in 0..STARTS_MAX {
            let mut cluster = Cluster {
                members: free_members(count),
                dir: tempfile::tempdir().expect("a temporary directory"),
                options: options.iter().map(|option| (*option).to_owned()).collect(),
                nodes: BTreeMap::new(),
                moved: BTreeMap::new(),
            };
            let all = (1..=count).all(|id| {
                let command = cluster.command(id, true);
                let node = NodeProcess::start_as(program, &command, &cluster.log(id));
                node.map(|node| cluster.nodes.insert(id, node)).is_ok()
            });
            if all {
                return cluster;
            }
        }
        panic!("no cluster could be started in {STARTS_MAX} tries");
    }

    pub(crate) fn data(&self, id: usize) -> PathBuf {
        self.dir.path().join(format!("node{id}"))
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn log(&self, id: usize) -> PathBuf {
        self.dir.path().join(format!("node{id}.log"))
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
        let node = NodeProcess::start(&command, &self.log(id));
        self.nodes.insert(id, node.unwrap_or_else(|error| panic!("node {id}: {error}")));
    }

    /// Kills a node, and starts it again with another program.
    #[track_caller]
    pub(crate) fn replace(&mut self, id: usize, program: &str) {
        self.kill(id);
        let node = NodeProcess::start_as(program, &self.command(id, false), &self.log(id));
        self.nodes.insert(id, node.unwrap_or_else(|error| panic!("node {id}: {error}")));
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
        NodeProcess::start(&command, &self.log(id)).expect("its directory is sound")
    }

    /// Returns the addresses of nodes that were started by [`Cluster::join`], in the form of
    /// `--cluster`.
    pub(crate) fn addresses(&self, ids: &[usize]) -> String {
        let texts = ids.iter().map(|id| format!("{id}={}", self.moved[id]));
        texts.collect::<Vec<_>>().join(",")
    }

    /// Kills a node and deletes its data.
    pub(crate) fn lose(&mut self, id: usize) {
        self.kill(id);
        std::fs::remove_dir_all(self.data(id)).expect("there is a directory");
    }

    /// Adds a node to the cluster, with the command `add`.
    #[track_caller]
    pub(crate) fn add(&self, id: usize, address: &str) {
        self.run(&["add", "--id", &id.to_string(), "--address", address]).ok();
    }

    /// Returns the output of `members --json`.
    #[track_caller]
    pub(crate) fn members(&self) -> serde_json::Value {
        let ran = self.run(&["members", "--json"]).ok();
        serde_json::from_slice(&ran.stdout).expect("JSON")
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

    /// Kills a node, as `kill -9` does.
    pub(crate) fn kill(&mut self, id: usize) {
        self.nodes.remove(&id);
    }

    pub(crate) fn node(&mut self, id: usize) -> &mut NodeProcess {
        self.nodes.get_mut(&id).expect("the node runs")
    }

    /// Returns the HTTP address of a node, or `None` if the node is down.
    pub(crate) fn http_if_it_runs(&self, id: usize) -> Option<String> {
        self.nodes.get(&id)?.http.clone()
    }

    #[track_caller]
    pub(crate) fn http(&self, id: usize) -> &str {
        self.nodes[&id].http.as_deref().expect("the node serves HTTP")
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

/// A node in its own process. Dropping this kills the process.
pub(crate) struct NodeProcess {
    child: Child,
    log: PathBuf,
    /// The HTTP address of the node, if it serves HTTP.
    http: Option<String>,
    /// Receives the first line of stdout, or an empty text if the process ends without one.
    first_line: Mutex<mpsc::Receiver<String>>,
    is_ready: bool,
}

impl NodeProcess {
    /// Starts a node, and returns when it listens. If the node ends instead, returns its output on
    /// stderr.
    pub(crate) fn start(args: &[String], log: &Path) -> Result<NodeProcess, String> {
        NodeProcess::start_as(PROGRAM, args, log)
    }

    fn start_as(program: &str, args: &[String], log: &Path) -> Result<NodeProcess, String> {
        let mut node = NodeProcess::spawn(program, args, log);
        if node.is_ready_within(TIME_LIMIT) { Ok(node) } else { Err(node.logged()) }
    }

    /// Starts a node, and does not wait for it.
    pub(crate) fn spawn(program: &str, args: &[String], log: &Path) -> NodeProcess {
        let mut child = Command::new(program)
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(log).expect("a log file"))
            .spawn()
            .expect("the program starts");
        let stdout = child.stdout.take().expect("the stream is piped");
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            let mut line = String::new();
            let _ = BufReader::new(stdout).read_line(&mut line);
            sender.send(line)
        });
        let first_line = Mutex::new(receiver);
        NodeProcess { child, log: log.to_owned(), http: None, first_line, is_ready: false }
    }

    /// Returns whether the node has printed the line `ready: ...`.
    pub(crate) fn is_ready(&mut self) -> bool {
        self.is_ready_within(Duration::ZERO)
    }

    fn is_ready_within(&mut self, time_limit: Duration) -> bool {
        if let Ok(line) = self.first_line.get_mut().expect("no panic").recv_timeout(time_limit) {
            let http =
                line.trim_end().rsplit(' ').next().filter(|_| line.contains(", serves HTTP"));
            (self.is_ready, self.http) = (line.starts_with("ready: "), http.map(str::to_owned));
        }
        self.is_ready
    }

    /// Returns the node's output on stderr.
    pub(crate) fn logged(&self) -> String {
        let mut text = String::new();
        let file = File::open(&self.log);
        let _ = file.and_then(|mut file| file.read_to_string(&mut text));
        text
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, name: &str) {
        signal(name, self.child.id()).expect("a shell");
    }

    /// Waits until the node has ended, and returns its exit code.
    #[track_caller]
    pub(crate) fn ended(&mut self) -> Option<i32> {
        eventually("the node ends", || self.child.try_wait().expect("the node is a child process"))
            .code()
    }

    pub(crate) fn runs(&mut self) -> bool {
        self.child.try_wait().expect("the node is a child process").is_none()
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Binds a port below the system's range of ephemeral ports. So the system cannot give the port to
/// another socket while its node is down.
fn reserve_port() -> TcpListener {
    static TAKEN: AtomicU64 = AtomicU64::new(0);
    let next =
        || 10_000 + (u64::from(std::process::id()) * 997 + TAKEN.fetch_add(1, Relaxed)) % 20_000;
    (0..20_000)
        .find_map(|_| TcpListener::bind(format!("127.0.0.1:{}", next())).ok())
        .expect("a free port")
}

/// Returns an address whose port is free at this moment.
pub(crate) fn free_address() -> String {
    free_members(1).replacen("1=", "", 1)
}

/// Returns members `1` to `count`, on ports that are free at this moment.
pub(crate) fn free_members(count: usize) -> String {
    let listeners: Vec<_> = (0..count).map(|_| reserve_port()).collect();
    let members = (1..).zip(&listeners).map(|(id, listener): (usize, _)| {
        format!("{id}={}", listener.local_addr().expect("it is bound"))
    });
    members.collect::<Vec<_>>().join(",")
}
