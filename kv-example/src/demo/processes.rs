//! Three nodes as child processes, for measurements.

use std::collections::BTreeMap;
use std::io;
use std::process::{Child, Stdio};

use raft_rsm::{Cluster, ConnectOptions, NodeId};
use raft_service::{TemporaryKey, free_ports};
use tokio::runtime::Handle;

/// A cluster whose nodes are child processes. They run the current executable, so that no other executable
/// has to be found. Dropping this value kills them, and deletes their data and their key.
#[derive(Debug)]
pub struct Processes {
    cluster: Cluster,
    subcommand: &'static str,
    nodes: BTreeMap<NodeId, Child>,
    key: TemporaryKey,
}

impl Processes {
    /// Starts a new cluster. `subcommand` is the command of this program that runs a node.
    pub fn start(subcommand: &'static str) -> io::Result<Processes> {
        let cluster = free_ports(3).map_err(io::Error::other)?;
        let key = TemporaryKey::create("kv-example-").map_err(io::Error::other)?;
        let mut all = Processes { cluster, subcommand, nodes: BTreeMap::new(), key };
        (1..=3).try_for_each(|id| all.start_node(NodeId(id)))?;
        Ok(all)
    }

    /// Returns the options of a client of these nodes.
    ///
    /// # Panics
    /// The caller is not on a tokio runtime.
    pub fn connect_options(&self) -> ConnectOptions {
        ConnectOptions::new(&self.cluster).tls(self.key.tls()).tokio(Handle::current())
    }

    /// Starts a node, with its data if it has run before.
    pub fn start_node(&mut self, id: NodeId) -> io::Result<()> {
        let cluster = self.cluster.to_string();
        let data = self.key.folder().join(id.to_string());
        let mut command = self.key.command(&std::env::current_exe()?);
        command.args([self.subcommand, "--id", &id.to_string(), "--cluster", &cluster]);
        command.args((!data.exists()).then_some("--init")).arg("--data").arg(data);
        command.env("RUST_LOG", "error").stdin(Stdio::null()).stdout(Stdio::null());
        self.nodes.insert(id, command.spawn()?);
        Ok(())
    }

    /// Kills a node as `kill -9` does, and waits for its end.
    pub fn kill(&mut self, id: NodeId) -> io::Result<()> {
        let Some(mut node) = self.nodes.remove(&id) else { return Ok(()) };
        node.kill().and_then(|()| node.wait()).map(drop)
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        while let Some(&id) = self.nodes.keys().next() {
            let _ = self.kill(id);
        }
    }
}
