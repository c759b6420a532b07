//! Gives each replica a [`Transport`] on the shared connections of its host.
//!
//! Each packet between hosts carries a group id, which [`Routes`] uses to deliver the packet to the right
//! replica. Packets with the reserved id [`GroupId::HOST`] are addressed to the host itself: see
//! `codec/host_message.rs`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures::channel::mpsc;
use raft_core::{Incarnation, Member, NodeId};

use crate::codec::host_message::HostMessage;
use crate::host::GroupId;
use crate::host::healing::tombstones::Arrival;
use crate::host::sleep::link::{HostLink, HostParts};
use crate::identity::GroupMap;
use crate::maps::map_of;
use crate::sync::{Watch, Watcher, lock};
use crate::transport::{Inbox, Packet, Service, TransportCounters};
use crate::{Cluster, TlsStatus, Transport};

pub(crate) struct Routes {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) host: Arc<HostParts>,
    /// The channel to the task in `tombstones.rs`. `None` until that task has started.
    pub(crate) tombstones: Mutex<Option<mpsc::Sender<Arrival>>>,
    /// Whether the host's disk hangs. The replicas then send nothing, because if a leader that cannot write
    /// kept sending heartbeats, its followers would not elect a new leader.
    pub(crate) disk_hangs: AtomicBool,
    is_stopped: Arc<Watch<bool>>,
    /// The hosts in the user's host list, plus every host that has appeared in a group's configuration since
    /// this host started. A `Member` has an incarnation only after [`Routes::pin`]. It is then that of
    /// the host's directory, and not that of a replica.
    peers: Mutex<Vec<Member>>,
    receivers: Mutex<GroupMap<Receiver>>,
}

struct Receiver {
    inbox: Arc<dyn Inbox>,
    service: Arc<dyn Service>,
    link: Arc<HostLink>,
}

impl Routes {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        hosts: &Cluster,
        host: Arc<HostParts>,
    ) -> Arc<Routes> {
        Arc::new(Routes {
            host,
            transport,
            tombstones: Mutex::default(),
            disk_hangs: AtomicBool::new(false),
            is_stopped: Arc::default(),
            peers: Mutex::new(hosts.to_members()),
            receivers: Mutex::default(),
        })
    }

    pub(crate) fn start(self: &Arc<Self>, service: Arc<dyn Service>) {
        self.transport.start(Arc::clone(self) as _, service);
        lock(&self.peers).iter().for_each(|peer| self.host.contacts.add(peer.id));
    }

    /// Ends the host's own tasks, such as the beats and the healing, and closes the port.
    pub(crate) async fn stop(&self) {
        self.is_stopped.set(true);
        self.transport.shutdown().await;
    }

    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + use<> {
        let watcher = Watcher::new(&self.is_stopped);
        async move { _ = watcher.until(|is_stopped| *is_stopped).await }
    }

    /// Returns the transport for the replica that `link` belongs to.
    pub(crate) fn transport_of(self: &Arc<Self>, link: Arc<HostLink>) -> Arc<dyn Transport> {
        Arc::new(GroupTransport { routes: Arc::clone(self), group: link.group, link })
    }

    pub(crate) fn link(&self, group: GroupId) -> Option<Arc<HostLink>> {
        lock(&self.receivers).get(&group).map(|it| Arc::clone(&it.link))
    }

    pub(crate) fn service(&self, group: GroupId) -> Option<Arc<dyn Service>> {
        lock(&self.receivers).get(&group).map(|it| Arc::clone(&it.service))
    }

    /// Lets the transport refuse all processes with the id `host`, except the one with this directory. `None`
    /// admits all of them again. Returns `false` if the host is no peer yet.
    pub(crate) fn pin(&self, host: NodeId, directory: Option<Incarnation>) -> bool {
        let mut peers = lock(&self.peers);
        let Some(peer) = peers.iter_mut().find(|peer| peer.id == host) else { return false };
        peer.incarnation = directory;
        self.transport.set_peers(&peers);
        true
    }

    /// Returns the latest known address of each peer, and of each further host that is in contact.
    pub(crate) fn addresses(&self) -> BTreeMap<NodeId, String> {
        let mut all = map_of(lock(&self.peers).iter().map(|it| (it.id, it.address.clone())));
        let hosts = Vec::from_iter(all.keys().copied().chain(self.host.contacts.open()));
        all.extend(hosts.into_iter().filter_map(|it| Some((it, self.transport.address_of(it)?))));
        all
    }

    fn pass_on(&self, arrival: Arrival) {
        if let Some(tombstones) = &mut *lock(&self.tombstones) {
            let _ = tombstones.try_send(arrival);
        }
    }

    pub(crate) fn remove(&self, group: GroupId) {
        let removed = lock(&self.receivers).remove(&group);
        // The receiver is dropped only after the lock is released.
        drop(removed);
    }
}

impl Inbox for Routes {
    /// Ignores a packet that has no group id. Only a single node would send such a packet, and the handshake
    /// rejects single nodes.
    fn deliver(&self, _: Packet) {}

    fn deliver_in_group(&self, group: GroupId, packet: Packet) {
        if group == GroupId::HOST {
            if let Packet::Host { message: HostMessage::Tombstone(group), .. } = packet {
                return self.pass_on(Arrival::Tombstone(group));
            }
            return self.host.contacts.receive(&packet, |group, signal| {
                if let Some(link) = self.link(group) {
                    link.deliver(signal);
                }
            });
        }
        let inbox = lock(&self.receivers).get(&group).map(|it| Arc::clone(&it.inbox));
        if let Some(inbox) = inbox {
            inbox.deliver(packet);
        } else {
            self.pass_on(Arrival::Packet(packet.from(), group));
        }
    }

    fn is_host(&self) -> bool {
        true
    }

    fn disconnected(&self, peer: NodeId) {
        self.host.contacts.disconnected(peer);
    }
}

struct GroupTransport {
    routes: Arc<Routes>,
    group: GroupId,
    link: Arc<HostLink>,
}

#[async_trait]
impl Transport for GroupTransport {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        let link = Arc::clone(&self.link);
        lock(&self.routes.receivers).insert(self.group, Receiver { inbox, service, link });
    }

    fn set_peers(&self, members: &[Member]) {
        let mut peers = lock(&self.routes.peers);
        for Member { id, address, .. } in members {
            if peers.iter().all(|peer| peer.id != *id) {
                peers.push(Member::new(*id, address));
                self.routes.transport.set_peers(&peers);
                self.routes.host.contacts.add(*id);
            }
        }
    }

    fn send(&self, packet: Packet) {
        if !self.routes.disk_hangs.load(Ordering::Relaxed) {
            self.routes.transport.send_in_group(self.group, packet);
        }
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
