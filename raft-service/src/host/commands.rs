//! The operator's commands for hosts of many groups. They are no part of [`crate::OperatorCommand`], so
//! a service with one group does not get them.
//!
//! | file | content |
//! |---|---|
//! | `status` | shows the hosts, or one group |
//! | `list` | lists the groups |
//! | `changes` | creates, moves, repairs and destroys groups |
//! | `backup`, `restore` | copy groups out of the hosts, and back |
//! | `coordinators` | notices data that moves between groups during a backup |
//! | `progress` | runs a change of many groups, and reports on it |

mod backup;
mod changes;
mod coordinators;
mod list;
mod progress;
mod restore;
mod status;

use std::num::ParseIntError;
use std::time::Duration;

use clap::{Args, Subcommand};
use raft_dashboard::hosts::Survey;
use raft_rsm::host::{GroupId, HostClient};
use raft_rsm::{Cluster, NodeId};
use serde_json::Value;

use crate::addresses::members;
use crate::client::{Trust, for_command};
use crate::command_line::named;
use crate::failure::Failure;
use crate::output::print_line;
use crate::stdio::{one_line, tell};
use crate::units::seconds;

#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Print the totals of hosts of many groups, and the groups that need attention
    Hosts(status::HostsArgs),
    /// List, show, create, move, repair, destroy, back up or restore groups on hosts
    #[command(subcommand, after_help = named("\
A group is a Raft cluster with one replica on each of its hosts. If a command fails or is interrupted, run it again.

Examples:
  export RAFT_CLUSTER=1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101,4=10.0.0.4:7101
  {program} group create 1-100 --machine counter --on 1,2,3
  {program} group place 7 --on 2,3,4
  {program} group show 7"))]
    Group(GroupCommand),
    /// Move all groups away from some hosts
    Drain(changes::DrainArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Print one line for each group
    List(list::ListArgs),
    /// Print the replicas of one group
    Show(status::ShowArgs),
    /// Create empty groups
    Create(changes::CreateArgs),
    /// Move groups to other hosts, or change the number of their replicas
    Place(changes::PlaceArgs),
    /// Replace the replicas that were lost with a disk, and delete those that a move has left behind
    #[command(after_help = "\
Hosts do this by themselves. The command is for the learners of an interrupted move, and for a \
replica whose former voters are all gone. Each group keeps its hosts, and needs a leader. Do not run this command while groups \
move, because it may take a move back.")]
    Repair(Common),
    /// Delete groups with all their data
    Destroy(changes::DestroyArgs),
    /// Copy the data of some or all groups over the network
    Backup(backup::BackupArgs),
    /// Create groups from their backups, or one from the backup of a single node
    Restore(restore::RestoreArgs),
}

impl HostCommand {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self {
            HostCommand::Hosts(args) => status::hosts(args).await,
            HostCommand::Drain(args) => changes::drain(args).await,
            HostCommand::Group(GroupCommand::List(args)) => list::list(args).await,
            HostCommand::Group(GroupCommand::Show(args)) => status::show(args).await,
            HostCommand::Group(GroupCommand::Create(args)) => changes::create(args).await,
            HostCommand::Group(GroupCommand::Place(args)) => changes::place(args).await,
            HostCommand::Group(GroupCommand::Repair(args)) => changes::repair(args).await,
            HostCommand::Group(GroupCommand::Destroy(args)) => changes::destroy(args).await,
            HostCommand::Group(GroupCommand::Backup(args)) => backup::backup(args).await,
            HostCommand::Group(GroupCommand::Restore(args)) => restore::restore(args).await,
        }
    }
}

/// The options of all these commands.
#[derive(Debug, Args)]
#[command(about = None)]
pub(crate) struct Common {
    /// All hosts: ID=HOST:PORT,ID=HOST:PORT,...
    #[arg(long, value_name = "CLUSTER", value_parser = members)]
    cluster: Cluster,
    #[command(flatten)]
    trust: Trust,
    /// Give up on a group after this time; a move needs the time to copy its data. A host counts as
    /// unreachable after a tenth of this time
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = seconds)]
    timeout: Duration,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

impl Common {
    /// Asks each host for its status, also those that `--cluster` lacks. Fails if no host answers.
    async fn survey(&self) -> Result<(HostClient, Survey), Failure> {
        let options = self.trust.options(self.cluster.clone().into())?;
        let client = for_command(options, self.timeout).connect_hosts();
        let survey = Survey(client.discover().await);
        match survey.0.values().find_map(|answer| answer.as_ref().err()) {
            Some(error) if survey.statuses().next().is_none() => Err(Failure::environment(
                format!("no host of {} has given its status: {error}", self.cluster),
            )),
            Some(_) | None => Ok((client, survey)),
        }
    }

    /// Like [`Common::survey`], but also fails if the hosts belong to different clusters, or if a host in
    /// `needed` does not answer. Without this early check, a command for many groups would time out
    /// separately for each group.
    async fn connect(&self, needed: &[NodeId]) -> Result<(HostClient, Survey), Failure> {
        let (client, survey) = self.survey().await?;
        let problem = |host: &NodeId| match survey.0.get(host).filter(|_| self.lists(*host)) {
            _ if needed.iter().filter(|it| *it == host).count() > 1 => {
                Some(format!("host {host} is named twice"))
            }
            Some(Ok(_)) => None,
            Some(Err(error)) => Some(format!("host {host} must run for this command: {error}")),
            None => Some(format!("host {host} is not in --cluster; add it as {host}=HOST:PORT")),
        };
        match survey
            .mixed_clusters()
            .map(|it| it.to_string())
            .or_else(|| needed.iter().find_map(problem))
        {
            Some(problem) => Err(Failure::environment(problem)),
            None => Ok((client, survey)),
        }
    }

    fn lists(&self, host: NodeId) -> bool {
        self.cluster.address(host).is_some()
    }

    fn print(&self, text: &str, json: &Value) -> Result<(), Failure> {
        if self.json { print_line(&json.to_string()) } else { print_line(text.trim_end()) }
    }
}

/// The machine and the hosts of a new group.
#[derive(Debug, Args)]
#[command(about = None)]
struct NewGroup {
    /// The name of the state machine. The command `hosts` shows the names
    #[arg(long, value_name = "NAME")]
    machine: String,
    /// The hosts of the replicas, such as 1,2,3. All of them must run
    #[arg(long, value_name = "HOSTS", required = true, value_delimiter = ',', value_parser = host)]
    on: Vec<NodeId>,
}

impl NewGroup {
    async fn connect(&self, common: &Common) -> Result<HostClient, Failure> {
        let (client, survey) = common.connect(&self.on).await?;
        self.check(&survey).map(|()| client)
    }

    /// Fails unless each host answers and has the machine.
    fn check(&self, survey: &Survey) -> Result<(), Failure> {
        let machine = &self.machine;
        for host in &self.on {
            let Some(Ok(status)) = survey.0.get(host) else {
                return Err(Failure::environment(format!(
                    "host {host} must run, and be in --cluster; or name other hosts with --on"
                )));
            };
            if !status.machines.contains(machine) {
                return Err(Failure::refused(format!(
                    "host {host} does not have the machine {machine:?}; it has: {}",
                    status.machines.join(", ")
                )));
            }
        }
        Ok(())
    }
}

fn host(text: &str) -> Result<NodeId, ParseIntError> {
    text.parse().map(NodeId)
}

fn group(text: &str) -> Result<GroupId, ParseIntError> {
    text.parse().map(GroupId)
}

/// Formats hosts as `--on` takes them.
fn joined(hosts: &[NodeId]) -> String {
    hosts.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",")
}

/// Formats a cell of a table.
fn cell(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| one_line(&value.to_string()))
}

fn warn(text: &str) {
    tell(&format!("warning: {}", one_line(text)));
}
