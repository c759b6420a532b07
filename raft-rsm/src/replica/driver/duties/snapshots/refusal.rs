//! Remembers that the view of the state has refused to write an image, and decides when to try again.

use std::time::Duration;

use crate::quoted::escaped;
use crate::replica::driver::state::State;
use crate::status::SnapshotRefusal;
use crate::user_types::state::UnfitState;

/// The pause doubles with each refusal, between these limits. The node does not give up, because a command may
/// remove the value that it cannot store.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_hours(1);

pub(super) struct Refusal {
    pub(super) report: SnapshotRefusal,
    pause: Duration,
    /// Until this time, the node writes no image unless a caller asks for a snapshot.
    pub(super) retry_at: Duration,
}

impl Refusal {
    /// Logs a new refusal, which follows `earlier`.
    pub(super) fn new(
        earlier: Option<&Refusal>,
        unfit: &UnfitState,
        room_bytes: Option<u64>,
        state: &State,
    ) -> Refusal {
        let pause = earlier.map_or(PAUSE_MIN, |earlier| PAUSE_MAX.min(earlier.pause * 2));
        let report = SnapshotRefusal {
            state_type: unfit.state_type.to_owned(),
            problem: escaped(&unfit.problem.to_string()),
            room_bytes,
        };
        let refusal = Refusal { report, pause, retry_at: state.after(pause) };
        tracing::error!(node = %state.node.id(), ?pause, "{}", refusal.text());
        refusal
    }

    pub(super) fn text(&self) -> String {
        format!("the node has refused the snapshot, and keeps its log: {}", self.report)
    }
}
