//! The commands that manage a cluster: its members, its leader and its snapshots.

use std::time::{Duration, Instant};

use clap::Args;
use futures::future;
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use raft_rsm::{Addresses, ClientError, MembershipChange, MembershipError, TransferError};
use serde_json::{Value, json};

use super::Client;
use super::view::{
    Survey, SurveyArgs, View, catch_up, in_words, log_end_cell, no_members, reason, tls_refusals,
};
use crate::client::ClientArgs;
use crate::command_line::program;
use crate::failure::Failure;
use crate::output::{self, print_line};
use crate::report::stalled_followers;
use crate::stdio;

/// The interval at which a waiting command polls the cluster.
const ASK_AGAIN: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
#[command(after_help = "\
The members are those of the current configuration, as the leader reports it. `last` is the last entry of a member's \
log. Of two logs, the one whose last entry has the higher term is newer, whatever the indexes. `durable` is the index up \
to which the log is on the member's disk. `lag` is the number of entries that the leader has and the member lacks. \
`outgoing` marks a voter of the old configuration while a joint configuration is in force. A member that is reachable \
`as another incarnation` has lost its disk, and does not count until it is added again. The exit code is 2 if no node can \
be reached.")]
pub(super) struct MembersArgs {
    #[command(flatten)]
    nodes: SurveyArgs,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The node may be dead. If it is the leader, it transfers leadership first. A removed node does not stop by itself. Stop it \
a moment later: clients that know only this node learn the other members from it. Never start it again with its old data. \
The exit code is 1 if the node is no member, or if the cluster refused the change.")]
pub(super) struct RemoveArgs {
    #[command(flatten)]
    client: ClientArgs,
    /// The id of the node
    #[arg(long, value_name = "ID")]
    id: u64,
    /// Print the resulting members as a JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Writes wait for the few milliseconds that the transfer takes. A leader that is stopped by SIGTERM transfers leadership by \
itself. The exit code is 1 if the transfer failed: the old leader remains, or another node than --to leads.")]
pub(super) struct TransferArgs {
    #[command(flatten)]
    client: ClientArgs,
    /// The id of the new leader [default: a caught-up voter with the highest priority, or else the
    /// voter with the most complete log]
    #[arg(long, value_name = "ID")]
    to: Option<u64>,
    /// Print a JSON object with the id of the new leader
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Nodes also take snapshots by themselves as their logs grow (--snapshot-log-bytes of `node`). The exit code is 1 if a node \
has no new entries for a snapshot, and 2 if a snapshot failed.")]
pub(super) struct SnapshotArgs {
    #[command(flatten)]
    client: ClientArgs,
    /// Take a snapshot only on this node [default: on every reachable node]
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
    /// Print a JSON array with the id of each node and the last entry in its snapshot
    #[arg(long)]
    json: bool,
}

pub(super) async fn members(args: MembersArgs) -> Result<(), Failure> {
    let MembersArgs { nodes, json } = args;
    let survey = Survey::of(&nodes).await?;
    if survey.statuses.is_empty() {
        return Err(no_members(survey.silent().cloned()));
    }
    let mut warnings = tls_refusals(&survey.statuses);
    warnings.extend(survey.silent().map(reason));
    warnings.extend(survey.warnings().into_iter().map(|warning| warning.text));
    warnings.extend(survey.statuses.values().flatten().flat_map(stalled_followers));
    let catching_up = catch_up::lines(&survey.statuses);
    let cluster = survey.cluster;
    let view = View::from_statuses(survey.statuses)?;
    if json {
        let mut object = view.json();
        object["cluster"] = json!(cluster.map(|cluster| cluster.to_string()));
        object["warnings"] = json!(warnings);
        return print_line(&object.to_string());
    }
    let heading = ["node", "address", "role", "incarnation", "reachable", "last", "durable", "lag"];
    let none = || "-".to_owned();
    let number = |number: Option<u64>| number.map_or_else(none, |number| number.to_string());
    let rows = view.rows();
    let cells = rows.iter().map(|row| {
        let is_leader = view.leader == Some(row.member.id);
        [
            row.member.id.to_string(),
            row.member.address.clone(),
            format!("{}{}", row.role, if is_leader { ", leads" } else { "" }),
            row.member.incarnation.map_or_else(none, |incarnation| incarnation.to_string()),
            row.reachable.cell().to_owned(),
            row.last.map_or_else(none, log_end_cell),
            number(row.durable),
            number(row.lag),
        ]
    });
    print_line(output::table(heading, &cells.collect::<Vec<_>>()).trim_end())?;
    catching_up.iter().try_for_each(|line| print_line(line))?;
    if view.configuration.is_joint() {
        let members = in_words(&view.configuration);
        print_line(&format!("a joint configuration is in force: {members}"))?;
    }
    if view.leader.is_none() {
        stdio::tell("warning: no leader has reported the members, so this list may be out of date");
    }
    for warning in warnings {
        stdio::tell(&format!("warning: {warning}"));
    }
    Ok(())
}

pub(super) fn left(ends_at: Instant) -> Duration {
    ends_at.saturating_duration_since(Instant::now())
}

/// Waits before another attempt, and returns true. If too little time is left for an attempt, waits
/// until `ends_at` and returns false.
pub(super) async fn pause(ends_at: Instant) -> bool {
    let has_time = left(ends_at) >= 2 * ASK_AGAIN;
    tokio::time::sleep(if has_time { ASK_AGAIN } else { left(ends_at) }).await;
    has_time
}

/// Changes the members. If another change is in progress, waits for its end first.
pub(super) async fn change_in_turn(
    client: &Client,
    change: &MembershipChange,
    ends_at: Instant,
) -> Result<Configuration, ClientError> {
    let mut has_told = false;
    loop {
        let changed = client.change_membership(change, left(ends_at)).await;
        if !matches!(changed, Err(ClientError::Membership(MembershipError::InProgress { .. }))) {
            return changed;
        }
        if !std::mem::replace(&mut has_told, true) {
            stdio::tell("note: waiting for the end of another change of membership");
        }
        if !pause(ends_at).await {
            return changed;
        }
    }
}

pub(super) fn change_failure(cluster: &Addresses, error: &ClientError) -> Failure {
    let program = program();
    let ClientError::Membership(membership) = error else {
        return error.clone().into();
    };
    match membership {
        MembershipError::NotCaughtUp { id, configuration } => Failure::refused(format!(
            "{error}: in force are {}; `{program} members --cluster {cluster}` shows its progress: run this command again when it has caught up, or run `{program} remove --cluster {cluster} --id {id}`",
            in_words(configuration)
        )),
        MembershipError::NotHeard { configuration, .. } => Failure::refused(format!(
            "{error}: in force are {}; start it, and run this command again",
            in_words(configuration)
        )),
        MembershipError::InProgress { configuration } => Failure::refused(format!(
            "{error}, and only one is possible at a time: in force are {}; try again when `{program} members --cluster {cluster}` shows that it is complete",
            in_words(configuration)
        )),
        MembershipError::Invalid { .. } => Failure::refused(error),
        MembershipError::Maybe(_) => Failure::environment(format!(
            "{error}; `{program} members --cluster {cluster}` shows the current members"
        )),
        // The client never returns these errors. If it did, they would mean that nothing was
        // changed.
        MembershipError::NotLeader { .. }
        | MembershipError::Busy
        | MembershipError::Stopped
        | _ => Failure::environment(error),
    }
}

pub(super) async fn remove(args: RemoveArgs) -> Result<(), Failure> {
    let RemoveArgs { client: args, id, json } = args;
    let id = NodeId(id);
    let client = args.connect()?;
    let ends_at = Instant::now() + args.timeout;
    let cluster = &args.target.cluster;
    let view = view_within(&client, cluster, args.timeout).await?;
    // Refuse an unknown id only if a leader has reported the configuration. Another node's configuration may
    // be outdated.
    if view.leader.is_some() && !view.configuration.contains(id) {
        return Err(Failure::refused(format!(
            "node {id} is no member: in force are {}",
            in_words(&view.configuration)
        )));
    }
    let changed = client.change_membership(&MembershipChange::Remove(id), left(ends_at)).await;
    let configuration = changed.map_err(|error| change_failure(cluster, &error))?;
    print_members(&format!("node {id} is no member any more"), &configuration, json)
}

pub(super) async fn view_within(
    client: &Client,
    list: &Addresses,
    timeout: Duration,
) -> Result<View, Failure> {
    let late = |_| Failure::environment(format!("the nodes of {list} did not answer in time"));
    tokio::time::timeout(timeout, View::of(client)).await.map_err(late)?
}

/// Prints what was done and the resulting members.
pub(super) fn print_members(
    done: &str,
    configuration: &Configuration,
    json: bool,
) -> Result<(), Failure> {
    if !json {
        return print_line(&format!("{done}: in force are {}", in_words(configuration)));
    }
    let set = |members: &[Member]| {
        Value::from_iter(members.iter().map(|member| {
            json!({
                "id": member.id.0,
                "address": member.address,
                "incarnation": member.incarnation.map(|incarnation| incarnation.to_string()),
            })
        }))
    };
    let object =
        json!({ "voters": set(configuration.voters()), "learners": set(configuration.learners()) });
    print_line(&object.to_string())
}

pub(super) async fn transfer(args: TransferArgs) -> Result<(), Failure> {
    let TransferArgs { client: args, to, json } = args;
    let client: Client = args.connect()?;
    let leader = match (client.transfer_leadership(to.map(NodeId)).await, to) {
        (Ok(leader), _) => leader,
        // The requested node is the leader already.
        (Err(ClientError::Transfer(TransferError::LeadsAlready)), Some(to)) => NodeId(to),
        (Err(error @ ClientError::Transfer(TransferError::NoCandidate)), Some(to)) => {
            let view = view_within(&client, &args.target.cluster, args.timeout).await;
            let members =
                view.map(|view| format!("; in force are {}", in_words(&view.configuration)));
            let members = members.unwrap_or_default();
            return Err(Failure::refused(format!("node {to}: {error}{members}")));
        }
        (Err(error @ ClientError::Transfer(_)), _) => return Err(Failure::refused(error)),
        (Err(error), _) => return Err(error.into()),
    };
    match json {
        true => print_line(&json!({ "leader": leader.0 }).to_string()),
        false => print_line(&format!("node {leader} leads")),
    }
}

pub(super) async fn snapshot(args: SnapshotArgs) -> Result<(), Failure> {
    let SnapshotArgs { client: args, id, json } = args;
    let (client, timeout): (Client, _) = (args.connect()?, args.timeout);
    let nodes = match id {
        Some(id) => vec![NodeId(id)],
        None => {
            let view = View::of(&client).await?;
            let members = view.configuration.members();
            let members = members.into_iter().map(|member| member.id);
            members.filter(|id| view.status(*id).is_some()).collect()
        }
    };
    let taken = nodes.iter().map(|id| client.snapshot(*id, timeout));
    let taken: Vec<_> = nodes.iter().zip(future::join_all(taken).await).collect();
    if json {
        let rows = taken.iter().map(|(id, taken)| match taken {
            Ok(last) => json!({ "id": id.0, "index": last.index.0, "term": last.term.0 }),
            Err(error) => json!({ "id": id.0, "error": error.to_string() }),
        });
        print_line(&Value::from_iter(rows).to_string())?;
    } else {
        for (id, taken) in &taken {
            if let Ok(last) = taken {
                print_line(&format!("node {id} has a snapshot up to entry {}", last.index))?;
            }
        }
    }
    for (id, taken) in taken {
        match taken {
            Ok(_) => {}
            Err(error @ (ClientError::Snapshot(_) | ClientError::NotAdmitted { .. })) => {
                return Err(Failure::refused(format!("node {id}: {error}")));
            }
            Err(ClientError::Unavailable { reason }) => return Err(Failure::environment(reason)),
            Err(error) => return Err(Failure::environment(format!("node {id}: {error}"))),
        }
    }
    Ok(())
}
