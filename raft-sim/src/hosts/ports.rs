//! The transport of a host. It shows the packets of each group to the checkers.

use std::sync::{Arc, Mutex, Weak};

use async_trait::async_trait;
use raft_rsm::host::GroupId;
use raft_rsm::raft_core::Member;
use raft_rsm::transport::{BindError, Connector, Inbox, Packet, Service};
use raft_rsm::{ClusterId, Identity, Ports, Transport};

use super::lock;
use super::watch::Watch;

#[derive(Clone)]
pub(super) struct HostPorts {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) connector: Arc<dyn Connector>,
    pub(super) watch: Arc<Watch>,
    /// Set when the host begins to listen.
    pub(super) inbox: Arc<Mutex<Option<Weak<dyn Inbox>>>>,
}

#[async_trait]
impl Ports for HostPorts {
    fn connector(&self, _: Option<ClusterId>) -> Arc<dyn Connector> {
        Arc::clone(&self.connector)
    }

    async fn listen(&self, _: Identity) -> Result<Arc<dyn Transport>, BindError> {
        Ok(Arc::new(self.clone()))
    }
}

#[async_trait]
impl Transport for HostPorts {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        *lock(&self.inbox) = Some(Arc::downgrade(&inbox));
        self.transport.start(inbox, service);
    }

    fn set_peers(&self, peers: &[Member]) {
        self.transport.set_peers(peers);
    }

    fn send(&self, packet: Packet) {
        self.watch.violate(format!("a host sends a packet without a group: {packet:?}"));
    }

    fn send_in_group(&self, group: GroupId, mut packet: Packet) {
        if lock(&self.watch.filter).as_mut().is_none_or(|passes| passes(group, &mut packet)) {
            self.watch.sent(group, &packet);
            self.transport.send_in_group(group, packet);
        }
    }

    async fn shutdown(&self) {
        self.transport.shutdown().await;
    }
}
