//! Lists the replicas of the other hosts, to learn which replicas they count on here, and how far these
//! must catch up. A host does so at its start, and whenever a lost contact returns.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use raft_core::NodeId;

use super::{Healer, MissingReason};
use crate::host::replica::Need;
use crate::host::{GroupError, GroupId, GroupStatus};
use crate::runtime::within;
use crate::sync::lock;

/// For this time after the start, a silent host is asked again. Afterwards it counts as down until it is in
/// contact.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Surveys {
    patient_until: Duration,
    peers: BTreeMap<NodeId, Peer>,
    /// Each gives its host, and whether that host has sent its whole list.
    running: FuturesUnordered<BoxFuture<'static, (NodeId, bool)>>,
    /// Whether the first surveys have ended.
    has_concluded: bool,
}

#[derive(Default)]
struct Peer {
    is_asked: bool,
    has_answered: bool,
    /// The number of the latest session that has been seen open.
    session: Option<u64>,
    /// Whether a session has ended since the latest survey began.
    is_outdated: bool,
}

impl Surveys {
    pub(super) fn new(healer: &Healer) -> Surveys {
        let others = healer.client.hosts().into_iter().filter(|host| *host != healer.host());
        Surveys {
            patient_until: healer.runtime.now().saturating_add(ANSWER_WITHIN),
            peers: others.map(|host| (host, Peer::default())).collect(),
            running: FuturesUnordered::new(),
            has_concluded: false,
        }
    }

    /// Begins the surveys that are due, and takes results for the time `duration`.
    pub(super) async fn run_for(&mut self, healer: &Healer, duration: Duration) {
        self.follow_contacts(healer);
        self.begin(healer);
        self.publish(healer);
        let results = async {
            while let Some((host, has_answered)) = self.running.next().await {
                let peer = self.peers.entry(host).or_default();
                peer.is_asked = false;
                peer.has_answered |= has_answered;
                peer.is_outdated |= !has_answered;
                self.publish(healer);
            }
            std::future::pending::<()>().await;
        };
        within(&*healer.runtime, duration, results).await;
    }

    fn follow_contacts(&mut self, healer: &Healer) {
        let parts = &healer.groups.parts;
        let contacts = &parts.routes.host.contacts;
        for host in contacts.open() {
            let peer = self.peers.entry(host).or_default();
            let number = contacts.session(host).number;
            peer.is_outdated |= peer.session.replace(number).is_some_and(|it| it != number);
            if let Some(address) = parts.routes.transport.address_of(host) {
                parts.hosts.follow(host, address);
            }
        }
    }

    /// Returns whether `host` may be running, so that the surveys must wait for it.
    fn may_run(&self, healer: &Healer, host: NodeId) -> bool {
        healer.runtime.now() < self.patient_until
            || healer.groups.parts.routes.host.contacts.session(host).is_open
    }

    fn begin(&mut self, healer: &Healer) {
        let is_due = |peer: &Peer| !peer.is_asked && (!peer.has_answered || peer.is_outdated);
        let due = self.peers.iter().filter(|(host, it)| is_due(it) && self.may_run(healer, **host));
        for host in Vec::from_iter(due.map(|(host, _)| *host)) {
            let peer = self.peers.entry(host).or_default();
            peer.is_asked = true;
            peer.is_outdated = false;
            let healer = healer.clone();
            self.running.push(async move { (host, survey(&healer, host).await.is_ok()) }.boxed());
        }
    }

    /// Only the first survey of a host delays the readiness. Otherwise the restart of one host would take all
    /// others out of service.
    pub(super) fn publish(&mut self, healer: &Healer) {
        let is_awaited = |(host, peer): &(&NodeId, &Peer)| {
            !peer.has_answered && (peer.is_asked || self.may_run(healer, **host))
        };
        let awaited = Vec::from_iter(self.peers.iter().filter(is_awaited).map(|(host, _)| *host));
        if awaited.is_empty() && !std::mem::replace(&mut self.has_concluded, true) {
            let replicas = healer.groups.replicas(GroupId(0), usize::MAX);
            replicas.iter().for_each(|replica| replica.raise_need(Need::None));
        }
        let surveyed = self.peers.iter().filter(|(_, peer)| peer.has_answered);
        let mut state = lock(&healer.healing().0);
        state.surveyed = Some(surveyed.map(|(host, _)| *host).collect());
        state.unsurveyed = awaited;
    }
}

async fn survey(healer: &Healer, host: NodeId) -> Result<(), GroupError> {
    healer.client.visit_groups(host, false, |theirs| compare(healer, &theirs)).await
}

/// The other replica may be outdated itself. So a difference only leads to an examination.
fn compare(healer: &Healer, theirs: &GroupStatus) {
    let host = healer.host();
    let members = &theirs.configuration;
    let own = healer.groups.replica(theirs.id).ok().filter(|it| it.stored.origin == theirs.origin);
    if !members.contains(host) {
        // A sole voter on an old copy shows no other sign.
        own.iter().for_each(|_| healer.healing().suspect(theirs.id));
        return;
    }
    match own.filter(|own| members.is_voter_as(host, own.stored.identity.incarnation)) {
        Some(own) if theirs.problem.is_none() => own.raise_need(Need::UpTo(theirs.commit)),
        Some(_) => {}
        None => {
            healer.healing().suspect(theirs.id);
            if members.is_voter(host) {
                healer.healing().set_missing(theirs.id, Some(MissingReason::Returning));
            }
        }
    }
}
