//! The requests that a replica accepts from local callers and remote clients.

use std::time::Duration;

use futures::channel::oneshot;
use raft_core::NodeId;

use crate::codec::payload::Draft;
use crate::consistency::Consistency;
use crate::error::{
    ConfirmError, MembershipError, ProposeError, QueryError, SnapshotError, TransferError,
};
use crate::membership::MembershipChange;
use crate::replica::machine::Value;
use crate::replica::responder::{
    ChangeCaller, Proposer, QueryCaller, Responder, SnapshotCaller, TransferCaller,
};
use crate::subscription::Position;

/// The caller of a leadership confirmation. It is always local, because remote clients cannot request one.
pub(crate) type ConfirmCaller = oneshot::Sender<Result<(), ConfirmError>>;

/// How long the caller of a request waits for its result.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Patience {
    /// A remote client gives up after about a second, but repeats a refused request.
    Client,
    /// A client in the process of another node, which has forwarded the request. It waits like a remote client.
    Relayed,
    /// The caller gives up after the request timeout, as a node does that forwards a command.
    Forwarded,
    /// The caller waits until this node answers.
    Local,
}

/// The most link tests that a node runs at once.
pub(crate) const LINK_TESTS_MAX: usize = 256;

/// The request of [`crate::Client::test_link`].
pub(crate) struct LinkTest {
    pub(crate) peer: NodeId,
    pub(crate) wait: Duration,
    pub(crate) caller: Responder<bool, QueryError>,
}

/// A request, with the responder that returns the result to its caller.
pub(crate) enum Request {
    Propose {
        draft: Draft,
        respond: Proposer,
        patience: Patience,
        /// How long the caller had already waited when it sent this attempt.
        waited_millis: u32,
    },
    Query {
        query: Value,
        consistency: Consistency,
        /// How long the query may wait until the machine is ready for it
        /// ([`crate::StateMachine::is_ready`]).
        wait: Duration,
        /// How far the subscriber has followed the state. `None` unless the query belongs to a subscription.
        seen: Option<Position>,
        /// The size of the query in bytes. It counts toward the limit for waiting queries.
        len_bytes: usize,
        respond: QueryCaller,
    },
    /// A command and the reason why the admission has refused it: see `lookup.rs`.
    LookUp {
        refused: Box<(Draft, String)>,
        respond: QueryCaller,
    },
    Change {
        change: MembershipChange,
        respond: ChangeCaller,
    },
    /// Replaces a member's incarnation with that of `member`, if the configuration already has a member with
    /// the same id and address.
    Rejoin {
        member: raft_core::Member,
        respond: ChangeCaller,
    },
    Transfer {
        to: Option<NodeId>,
        respond: TransferCaller,
    },
    Snapshot(SnapshotCaller),
    TestLink(LinkTest),
    /// Confirms the leadership that has this fencing number.
    Confirm {
        fencing_number: u64,
        respond: ConfirmCaller,
    },
}

impl Request {
    pub(crate) fn len_bytes(&self) -> usize {
        match self {
            Request::Propose { draft, .. } => draft.encoded().len(),
            Request::Query { len_bytes, .. } => *len_bytes,
            Request::LookUp { refused, .. } => refused.0.encoded().len(),
            Request::Change { change, .. } => change.len_bytes(),
            Request::Rejoin { member, .. } => member.address.len(),
            Request::Transfer { .. }
            | Request::Snapshot(_)
            | Request::TestLink(_)
            | Request::Confirm { .. } => 0,
        }
    }

    /// Refuses a request that the driver has not taken. The request has no effect.
    pub(crate) fn refuse(self, why: Refusal) {
        match self {
            Request::Propose { respond, .. } => respond.fail(match why {
                Refusal::Busy => ProposeError::Busy,
                Refusal::NotLeader(leader) => ProposeError::NotLeader { leader },
                Refusal::Stopped => ProposeError::Stopped,
            }),
            Request::Query { respond, .. } | Request::LookUp { respond, .. } => {
                respond.answer(Err(match why {
                    Refusal::Busy => QueryError::Busy,
                    Refusal::NotLeader(leader) => QueryError::NotLeader { leader },
                    Refusal::Stopped => QueryError::Stopped,
                }))
            }
            Request::Change { respond, .. } | Request::Rejoin { respond, .. } => {
                respond.answer(Err(match why {
                    Refusal::Busy => MembershipError::Busy,
                    Refusal::NotLeader(leader) => MembershipError::NotLeader { leader },
                    Refusal::Stopped => MembershipError::Stopped,
                }))
            }
            Request::Transfer { respond, .. } => respond.answer(Err(match why {
                Refusal::Busy => TransferError::Busy,
                Refusal::NotLeader(leader) => TransferError::NotLeader { leader },
                Refusal::Stopped => TransferError::Stopped,
            })),
            Request::Snapshot(caller) => caller.answer(Err(match why {
                Refusal::Busy => SnapshotError::Busy,
                Refusal::NotLeader(_) => SnapshotError::NothingApplied,
                Refusal::Stopped => SnapshotError::Stopped,
            })),
            Request::TestLink(test) => test.caller.answer(Err(match why {
                Refusal::Busy => QueryError::Busy,
                Refusal::NotLeader(_) | Refusal::Stopped => QueryError::Stopped,
            })),
            Request::Confirm { respond, .. } => {
                let _ = respond.send(Err(match why {
                    Refusal::Busy => ConfirmError::Busy,
                    Refusal::NotLeader(_) | Refusal::Stopped => ConfirmError::Ended,
                }));
            }
        }
    }
}

#[derive(Copy, Clone, Debug)]
pub(crate) enum Refusal {
    Busy,
    /// The node has no data yet or is a witness, or a forwarded command was meant for a leader with another
    /// incarnation. Holds the leader, if the caller should try that node.
    NotLeader(Option<NodeId>),
    Stopped,
}
