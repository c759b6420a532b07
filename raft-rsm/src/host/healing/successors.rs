//! Keeps a replaced machine that returns from cutting its successor off.
//!
//! The transport has one connection for each host id, and lets two processes with that id take turns, unless it
//! knows the right directory. A single node finds that directory in its configuration. The configurations of
//! groups name only replicas, but they do record the address of each member's host. So this host asks which
//! process answers at that address, and *pins* the directory of that process.
//!
//! Invariant: a pin without contact lasts only while its process answers. Otherwise a host that has lost its
//! disk, and so has a new directory, would stay locked out.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raft_core::NodeId;

use super::{Healer, TICK};
use crate::Identity;
use crate::runtime::within;

/// The number of replicas whose configurations decide on the addresses.
const SAMPLE_MAX: usize = 256;

/// The time between two samples.
const SAMPLE_EACH: Duration = Duration::from_secs(2);

const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// The circumstances of the latest question for a host's directory.
#[derive(Default)]
struct Pin {
    /// The address that was asked, the number of the host session at that time, and whether it was open.
    asked: Option<(String, u64, bool)>,
    is_set: bool,
}

impl Healer {
    pub(super) async fn pin_hosts(&self) {
        // A pin is `None` while its update runs. The updates are independent, so a silent host delays no other.
        let mut pins = BTreeMap::<NodeId, Option<Pin>>::new();
        let mut updates = FuturesUnordered::new();
        loop {
            let mut addresses = self.groups.parts.log.usual_addresses(SAMPLE_MAX);
            addresses.remove(&self.host());
            addresses.keys().for_each(|host| _ = pins.entry(*host).or_insert(Some(Pin::default())));
            let sample_at = self.runtime.now().saturating_add(SAMPLE_EACH);
            while self.runtime.now() < sample_at {
                for (&host, pin) in &mut pins {
                    let Some(mut pin) = pin.take() else { continue };
                    let address = addresses.get(&host).cloned();
                    updates.push(async move {
                        self.update_pin(host, address.as_ref(), &mut pin).await;
                        (host, pin)
                    });
                }
                let results = async {
                    while let Some((host, pin)) = updates.next().await {
                        pins.insert(host, Some(pin));
                    }
                    std::future::pending::<()>().await;
                };
                within(&*self.runtime, TICK, results).await;
            }
        }
    }

    async fn update_pin(&self, host: NodeId, address: Option<&String>, pin: &mut Pin) {
        let parts = &self.groups.parts;
        let session = parts.routes.host.contacts.session(host);
        let asked = address.map(|address| (address.clone(), session.number, session.is_open));
        if asked == pin.asked && !self.may_lock_out(host, pin) {
            return;
        }
        let found = match address {
            Some(address) => self.identify(host, address, pin).await,
            None => None,
        };
        let found = found.filter(|it| it.node == host && it.cluster == parts.identity.cluster);
        if parts.routes.pin(host, found.map(|it| it.incarnation)) {
            *pin = Pin { asked, is_set: found.is_some() };
        }
    }

    fn may_lock_out(&self, host: NodeId, pin: &Pin) -> bool {
        pin.is_set && !self.is_in_contact(host)
    }

    /// Asks which process listens at `address`. Returns `None` if a call fails before any has succeeded.
    ///
    /// A call to a machine that is down may get no answer, even if the machine returns a moment later with a new
    /// disk. So while the pin may lock that machine out, each tick adds a call. The earlier calls continue, because
    /// an answer over a slow link can take longer than a tick.
    async fn identify(&self, host: NodeId, address: &str, pin: &Pin) -> Option<Identity> {
        let ends_at = self.runtime.now().saturating_add(ANSWER_WAIT);
        let mut calls = FuturesUnordered::new();
        while self.runtime.now() < ends_at {
            if calls.is_empty() || self.may_lock_out(host, pin) {
                calls.push(self.groups.parts.hosts.connector.identify(address, ANSWER_WAIT));
            }
            if let Some(result) = within(&*self.runtime, TICK, calls.select_next_some()).await {
                return result.ok();
            }
        }
        None
    }
}
