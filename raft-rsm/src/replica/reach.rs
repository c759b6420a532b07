//! Answers [`crate::Client::reaches`]: dials an address, and checks which node is there.
//!
//! A working link to a peer is no evidence, because the transport also tries other addresses than the recorded
//! one. The answer is only yes or no, so that it reveals nothing about other programs in the node's network.
//! The reason for a failed dial goes to the node's log.

use std::sync::{Arc, Weak};

use raft_core::Member;

use crate::codec::protocol::{self, Failure, REACH_WAIT};
use crate::codec::refusal::NotSent;
use crate::identity::check_any_address;
use crate::replica::forwarder::connector_of;
use crate::replica::handle::Handle;
use crate::transport::{IdentifyError, Reply};
use crate::{ClusterId, Identity};

const DIALS_MAX: usize = 16;

/// Counts the dials in progress. Each one holds a weak reference.
#[derive(Default)]
pub(crate) struct Dials(Arc<()>);

impl Dials {
    pub(super) fn serve(&self, member: Member, reply: Reply, handle: &Handle) {
        let Some(connector) = connector_of(handle) else {
            return answer(reply, Err(cannot_dial()));
        };
        let Some(runtime) = handle.runtime() else { return answer(reply, Err(Failure::Stopped)) };
        let Some(place) = self.take_place() else { return answer(reply, Err(Failure::Busy)) };
        if check_any_address(&member.address).is_err() {
            return answer(reply, Ok(false));
        }
        let cluster = handle.listens.get().map(|(_, id)| *id).or_else(|| connector.cluster_id());
        let dial = async move {
            let found = connector.identify(&member.address, REACH_WAIT).await;
            drop(place);
            if let Err(error) = &found {
                tracing::warn!(member = %member.id, %error, "cannot reach an address that a client has asked about");
            }
            answer(reply, is_member(found, &member, cluster));
        };
        runtime.spawn("reach", Box::pin(dial));
    }

    fn take_place(&self) -> Option<Weak<()>> {
        let place = Arc::downgrade(&self.0);
        (Arc::weak_count(&self.0) <= DIALS_MAX).then_some(place)
    }
}

fn is_member(
    found: Result<Identity, IdentifyError>,
    member: &Member,
    cluster: Option<ClusterId>,
) -> Result<bool, Failure> {
    match found {
        Ok(found) => {
            let is_ours =
                found.cluster == ClusterId::NO_DATA || cluster.is_none_or(|it| it == found.cluster);
            Ok(is_ours && member.is(found.node, found.incarnation))
        }
        Err(error) => match error.kind() {
            NotSent::NotImplemented => Err(cannot_dial()),
            NotSent::Local => Err(Failure::NotAdmitted { problem: error.reason }),
            NotSent::TooManyConnections | NotSent::TooManyCalls => Err(Failure::Busy),
            NotSent::TooLong | NotSent::Denied | NotSent::Replaced | NotSent::Failed(_) => {
                Ok(member.incarnation.is_none() && error.is_from_empty(member.id))
            }
        },
    }
}

fn cannot_dial() -> Failure {
    Failure::NotAdmitted { problem: "the node has no connector that dials addresses".to_owned() }
}

fn answer(reply: Reply, result: Result<bool, Failure>) {
    reply.send(protocol::encode_response(result.as_ref().map_err(Failure::clone)));
}

#[cfg(test)]
mod tests {
    use raft_core::NodeId;

    use super::*;
    use crate::codec::refusal::{CONNECTOR_STOPS, NO_SOCKET};

    #[test]
    fn local_failure_says_nothing_about_the_member() {
        let after = |reason: &str| {
            let error = IdentifyError { address: "a:1".to_owned(), reason: reason.to_owned() };
            is_member(Err(error), &Member::new(NodeId(1), "a:1"), None).ok()
        };
        assert_eq!(
            [CONNECTOR_STOPS, NO_SOCKET, "a:1: refused"].map(after),
            [None, None, Some(false)]
        );
    }
}
