//! Asks the nodes in `--cluster` for their identity and their status, for the commands
//! `status` and `members`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use futures::StreamExt;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use raft_dashboard::findings::Evidence;
use raft_rsm::raft_core::NodeId;
use raft_rsm::{Addresses, ClientError, ClusterId, ConnectOptions, Identity, Status};

use super::links::Links;
use super::{Statuses, ask_all, freshest, has_no_data, is_tls_refusal};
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
    /// Treat a node as unreachable after this time without an answer [default: 3, or longer if
    /// a node answers slowly]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    timeout: Option<Duration>,
}

const TIMEOUT: Duration = Duration::from_secs(3);

/// A test of a link lasts at least this long, because a short `--timeout` must not make a slow link look cut.
const LINK_WAIT_MIN: Duration = Duration::from_secs(2);

/// By default, the nodes get at least this multiple of the time that the slowest node took to say its id,
/// because a status needs further round trips.
const SLOWEST_ANSWER_FACTOR: u32 = 4;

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
    /// The errors of the listed addresses that do not answer, and belong to no known node.
    pub(crate) unknown: Vec<ClientError>,
    /// A status from an earlier survey, if there was one.
    pub(crate) earlier: Option<Status>,
    /// Empty until [`Survey::test_links`].
    pub(crate) links: Links,
    client: Client,
    /// How long each node had for its answer.
    timeout: Duration,
    list: Addresses,
    options: ConnectOptions,
}

impl Survey {
    pub(crate) async fn of(args: &SurveyArgs) -> Result<Survey, Failure> {
        Survey::within(&args.target, args.timeout).await
    }

    async fn within(target: &Target, given: Option<Duration>) -> Result<Survey, Failure> {
        let began_at = Instant::now();
        let timeout = given.unwrap_or(TIMEOUT);
        let list = &target.cluster;
        let options = for_each_node(target.options()?, timeout);
        let client: Client = options.connect();
        let connector = client.connector();
        let identify = |address: String| async move {
            let listed =
                list.cluster().and_then(|list| list.addresses().find(|(_, at)| *at == address));
            let answer = connector.identify(&address, timeout).await;
            (listed.map(|(id, _)| id), address, answer, began_at.elapsed())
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
        let slowest = answers.iter().filter(|answer| answer.2.is_ok()).map(|answer| answer.3).max();
        let needed = slowest.unwrap_or_default() * SLOWEST_ANSWER_FACTOR;
        if given.is_none() && needed > timeout {
            return Box::pin(Survey::within(target, Some(needed))).await;
        }
        let mut found = Vec::new();
        let mut silent = Vec::new();
        let mut failed = Statuses::new();
        for (id, address, answer, _) in answers {
            match (answer, id) {
                (Ok(node), _) => found.push((id.unwrap_or(node.node), address, node)),
                (Err(error), id) => {
                    let runs = is_tls_refusal(&error) || has_no_data(error.cause());
                    let failure = if runs { "" } else { "cannot reach " };
                    let node = id.map_or_else(|| "a node".to_owned(), |id| format!("node {id}"));
                    let reason = format!("{failure}{node}: {}", error.reason);
                    let error = ClientError::Unavailable { reason, cause: error.cause() };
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
        let members = freshest(&statuses).map(|status| status.configuration.members());
        let members = members.unwrap_or_default();
        silent.retain(|(address, _)| members.iter().all(|member| member.address != *address));
        let unknown = silent.into_iter().map(|(_, error)| error).collect();
        let links = Links::default();
        let client = client.clone();
        Ok(Survey {
            cluster,
            statuses,
            found,
            unknown,
            earlier: None,
            links,
            client,
            timeout,
            list,
            options,
        })
    }

    pub(crate) async fn test_links(&mut self) {
        let wait = self.timeout.max(LINK_WAIT_MIN);
        self.links = Links::test(&self.client, &self.statuses, wait).await;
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

    pub(crate) fn evidence(&self) -> Evidence<'_> {
        let mut evidence = Evidence::new(&self.statuses, SystemTime::now());
        evidence.earlier = self.earlier.as_ref();
        evidence.cluster = self.cluster;
        evidence.found = &self.found;
        evidence.unknown = &self.unknown;
        evidence.cut = &self.links.cut;
        evidence
    }
}

#[cfg(test)]
mod tests;
