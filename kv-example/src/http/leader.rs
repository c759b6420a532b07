//! Finds the HTTP address of the leader, for the error `not-leader`. A client can then send a request there
//! that this node could not forward.

use std::time::{Duration, Instant};

use raft_rsm::raft_core::{NodeId, Term};
use raft_rsm::{Client, ClusterId, Status};
use tokio::sync::Mutex;

use crate::store::{Answer, Query, Store};

/// If the leader has reported no HTTP address, the node waits this long before it asks again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A cache of the leader's HTTP address.
pub(super) struct Leader {
    client: Client<Store>,
    own_http: Option<String>,
    known: Mutex<Option<CachedAddress>>,
}

struct CachedAddress {
    leader: NodeId,
    term: Term,
    http: Option<String>,
    asked_at: Instant,
}

impl Leader {
    /// Creates the cache for a node that serves HTTP at `own_http`. `client` sends
    /// queries to the other nodes.
    pub(super) fn new(client: Client<Store>, own_http: Option<String>) -> Leader {
        Leader { client, own_http, known: Mutex::new(None) }
    }

    /// Returns the leader's HTTP address, if the leader reports one within the time limit of a
    /// call.
    pub(super) async fn http(
        &self,
        leader: NodeId,
        status: &Status,
        cluster: Option<ClusterId>,
    ) -> Option<String> {
        if leader == status.id {
            return self.own_http.clone();
        }
        // Accept only nodes of this cluster, because a node of another cluster may listen at an old address
        // of the leader.
        if let Some(cluster) = cluster {
            self.client.connector().stay_in(cluster);
        }
        // The lock is held during the query, so that concurrent requests share one query.
        let mut known = self.known.lock().await;
        if let Some(known) = &*known
            && (known.leader, known.term) == (leader, status.term)
            && (known.http.is_some() || known.asked_at.elapsed() < RETRY_INTERVAL)
        {
            return known.http.clone();
        }
        // Give the client the addresses of all members, and not only the leader's, because the node's live
        // status page uses the same client.
        let members = status.configuration.members().into_iter();
        let addresses: Vec<_> = members.map(|member| (member.id, member.address.clone())).collect();
        self.client.connector().learn(&addresses);
        let http = match self.client.query_at(leader, &Query::NodeInfo).await {
            Ok(Answer::NodeInfo(info)) => info.http,
            Ok(Answer::Value(_) | Answer::Page(_) | Answer::Changes(_) | Answer::Lease(_))
            | Err(_) => None,
        };
        let term = status.term;
        let asked_at = Instant::now();
        *known = Some(CachedAddress { leader, term, http: http.clone(), asked_at });
        http
    }
}
