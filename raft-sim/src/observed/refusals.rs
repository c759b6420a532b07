//! Refused snapshots. The simulator injects some as a fault, and any other one fails the run.

use std::any::type_name;
use std::io::Write;

use raft_rsm::{SnapshotView, Status};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

/// The name of the fault.
pub(crate) const REFUSED_SNAPSHOTS: &str = "refused snapshots";

/// A state that can be written, but not read.
#[derive(Clone, Serialize)]
struct Unreadable(u64);

impl<'de> Deserialize<'de> for Unreadable {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Unreadable, D::Error> {
        Err(D::Error::custom("this is an injected fault"))
    }
}

pub(super) fn unreadable_view() -> Box<dyn SnapshotView> {
    // The node must not take this value for the state when it compares states.
    Box::new(|image: &mut dyn Write| raft_rsm::checked_snapshot_of(&Unreadable(0)).write_to(image))
}

/// Describes the node's refusal, unless it was injected.
pub(crate) fn real_refusal(status: &Status) -> Option<String> {
    let refusal = status.snapshot_refusal.as_ref()?;
    let is_real = refusal.state_type != type_name::<Unreadable>();
    is_real.then(|| format!("node {} has refused a snapshot: {refusal}", status.id))
}
