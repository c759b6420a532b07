//! Lets the leader give up its leadership in a planned way, after all faults have ended and while the clients
//! work. The liveness checker demands an answer to each operation of a client, so the run fails if an
//! operation ends with an unknown outcome.

use std::sync::OnceLock;
use std::time::Duration;

use raft_rsm::{MembershipChange, NodeId};

use super::Nemesis;
use crate::event::Event;
use crate::faults::Faults;
use crate::random::Random;

/// The share of the runs that end with a departure.
const SHARE: f64 = 0.4;

/// The clients work for at most this time before the departure begins.
const DELAY_MAX: Duration = Duration::from_millis(50);

/// A departure that takes longer has failed.
const ENDS_WITHIN: Duration = Duration::from_mins(1);

/// How a leader departs.
#[derive(Copy, Clone)]
enum Kind {
    Transfer,
    Shutdown,
    Removal,
    Demotion,
}

/// A departure that a seed has drawn.
#[derive(Copy, Clone)]
pub(crate) struct Departure {
    kind: Kind,
    delay: Duration,
}

impl Departure {
    pub(crate) fn draw(seed: u64, faults: &Faults) -> Option<Departure> {
        let mut random = Random::new(seed).fork("departure");
        let (kind, is_allowed) = *random.choose(&[
            (Kind::Transfer, faults.transfers),
            (Kind::Shutdown, faults.transfers && faults.kills),
            (Kind::Removal, faults.membership),
            (Kind::Demotion, faults.membership),
        ]);
        let delay = random.duration(&(Duration::ZERO..DELAY_MAX));
        (is_allowed && random.chance(SHARE)).then_some(Departure { kind, delay })
    }
}

impl Nemesis {
    /// Returns whether a majority of the voters remains without the leader.
    pub(crate) fn can_spare_leader(&self) -> bool {
        self.committed().is_some_and(|configuration| configuration.voters().len() > 2)
    }

    /// Returns when the departure has ended, and all members run. Sets `leaving` to the leader, unless it stays.
    pub(crate) async fn depart(
        &self,
        Departure { kind, delay }: Departure,
        leaving: &OnceLock<NodeId>,
    ) {
        let cluster = &self.cluster;
        cluster.sleep(delay).await;
        let Some((leader, replica)) = self.leading() else { return };
        let name = match kind {
            Kind::Transfer => "departure by transfer",
            Kind::Shutdown => "departure by shutdown",
            Kind::Removal => "departure by removal",
            Kind::Demotion => "departure by demotion",
        };
        self.emit(Event::Fault { kind: name, what: format!("node {leader}") });
        match kind {
            Kind::Transfer => self.transfer(None),
            Kind::Shutdown => {
                leaving.get_or_init(|| leader);
                cluster.stop(leader).await;
                self.start(leader);
            }
            Kind::Removal => {
                leaving.get_or_init(|| leader);
                cluster.mark_transfer_requested(leader);
                self.ask_to_change(vec![(replica, MembershipChange::Remove(leader))]);
            }
            Kind::Demotion => {
                cluster.mark_transfer_requested(leader);
                if let Some(member) = replica.status().configuration.member(leader).cloned() {
                    self.ask_to_change(vec![(replica, MembershipChange::AddLearner(member))]);
                }
            }
        }
        let has_successor = || cluster.leader().filter(|now| *now != leader && self.is_idle());
        self.when(cluster.now() + ENDS_WITHIN, has_successor).await;
        self.emit(Event::FaultEnded { kind: name });
    }
}
