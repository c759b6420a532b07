//! The link from a replica's handle to its transport, and the part of the status that only the
//! transport knows.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};

use futures::Stream;

use crate::Transport;
use crate::status::Status;
use crate::sync::{Watch, Watcher};

/// The transport of a replica, the address on which it listens, and its cluster. An automatic node
/// gets them only when it has data.
#[derive(Debug, Default)]
pub(crate) struct Port {
    pub(crate) transport: OnceLock<Weak<dyn Transport>>,
    pub(crate) address: OnceLock<SocketAddr>,
    pub(crate) cluster: OnceLock<crate::ClusterId>,
}

impl Port {
    pub(crate) fn transport(&self) -> Option<Arc<dyn Transport>> {
        self.transport.get()?.upgrade()
    }
}

impl Status {
    /// Adds the fields that the transport knows. The event loop does not publish them.
    pub(crate) fn completed_by(self, port: &Port) -> Status {
        let tls = port.transport().and_then(|transport| transport.tls_status());
        Status { tls: tls.or(self.tls), ..self }
    }
}

/// A stream of the node's status after each change of its role, leader, term or divergence: see
/// [`crate::Raft::status_changes`].
#[derive(Debug)]
pub struct StatusChanges {
    watcher: Watcher<Status>,
    /// The stream only reads from the transport, so it stays `UnwindSafe`.
    port: AssertUnwindSafe<Arc<Port>>,
}

impl StatusChanges {
    pub(crate) fn new(watch: Arc<Watch<Status>>, port: Arc<Port>) -> StatusChanges {
        StatusChanges { watcher: Watcher::new(watch), port: AssertUnwindSafe(port) }
    }
}

impl Stream for StatusChanges {
    type Item = Status;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Status>> {
        self.watcher.poll_next(cx).map(|status| Some(status?.completed_by(&self.port)))
    }
}
