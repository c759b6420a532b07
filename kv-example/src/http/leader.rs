//! Finds the leader and its HTTP address, for clients that sent a write to another node.

use std::time::{Duration, Instant};

use raft_rsm::raft_core::{NodeId, Term};
use raft_rsm::{Client, Status};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::Node;
use super::error::HttpError;
use crate::store::{Answer, Query, Store};

/// If the leader has reported no HTTP address, the node waits this long before it asks again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A cache of the leader's HTTP address.
pub(super) struct Leader {
    client: Client<Store>,
    own: NodeId,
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
    /// Creates the cache for the node `own`, which serves HTTP at `own_http`. `client` sends
    /// queries to the other nodes.
    pub(super) fn new(client: Client<Store>, own: NodeId, own_http: Option<String>) -> Leader {
        Leader { client, own, own_http, known: Mutex::new(None) }
    }

    /// Returns the leader's HTTP address, if the leader reports one within the time limit of a
    /// call.
    async fn http(&self, leader: NodeId, status: &Status) -> Option<String> {
        if leader == self.own {
            return self.own_http.clone();
        }
        // The lock is held during the query, so that concurrent requests share one query.
        let mut known = self.known.lock().await;
        if let Some(known) = &*known
            && (known.leader, known.term) == (leader, status.term)
            && (known.http.is_some() || known.asked_at.elapsed() < RETRY_INTERVAL)
        {
            return known.http.clone();
        }
        // The live page uses this client too, so the client needs the addresses of all members.
        let members = status.configuration.members().into_iter();
        let addresses: Vec<_> = members.map(|member| (member.id, member.address.clone())).collect();
        self.client.connector().learn(&addresses);
        let http = match self.client.query_at(leader, &Query::About).await {
            Ok(Answer::About(about)) => about.http,
            // A node that runs another version of the program might not know this query.
            Ok(Answer::Value(_) | Answer::Page(_) | Answer::Changes(_) | Answer::Lease(_))
            | Err(_) => None,
        };
        let (term, asked_at) = (status.term, Instant::now());
        *known = Some(CachedAddress { leader, term, http: http.clone(), asked_at });
        http
    }
}

impl Node {
    /// Returns the error with which a follower refuses a request that needs the leader. The error
    /// names the leader, if it is known.
    pub(super) async fn not_leader(&self, leader: Option<NodeId>) -> HttpError {
        let Some(id) = leader else {
            let message = "no leader is known; try again";
            return HttpError::unavailable("no-leader", message).with("leader", Value::Null);
        };
        let status = self.raft.status();
        let address = status.configuration.member(id).map(|member| &*member.address);
        // A node of another cluster may listen at an old address of the leader.
        if let Some(cluster) = self.raft.cluster_id() {
            self.leader.client.connector().stay_in(cluster);
        }
        let http = self.leader.http(id, &status).await;
        let message = format!("this node is not the leader; node {id} is the leader");
        let leader = json!({ "id": id.0, "address": address, "http": http });
        HttpError::unavailable("not-leader", message).with("leader", leader)
    }
}
