//! Tests the links between the members, for the commands `status` and `members`.

use std::time::Duration;

use futures::future::join_all;
use raft_dashboard::findings::links::{self, Link};
use raft_rsm::{ClientError, NodeId};

use super::{Statuses, freshest};
use crate::operator::Client;

/// The links that have not passed their test.
#[derive(Default)]
pub(crate) struct Links {
    pub(crate) cut: Vec<Link>,
    /// The links between voters whose test has given no result.
    pub(crate) failed: Vec<(Link, ClientError)>,
}

impl Links {
    pub(super) async fn test(client: &Client, statuses: &Statuses, wait: Duration) -> Links {
        let is_voter =
            |id: &NodeId| freshest(statuses).is_some_and(|it| it.configuration.is_voter(*id));
        let test = async |link| (link, links::test(client, link, wait).await);
        let mut found = Links::default();
        for (link, result) in join_all(links::testable(statuses).into_iter().map(test)).await {
            match result {
                Ok(true) => {}
                Ok(false) => found.cut.push(link),
                Err(_) if !link.iter().all(is_voter) => {}
                Err(error) => found.failed.push((link, error)),
            }
        }
        found
    }
}
