//! The command `group list`: combines the lists of all hosts.

use std::collections::BTreeMap;

use clap::Args;
use raft_dashboard::hosts::{Survey, trouble};
use raft_rsm::NodeId;
use raft_rsm::host::{GroupId, GroupStatus, HostClient};
use raft_rsm::raft_core::{EntryId, Term};
use serde_json::json;

use super::{Common, cell, host, joined, warn};
use crate::failure::Failure;
use crate::output::{print_line, table};
use crate::stdio::one_line;

#[derive(Debug, Args)]
#[command(
    after_help = "The command wakes no group. It cannot find a group whose hosts are all down."
)]
pub(crate) struct ListArgs {
    /// List only the groups that need attention, also because they lack a voter
    #[arg(long)]
    attention: bool,
    /// List only the groups with a voter or a replica on this host
    #[arg(long, value_name = "ID", value_parser = host)]
    host: Option<NodeId>,
    #[command(flatten)]
    common: Common,
}

/// A short form of the statuses of a group's replicas.
#[derive(Default)]
pub(super) struct Summary {
    /// The sort key of the most up-to-date replica seen so far: its term, whether it leads, and its last
    /// entry. `machine`, `leader` and `voters` come from this replica.
    freshness: (Term, bool, EntryId),
    machine: String,
    leader: Option<NodeId>,
    voters: Vec<NodeId>,
    /// The host of each replica, and whether the replica regards itself as a voter.
    replicas: Vec<(NodeId, bool)>,
    trouble: Option<String>,
    /// The origin of the latest replica seen.
    origin: Option<u64>,
    has_two_origins: bool,
}

impl Summary {
    fn add(&mut self, host: NodeId, it: GroupStatus) {
        self.has_two_origins |=
            self.origin.replace(it.origin()).is_some_and(|other| other != it.origin());
        self.replicas.push((host, it.is_voter));
        if self.trouble.is_none() || it.problem.is_some() {
            self.trouble = trouble(&it).map(|text| format!("host {host}: {text}"));
        }
        let leader = it.leader.filter(|leader| *leader == host);
        let freshness = (it.term, leader.is_some(), it.last);
        if freshness >= self.freshness {
            self.voters = it.configuration.voters().iter().map(|voter| voter.id).collect();
            self.freshness = freshness;
            self.leader = leader;
            self.machine = it.machine;
        }
    }

    fn is_on(&self, host: NodeId) -> bool {
        self.replicas.iter().any(|(at, _)| *at == host)
    }

    /// Returns whether the replicas on the reachable hosts differ from `voters`. They differ if a host in
    /// `voters` has no voting replica. They also differ if a host that is not in `voters` has a replica.
    pub(super) fn needs_repair(&self, survey: &Survey) -> bool {
        survey.statuses().any(|host| match self.voters.contains(&host.id) {
            true => !self.replicas.contains(&(host.id, true)),
            false => self.is_on(host.id),
        })
    }

    fn attention(&self, survey: &Survey) -> Option<String> {
        let missing = self.voters.iter().filter(|host| !self.is_on(**host));
        let missing = missing.map(|host| match survey.0.get(host) {
            Some(Ok(_)) => format!("host {host} has no replica"),
            Some(Err(_)) => format!("host {host} does not answer"),
            None => format!("host {host} is not listed"),
        });
        let same_id = self.has_two_origins.then(|| "two groups have this id".to_owned());
        same_id
            .into_iter()
            .chain(self.trouble.clone())
            .chain(missing)
            .reduce(|all, next| all + "; " + &next)
    }
}

/// Returns a summary of each group on the hosts that have answered. Prints a warning for each host that has
/// not answered.
pub(super) async fn summaries(
    client: &HostClient,
    survey: &Survey,
) -> Result<BTreeMap<GroupId, Summary>, Failure> {
    let mut groups = BTreeMap::<_, Summary>::new();
    for (host, answer) in &survey.0 {
        let add = |it: GroupStatus| groups.entry(it.id).or_default().add(*host, it);
        match answer {
            Ok(_) => client.visit_groups(*host, true, add).await?,
            Err(error) => warn(&format!("the replicas of host {host} are left out: {error}")),
        }
    }
    Ok(groups)
}

pub(super) async fn list(ListArgs { attention, host, common }: ListArgs) -> Result<(), Failure> {
    let (client, survey) = common.connect(&[]).await?;
    let groups = (summaries(&client, &survey).await?.into_iter())
        .filter(|(_, it)| host.is_none_or(|host| it.is_on(host) || it.voters.contains(&host)))
        .map(|(id, it)| (id, it.attention(&survey), it))
        .filter(|(_, text, _)| text.is_some() || !attention);
    if common.json {
        // Convert each group to JSON text individually. An array of `serde_json::Value`s for all groups would
        // take far more memory.
        let objects = groups.map(|(id, text, Summary { machine, leader, voters, .. })| {
            json!({ "group": id, "machine": machine, "leader": leader, "voters": voters, "attention": text }).to_string()
        });
        return print_line(&format!("[{}]", Vec::from_iter(objects).join(",")));
    }
    let rows = groups.map(|(id, text, it)| {
        [id.to_string(), one_line(&it.machine), cell(it.leader), joined(&it.voters), cell(text)]
    });
    let heading = ["group", "machine", "leader", "voters", "attention"];
    print_line(table(heading, &Vec::from_iter(rows)).trim_end())
}
