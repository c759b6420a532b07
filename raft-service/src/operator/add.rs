//! The command `add`: adds one node, or all listed nodes.

mod moves;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use futures::StreamExt;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use raft_rsm::transport::IdentifyError;
use raft_rsm::{
    Addresses, Cause, Cluster, ClusterId, Identity, JoinError, MembershipChange, cluster_to_join,
};

use self::moves::{Reached, Verdict};
use super::Client;
use super::members::{
    change_failure, change_in_turn, conclude_change, left, pause, print_members, view_within,
};
use super::view::{View, catch_up, has_no_data, is_tls_refusal, no_members, recheck};
use crate::addresses::of_node;
use crate::client::{Target, for_command};
use crate::command_line::{named, program};
use crate::failure::Failure;
use crate::stdio::{finish, tell};
use crate::units::seconds;

/// The time limit for a node to identify itself. A node that takes longer counts as unreachable.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the final check of `--all` waits for a member that does not answer. The member may be restarting
/// with a new data directory. In that case it has to be added again, and `--all` should not report success
/// yet.
const SILENT_MEMBER_WAIT: Duration = Duration::from_secs(3);

/// How long `--all` waits for the members to reach a node that runs. They may be starting, or may not resolve the
/// node's name yet.
const UNREACHED_WAIT: Duration = Duration::from_secs(10);

/// The address that each listed node shall have as a member.
type Places = BTreeMap<NodeId, String>;

/// The id of each listed node, and the answer from its address.
type Answers = Vec<(NodeId, Result<Identity, IdentifyError>)>;

#[derive(Debug, Args)]
#[command(after_help = named("\
Examples:
  {program} node --id 4 --cluster $CLUSTER --data node4 --listen 10.0.0.4:7101 --join    # on the new machine
  {program} add --cluster $CLUSTER --id 4 --address 10.0.0.4:7101
  {program} add --cluster $LONGER_LIST --all    # after the new nodes were started with this list and --auto

The command first asks the node at the address for its identity. The node then receives the log as a learner, and becomes \
a voter when it has caught up. The progress appears on stderr. If this takes too long, the node stays a learner; run the same command again to continue. \
Use the same command to add a node that has lost its disk and was started with --rejoin, under its old id, and to change \
the address of a member. With --learner, the node gets no vote; a voter loses its vote.

With --all, a member keeps its address if the cluster still reaches it there, so --cluster may list forwarded ports. If the \
member has moved, the command records the listed address. If it cannot tell, it fails; then use --id with --address. It \
also waits until each member that has lost its disk has returned, and fails if the listed nodes belong to different clusters.

Exit code 0 means that the node is a member, with the given role, and with the given address unless a note says that it keeps \
its own. With --all, it means this of each listed node. Other problems of the cluster are warnings. The exit code is 1 if the cluster refused the change or has not completed \
it yet."))]
pub(super) struct AddArgs {
    #[command(flatten)]
    target: Target,
    /// The id of the node
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..), required_unless_present = "all")]
    id: Option<u64>,
    /// The address at which the other nodes reach it [default: its address in --cluster, unless they reach
    /// a member only at its present address]
    #[arg(long, value_name = "HOST:PORT", value_parser = of_node)]
    address: Option<String>,
    /// Make each node in --cluster a voter, and wait for nodes that do not run yet. With --learner,
    /// add each node that is no member as a learner
    #[arg(long, conflicts_with_all = ["id", "address"])]
    all: bool,
    /// Add the node as a learner, which has no vote
    #[arg(long)]
    learner: bool,
    /// Give up after this time; the change may still be completed later
    #[arg(long, value_name = "SECONDS", default_value = "120", value_parser = seconds)]
    timeout: Duration,
    /// Print the resulting members as a JSON object
    #[arg(long)]
    json: bool,
}

pub(super) async fn add(args: AddArgs) -> Result<(), Failure> {
    let AddArgs { target, id, address, all: _, learner, timeout, json } = args;
    let client = for_command(target.options()?, timeout).connect();
    let adding =
        Adding { client, list: &target.cluster, learner, ends_at: Instant::now() + timeout };
    let Some(id) = id.map(NodeId) else {
        let view = adding.all().await?;
        // Flush the progress messages on stderr, so that they appear before the result.
        finish();
        print_members("all listed nodes are members", &view.configuration, json)?;
        recheck::warn(&view.statuses);
        return Ok(());
    };
    let is_explicit = address.is_some();
    let address = address.as_deref().or_else(|| target.cluster.cluster()?.address(id));
    let address = address.ok_or_else(|| {
        Failure::environment(format!("--cluster has no address of node {id}; use --address"))
    })?;
    of_node(address).map_err(|problem| Failure::environment(format!("{address}: {problem}")))?;
    if target.cluster.cluster().is_none() {
        adding.client.discover().await.map_err(|error| no_members([error]))?;
    }
    let (address, via) = match is_explicit {
        true => (address.to_owned(), adding.way_to(id, address).await.unwrap_or(address)),
        false => (
            adding.address_behind(id, address).await.unwrap_or_else(|| address.to_owned()),
            address,
        ),
    };
    let (change, configuration) = adding.one(id, &address, via, learner).await?;
    conclude_change(&adding.client, &change, &configuration, &done(id, &address, learner), json)
        .await
}

struct Adding<'a> {
    client: Client,
    list: &'a Addresses,
    learner: bool,
    ends_at: Instant,
}

impl Adding<'_> {
    /// Adds, one at a time, each listed node that lacks its role or its address.
    async fn all(&self) -> Result<View, Failure> {
        let listed = self.list.cluster().ok_or_else(|| {
            Failure::environment("--all needs the ids in --cluster; expected ID=HOST:PORT,...")
        })?;
        let mut configuration = self.wait_for_member(listed).await?.configuration;
        let mut places = Places::new();
        for (id, via) in listed.addresses() {
            places.insert(id, self.choose_address(&configuration, id, via).await?);
        }
        let may_be_forwarded = listed.addresses().any(|(id, via)| places[&id] != via);
        for (id, via) in listed.addresses() {
            let address = &places[&id];
            if self.has_place(&configuration, id, address) {
                continue;
            }
            of_node(address)
                .map_err(|problem| Failure::environment(format!("{address}: {problem}")))?;
            self.wait_for_start(id, via).await?;
            if may_be_forwarded && !configuration.contains(id) {
                self.wait_until_reached(&configuration, id, address).await?;
            }
            // A voter that only changes its address keeps its vote.
            let learner = self.learner && !configuration.is_voter(id);
            let added = self.one(id, address, via, learner).await;
            if added.is_err() {
                // Check whether the addition failed because a node of another cluster has meanwhile started
                // at a listed address. In that case `ask` fails, and its error gives better advice than the
                // error in `added`.
                let _ = self.ask(listed).await?;
            }
            configuration = added?.1;
            tell(&done(id, address, learner));
        }
        self.confirm(listed, &places).await
    }

    /// Returns the address that `--all` gives node `id`: the `listed` one, unless a member has not moved.
    async fn choose_address(
        &self,
        members: &Configuration,
        id: NodeId,
        listed: &str,
    ) -> Result<String, Failure> {
        let Some(member) = members.member(id).filter(|it| has_other_address(it, listed)) else {
            return Ok(listed.to_owned());
        };
        let old = &member.address;
        let doubt = format!("cannot tell whether member {id} has moved from {old} to {listed}");
        let mut ends_at = self.ends_at;
        let mut has_told = false;
        loop {
            let found = self.find(id, listed).await;
            let wanted = found.clone().unwrap_or_else(|_| Member::new(id, listed));
            let reason = match (moves::judge(&self.client, members, member, &wanted).await, found) {
                (Verdict::Stays, _) => return Ok(keep(member, listed)),
                (Verdict::Moved, Ok(_)) => {
                    tell(&format!("note: member {id} has moved from {old} to {listed}"));
                    return Ok(listed.to_owned());
                }
                (Verdict::Unknown, Ok(_)) => {
                    ends_at = ends_at.min(Instant::now() + UNREACHED_WAIT);
                    "the members confirm neither address".to_owned()
                }
                // A member that is down answers at neither address, although it may not have moved.
                (Verdict::Moved | Verdict::Unknown, Err(reason)) => reason,
            };
            if !std::mem::replace(&mut has_told, true) {
                tell(&format!("note: waiting for node {id}: {reason}"));
            }
            if !pause(ends_at).await {
                return Err(Failure::environment(format!(
                    "{doubt}: {reason}; if it has not moved, list it with {old} or leave it out; otherwise {}",
                    self.advice(id)
                )));
            }
        }
    }

    /// Fails if the members keep saying that they do not reach the new node `id` at `address`.
    async fn wait_until_reached(
        &self,
        members: &Configuration,
        id: NodeId,
        address: &str,
    ) -> Result<(), Failure> {
        let ends_at = self.ends_at.min(Instant::now() + UNREACHED_WAIT);
        let node = Member::new(id, address);
        while Reached::ask(&self.client, members, &node).await.by_cluster() == Some(false) {
            if !pause(ends_at).await {
                return Err(Failure::refused(format!(
                    "the members do not reach node {id} at {address}; {}",
                    self.advice(id)
                )));
            }
        }
        Ok(())
    }

    fn advice(&self, id: NodeId) -> String {
        format!(
            "run `{} add --id {id} --address ADDRESS --cluster {}` with the address at which the other nodes reach it, and with --learner for a learner",
            program(),
            self.list
        )
    }

    /// Returns the recorded address of member `id`, if the cluster reaches it there and not at the `listed` one.
    async fn address_behind(&self, id: NodeId, listed: &str) -> Option<String> {
        let members = self.first_members().await?;
        let member = members.member(id).filter(|it| has_other_address(it, listed))?;
        let found = self.find(id, listed).await.ok()?;
        let is_forwarded = !Reached::ask(&self.client, &members, &found).await.by_cluster()?
            && self.is_also_at(&members, found, &member.address).await;
        is_forwarded.then(|| keep(member, listed))
    }

    /// Returns the listed address of node `id`, if only the cluster reaches that node at `address`.
    async fn way_to(&self, id: NodeId, address: &str) -> Option<&str> {
        let listed = self.list.cluster()?.address(id).filter(|it| *it != address)?;
        if self.find(id, address).await.is_ok() {
            return None;
        }
        let found = self.find(id, listed).await.ok()?;
        self.is_also_at(&self.first_members().await?, found, address).await.then_some(listed)
    }

    async fn is_also_at(&self, members: &Configuration, mut node: Member, address: &str) -> bool {
        address.clone_into(&mut node.address);
        Reached::ask(&self.client, members, &node).await.by_cluster() == Some(true)
    }

    /// Returns the members as the fastest node knows them, so that a dead node delays nothing.
    async fn first_members(&self) -> Option<Configuration> {
        let asked = self.client.nodes().into_iter().map(|id| self.client.status(id));
        let mut asked = FuturesUnordered::from_iter(asked);
        let time_limit = IDENTIFY_TIMEOUT.min(left(self.ends_at) / 4);
        loop {
            let answer = tokio::time::timeout(time_limit, asked.next()).await.ok()??;
            if let Ok(status) = answer
                && !status.configuration.voters().is_empty()
            {
                return Some(status.configuration);
            }
        }
    }

    /// Returns node `id` as it answers at `address`, or the reason why it does not.
    async fn find(&self, id: NodeId, address: &str) -> Result<Member, String> {
        let time_limit = IDENTIFY_TIMEOUT.min(left(self.ends_at) / 2);
        match self.client.connector().identify(address, time_limit).await {
            Ok(found) if found.node == id => {
                Ok(Member::of_incarnation(id, found.incarnation, address))
            }
            Ok(found) => Err(format!("node {} listens at {address}", found.node)),
            Err(error) if error.is_from_empty(id) => Ok(Member::new(id, address)),
            Err(error) => Err(error.reason),
        }
    }

    /// Asks each listed node for its identity, and fetches the cluster's current members. Fails if the nodes
    /// belong to different clusters.
    async fn ask(&self, listed: &Cluster) -> Result<(Answers, Result<View, Failure>), Failure> {
        // Allow at least `IDENTIFY_TIMEOUT`, even beyond the time limit of the command. Otherwise the final
        // check would fail after a change that was completed just in time. Each `identify` gets at most a
        // quarter of the time, so that a silent node cannot use it all.
        let left = left(self.ends_at).max(IDENTIFY_TIMEOUT);
        let connector = self.client.connector();
        let time_limit = IDENTIFY_TIMEOUT.min(left / 4);
        let identify = async |(id, address)| (id, connector.identify(address, time_limit).await);
        let answers = join_all(listed.addresses().map(identify));
        let (answers, view) = join(answers, view_within(&self.client, self.list, left)).await;
        check_one_cluster(&answers)?;
        Ok((answers, view))
    }

    /// Waits until a listed node reports the cluster's members. The wait is needed because all nodes might
    /// still be starting. Gives up early if a node refuses the TLS connection.
    async fn wait_for_member(&self, listed: &Cluster) -> Result<View, Failure> {
        let mut has_told = false;
        loop {
            let (answers, view) = self.ask(listed).await?;
            let is_refused =
                answers.iter().any(|(_, answer)| answer.as_ref().is_err_and(is_tls_refusal));
            if view.is_ok() || is_refused {
                return view;
            }
            if !std::mem::replace(&mut has_told, true) {
                tell(&format!("note: waiting for a member among {}", self.list));
            }
            if !pause(self.ends_at).await {
                return view;
            }
        }
    }

    /// Waits until a node answers, because the new nodes may have been started a moment ago.
    async fn wait_for_start(&self, id: NodeId, address: &str) -> Result<(), Failure> {
        let mut has_told = false;
        let time_limit = || left(self.ends_at).min(IDENTIFY_TIMEOUT);
        while let Err(error) = self.client.connector().identify(address, time_limit()).await
            && !has_no_data(error.cause())
        {
            if !std::mem::replace(&mut has_told, true) {
                tell(&format!("note: waiting for node {id}: {}", error.reason));
            }
            if !pause(self.ends_at).await {
                return Err(no_answer(id, &error));
            }
        }
        Ok(())
    }

    /// Waits until a leader reports each listed node as a member, with its chosen address. For each node that
    /// answers, the member must also have the node's current incarnation.
    async fn confirm(&self, listed: &Cluster, places: &Places) -> Result<View, Failure> {
        let silence_ends_at = self.ends_at.min(Instant::now() + SILENT_MEMBER_WAIT);
        let mut told = None;
        loop {
            let (answers, view) = self.ask(listed).await?;
            if view.is_err() && pause(self.ends_at).await {
                continue;
            }
            let view = view?;
            if let Some(failure) = self.reason_to_wait(&answers, &view) {
                if told.as_ref() != Some(&failure) {
                    tell(&format!("note: waiting: {failure}"));
                }
                if !pause(self.ends_at).await {
                    return Err(failure);
                }
                told = Some(failure);
                continue;
            }
            for (id, address) in places {
                if !self.has_place(&view.configuration, *id, address) {
                    return Err(Failure::refused(format!(
                        "node {id} at {address} lacks its place, because the members have changed meanwhile; run this command again"
                    )));
                }
            }
            let have_all_answered = answers.iter().all(|(_, answer)| answer.is_ok());
            if have_all_answered || !pause(silence_ends_at).await {
                return Ok(view);
            }
        }
    }

    /// Returns why the members in `view` are not final yet, as the error for the case that this lasts.
    fn reason_to_wait(&self, answers: &Answers, view: &View) -> Option<Failure> {
        let is_missing = |(id, answer): &&(NodeId, Result<Identity, IdentifyError>)| match answer {
            Ok(found) => found.node == *id && !self.has_role(&view.configuration, found),
            Err(error) => has_no_data(error.cause()),
        };
        if let Some((id, _)) = answers.iter().find(is_missing) {
            return Some(Failure::refused(format!(
                "node {id} has lost its data, and does not count yet; with --auto it returns by itself, and otherwise with `{} add --cluster {} --id {id}`",
                program(),
                self.list
            )));
        }
        if view.leader.is_none() {
            return Some(Failure::environment(
                "no leader has confirmed the members; start a majority of the voters",
            ));
        }
        let is_changing = view.configuration.is_joint();
        is_changing.then(|| Failure::refused("a change of the voters is not complete"))
    }

    /// Returns whether node `id` has this address, and is a voter. With `--learner`, any member will do.
    fn has_place(&self, configuration: &Configuration, id: NodeId, address: &str) -> bool {
        let has_address = configuration.member(id).is_some_and(|it| it.address == address);
        has_address && (self.learner || configuration.is_voter(id))
    }

    fn has_role(&self, configuration: &Configuration, found: &Identity) -> bool {
        let is_found = |member: &Member| member.is(found.node, found.incarnation);
        configuration.voters().iter().any(is_found)
            || (self.learner && configuration.learners().iter().any(is_found))
    }

    /// Returns the change that the leader has carried out, and the resulting members. The cluster records
    /// `address`, and this command reaches the node at `via`.
    async fn one(
        &self,
        id: NodeId,
        address: &str,
        via: &str,
        learner: bool,
    ) -> Result<(MembershipChange, Configuration), Failure> {
        let Adding { client, list, ends_at, .. } = self;
        let member = match identify_node(client, list, id, via, *ends_at).await? {
            Some(identity) => Member::of_incarnation(id, identity.incarnation, address),
            // The node runs with `--auto` and has no data yet. It creates its data directory once
            // the configuration contains its id and its address.
            None => Member::new(id, address),
        };
        client.connector().learn(&[(id, via.to_owned())]);
        if member.incarnation.is_some()
            && let Ok(Ok(status)) = tokio::time::timeout(IDENTIFY_TIMEOUT, client.status(id)).await
            && status.waits_for_right_program()
            && let Some(reason) = status.waits_for
        {
            return Err(Failure::refused(format!("node {id} waits for {reason}")));
        }
        let change = match learner {
            true => MembershipChange::AddLearner(member),
            false => MembershipChange::AddVoter(member),
        };
        let changing = change_in_turn(client, &change, *ends_at);
        let changed = catch_up::show_during(changing, client, id).await;
        let configuration = changed.map_err(|error| change_failure(list, &error))?;
        Ok((change, configuration))
    }
}

fn has_other_address(member: &Member, listed: &str) -> bool {
    !member.address.is_empty() && member.address != listed
}

/// Tells the operator that `member` keeps its address, and returns that address.
fn keep(Member { id, address, .. }: &Member, listed: &str) -> String {
    tell(&format!(
        "note: member {id} is listed with {listed}, but keeps the address {address}, where it still answers"
    ));
    address.clone()
}

fn done(id: NodeId, address: &str, learner: bool) -> String {
    format!("node {id} at {address} is a {}", if learner { "learner" } else { "voter" })
}

/// Fails if the nodes that answer belong to different clusters. Without this check, the client would
/// silently choose the cluster with the most nodes. After a restore, that is the old cluster and not the
/// restored one.
fn check_one_cluster(answers: &Answers) -> Result<(), Failure> {
    let mut clusters: BTreeMap<ClusterId, Vec<String>> = BTreeMap::new();
    for (id, answer) in answers {
        if let Ok(found) = answer {
            clusters.entry(found.cluster).or_default().push(id.to_string());
        }
    }
    if clusters.len() < 2 {
        return Ok(());
    }
    let group = |(cluster, ids): (&ClusterId, &Vec<String>)| {
        let plural = if ids.len() == 1 { "" } else { "s" };
        format!("cluster {cluster} has node{plural} {}", ids.join(", "))
    };
    Err(Failure::environment(format!(
        "the listed nodes belong to different clusters: {}; after a restore, keep the cluster that `restore` has printed, and start the other nodes again with empty directories; otherwise correct --cluster",
        clusters.iter().map(group).collect::<Vec<_>>().join(", and ")
    )))
}

fn no_answer(id: NodeId, error: &IdentifyError) -> Failure {
    let advice = match is_tls_refusal(error) {
        true => "",
        false => {
            "; start the node first, with --auto, with --join, or with --rejoin if it has lost its disk"
        }
    };
    Failure::environment(format!("cannot identify node {id}: {}{advice}", error.reason))
}

/// Asks the node at an address for its identity, and checks that it is the expected node of the expected
/// cluster. Gives up at `ends_at`.
///
/// Returns `None` if the expected node runs with `--auto`, and has no data yet.
async fn identify_node(
    client: &Client,
    list: &Addresses,
    id: NodeId,
    address: &str,
    ends_at: Instant,
) -> Result<Option<Identity>, Failure> {
    let connector = client.connector();
    let time_limit = || left(ends_at).min(IDENTIFY_TIMEOUT);
    let identity = match connector.identify(address, time_limit()).await {
        Ok(identity) => identity,
        Err(error) if error.cause() == Cause::OtherProgram => {
            return Err(Failure::refused(error.reason));
        }
        Err(error) if error.is_from_empty(id) => {
            return Ok(None);
        }
        Err(error) => return Err(no_answer(id, &error)),
    };
    if identity.node != id {
        return Err(Failure::environment(format!(
            "node {} listens at {address}, not node {id}",
            identity.node
        )));
    }
    // The node to add must belong to the same cluster as the other nodes in `--cluster`. If `--cluster` lists
    // only the node to add, ask for the cluster id at the address that is listed for it. The node may have
    // moved away from that address, so skip the check if nothing answers there.
    let joined = match (connector.cluster_id(), list.cluster()) {
        (Some(chosen), _) => Ok(chosen),
        (None, Some(cluster)) => {
            cluster_to_join(connector.as_ref(), cluster, id, time_limit()).await
        }
        (None, None) => return Ok(Some(identity)),
    };
    let joined = match joined {
        Err(JoinError::NobodyToAsk { cluster }) => {
            let nobody = NodeId(0);
            match cluster_to_join(connector.as_ref(), &cluster, nobody, time_limit()).await {
                Err(JoinError::NoAnswer { .. }) => return Ok(Some(identity)),
                joined => joined,
            }
        }
        joined => joined,
    };
    match joined {
        Ok(joined) if joined != identity.cluster => Err(Failure::environment(format!(
            "node {id} at {address} belongs to cluster {}, not to {joined}; start it with an empty directory and --join",
            identity.cluster
        ))),
        Ok(_) => Ok(Some(identity)),
        Err(error) => Err(Failure::environment(error)),
    }
}
