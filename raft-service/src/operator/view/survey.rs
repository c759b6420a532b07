//! Asks the nodes in `--cluster` for their status and finds disagreements between them, for the
//! commands `status` and `members`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use raft_rsm::raft_core::{Configuration, Incarnation, NodeId, Role};
use raft_rsm::{Addresses, ClientError, ClusterId, ConnectOptions, Identity, Status};

use super::{Statuses, ask_all, foundings, freshest, has_no_data, is_tls_refusal};
use crate::client::{Target, for_each_node};
use crate::failure::Failure;
use crate::operator::Client;
use crate::units::seconds;

/// The options that say which nodes to ask.
#[derive(Args, Debug)]
#[command(about = None)]
pub(crate) struct SurveyArgs {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Treat a node as unreachable after this time without an answer
    #[arg(long, value_name = "SECONDS", default_value = "3", value_parser = seconds)]
    timeout: Duration,
}

/// The answers of the listed nodes, and of the members that they name.
pub(crate) struct Survey {
    /// The cluster that a client would choose from the listed nodes. `None` if no node answers, or
    /// if the nodes belong to different clusters and none of these has a majority.
    pub(crate) cluster: Option<ClusterId>,
    /// The statuses of the nodes of `cluster`.
    pub(crate) statuses: Statuses,
    /// The id, address and identity of each node that answers at an address in `--cluster`, sorted by id. The
    /// id is the one in `--cluster`, or the node's own if `--cluster` has no ids.
    found: Vec<(NodeId, String, Identity)>,
    /// The addresses that do not answer and have no node id in `--cluster`, each with its error.
    silent: Vec<(String, ClientError)>,
    list: Addresses,
    options: ConnectOptions,
}

/// A disagreement between nodes.
pub(crate) struct Warning {
    /// The nodes that the warning is about.
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) text: String,
}

impl Survey {
    pub(crate) async fn of(args: &SurveyArgs) -> Result<Survey, Failure> {
        let target = &args.target;
        let timeout = args.timeout;
        let list = &target.cluster;
        let options = for_each_node(target.options()?, timeout);
        let client: Client = options.connect();
        let connector = client.connector();
        let identify = |address: String| async move {
            let listed =
                list.cluster().and_then(|list| list.addresses().find(|(_, at)| *at == address));
            let answer = connector.identify(&address, timeout).await;
            (listed.map(|(id, _)| id), address, answer)
        };
        let mut asked: FuturesUnordered<_> = list.iter().map(str::to_owned).map(identify).collect();
        let mut answers = Vec::new();
        let mut statuses = None;
        while let Some(answer) = asked.next().await {
            let has_answered = answer.2.is_ok();
            answers.push(answer);
            if has_answered {
                // Fetch the statuses as soon as one node has answered, concurrently with the remaining
                // `identify` calls. Waiting for all these calls first would let one silent address delay
                // the statuses.
                let (rest, all): (Vec<_>, _) = join(asked.collect(), ask_all(&client)).await;
                answers.extend(rest);
                statuses = Some(all);
                break;
            }
        }
        let mut found = Vec::new();
        let mut silent = Vec::new();
        let mut failed = Statuses::new();
        for (id, address, answer) in answers {
            match (answer, id) {
                (Ok(node), _) => found.push((id.unwrap_or(node.node), address, node)),
                (Err(error), id) => {
                    let runs = is_tls_refusal(&error) || has_no_data(&error.reason);
                    let failure = if runs { "" } else { "cannot reach " };
                    let node = id.map_or_else(|| "a node".to_owned(), |id| format!("node {id}"));
                    let reason = format!("{failure}{node}: {}", error.reason);
                    let error = ClientError::Unavailable { reason };
                    match id {
                        Some(id) => _ = failed.insert(id, Err(error)),
                        None => silent.push((address, error)),
                    }
                }
            }
        }
        found.sort_by_key(|(id, ..)| *id);
        let statuses = match statuses {
            Some(Ok(statuses)) => statuses,
            // `ask_all` has failed: `--cluster` has no ids, and its nodes belong to several clusters. Show
            // this error for each node.
            Some(Err(error)) => found.iter().map(|(id, ..)| (*id, Err(error.clone()))).collect(),
            None => failed,
        };
        let cluster = connector.cluster_id();
        let list = list.clone();
        Ok(Survey { cluster, statuses, found, silent, list, options })
    }

    /// If no cluster was chosen, fetches the status of each listed node from whichever cluster it
    /// belongs to. The operator needs these statuses to find out which cluster is the right one.
    pub(crate) async fn ask_each_cluster(&mut self) {
        let clusters = self.clusters();
        if self.cluster.is_some() || clusters.len() < 2 {
            return;
        }
        let asked = self.statuses.keys().map(|id| {
            let cluster = self.found(*id).map(|found| found.cluster).or(clusters.first().copied());
            let client: Client = self.options.clone().cluster_id(cluster).connect();
            async move { (*id, client.status(*id).await) }
        });
        self.statuses = join_all(asked).await.into_iter().collect();
    }

    fn clusters(&self) -> BTreeSet<ClusterId> {
        self.found.iter().map(|(.., found)| found.cluster).collect()
    }

    fn found(&self, id: NodeId) -> Option<&Identity> {
        self.found.iter().find(|(listed, ..)| *listed == id).map(|(.., found)| found)
    }

    /// Returns the listed address of node `id`.
    pub(crate) fn listed(&self, id: NodeId) -> Option<&str> {
        let answered = || self.found.iter().find(|(at, ..)| *at == id).map(|(_, at, _)| &**at);
        self.list.cluster().map_or_else(answered, |list| list.address(id))
    }

    /// Returns the errors of the listed addresses that do not answer, and belong to no known node.
    pub(crate) fn silent(&self) -> impl Iterator<Item = &ClientError> {
        let members = freshest(&self.statuses).map(|status| status.configuration.members());
        let members = members.unwrap_or_default();
        let is_member = move |address: &str| members.iter().any(|member| member.address == address);
        self.silent.iter().filter(move |(address, _)| !is_member(address)).map(|(_, error)| error)
    }

    /// Returns the chosen cluster if node `id` has answered as one of its nodes. Otherwise returns
    /// the cluster of the node that answers at the listed address of `id`.
    pub(crate) fn cluster_of(&self, id: NodeId) -> Option<ClusterId> {
        let chosen = self.cluster.filter(|_| matches!(self.statuses.get(&id), Some(Ok(_))));
        chosen.or_else(|| Some(self.found(id)?.cluster))
    }

    /// Returns whether the wrong node answers at the listed address of `id`: a node with another
    /// id, or a node of another cluster.
    pub(crate) fn is_displaced(&self, id: NodeId) -> bool {
        self.found(id).is_some_and(|found| found.node != id || self.is_foreign(found))
    }

    fn is_foreign(&self, found: &Identity) -> bool {
        self.cluster.is_some_and(|cluster| cluster != found.cluster)
    }

    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let mut warnings = self.of_addresses();
        if let Some(cluster) = self.cluster {
            warnings.extend(self.of_foundings(cluster));
            warnings.extend(self.of_incarnations());
        }
        warnings.extend(self.of_leaders());
        warnings
    }

    fn of_addresses(&self) -> Vec<Warning> {
        let clusters = self.clusters();
        let warning = |(id, address, found): &(NodeId, String, Identity)| {
            let Identity { node, cluster, .. } = found;
            let text = match self.cluster {
                Some(chosen) if chosen != *cluster => format!(
                    "{address} is node {node} of another cluster, {cluster}, and not of cluster {chosen}; after a restore, keep the cluster that `restore` has printed, and start the other nodes again with empty directories; otherwise correct --cluster, or stop that node"
                ),
                None if clusters.len() > 1 => format!(
                    "the nodes belong to different clusters, and {address} is node {node} of cluster {cluster}; correct --cluster, or choose a cluster with --cluster-id"
                ),
                Some(_) | None if node != id => {
                    format!(
                        "{address} is node {node}, but is listed as node {id}; correct --cluster"
                    )
                }
                Some(_) | None => return None,
            };
            Some(Warning { nodes: vec![*id], text })
        };
        self.found.iter().filter_map(warning).collect()
    }

    fn of_foundings(&self, cluster: ClusterId) -> Option<Warning> {
        let foundings = foundings(&self.statuses);
        let groups: Vec<_> = foundings.iter().map(|group| in_words(group)).collect();
        (groups.len() > 1).then(|| Warning {
            nodes: foundings.iter().flatten().map(|status| status.id).collect(),
            text: format!(
                "{} have the same cluster id, {cluster}, but know no incarnation of each other: they are different clusters, probably after a second --init; stop the nodes with the wrong data",
                groups.join(" and ")
            ),
        })
    }

    fn of_incarnations(&self) -> Vec<Warning> {
        let Some(freshest) = freshest(&self.statuses) else { return Vec::new() };
        let warning = |it: &Status| of_incarnation(&freshest.configuration, it.id, it.incarnation);
        self.statuses.values().flatten().filter_map(warning).collect()
    }

    fn of_leaders(&self) -> Option<Warning> {
        let leaders = || self.statuses.values().flatten().filter(|node| node.role == Role::Leader);
        let claims: Vec<_> =
            leaders().map(|node| format!("node {} in term {}", node.id, node.term)).collect();
        (claims.len() > 1).then(|| Warning {
            nodes: leaders().map(|leader| leader.id).collect(),
            text: format!(
                "several nodes say that they lead: {}; if this lasts longer than an election timeout, they are different clusters",
                claims.join(", ")
            ),
        })
    }
}

/// Returns a warning if node `id` has lost its disk, and `incarnation` has not yet replaced the lost one.
fn of_incarnation(
    members: &Configuration,
    id: NodeId,
    incarnation: Incarnation,
) -> Option<Warning> {
    let named = members.member(id)?.incarnation?;
    let text = if named != incarnation {
        format!(
            "node {id} has incarnation {incarnation}, but the member is incarnation {named}: the node has another data directory, and does not count until it is added again"
        )
    } else if members.is_voter(id) && !members.is_voter_as(id, incarnation) {
        format!(
            "node {id} has a new data directory, and is not a voter again yet; stop no other voter; if the node does not catch up, its log says why"
        )
    } else {
        return None;
    };
    Some(Warning { nodes: vec![id], text })
}

fn in_words(nodes: &[&Status]) -> String {
    let ids: Vec<_> = nodes.iter().map(|status| status.id.to_string()).collect();
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}

#[cfg(test)]
mod tests {
    use raft_rsm::raft_core::Member;

    use super::super::role;
    use super::*;

    /// Until the last step, the operator must not conclude that the cluster tolerates another failure.
    #[test]
    fn new_disk_has_a_warning_until_it_is_a_voter() {
        let id = NodeId(3);
        let lost = Member::of_incarnation(id, Incarnation(30), "");
        let new = Member::of_incarnation(id, Incarnation(31), "");
        let warning = |members| of_incarnation(members, id, Incarnation(31)).map(|it| it.text);

        let unknown = Configuration::of_members([lost.clone()], [], []);
        assert!(warning(&unknown).unwrap().contains("but the member is incarnation"));

        let learning = Configuration::of_members([lost], [], [new.clone()]);
        assert!(warning(&learning).unwrap().contains("is not a voter again yet"));
        assert_eq!(role(&learning, &new), "learner");

        let promoted = learning.with_voter(new.clone());
        assert_eq!(warning(&promoted), None);
        assert_eq!(role(&promoted, &new), "voter");
    }
}
