//! The API that the examples of release 0.1.2 use to start a node and parse a command line. It is kept so
//! that those examples still compile. Newer code uses [`NodeProcess`] and [`crate::NodeSettings`].

use std::net::SocketAddr;

use raft_rsm::{Client, StateMachine};

pub use crate::client::argument_or_stdin;
pub use crate::command_line::{file_path, variables};
use crate::http::Routes;
pub use crate::node::process::Task;
pub use crate::node::settings::{NodeSettings as Settings, SNAPSHOT_LOG_BYTES};
pub use crate::operator::with_ids;
use crate::{Failure, NodeProcess};

pub struct Process(NodeProcess);

impl Process {
    pub async fn prepare(settings: Settings) -> Result<Option<Process>, Failure> {
        Ok(NodeProcess::prepare(settings).await?.map(Process))
    }

    pub fn http_advertised(&self) -> Option<String> {
        self.0.http_advertised()
    }

    pub fn http_address(&self) -> Option<SocketAddr> {
        self.0.http_address()
    }

    pub fn client<M: StateMachine>(&self) -> Client<M> {
        self.0.client()
    }

    pub async fn run<M: StateMachine>(
        self,
        machine: M,
        routes: Routes<M>,
        client: Client<M>,
        tasks: Vec<Task<M>>,
    ) -> Result<(), Failure> {
        self.0.run_tasks(machine, client, routes, tasks).await
    }
}
