//! The state of one group on all hosts.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use futures::future::join_all;
use raft_rsm::NodeId;
use raft_rsm::host::{GroupError, GroupId, GroupStatus, HostClient};
use serde_json::{Value, json};

/// The answers of all hosts about one group. At least one host has a replica.
#[derive(Debug)]
pub struct Group {
    /// The answer of each host.
    pub answers: BTreeMap<NodeId, Result<GroupStatus, GroupError>>,
    /// The status of the leader, or else of the most up-to-date replica.
    pub freshest: GroupStatus,
    /// The host of the leader, if it has answered.
    pub leader: Option<NodeId>,
}

impl Group {
    /// Asks all hosts that the client knows. Fails if none of them shows a replica.
    pub async fn of(client: &HostClient, id: GroupId) -> Result<Group, GroupError> {
        let ask = |host| async move { (host, client.describe(host, id).await) };
        let answers = BTreeMap::from_iter(join_all(client.hosts().into_iter().map(ask)).await);
        let replicas = answers.iter().filter_map(|(host, it)| Some((*host, it.as_ref().ok()?)));
        let found = replicas.max_by_key(|(host, it)| (it.term, it.leader == Some(*host), it.last));
        if let Some((host, freshest)) = found {
            let leader = freshest.leader.filter(|it| *it == host);
            let freshest = freshest.clone();
            return Ok(Group { answers, freshest, leader });
        }
        let errors = answers.into_values().filter_map(Result::err);
        let rank = |it: &_| (*it == GroupError::Destroyed(id), *it != GroupError::Unknown(id));
        Err(match errors.max_by_key(rank) {
            Some(GroupError::Unavailable(why, cause)) => GroupError::Unavailable(
                format!("no host that answers has group {id}: {why}"),
                cause,
            ),
            error => error.unwrap_or(GroupError::Unknown(id)),
        })
    }

    /// Answers `GET /v1/groups/{id}`. An error consists of the HTTP status, an error code and a message.
    pub async fn get(
        client: &HostClient,
        id: &str,
    ) -> Result<Value, (StatusCode, &'static str, String)> {
        let bad = "the id of a group is a number below 2^64";
        let id = id.parse().map_err(|_| (StatusCode::BAD_REQUEST, "bad-group", bad.to_owned()))?;
        let (status, code, error) = match Group::of(client, GroupId(id)).await {
            Ok(group) => return Ok(group.json()),
            Err(error @ GroupError::Unknown(_)) => (StatusCode::NOT_FOUND, "no-group", error),
            Err(error @ GroupError::Destroyed(_)) => (StatusCode::GONE, "destroyed", error),
            Err(error) => (StatusCode::SERVICE_UNAVAILABLE, "no-answer", error),
        };
        Err((status, code, error.to_string()))
    }

    /// Returns the replicas that have answered, with their hosts.
    pub fn replicas(&self) -> impl Iterator<Item = (NodeId, &GroupStatus)> {
        self.answers.iter().filter_map(|(host, it)| Some((*host, it.as_ref().ok()?)))
    }

    /// Returns advice for the operator if the replicas belong to several groups with this id.
    #[must_use]
    pub fn same_id(&self) -> Option<String> {
        let id = self.freshest.id;
        let (first, one) = self.replicas().next()?;
        let (other, _) = self.replicas().find(|(_, it)| it.origin() != one.origin())?;
        Some(format!(
            "hosts {first} and {other} have different groups with the id {id}; save each with `group backup {id} \
             --host HOST`, restore them under new ids, and destroy this id"
        ))
    }

    /// Returns the hosts of the voters.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        self.freshest.configuration.voters().iter().map(|voter| voter.id).collect()
    }

    /// Returns advice for the operator if no leader has answered, and the voters that have answered do not
    /// form a majority.
    #[must_use]
    pub fn lack_of_majority(&self) -> Option<String> {
        let id = self.freshest.id;
        let voters = self.voters();
        // A replica that has not started shows only its stored configuration. Its problem says whether to wait.
        let is_there = |host: &&NodeId| {
            let is_stored_voter =
                |it: &GroupStatus| it.problem.is_some() && it.configuration.is_voter(**host);
            matches!(self.answers.get(host), Some(Ok(it)) if it.is_voter || is_stored_voter(it))
        };
        let is_lost =
            |host: &&NodeId| self.answers.get(host) == Some(&Err(GroupError::Unknown(id)));
        let there = voters.iter().filter(is_there).count();
        if self.leader.is_some() || voters.is_empty() || there * 2 > voters.len() {
            return None;
        }
        let first = match voters.iter().filter(is_lost).count() * 2 >= voters.len() {
            true => "unless `group create` is running or was interrupted, it is lost for ever",
            false => "start its other hosts, and see their logs; if it is lost for ever",
        };
        Some(format!(
            "group {id} has no majority; {first}: save the group with `group backup {id}`, bring it back under a \
             new id with `group restore`, and end with `group destroy {id}`"
        ))
    }

    /// Returns a warning for each voter whose host has not reported a replica. The advice from
    /// [`Group::lack_of_majority`], if any, comes last.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let warning = |host| {
            let text = match self.answers.get(&host) {
                Some(Ok(_)) => return None,
                Some(Err(GroupError::Unknown(_))) if self.leader.is_none() => {
                    "has no replica".to_owned()
                }
                Some(Err(GroupError::Unknown(_))) => {
                    "has no replica yet"
                        .to_owned()
                }
                Some(Err(GroupError::Destroyed(_))) => {
                    "has destroyed a group with this id; unless you need the data, repeat `group destroy`".to_owned()
                }
                Some(Err(error)) => format!("gives no status: {error}"),
                None => "is not listed; add it to --cluster".to_owned(),
            };
            Some(format!("host {host} is a voter, but {text}"))
        };
        self.voters()
            .into_iter()
            .filter_map(warning)
            .chain(self.same_id())
            .chain(self.lack_of_majority())
            .collect()
    }

    /// Returns the group with its replicas and warnings.
    #[must_use]
    pub fn json(&self) -> Value {
        json!({
            "group": self.freshest.id,
            "machine": self.freshest.machine,
            "leader": self.leader,
            "voters": self.voters(),
            "replicas": Value::from_iter(self.replicas().map(|(host, it)| replica_json(host, it))),
            "warnings": self.warnings(),
        })
    }
}

/// Returns why a replica needs attention.
#[must_use]
pub fn trouble(status: &GroupStatus) -> Option<&str> {
    status.problem.as_deref().or(status.warning.as_deref())
}

/// Returns the state of the replica on `host`.
#[must_use]
pub fn replica_json(host: NodeId, status: &GroupStatus) -> Value {
    json!({
        "group": status.id,
        "host": host,
        "machine": status.machine,
        "leader": status.leader,
        "voter": status.is_voter,
        "asleep": status.asleep,
        "term": status.term.0,
        "commit": status.commit.0,
        "last": { "term": status.last.term.0, "index": status.last.index.0 },
        "attention": trouble(status),
    })
}
