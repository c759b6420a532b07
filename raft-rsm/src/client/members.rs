//! Changes the members of a cluster. The leader carries out one change at a time, and refuses others meanwhile.

use std::time::Duration;

use raft_core::Configuration;

use super::call::encode;
use super::{Client, ClientError, jitter};
use crate::StateMachine;
use crate::codec::protocol::Kind;
use crate::error::MembershipError;
use crate::membership::MembershipChange;
use crate::sync::lock;
use crate::transport::request::identify;

impl<M: StateMachine> Client<M> {
    /// Changes the members of the cluster, as [`crate::Raft::change_membership`] does. The client waits for
    /// at most `patience`, which includes the time in which new voters catch up.
    ///
    /// While another change is in progress, the client waits for its turn. Only [`MembershipChange::To`] fails at
    /// once with [`MembershipError::InProgress`], because its target would undo the other change.
    ///
    /// If the change adds a member with an address but without an incarnation, the client asks the node at
    /// that address for its incarnation. So if a node has lost its disk and is added again, its new
    /// incarnation replaces the former one.
    ///
    /// # Errors
    /// [`ClientError::Membership`] contains the error of the leader.
    /// [`ClientError::may_take_effect`] returns whether the change may still take effect.
    pub async fn change_membership(
        &self,
        change: &MembershipChange,
        patience: Duration,
    ) -> Result<Configuration, ClientError> {
        let runtime = &self.router.runtime;
        let ends_at = runtime.now().saturating_add(patience);
        let left = || ends_at.saturating_sub(runtime.now());
        let request = encode(Kind::Change, &self.with_incarnation(change, patience).await);
        let may_wait = !matches!(change, MembershipChange::To(_));
        // A request just before the deadline would end in doubt.
        let for_answer = self.router.call_timeout().min(patience / 2);
        loop {
            let pause = jitter(self.router.options.backoff_max, runtime.random());
            match self.run(request.clone(), self.slow_plan(left())).await {
                Err(ClientError::Membership(error @ MembershipError::InProgress { .. }))
                    if may_wait && left().saturating_sub(pause) > for_answer =>
                {
                    lock(&self.router.cache).last_failure =
                        Some(crate::Cause::Other.because(error));
                }
                result => return result,
            }
            runtime.sleep(pause).await;
        }
    }

    /// If `change` adds a member without an incarnation, asks that node for its incarnation and fills it in.
    async fn with_incarnation(
        &self,
        change: &MembershipChange,
        patience: Duration,
    ) -> MembershipChange {
        let mut change = change.clone();
        let (MembershipChange::AddVoter(member) | MembershipChange::AddLearner(member)) =
            &mut change
        else {
            return change;
        };
        if member.incarnation.is_none() && !member.address.is_empty() {
            let patience = patience.min(self.router.single_call_timeout());
            let found = identify(&*self.router.connector, &member.address, patience).await;
            let found = found.ok().filter(|identity| identity.node == member.id);
            member.incarnation = found.map(|identity| identity.incarnation);
        }
        change
    }
}
