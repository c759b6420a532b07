//! The commands that manage a cluster: its members, its leader and its snapshots.

use std::time::{Duration, Instant};

use clap::Args;
use futures::future;
use raft_dashboard::findings::Severity;
use raft_dashboard::labels::is_witness;
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use raft_rsm::{Addresses, ClientError, MembershipChange, MembershipError, TransferError};
use serde_json::{Value, json};

use super::Client;
use super::view::{
    Printout, Reachable, Survey, SurveyArgs, View, catch_up, in_words, log_end_cell, no_members,
    recheck, warning_line,
};
use crate::client::ClientArgs;
use crate::command_line::program;
use crate::failure::Failure;
use crate::output::{self, print_line};
use crate::report::add_findings;
use crate::stdio;

/// The interval at which a waiting command polls the cluster.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// A change says after this time why it waits.
const TELL_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(after_help = "\
The members are those of the current configuration, as the leader reports it. `last` is the last entry of a member's \
log. Of two logs, the one whose last entry has the higher term is newer, whatever the indexes. `durable` is the index up \
to which the log is on the member's disk. `lag` is the number of entries that the leader has and the member lacks. \
`outgoing` marks a voter of the old configuration while a joint configuration is in force. A member that is reachable \
`as another incarnation` has lost its disk, and does not count until it is added again.

Each problem of the cluster is a warning on stderr, or with --json an item of `findings`. Exit code 0 means only that a \
node has reported the members, and a warning says so if that node is not the leader. The exit code is 2 if no node can be \
reached.")]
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
a moment later: clients that know only this node learn the other members from it. Never start it again with its old data.

Exit code 0 means that the cluster has committed a configuration without the node. Other problems of the cluster are \
warnings. The exit code is 1 if the node is no member, or if the cluster refused the change.")]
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
itself.

Exit code 0 means that the printed node has won its election. If --to names the present leader, a majority of the voters \
has confirmed that it still leads. If too few voters can be reached until --timeout, the leader's report that a majority \
answers it suffices, with a warning. The command then watches the leader for at least 5 seconds, even beyond --timeout. \
Other problems of the cluster are warnings. The exit code is 1 if the transfer failed: \
no suitable voter can serve, the old leader remains, or another node than --to leads.")]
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
Nodes also take snapshots by themselves as their logs grow (see their option --snapshot-log-bytes).

Exit code 0 means that the node of --id has a durable snapshot. Without --id, it means this of every member with a state. \
The exit code is 1 if a node has no new entries for a snapshot, and 2 if a snapshot failed or a member cannot be reached.")]
pub(super) struct SnapshotArgs {
    #[command(flatten)]
    client: ClientArgs,
    /// Take a snapshot only on this node [default: on every member]
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
    /// Print a JSON array with the id of each node and the last entry in its snapshot
    #[arg(long)]
    json: bool,
}

pub(super) async fn members(args: MembersArgs) -> Result<(), Failure> {
    let MembersArgs { nodes, json } = args;
    let mut survey = Survey::of(&nodes).await?;
    survey.test_links().await;
    printout(&survey, json)?.print()
}

pub(super) fn printout(survey: &Survey, json: bool) -> Result<Printout, Failure> {
    if survey.statuses.is_empty() {
        return Err(no_members(survey.unknown.iter().cloned()));
    }
    let findings = survey.evidence().findings();
    let view = View::from_statuses(survey.statuses.clone())?;
    if json {
        let mut object = view.json();
        object["cluster"] = json!(survey.cluster.map(|cluster| cluster.to_string()));
        add_findings(&mut object, &findings);
        return Ok(Printout { result: object.to_string(), warnings: Vec::new() });
    }
    let heading = ["node", "address", "role", "incarnation", "reachable", "last", "durable", "lag"];
    let none = || "-".to_owned();
    let number = |number: Option<u64>| number.map_or_else(none, |number| number.to_string());
    let rows = view.rows();
    let cells = rows.iter().map(|row| {
        let witness = if row.is_witness { ", witness" } else { "" };
        let leads = if view.leader == Some(row.member.id) { ", leads" } else { "" };
        [
            row.member.id.to_string(),
            row.member.address.clone(),
            format!("{}{witness}{leads}", row.role),
            row.member.incarnation.map_or_else(none, |incarnation| incarnation.to_string()),
            row.reachable.cell().to_owned(),
            row.last.map_or_else(none, log_end_cell),
            number(row.durable),
            number(row.lag),
        ]
    });
    let mut lines = vec![output::table(heading, &cells.collect::<Vec<_>>()).trim_end().to_owned()];
    lines.extend(catch_up::lines(&survey.statuses));
    if view.configuration.is_joint() {
        lines.push(format!("a joint configuration is in force: {}", in_words(&view.configuration)));
    }
    let outdated = "warning: no leader has reported the members, so this list may be out of date";
    let mut warnings = Vec::from_iter(view.leader.is_none().then(|| outdated.to_owned()));
    warnings.extend(findings.iter().map(warning_line));
    Ok(Printout { result: lines.join("\n"), warnings })
}

pub(super) fn left(ends_at: Instant) -> Duration {
    ends_at.saturating_duration_since(Instant::now())
}

/// Waits before another attempt, and returns true. If too little time is left for an attempt, waits
/// until `ends_at` and returns false.
pub(crate) async fn pause(ends_at: Instant) -> bool {
    let has_time = left(ends_at) >= 2 * ASK_AGAIN;
    tokio::time::sleep(if has_time { ASK_AGAIN } else { left(ends_at) }).await;
    has_time
}

/// Changes the members. If the client has to wait, for example for the end of another change, says why.
pub(super) async fn change_in_turn(
    client: &Client,
    change: &MembershipChange,
    ends_at: Instant,
) -> Result<Configuration, ClientError> {
    let mut changing = std::pin::pin!(client.change_membership(change, left(ends_at)));
    loop {
        if let Ok(changed) = tokio::time::timeout(TELL_AFTER, &mut changing).await {
            return changed;
        }
        if let Some(reason) = client.last_failure() {
            stdio::tell(&format!("note: waiting; the latest attempt: {reason}"));
            return changing.await;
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
    let change = MembershipChange::Remove(id);
    let changed = change_in_turn(&client, &change, ends_at).await;
    let configuration = changed.map_err(|error| change_failure(cluster, &error))?;
    let done = format!("node {id} is no member any more");
    conclude_change(&client, &change, &configuration, &done, json).await
}

/// Checks that `change` is in force, and prints the result and the findings. `configuration` is the leader's
/// answer to the change.
pub(super) async fn conclude_change(
    client: &Client,
    change: &MembershipChange,
    configuration: &Configuration,
    done: &str,
    json: bool,
) -> Result<(), Failure> {
    // A leader answers a needless change without asking the other voters, and may have been replaced.
    let mut statuses = recheck::look(client).await;
    if let MembershipChange::AddVoter(new) | MembershipChange::AddLearner(new) = change {
        // A new node learns of its place a moment after the leader, which is no reason for a warning.
        let ends_at = Instant::now() + Duration::from_secs(2);
        while !matches!(statuses.get(&new.id), Some(Ok(it)) if it.waits_for.is_none())
            && pause(ends_at).await
        {
            statuses = recheck::look(client).await;
        }
    }
    let latest = recheck::confirmed_leader(&statuses).map(|leader| &leader.configuration);
    if let Some(other) =
        latest.into_iter().chain([configuration]).find(|it| !has_effect(change, it))
    {
        return Err(Failure::refused(format!(
            "the leader has accepted the change, but the members differ from it: in force are {}; run this command again",
            in_words(other)
        )));
    }
    print_members(done, configuration, json)?;
    recheck::warn(&statuses);
    Ok(())
}

fn has_effect(change: &MembershipChange, configuration: &Configuration) -> bool {
    let is_in = |set: &[Member], wanted: &Member| {
        set.iter().any(|it| {
            let has_disk = wanted.incarnation.is_none_or(|disk| it.is(wanted.id, disk));
            it.id == wanted.id && it.address == wanted.address && has_disk
        })
    };
    match change {
        MembershipChange::AddVoter(member) => is_in(configuration.voters(), member),
        MembershipChange::AddLearner(member) => is_in(configuration.learners(), member),
        MembershipChange::Remove(id) => !configuration.contains(*id),
        MembershipChange::To(target) => target == configuration,
        _ => false,
    }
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
                "witness": is_witness(member),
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
    let to = to.map(NodeId);
    let ends_at = Instant::now() + args.timeout;
    let leader = match (client.transfer_leadership(to).await, to) {
        // The old leader answers only after it has heard from the new one.
        (Ok(leader), _) => leader,
        (Err(ClientError::Transfer(TransferError::LeadsAlready)), Some(to)) => {
            confirm_leader(&client, to, ends_at).await?
        }
        (Err(error @ ClientError::Transfer(TransferError::NoCandidate)), _) => {
            let view = view_within(&client, &args.target.cluster, args.timeout).await;
            let why = view.map_or_default(|view| why_no_candidate(&view, to));
            let node = to.map_or_default(|to| format!("node {to}: "));
            return Err(Failure::refused(format!("{node}{error}{why}")));
        }
        (Err(error @ ClientError::Transfer(_)), _) => return Err(Failure::refused(error)),
        (Err(error), _) => return Err(error.into()),
    };
    print_line(&match json {
        true => json!({ "leader": leader.0 }).to_string(),
        false => format!("node {leader} leads"),
    })?;
    recheck::warn(&recheck::look(&client).await);
    Ok(())
}

/// Checks the claim of node `id` that it leads already.
async fn confirm_leader(client: &Client, id: NodeId, ends_at: Instant) -> Result<NodeId, Failure> {
    match recheck::wait_for_leader(client, ends_at).await {
        Some(leader) if leader == id => Ok(id),
        Some(leader) => Err(Failure::refused(format!(
            "node {id} has said that it leads, but node {leader} has replaced it; run this command again"
        ))),
        None => Err(Failure::environment(format!(
            "node {id} has said that it leads, but no majority of the voters confirms this; see `{} status`",
            program()
        ))),
    }
}

/// Returns the end of the error text: what is wrong with node `to` or with any follower, and the members.
pub(super) fn why_no_candidate(view: &View, to: Option<NodeId>) -> String {
    let is_wanted = |id: &NodeId| to.map_or(view.leader != Some(*id), |to| to == *id);
    let mut findings = recheck::findings(&view.statuses);
    findings
        .retain(|it| it.severity >= Severity::Unsafe && it.nodes.first().is_some_and(is_wanted));
    let mut parts = Vec::from_iter(findings.iter().map(ToString::to_string));
    let witnesses = view.rows().into_iter().filter(|it| it.is_witness && is_wanted(&it.member.id));
    parts.extend(
        witnesses.map(|it| {
            format!("node {} is a witness, which cannot serve as the leader", it.member.id)
        }),
    );
    parts.push(format!("in force are {}", in_words(&view.configuration)));
    format!("; {}", parts.join("; "))
}

pub(super) async fn snapshot(args: SnapshotArgs) -> Result<(), Failure> {
    let SnapshotArgs { client: args, id, json } = args;
    let (client, timeout): (Client, _) = (args.connect()?, args.timeout);
    let (nodes, left_out) = match id {
        Some(id) => (vec![NodeId(id)], Vec::new()),
        None => reachable_members(&View::of(&client).await?)?,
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
            Err(ClientError::Unavailable { reason, .. }) => {
                return Err(Failure::environment(reason));
            }
            Err(error) => return Err(Failure::environment(format!("node {id}: {error}"))),
        }
    }
    if let Some(id) = left_out.first() {
        return Err(Failure::environment(format!(
            "node {id} cannot be reached as a member, and has taken no snapshot; start it, or choose a node with --id"
        )));
    }
    recheck::warn(&recheck::look(&client).await);
    Ok(())
}

/// Returns the full members that answer, and the other full members. Fails if none answers.
fn reachable_members(view: &View) -> Result<(Vec<NodeId>, Vec<NodeId>), Failure> {
    let mut rows = view.rows();
    rows.retain(|row| !row.is_witness);
    let ids = |is_reachable: bool| {
        let rows = rows.iter().filter(|row| (row.reachable == Reachable::Yes) == is_reachable);
        Vec::from_iter(rows.map(|row| row.member.id))
    };
    let reachable = ids(true);
    if reachable.is_empty() {
        return Err(Failure::environment(
            "no snapshot was taken, because the nodes that answer are no members, or have no state; correct --cluster",
        ));
    }
    Ok((reachable, ids(false)))
}

#[test]
fn change_has_effect_only_with_its_role_address_and_disk() {
    let member = |disk, address: &str| {
        Member::of_incarnation(NodeId(1), raft_rsm::Incarnation(disk), address)
    };
    let members = Configuration::of_members([member(7, "a:1")], [], []);
    assert!(has_effect(&MembershipChange::AddVoter(member(7, "a:1")), &members));
    assert!(has_effect(&MembershipChange::Remove(NodeId(2)), &members));
    for change in [
        MembershipChange::AddVoter(member(7, "b:1")),
        MembershipChange::AddVoter(member(8, "a:1")),
        MembershipChange::AddLearner(member(7, "a:1")),
        MembershipChange::Remove(NodeId(1)),
    ] {
        assert!(!has_effect(&change, &members), "{change:?}");
    }
}
