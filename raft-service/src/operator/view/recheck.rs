//! Takes a short look at the cluster after a command, to confirm its effect and to warn of other trouble.

use std::time::{Duration, Instant, SystemTime};

use futures::future::join_all;
use raft_dashboard::findings::{Evidence, Finding};
use raft_rsm::raft_core::Member;
use raft_rsm::{NodeId, Role, Status};
use tokio::time::{sleep, timeout};

use super::{Statuses, freshest, warning_line};
use crate::operator::Client;
use crate::stdio::tell;

/// How long a look waits for a node. A dead machine never answers, and must not hold up each command.
const ANSWER_WAIT: Duration = Duration::from_millis(300);

/// The pause between two looks.
const PAUSE: Duration = Duration::from_millis(200);

/// Returns the answers of the members. The command itself may have caused a moment without a leader, so a look
/// that shows trouble is repeated once.
pub(crate) async fn look(client: &Client) -> Statuses {
    let statuses = look_once(client, ANSWER_WAIT).await;
    let count = freshest(&statuses).map(|it| it.configuration.members().len());
    if count == Some(statuses.len()) && findings(&statuses).is_empty() {
        return statuses;
    }
    sleep(PAUSE).await;
    look_once(client, ANSWER_WAIT).await
}

/// Leaves out the members that have not answered after `wait`, because they may only be far away. If such a
/// member is dead, its leader reports it as silent.
async fn look_once(client: &Client, wait: Duration) -> Statuses {
    let ask = |id: NodeId| async move { Some((id, timeout(wait, client.status(id)).await.ok()?)) };
    let answers = join_all(client.nodes().into_iter().map(ask)).await;
    let mut statuses: Statuses = answers.into_iter().flatten().collect();
    if let Some(members) = freshest(&statuses).map(|it| it.configuration.clone()) {
        let addresses = members.members().into_iter().map(|it| (it.id, it.address.clone()));
        client.connector().learn(&Vec::from_iter(addresses));
        statuses.retain(|id, _| members.contains(*id));
    }
    statuses
}

pub(crate) fn findings(statuses: &Statuses) -> Vec<Finding> {
    Evidence::new(statuses, SystemTime::now()).findings()
}

pub(crate) fn warn(statuses: &Statuses) {
    for finding in findings(statuses) {
        tell(&warning_line(&finding));
    }
}

/// Returns the status of a leader that a majority of the voters follows. A leader's own word is not enough,
/// because a leader that is cut off does not know at once that it has been replaced.
pub(crate) fn confirmed_leader(statuses: &Statuses) -> Option<&Status> {
    let leader = freshest(statuses).filter(|it| it.role == Role::Leader)?;
    let follows = |voter: &&Member| {
        let mut all = statuses.values().flatten();
        all.any(|it| {
            voter.is(it.id, it.incarnation)
                && (it.term, it.leader) == (leader.term, Some(leader.id))
        })
    };
    has_majority(leader, follows).then_some(leader)
}

/// Returns the status of a leader that has lately heard from a majority of the voters, by its own account. This is
/// the only evidence if the command reaches too few voters, for example through one forwarded port.
pub(crate) fn leader_in_contact(statuses: &Statuses) -> Option<&Status> {
    let leader = freshest(statuses).filter(|it| it.role == Role::Leader)?;
    let may_follow = |voter: &&Member| match statuses.get(&voter.id) {
        Some(Ok(status)) => (status.term, status.leader) == (leader.term, Some(leader.id)),
        Some(Err(_)) | None => !leader.silent.contains(&voter.id),
    };
    has_majority(leader, may_follow).then_some(leader)
}

fn has_majority(leader: &Status, counts: impl Fn(&&Member) -> bool + Copy) -> bool {
    let is_won =
        |set: &[Member]| set.is_empty() || 2 * set.iter().filter(counts).count() > set.len();
    is_won(leader.configuration.voters()) && is_won(leader.configuration.outgoing())
}

/// Waits until there is a [`confirmed_leader`], and returns its id. At `ends_at`, a [`leader_in_contact`]
/// suffices, because a leader that is cut off has had the whole wait to notice that.
pub(crate) async fn wait_for_leader(client: &Client, ends_at: Instant) -> Option<NodeId> {
    let mut wait = ANSWER_WAIT;
    loop {
        let statuses = look_once(client, wait).await;
        let leader = confirmed_leader(&statuses).map(|it| it.id);
        let left = ends_at.saturating_duration_since(Instant::now());
        if leader.is_some() {
            return leader;
        }
        if left.is_zero() {
            let id = leader_in_contact(&statuses)?.id;
            tell(&format!(
                "warning: too few voters can be reached to confirm that node {id} leads, but it reports that a majority answers it"
            ));
            return Some(id);
        }
        // The last look decides, so it must not be shorter than the earlier ones.
        wait = wait.saturating_mul(2).min(left).max(wait);
        sleep(PAUSE).await;
    }
}
