//! Gives each replica a [`Transport`] on the shared connections of its host.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use raft_core::{Member, NodeId};

use super::GroupId;
use crate::sync::lock;
use crate::transport::{Inbox, Packet, Service, TransportCounters};
use crate::{Cluster, TlsStatus, Transport};

pub(super) struct Routes {
    pub(super) transport: Arc<dyn Transport>,
    /// The listed hosts, and all others that a configuration has named since the start. They have no
    /// incarnations, because each replica has its own.
    peers: Mutex<Vec<Member>>,
    receivers: Mutex<BTreeMap<GroupId, Receiver>>,
}

struct Receiver {
    inbox: Arc<dyn Inbox>,
    service: Arc<dyn Service>,
}

impl Routes {
    pub(super) fn new(transport: Arc<dyn Transport>, hosts: &Cluster) -> Arc<Routes> {
        Arc::new(Routes {
            transport,
            peers: Mutex::new(hosts.to_members()),
            receivers: Mutex::default(),
        })
    }

    pub(super) fn of_group(self: &Arc<Self>, group: GroupId) -> Arc<dyn Transport> {
        Arc::new(GroupTransport { routes: Arc::clone(self), group })
    }

    pub(super) fn service(&self, group: GroupId) -> Option<Arc<dyn Service>> {
        lock(&self.receivers).get(&group).map(|it| Arc::clone(&it.service))
    }

    pub(super) fn remove(&self, group: GroupId) {
        let removed = lock(&self.receivers).remove(&group);
        drop(removed);
    }
}

impl Inbox for Routes {
    /// The handshake keeps single nodes out, so each packet has a group.
    fn deliver(&self, _: Packet) {}

    fn deliver_in_group(&self, group: GroupId, packet: Packet) {
        let inbox = lock(&self.receivers).get(&group).map(|it| Arc::clone(&it.inbox));
        if let Some(inbox) = inbox {
            inbox.deliver(packet);
        }
    }

    fn is_host(&self) -> bool {
        true
    }

    fn disconnected(&self, peer: NodeId) {
        let all: Vec<_> = lock(&self.receivers).values().map(|it| Arc::clone(&it.inbox)).collect();
        all.iter().for_each(|inbox| inbox.disconnected(peer));
    }
}

struct GroupTransport {
    routes: Arc<Routes>,
    group: GroupId,
}

#[async_trait]
impl Transport for GroupTransport {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        lock(&self.routes.receivers).insert(self.group, Receiver { inbox, service });
    }

    fn set_peers(&self, members: &[Member]) {
        let mut peers = lock(&self.routes.peers);
        for Member { id, address, .. } in members {
            if peers.iter().all(|peer| peer.id != *id) {
                peers.push(Member::new(*id, address));
                self.routes.transport.set_peers(&peers);
            }
        }
    }

    fn send(&self, packet: Packet) {
        self.routes.transport.send_in_group(self.group, packet);
    }

    fn packet_bytes_max(&self) -> Option<usize> {
        self.routes.transport.packet_bytes_max()
    }

    fn address_of(&self, peer: NodeId) -> Option<String> {
        self.routes.transport.address_of(peer)
    }

    fn connection_counters(&self) -> Option<TransportCounters> {
        self.routes.transport.connection_counters()
    }

    fn tls_status(&self) -> Option<TlsStatus> {
        self.routes.transport.tls_status()
    }

    async fn shutdown(&self) {
        self.routes.remove(self.group);
    }
}
