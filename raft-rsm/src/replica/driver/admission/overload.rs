//! Reports an overload, in the log and in the status, once the refusals have lasted.
//!
//! A client repeats a refused request, so a few refusals are a normal part of a burst that succeeds.

use std::time::Duration;

use super::DriverParts;
use crate::replica::metrics::Call;
use crate::status::Overload;

/// An overload begins once the node has refused requests for this time, without a pause of its machine. It ends
/// once the node has refused nothing for this time.
const PERIOD: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct OverloadReport(Option<Refusals>);

struct Refusals {
    first_at: Duration,
    last_at: Duration,
    overload: Overload,
}

impl Refusals {
    fn have_lasted(&self) -> bool {
        self.last_at.saturating_sub(self.first_at) >= PERIOD
    }
}

impl OverloadReport {
    pub(super) fn reported(&self) -> Option<Overload> {
        self.0.as_ref().filter(|it| it.have_lasted()).map(|it| it.overload)
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.0.as_ref().map_or(Duration::MAX, |it| it.last_at.saturating_add(PERIOD))
    }

    pub(super) fn count_refusal(&mut self, call: Call, driver: &mut DriverParts<'_>) {
        let state = &mut *driver.state;
        state.refused.requests += 1;
        let pace = driver.meter.capacity(call).pace();
        // Commands also wait if the cluster cannot commit. That is no overload of the machine.
        if pace.is_zero() || (call == Call::Apply && state.applied >= state.node.commit()) {
            return;
        }
        let overload = Overload { command_time: None, query_time: None };
        let refusals =
            self.0.get_or_insert(Refusals { first_at: state.now, last_at: state.now, overload });
        let had_lasted = refusals.have_lasted();
        refusals.last_at = state.now;
        match call {
            Call::Apply => refusals.overload.command_time = Some(pace),
            Call::Query => refusals.overload.query_time = Some(pace),
        }
        if refusals.have_lasted() && !had_lasted {
            tracing::warn!(
                node = %state.node.id(), call = call.name(), mean_time = ?pace,
                "overloaded: requests arrive faster than the state machine completes them, so the node refuses some; \
                 send fewer, or make this call faster"
            );
        }
    }

    pub(super) fn expire(&mut self, driver: &DriverParts<'_>) {
        let Some(refusals) = &self.0 else { return };
        let is_calm = self.next_deadline() <= driver.state.now;
        let (_, backlog) = driver.entries();
        let has_queries = driver.callers.pending().queries.count > 0;
        let is_busy = backlog > 0 || (has_queries && refusals.overload.query_time.is_some());
        if is_calm && refusals.have_lasted() {
            tracing::info!(node = %driver.state.node.id(), "no longer overloaded");
        }
        if is_calm || !(is_busy || refusals.have_lasted()) {
            self.0 = None;
        }
    }
}
