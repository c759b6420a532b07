//! Access to a replica from the service in the same process, without the network.

use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};

use raft_rsm::raft_core::NodeId;
use raft_rsm::testing::{NumberedCommands, SessionRequest};
use raft_rsm::{ClientError, ProposeError, Session, StateMachine};

use super::{AnyCluster, Cluster};
use crate::event::{CallId, CallOutcome, Digest, Event, OWN_PROCESS, OWN_READ, RequestKind};
use crate::model::machine::AnyMachine;

/// How the nodes recognize a forwarded command that arrives again.
pub(crate) enum Deduplication {
    None,
    Name(String),
    /// The client numbers the command itself.
    Session(SessionRequest),
}

impl AnyCluster {
    pub(crate) fn inspect<R>(
        &self,
        id: NodeId,
        look: impl FnOnce(&dyn AnyMachine) -> R,
    ) -> Option<R> {
        let machine = self.machine(id)?;
        Some(look(&*machine.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    fn machine(&self, id: NodeId) -> Option<Arc<Mutex<dyn AnyMachine>>> {
        Some(Arc::clone(&self.nodes().get(&id)?.life.as_ref()?.ready.as_ref()?.machine))
    }

    /// Tells the checkers that the process of a node may begin a read, which causes heartbeats.
    pub(crate) fn report_own_read(&self, at: NodeId) {
        self.emit(Event::RequestArrived { call: OWN_READ, at });
    }
}

impl<M: StateMachine> Cluster<M> {
    /// Calls `look` with the state machine of a node that is running and ready. The state contains
    /// the entries that this node has applied, which can be fewer than those that are committed.
    pub fn inspect<R>(&self, id: NodeId, look: impl FnOnce(&M) -> R) -> Option<R> {
        self.any.inspect(id, |machine| look(machine.typed()))
    }

    /// Proposes `command` at a node, as the service in the node's own process does. The checkers
    /// treat the proposal like the request of a client. If the node dies, the result is
    /// [`ProposeError::Maybe`]. If the node is paused, the future completes after the node has
    /// resumed.
    ///
    /// # Errors
    /// Those of [`raft_rsm::Raft::propose`], and [`ProposeError::Stopped`] if the node is not
    /// running or not ready.
    pub fn propose(
        &self,
        id: NodeId,
        command: M::Command,
    ) -> impl Future<Output = Result<M::Response, ProposeError>> + Send + use<M> {
        let cluster = self.clone();
        async move {
            let replica = cluster.replica(id).ok_or(ProposeError::Stopped)?;
            let encoded = postcard::to_allocvec(&command).unwrap_or_default();
            let kind = RequestKind::Propose(Digest::of_value(&command));
            let proposal = ReportedProposal::new(cluster.any, id, kind, encoded.len());
            proposal.end(replica.propose(command).await)
        }
    }

    /// Hands `command` to a node, which forwards it to the leader, as a service's HTTP port does. With an
    /// `idempotency_key`, a repetition gets the first response.
    ///
    /// # Errors
    /// Those of [`raft_rsm::Forwarding::propose`], and [`ProposeError::Stopped`] if the node does not run.
    pub async fn forward_with_key(
        &self,
        id: NodeId,
        idempotency_key: Option<String>,
        command: M::Command,
    ) -> Result<M::Response, ProposeError> {
        let known = idempotency_key.map_or(Deduplication::None, Deduplication::Name);
        self.forward(id, &known, command).await
    }

    /// Like [`Cluster::propose`], through [`raft_rsm::Forwarding`]. The checkers see one request,
    /// however often the node sends the command to a leader.
    pub(crate) async fn forward(
        &self,
        id: NodeId,
        known: &Deduplication,
        command: M::Command,
    ) -> Result<M::Response, ProposeError> {
        let node = self.replica(id).ok_or(ProposeError::Stopped)?.forwarding().for_client(None);
        let encoded = raft_rsm::wire::encode_command(&command).unwrap_or_default();
        let digest = Digest::of_value(&command);
        let known_as = |known| RequestKind::ProposeKnown { known, command: digest };
        let report = |kind| ReportedProposal::new(self.any.clone(), id, kind, encoded.len());
        match known {
            Deduplication::None => {
                report(RequestKind::Propose(digest)).end(node.propose(command).await)
            }
            Deduplication::Name(name) => {
                let proposal = report(known_as(Digest::of(name.as_bytes())));
                proposal.end(node.propose_once(name.as_bytes(), command).await)
            }
            Deduplication::Session(request) => {
                let proposal = report(known_as(Digest::of_value(request)));
                proposal.end(node.propose_in_session(*request, command).await)
            }
        }
    }

    /// Proposes `command` in a session of the node `id`. The checkers see one plain request, so the command
    /// must be applied at most once, and not at all after a definite failure.
    pub(crate) fn forward_in_session<N: StateMachine>(
        &self,
        id: NodeId,
        session: &Session<N>,
        command: &N::Command,
    ) -> impl Future<Output = Result<N::Response, ClientError>> + Send + use<M, N> {
        let encoded = raft_rsm::wire::encode_command(command).unwrap_or_default();
        let kind = RequestKind::Propose(Digest::of_value(command));
        let proposal = ReportedProposal::new(self.any.clone(), id, kind, encoded.len());
        let response = session.propose(command);
        async move {
            let result = response.await;
            // Before the leader refuses a command of a session, it looks for an earlier copy, with a read.
            if let Err(ClientError::NotAdmitted { .. }) = result {
                proposal.cluster.leader().inspect(|id| proposal.cluster.report_own_read(*id));
            }
            proposal.end_with(result, ClientError::may_take_effect)
        }
    }
}

/// Reports a proposal to the checkers: its start when this value is created, and its outcome when
/// this value is dropped.
struct ReportedProposal {
    cluster: AnyCluster,
    call: CallId,
    outcome: CallOutcome,
}

impl ReportedProposal {
    fn new(cluster: AnyCluster, to: NodeId, kind: RequestKind, bytes: usize) -> ReportedProposal {
        let call = cluster.network().local_call();
        cluster.emit(Event::Asked { call, client: OWN_PROCESS, to, kind, bytes });
        ReportedProposal { cluster, call, outcome: CallOutcome::Maybe }
    }

    fn end<T>(self, result: Result<T, ProposeError>) -> Result<T, ProposeError> {
        self.end_with(result, ProposeError::may_take_effect)
    }

    fn end_with<T, E>(mut self, result: Result<T, E>, is_maybe: fn(&E) -> bool) -> Result<T, E> {
        self.outcome = match &result {
            Ok(_) => CallOutcome::Answered,
            Err(error) if is_maybe(error) => CallOutcome::Maybe,
            Err(_) => CallOutcome::Refused,
        };
        result
    }
}

impl Drop for ReportedProposal {
    fn drop(&mut self) {
        self.cluster.emit(Event::CallEnded { call: self.call, outcome: self.outcome });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raft_rsm::Uncertain;

    use super::*;
    use crate::event::Crash;
    use crate::registers::{Registers, Write, Written};
    use crate::{Report, Simulation};

    const MS: Duration = Duration::from_millis(1);

    fn write(register: u8) -> Write {
        Write { register, version: 0, value: vec![register] }
    }

    fn run<F: Future<Output = ()> + Send + 'static>(
        scenario: impl FnOnce(Cluster<Registers>) -> F,
    ) -> Report {
        let simulation = Simulation::new(7).nodes(1).machine(Registers::default);
        simulation.scenario(|_| {}, scenario).unwrap()
    }

    #[test]
    fn local_proposal_is_answered_counted_and_applied() {
        let report = run(|cluster| async move {
            let id = NodeId(1);
            // The scenario begins before the node is ready, so the node refuses the proposal.
            assert!(cluster.inspect(id, |_| ()).is_none());
            assert_eq!(cluster.propose(id, write(1)).await, Err(ProposeError::Stopped));
            cluster.sleep(MS * 100).await;
            assert_eq!(cluster.propose(id, write(1)).await, Ok(Written::Done(1)));
            let read = cluster.inspect(id, |machine| machine.query(1));
            assert_eq!(read, Some(Some((1, vec![1]))));
        });
        assert_eq!((report.counts.calls_answered, report.counts.calls_refused), (1, 0));
    }

    #[test]
    fn local_proposal_at_killed_node_has_unknown_outcome() {
        let report = run(|cluster| async move {
            let id = NodeId(1);
            cluster.sleep(MS * 100).await;
            let proposed = cluster.propose(id, write(1));
            cluster.executor().call_at(cluster.now() + MS / 100, {
                let cluster = cluster.clone();
                move || cluster.crash(id, Crash::Killed)
            });
            assert_eq!(proposed.await, Err(ProposeError::Maybe(Uncertain::Stopped)));
            assert!(cluster.inspect(id, |_| ()).is_none());
        });
        assert_eq!(report.counts.calls_maybe, 1);
    }

    #[test]
    fn local_proposal_at_paused_node_is_answered_after_resume() {
        run(|cluster| async move {
            let id = NodeId(1);
            cluster.sleep(MS * 100).await;
            cluster.pause(id);
            let resumed_at = cluster.now() + MS * 700;
            cluster.executor().call_at(resumed_at, {
                let cluster = cluster.clone();
                move || cluster.resume(id)
            });
            assert_eq!(cluster.propose(id, write(1)).await, Ok(Written::Done(1)));
            assert!(cluster.now() > resumed_at);
        });
    }
}
