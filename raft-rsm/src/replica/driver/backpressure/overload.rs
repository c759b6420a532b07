//! Reports an overload, in the log and in the status, once the refusals have lasted.
//!
//! A client repeats a refused request, so a few refusals are a normal part of a burst that succeeds. Requests also
//! wait if the cluster cannot commit. In neither case is the state machine busy for long.

use std::time::Duration;

use super::DriverParts;
use crate::replica::driver::state::State;
use crate::replica::metrics::Call;
use crate::status::Overload;

/// An overload begins once the node has refused requests for this time, with its machine mostly busy. It ends once
/// the node has refused nothing for this time.
const PERIOD: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct OverloadReport {
    pub(super) overload: Option<Overload>,
    /// The time of the first refusal in this period, and the machine's busy seconds until then.
    first: Option<(Duration, f64)>,
    pub(super) ends_at: Option<Duration>,
}

impl OverloadReport {
    pub(super) fn count_refusal(&mut self, call: Call, driver: &mut DriverParts<'_>) {
        let DriverParts { state, meter, .. } = driver;
        state.refused.requests += 1;
        self.ends_at = Some(state.after(PERIOD));
        let busy = meter.capacity(Call::Apply).busy + meter.capacity(Call::Query).busy;
        let pace = meter.capacity(call).pace();
        self.first.get_or_insert((state.now, busy));
        if let Some((since, before)) = self.first.take_if(|(at, _)| *at + PERIOD <= state.now)
            && busy - before >= (state.now - since).as_secs_f64() / 2.0
            && self.overload.is_none()
        {
            self.overload = Some(Overload { command_time: None, query_time: None });
            tracing::warn!(
                node = %state.node.id(), call = call.name(), mean_time = ?pace,
                "overloaded: requests arrive faster than the state machine completes them, so the node refuses some; \
                 send fewer, or make this call faster"
            );
        }
        match (&mut self.overload, call) {
            (Some(overload), Call::Apply) => overload.command_time = Some(pace),
            (Some(overload), Call::Query) => overload.query_time = Some(pace),
            (None, _) => {}
        }
    }

    pub(super) fn expire(&mut self, state: &State) {
        let is_over = self.ends_at.is_some_and(|at| at <= state.now);
        if is_over && std::mem::take(self).overload.is_some() {
            tracing::info!(node = %state.node.id(), "no longer overloaded");
        }
    }
}
