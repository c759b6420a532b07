//! Finds the hosts that the client's list lacks.
//!
//! Suppose that hosts were added after a script got its list. An operation that asked only the listed hosts
//! would report success without having seen the groups on the new ones.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::{BoxFuture, join_all};
use raft_core::NodeId;

use super::HostClient;
use crate::host::{GroupError, GroupId, GroupStatus, HostStatus};

/// The maximum number of times that one call follows the answers of hosts to further hosts.
const HOPS_MAX: usize = 8;

/// The answer of each host, or the reason why it gave none.
type Answers<T> = BTreeMap<NodeId, Result<T, GroupError>>;

impl HostClient {
    /// Asks for the statuses of the listed hosts, and of each host that an answering host is in contact with or
    /// shares a group with. The client knows all these hosts afterwards.
    #[doc(hidden)]
    pub fn discover(&self) -> BoxFuture<'_, Answers<HostStatus>> {
        self.discover_also(&[])
    }

    /// Like [`HostClient::discover`], and looks for `further` even if no host is in contact with them.
    pub(super) fn discover_also<'a>(
        &'a self,
        further: &'a [NodeId],
    ) -> BoxFuture<'a, Answers<HostStatus>> {
        Box::pin(async move {
            let mut answers = Answers::new();
            let mut wanted = BTreeSet::from_iter(self.hosts.listed.iter().chain(further).copied());
            for _ in 0..HOPS_MAX {
                let new = self
                    .hosts()
                    .into_iter()
                    .filter(|it| wanted.contains(it) && !answers.contains_key(it));
                let ask = |host| async move { (host, self.status(host).await) };
                let asked = join_all(new.map(ask));
                for (host, answer) in asked.await {
                    if let Ok(status) = &answer {
                        wanted.extend(status.other_hosts());
                        let mut addresses = status.details.addresses.clone();
                        addresses.retain(|other, _| {
                            wanted.contains(other) && !answers.contains_key(other)
                        });
                        self.hosts.learn(&Vec::from_iter(addresses));
                    }
                    answers.insert(host, answer);
                }
            }
            for host in wanted {
                let problem =
                    format!("host {host} is not in the list of hosts; add it as {host}=HOST:PORT");
                answers.entry(host).or_insert(Err(GroupError::unavailable(problem)));
            }
            answers
        })
    }

    /// Asks all hosts about a group. If no known host has a replica, looks for further hosts, and asks them too.
    pub(super) async fn describe_on_all(&self, id: GroupId) -> Answers<GroupStatus> {
        let answers = self.describe_on_known(id).await;
        if answers.values().any(Result::is_ok) {
            return answers;
        }
        self.discover().await;
        match self.hosts().iter().all(|host| answers.contains_key(host)) {
            true => answers,
            false => self.describe_on_known(id).await,
        }
    }

    /// Asks all known hosts about a group, and then the further hosts that its replicas name.
    fn describe_on_known(&self, id: GroupId) -> BoxFuture<'_, Answers<GroupStatus>> {
        Box::pin(async move {
            let mut answers = Answers::new();
            for _ in 0..HOPS_MAX {
                let known = self.hosts();
                let new =
                    Vec::from_iter(known.iter().copied().filter(|it| !answers.contains_key(it)));
                if new.is_empty() {
                    break;
                }
                let ask = |host| async move { (host, self.describe(host, id).await) };
                answers.extend(join_all(new.into_iter().map(ask)).await);
                let members = answers.values().flatten().flat_map(|it| it.configuration.members());
                let unknown = members.filter(|it| !known.contains(&it.id));
                self.hosts.learn(&Vec::from_iter(unknown.map(|it| (it.id, it.address.clone()))));
            }
            answers
        })
    }
}
