//! Passes queries to the state machine. They have a window and a throttle of their own, so that commands and queries
//! do not starve each other. Readiness probes and queries that wait for a change are not *plain*, and pass at once.

use std::time::Duration;

use super::throttle::{Caller, Source, Ticket};
use super::window::{Progress, WINDOW_MIN};
use super::{Backpressure, DriverParts};
use crate::error::QueryError;
use crate::replica::applier::{Query, QueryId};
use crate::replica::metrics::Call;
use crate::replica::request::Patience;
use crate::replica::responder::Form;

impl Backpressure {
    /// Gives the applier queries that it could answer now, or lets them wait.
    pub(crate) fn add_queries(&mut self, mut queries: Vec<Query>, driver: &mut DriverParts<'_>) {
        let plain = queries.iter().filter(|query| query.is_plain()).count();
        let is_behind = self.pressure.as_ref().is_some_and(|it| it.queries.load.count > 0);
        let room = if is_behind { 0 } else { self.room_for_queries(plain, driver) };
        if room < plain {
            let mut passed = 0;
            let is_excess = |query: &mut Query| {
                passed += usize::from(query.is_plain());
                query.is_plain() && passed > room
            };
            queries.extract_if(.., is_excess).for_each(|query| self.throttle_query(query, driver));
        }
        driver.applying.push_queries(queries);
    }

    /// Forgets the waiting queries that are not in `sorted`.
    pub(crate) fn keep_queries(&mut self, sorted: &[QueryId]) {
        if let Some(pressure) = &mut self.pressure {
            pressure.queries.retain(|query| query.is_among(sorted));
        }
    }

    pub(super) fn release_queries(&mut self, driver: &mut DriverParts<'_>) {
        let waiting = self.pressure().queries.load.count;
        let room = self.room_for_queries(waiting, driver);
        let released = std::iter::from_fn(|| self.pressure().queries.release());
        let awaited = released.filter(|query| driver.callers.queries.is_awaited(query.id));
        driver.applying.push_queries(awaited.take(room).collect());
    }

    fn room_for_queries(&mut self, wanted: usize, driver: &DriverParts<'_>) -> usize {
        let are_few = driver.callers.pending().queries.count <= WINDOW_MIN;
        // A blocked machine is no overload, so its queries wait for their own deadlines.
        if wanted == 0 || are_few || driver.duties.is_machine_blocked() {
            return wanted;
        }
        let backlog = driver.applying.queue.plain_queries();
        let capacity = driver.meter.capacity(Call::Query);
        let progress = Progress {
            now: driver.state.now,
            completed: capacity.calls,
            backlog,
            capacity,
            delay: Duration::ZERO,
        };
        // If the core's limits hold committed entries back, only a few commands follow each window of queries.
        let divisor = if driver.state.is_behind() { 3 } else { 1 };
        // The running query has left the applier's queue, but takes a place in the window.
        let places = |size: usize| ((size - 1) / divisor).max(1);
        self.pressure().query_window.grant(wanted, progress, places)
    }

    #[cold]
    fn throttle_query(&mut self, query: Query, driver: &mut DriverParts<'_>) {
        let source = driver.callers.queries.connection_of(query.id).map(Source::Connection);
        let (patience, arrived_at) = match query.form {
            // As for a forwarded command, the request timeout must cover the answer too.
            Form::Value => (Patience::Forwarded, query.arrived_at),
            Form::Encoded(_) => (Patience::Client, driver.state.now),
        };
        // The intake limits the bytes of all unanswered queries.
        let ticket = Ticket { caller: Caller { patience, source }, arrived_at, bytes: 0 };
        let throttle = &mut self.pressure().queries;
        let count_max = throttle.usable_part(driver.state.options.queries_pending_max, &ticket);
        match throttle.load.count < count_max {
            true => throttle.push(query, ticket),
            false => self.refuse_query(query, driver),
        }
    }

    pub(super) fn refuse_late_queries(&mut self, driver: &mut DriverParts<'_>) {
        for late in self.pressure().queries.take_late(driver.state, false) {
            // Near its deadline, a local query is left to time out like any other. A client must learn to slow down.
            let near = match late.form {
                Form::Value => driver.state.options.request_timeout / 2,
                Form::Encoded(_) => Duration::ZERO,
            };
            if driver.state.after(near) < late.deadline {
                self.refuse_query(late, driver);
            }
        }
    }

    fn refuse_query(&mut self, query: Query, driver: &mut DriverParts<'_>) {
        self.pressure().report.count_refusal(Call::Query, driver);
        driver.callers.queries.fail([query], &QueryError::Busy);
    }
}
