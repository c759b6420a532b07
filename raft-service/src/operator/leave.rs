//! The command `leave`: removes the node of this machine.

use std::time::Instant;

use clap::Args;
use raft_rsm::{Cluster, MembershipChange, NodeId};

use super::Client;
use super::members::{change_failure, change_in_turn, conclude_change, view_within};
use super::view::addresses;
use crate::client::ClientArgs;
use crate::command_line::named;
use crate::failure::Failure;
use crate::node::own_id::{host_names, local_member};
use crate::stdio::finish;

#[derive(Debug, Args)]
#[command(after_help = named("\
Examples:
  {program} leave --cluster $CLUSTER           # on the machine or in the pod of the node
  {program} leave --cluster $CLUSTER --id 5    # anywhere, also after the node is gone

Run this command before you take a node away for ever. A member that is merely stopped still counts, so the cluster \
tolerates one failure less. Do not run it at each stop: a node that has left returns only through `add`. A leader transfers \
leadership first. Stop the node afterwards, and delete its data. With TLS, the command needs the role operator, which the \
certificate of a node lacks.

Unlike `remove`, the command reads the settings of the node, such as RAFT_ID, and succeeds if the node has left already. \
It waits up to --timeout for the end of another change of membership.

Exit code 0 means that the committed configuration lacks the node. Other problems of the cluster are warnings. \
The exit code is 1 if the cluster refused the change, for example because the node is the last voter."))]
pub(super) struct LeaveArgs {
    #[command(flatten)]
    client: ClientArgs,
    /// The id of the node [default: the member with the address of --advertise or --listen, or else with the
    /// host name of this machine]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// The option --advertise of the node
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// The option --listen of the node
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Print the resulting members as a JSON object
    #[arg(long)]
    json: bool,
}

pub(super) async fn leave(args: LeaveArgs) -> Result<(), Failure> {
    let LeaveArgs { client: args, id, advertise, listen, json } = args;
    let hosts = host_names();
    let own = |cluster: &Cluster| {
        let listed = |own: &String| cluster.addresses().find(|(_, address)| address == own);
        // Fall back to the host name only without `--advertise`. If the advertised address is not in
        // `cluster`, neither is this node. A `--listen` address that is not in `cluster` does not prove that
        // this node is missing from the list, because a node may listen on a different address from its
        // listed one.
        let by_host = || local_member(&hosts, cluster).filter(|_| advertise.is_none());
        advertise.iter().chain(&listen).find_map(listed).map(|(id, _)| id).or_else(by_host)
    };
    let id = id.map(NodeId).or_else(|| own(args.target.cluster.cluster()?));
    let list = &args.target.cluster;
    let ends_at = Instant::now() + args.timeout;
    let client: Client = args.connect()?;
    let view = view_within(&client, list, args.timeout).await?;
    let id = id.or_else(|| own(&addresses(&view.configuration)?)).ok_or_else(|| {
        let host = hosts.first().map_or("", String::as_str);
        Failure::environment(match &advertise {
            Some(address) => format!("no member has the address {address}; use --id"),
            None => format!("no member has the host name {host:?} of this machine; use --id"),
        })
    })?;
    let change = MembershipChange::Remove(id);
    let changed = change_in_turn(&client, &change, ends_at).await;
    let configuration = changed.map_err(|error| change_failure(list, &error))?;
    let done = if view.configuration.contains(id) { "has left" } else { "is no member" };
    finish();
    let done = format!("node {id} {done}");
    conclude_change(&client, &change, &configuration, &done, json).await
}
