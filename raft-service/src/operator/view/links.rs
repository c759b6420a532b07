//! Tests the links between the members, for the commands `status` and `members`.

use std::time::Duration;

use futures::future::{join, join_all};
use raft_dashboard::findings::links::{self, Link};
use raft_rsm::{ClientError, NodeId, Role, Status};

use super::{Statuses, freshest};
use crate::operator::Client;

/// The links that have not passed their test.
#[derive(Default)]
pub(crate) struct Links {
    pub(crate) cut: Vec<Link>,
    /// The links between voters whose test has given no result.
    pub(crate) failed: Vec<(Link, ClientError)>,
    /// The links between voters that are both too old for the test.
    pub(crate) untested: Vec<Link>,
}

impl Links {
    pub(super) async fn test(client: &Client, statuses: &Statuses, wait: Duration) -> Links {
        let is_voter =
            |id: &NodeId| freshest(statuses).is_some_and(|it| it.configuration.is_voter(*id));
        let test = async |link| (link, links::test(client, link, wait).await);
        let mut found = Links::default();
        for (link, result) in join_all(links::testable(statuses).into_iter().map(test)).await {
            match result {
                Ok(Some(true)) => {}
                Ok(Some(false)) => found.cut.push(link),
                Ok(None) | Err(_) if !link.iter().all(is_voter) => {}
                Ok(None) => found.untested.push(link),
                Err(error) => found.failed.push((link, error)),
            }
        }
        found
    }

    /// Lets the old nodes of each untested link dial each other. With TLS, they do so only for an operator. The leader's
    /// own links need no test, because it reports its silent followers.
    pub(super) async fn dial_untested(&mut self, client: &Client, statuses: &Statuses) {
        let Some(leader) = freshest(statuses).filter(|it| it.role == Role::Leader) else { return };
        let untested = std::mem::take(&mut self.untested);
        let dial = async |link @ [one, other]: Link| {
            (link, join(dials(client, leader, one, other), dials(client, leader, other, one)).await)
        };
        let of_followers = untested.into_iter().filter(|link| !link.contains(&leader.id));
        for (link, results) in join_all(of_followers.map(dial)).await {
            match results {
                (Some(true), Some(true)) => {}
                (Some(false), _) | (_, Some(false)) => self.cut.push(link),
                (None, _) | (_, None) => self.untested.push(link),
            }
        }
    }
}

/// A node dials only the recorded address, but its transport may know a better one. So a failure counts only if the
/// leader reaches the peer at that address.
async fn dials(client: &Client, leader: &Status, node: NodeId, peer: NodeId) -> Option<bool> {
    let peer = leader.configuration.member(peer)?;
    let reaches = client.reaches(node, peer).await.ok()?;
    (reaches || client.reaches(leader.id, peer).await.ok()?).then_some(reaches)
}
