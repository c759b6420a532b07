//! Stops the nodes at the end of a test.

use futures::FutureExt;
use raft_rsm::{Raft, Role, StateMachine, block_on};

/// Shuts down a whole cluster. A leader with followers waits a whole election timeout for a successor, so its
/// shutdown ends in the background. It disturbs no other test, because the cluster's ports stay reserved.
pub(crate) fn shut_down_all<'a, M: StateMachine>(nodes: impl IntoIterator<Item = &'a Raft<M>>) {
    let has_followers = |node: &&Raft<M>| {
        let status = node.status();
        status.role == Role::Leader && status.configuration.voters().len() > 1
    };
    let (leaders, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(has_followers);
    for node in others {
        block_on(node.shutdown());
    }
    for leader in leaders {
        // The first poll begins the shutdown.
        leader.shutdown().now_or_never();
    }
}
