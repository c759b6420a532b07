//! A connector that loses answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raft_rsm::NodeId;
use raft_rsm::transport::{CallError, Connector};
use raft_rsm::wire::{Outcome, Request, read_answer, read_request};

/// The answers that a [`Lossy`] can lose.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Loses {
    AnyAnswer,
    /// Only the answers to commands that the node has carried out.
    Responses,
}

/// Loses the next answers, after the node has carried out the calls. A client also asks for the members of the
/// cluster. These calls are not counted, and their answers are never lost.
pub struct Lossy {
    inner: Arc<dyn Connector>,
    loses: Loses,
    pub answers_to_lose: AtomicUsize,
    pub calls: AtomicUsize,
    /// The client notices a loss only when this is unlocked.
    pub gate: futures::lock::Mutex<()>,
}

impl Lossy {
    pub fn new(inner: Arc<dyn Connector>, loses: Loses) -> Arc<Lossy> {
        let gate = futures::lock::Mutex::new(());
        Arc::new(Lossy { inner, loses, answers_to_lose: 0.into(), calls: 0.into(), gate })
    }
}

#[async_trait]
impl Connector for Lossy {
    async fn call(&self, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, CallError> {
        if read_request(&request) == Some(Request::Status) {
            return self.inner.call(to, request, wait).await;
        }
        self.calls.fetch_add(1, SeqCst);
        let is_command = matches!(read_request(&request), Some(Request::Propose(_)));
        let answer = self.inner.call(to, request, wait).await?;
        let is_response = is_command && matches!(read_answer(&answer), Some(Outcome::Answered(_)));
        let can_be_lost = is_response || self.loses == Loses::AnyAnswer;
        let one_less = |left: usize| left.checked_sub(1);
        if can_be_lost && self.answers_to_lose.try_update(SeqCst, SeqCst, one_less).is_ok() {
            drop(self.gate.lock().await);
            return Err(CallError::MaybeSent { to, reason: "the answer was lost".to_owned() });
        }
        Ok(answer)
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.inner.nodes()
    }
}
