//! The three voters. They are processes of `kv-example`, and this module uses only their command
//! line and HTTP. So the benchmark can compare different versions of the program.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::host::Host;
use super::link::{FAR, Link, NEAR};
use super::wait;

/// The ids of the nodes on the near host, which is the leader's side of the link.
pub(super) const NEAR_NODES: [u16; 2] = [1, 2];
/// The id of the node behind the link.
pub(super) const FOLLOWER: u16 = 3;

/// The time limit of each step that prepares a measurement.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) fn raft_port(id: u16) -> u16 {
    7100 + id
}

fn http_port(id: u16) -> u16 {
    8100 + id
}

/// The running nodes. Dropping this value kills them.
pub(super) struct Nodes<'a> {
    program: &'a Path,
    link: &'a Link,
    dir: &'a Path,
    /// The options that all nodes have in common.
    options: Vec<String>,
    running: BTreeMap<u16, Process>,
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl<'a> Nodes<'a> {
    pub(super) fn new(
        program: &'a Path,
        link: &'a Link,
        dir: &'a Path,
        options: Vec<String>,
    ) -> Nodes<'a> {
        Nodes { program, link, dir, options, running: BTreeMap::new() }
    }

    fn host(&self, id: u16) -> &Host {
        if id == FOLLOWER { &self.link.far } else { &self.link.near }
    }

    /// Starts the program on `host`. Its errors are appended to the file `log`.
    fn spawn(&self, host: &Host, log: &str, arguments: &[&str]) -> Result<Process> {
        let log = File::options().create(true).append(true).open(self.dir.join(log))?;
        let mut command = Command::new(self.program);
        command.args(arguments).current_dir(self.dir);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        host.run(|| {
            let child = command.spawn();
            Ok(Process(child.context(format!("cannot start {}", self.program.display()))?))
        })
    }

    /// Returns the last error message that an exited process has written to the file `log`.
    fn last_error(&self, log: &str) -> String {
        let log = fs::read_to_string(self.dir.join(log)).unwrap_or_default();
        let error = log.lines().rfind(|line| line.starts_with("error"));
        error.or(log.lines().last()).unwrap_or("it has printed no error").to_owned()
    }

    pub(super) fn start(&mut self, id: u16) -> Result<()> {
        let address =
            |id| format!("{id}={}:{}", if id == FOLLOWER { FAR } else { NEAR }, raft_port(id));
        let cluster = [1, 2, FOLLOWER].map(address).join(",");
        let name = id.to_string();
        let data = format!("node{id}");
        let http = format!("127.0.0.1:{}", http_port(id));
        let mut arguments =
            vec!["node", "--id", &name, "--cluster", &cluster, "--data", &data, "--http", &http];
        if !self.dir.join(&data).exists() {
            arguments.push("--init");
        }
        arguments.extend(self.options.iter().map(String::as_str));
        let process = self.spawn(self.host(id), &format!("node{id}.log"), &arguments)?;
        self.running.insert(id, process);
        Ok(())
    }

    pub(super) fn kill_all(&mut self) {
        self.running.clear();
    }

    /// Runs a command of the program as a client of the near node `id`.
    pub(super) fn command(&self, id: u16, arguments: &[&str]) -> Result<()> {
        let cluster = format!("--cluster={id}={NEAR}:{}", raft_port(id));
        let all = [arguments, &[&cluster, "--timeout=300"]].concat();
        let mut process = self.spawn(&self.link.near, "client.log", &all)?;
        let name = format!("`kv-example {}`", arguments.join(" "));
        let status = wait::until(STEP_TIMEOUT, || Ok(process.0.try_wait()?))?;
        let status = status.context(format!("{name} takes too long; store less data"))?;
        ensure!(status.success(), "{name} failed: {}", self.last_error("client.log"));
        Ok(())
    }

    /// Returns the body of the response to an HTTP request.
    pub(super) fn request(&self, id: u16, method: &str, path: &str, body: &[u8]) -> Result<String> {
        let address = (Ipv4Addr::LOCALHOST, http_port(id));
        let exchange = || {
            let mut stream = TcpStream::connect(address)?;
            stream.set_read_timeout(Some(Duration::from_secs(30)))?;
            stream.set_write_timeout(Some(Duration::from_secs(30)))?;
            let head =
                format!("{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n", body.len());
            stream.write_all(&[head.as_bytes(), body].concat())?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
            ensure!(head.split(' ').nth(1).is_some_and(|code| code.starts_with('2')), "{body}");
            Ok(body.to_owned())
        };
        self.host(id).run(exchange).context(format!("{method} {path} failed at node {id}"))
    }

    pub(super) fn status(&self, id: u16) -> Result<Value> {
        Ok(serde_json::from_str(&self.request(id, "GET", "/v1/status", &[])?)?)
    }

    /// Returns `None` while the node starts. Fails if any node has ended.
    pub(super) fn poll_status(&mut self, id: u16) -> Result<Option<Value>> {
        for (&id, process) in &mut self.running {
            if let Some(status) = process.0.try_wait()? {
                bail!("node {id} ended ({status}): {}", self.last_error(&format!("node{id}.log")));
            }
        }
        Ok(self.status(id).ok())
    }

    /// Returns a value of `/metrics`. `name` includes the labels.
    pub(super) fn metric(&self, id: u16, name: &str) -> Result<u64> {
        let text = self.request(id, "GET", "/metrics", &[])?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        value.context(format!("node {id} has no metric {name}"))
    }

    /// Waits until one of the near nodes leads, and returns its id.
    pub(super) fn leader(&mut self) -> Result<u16> {
        let leader = wait::until(Duration::from_secs(60), || {
            for id in NEAR_NODES {
                if self.poll_status(id)?.is_some_and(|status| status["role"] == "leader") {
                    return Ok(Some(id));
                }
            }
            Ok(None)
        })?;
        leader.context("the nodes have elected no leader within a minute")
    }
}
