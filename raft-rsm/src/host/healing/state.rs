//! The healing work that is outstanding. The healing task does it, and the host's status reports it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use raft_core::NodeId;

use super::WAITING_MAX;
use super::repair::Restart;
use crate::host::GroupId;
use crate::sync::lock;

/// How long a group must have been without a majority before the host asks the operator to act. A few late
/// answers look the same for a moment.
const OUTAGE_AFTER: Duration = Duration::from_secs(10);

/// Why this host still lacks a group's voter or its tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MissingReason {
    /// The group is waiting for its examination, or the new replica is catching up.
    Returning,
    /// Too few voters have answered since this time, so a new replica cannot be added.
    NoMajority(Duration),
    /// The id also belongs to another group, which may be destroyed. Only an operator can choose.
    Disputed,
    /// This host has a tombstone, and another one keeps a replica that the tombstone may not cover. No leader counts
    /// on this host, so it stays ready. The other host reports its replica.
    KeptElsewhere,
    /// Another host has a tombstone that this host lacks. The text is the error of the latest attempt.
    Tombstone(Option<String>),
    /// The latest attempt has failed with this error.
    Obstacle(String),
}

/// The state that the healing task shares with the rest of the host.
#[derive(Default)]
pub(crate) struct Healing(pub(super) Mutex<State>);

#[derive(Default)]
pub(super) struct State {
    /// The hosts that have been surveyed since startup. `None` if healing is disabled on this host.
    pub(super) surveyed: Option<BTreeSet<NodeId>>,
    /// The hosts that have not been surveyed yet, except those that are considered down.
    pub(super) unsurveyed: Vec<NodeId>,
    /// The hosts that have not been surveyed, and are considered down.
    pub(super) unheard: Vec<NodeId>,
    /// The hosts that refuse this one, each with the error.
    pub(super) refusals: BTreeMap<NodeId, String>,
    /// The replicas that were recently restarted for a repair.
    pub(super) restarts: BTreeMap<GroupId, Restart>,
    /// The groups that expect a voter on this host, but whose replica the host does not have.
    pub(super) missing: BTreeMap<GroupId, MissingReason>,
    /// The groups that the next tick examines.
    pub(super) suspects: BTreeSet<GroupId>,
    /// The groups whose examinations are queued or in progress.
    pub(super) examining: BTreeSet<GroupId>,
}

/// The healing work that is still outstanding. The host is not ready while any of it remains.
#[derive(Clone, Default)]
pub(crate) struct HealingStatus {
    /// One of the hosts that have yet to be surveyed.
    pub(crate) unsurveyed: Option<NodeId>,
    /// The number of lost voters that are not back yet.
    pub(crate) missing: usize,
    /// How many of the `missing` voters belong to groups without a live majority.
    pub(crate) without_majority: usize,
    /// Whether one of those groups has had no majority for [`OUTAGE_AFTER`].
    pub(crate) has_lasting_outage: bool,
    /// The number of tombstones that the host has yet to store.
    pub(crate) tombstones: usize,
    pub(crate) unheard: Vec<NodeId>,
    pub(crate) refusals: BTreeMap<NodeId, String>,
    /// One of the errors that keep lost replicas from returning.
    pub(crate) obstacle: Option<String>,
}

impl Healing {
    /// Returns the outstanding work. `contacts` are the hosts that are in contact with this one. Any of them
    /// that has not been surveyed is reported as unsurveyed, even if the healing task has not noticed it yet.
    pub(crate) fn status(&self, contacts: &[NodeId], now: Duration) -> HealingStatus {
        let state = lock(&self.0);
        let mut healing = HealingStatus {
            unheard: state.unheard.clone(),
            refusals: state.refusals.clone(),
            ..HealingStatus::default()
        };
        if let Some(surveyed) = &state.surveyed {
            let new = contacts.iter().filter(|host| !surveyed.contains(host));
            healing.unsurveyed = state.unsurveyed.iter().chain(new).next().copied();
        }
        for (group, reason) in &state.missing {
            if let MissingReason::Tombstone(_) = reason {
                healing.tombstones += 1;
            } else if *reason != MissingReason::KeptElsewhere {
                healing.missing += 1;
            }
            match reason {
                MissingReason::Returning
                | MissingReason::KeptElsewhere
                | MissingReason::Tombstone(None) => {}
                MissingReason::NoMajority(since) => {
                    healing.without_majority += 1;
                    healing.has_lasting_outage |= now.saturating_sub(*since) >= OUTAGE_AFTER;
                }
                MissingReason::Disputed => {
                    healing.obstacle = Some(format!(
                        "the id of group {group} was used twice, or its destruction is unfinished; \
                         see `group show {group}`"
                    ));
                }
                MissingReason::Obstacle(text) | MissingReason::Tombstone(Some(text)) => {
                    _ = healing.obstacle.get_or_insert_with(|| text.clone())
                }
            }
        }
        healing
    }

    /// Asks for an examination of the group. It does nothing if the replica is known to be missing, because
    /// the healing task re-examines such groups periodically anyway.
    pub(crate) fn suspect(&self, group: GroupId) {
        let mut state = lock(&self.0);
        if state.suspects.len() < WAITING_MAX && !state.missing.contains_key(&group) {
            state.suspects.insert(group);
        }
    }

    /// Records why the group's voter on this host is missing. `None` clears the record.
    pub(super) fn set_missing(&self, group: GroupId, reason: Option<MissingReason>) {
        let missing = &mut lock(&self.0).missing;
        match reason {
            Some(reason) if missing.len() < WAITING_MAX => _ = missing.insert(group, reason),
            Some(_) => {}
            None => _ = missing.remove(&group),
        }
    }

    pub(super) fn note_obstacle(&self, group: GroupId, text: String) {
        match lock(&self.0).missing.get_mut(&group) {
            Some(MissingReason::Tombstone(obstacle)) => *obstacle = Some(text),
            Some(MissingReason::KeptElsewhere) | None => {}
            Some(reason) => *reason = MissingReason::Obstacle(text),
        }
    }

    /// Asks for an examination, and keeps the host unready until then. A known reason stays.
    pub(super) fn suspect_missing(&self, group: GroupId, reason: MissingReason) {
        self.suspect(group);
        self.set_missing(group, self.missing(group).or(Some(reason)));
    }

    pub(super) fn missing(&self, group: GroupId) -> Option<MissingReason> {
        lock(&self.0).missing.get(&group).cloned()
    }

    /// Returns whether this host must not call the group destroyed, because a live group has its id.
    pub(crate) fn is_disputed(&self, group: GroupId) -> bool {
        matches!(self.missing(group), Some(MissingReason::Disputed | MissingReason::KeptElsewhere))
    }
}
