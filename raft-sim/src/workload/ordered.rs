//! A caller that sends bursts through ordered sessions, in a cluster or on hosts.

use std::time::Duration;

use futures::future::BoxFuture;
use raft_rsm::ClientError;

use crate::checkers::session_order::{Call, CallResult, SessionOrder, fails_session};
use crate::executor::Executor;
use crate::random::Random;

/// Makes a call in one ordered session.
pub(crate) type MakeCall<'c> = dyn Fn(Call) -> BoxFuture<'static, CallResult> + Sync + 'c;

pub(crate) struct OrderedCaller {
    pub(crate) executor: Executor,
    pub(crate) random: Random,
    pub(crate) next_command: u64,
    /// The longest pause before a burst.
    pub(crate) pause_max: Duration,
    /// From this time on, a session gets only one burst.
    pub(crate) until: Duration,
}

impl OrderedCaller {
    pub(crate) async fn pause(&mut self) -> bool {
        self.executor.sleep(self.random.duration(&(Duration::ZERO..self.pause_max))).await;
        self.executor.now() < self.until
    }

    /// Returns when all calls of the session have ended, also those whose futures were dropped.
    pub(crate) async fn use_session(
        &mut self,
        make: &MakeCall<'_>,
        count: &(dyn Fn(&'static str) + Sync),
    ) -> SessionOrder {
        let mut calls = Vec::new();
        loop {
            let dropping = *self.random.choose(&[0.0, 0.0, 0.3, 1.0]);
            let started = Vec::from_iter(self.draw_burst().into_iter().map(|call| {
                let is_kept = call == Call::Query || !self.random.chance(dropping);
                let future = make(call);
                (call, is_kept.then_some(future))
            }));
            let mut has_failed = false;
            for (call, future) in started {
                let result = futures::future::OptionFuture::from(future).await;
                has_failed |= matches!(&result, Some(Err(error)) if fails_session(error));
                event(call, result.as_ref()).into_iter().for_each(count);
                calls.push((call, result));
            }
            if self.random.chance(if has_failed { 0.7 } else { 0.15 }) {
                for call in [Call::Close, Call::Query] {
                    calls.push((call, Some(make(call).await)));
                }
                if has_failed && matches!(calls.last(), Some((_, Some(Ok(_))))) {
                    count("failed ordered sessions that work again");
                }
            }
            if self.executor.now() >= self.until || self.random.chance(0.25) || !self.pause().await
            {
                calls.push((Call::Query, Some(make(Call::Query).await)));
                return SessionOrder { calls };
            }
        }
    }

    fn draw_burst(&mut self) -> Vec<Call> {
        let len = *self.random.choose(&[2, 3, 5, 5, 12, 12, 25, 80]);
        let queries = *self.random.choose(&[0.0, 1.0, 3.0]) / f64::from(len);
        let draw = |_| match self.random.chance(queries) {
            true => Call::Query,
            false if self.random.chance(0.03) => Call::Inadmissible,
            false => {
                self.next_command += 1;
                Call::Command(self.next_command)
            }
        };
        (0..len).map(draw).collect()
    }
}

fn event(call: Call, result: Option<&CallResult>) -> Option<&'static str> {
    Some(match (call, result) {
        (_, None) => "ordered commands with dropped futures",
        (Call::Query, Some(Ok(_))) => "ordered queries answered",
        (_, Some(Ok(_))) => "ordered commands answered",
        (_, Some(Err(ClientError::NotAdmitted { .. }))) => "ordered commands refused alone",
        (_, Some(Err(ClientError::Maybe { .. }))) => "ordered commands with unknown outcome",
        (_, Some(Err(_))) => return None,
    })
}
