//! Collects the warnings that `raft-rsm` logs while a command opens or tries a directory. They belong to the
//! result of the command, so they must not depend on `RUST_LOG`, or on whether the program has set up logging.

use std::fmt;
use std::sync::mpsc::{SyncSender, sync_channel};

use tracing::field::Field;
use tracing::{Dispatch, Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::stdio::one_line;

/// Further warnings are dropped.
const WARNINGS_MAX: usize = 100;

/// Returns the result of `trial`, and the library's warnings on this thread.
pub(crate) fn collect<T>(trial: impl FnOnce() -> T) -> (T, Vec<String>) {
    let (warnings, collected) = sync_channel(WARNINGS_MAX);
    let log = tracing::dispatcher::get_default(Dispatch::clone);
    let subscriber = tracing_subscriber::registry().with(Collector { warnings, log });
    let result = tracing::subscriber::with_default(subscriber, trial);
    (result, collected.try_iter().collect())
}

struct Collector {
    warnings: SyncSender<String>,
    /// The program's own log, which gets all other events.
    log: Dispatch,
}

impl<S: Subscriber> Layer<S> for Collector {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        if *metadata.level() <= Level::WARN && metadata.target().starts_with("raft_rsm::") {
            let _ = self.warnings.try_send(text_of(event));
        } else if self.log.enabled(metadata) {
            self.log.event(event);
        }
    }
}

fn text_of(event: &Event<'_>) -> String {
    let mut parts = Vec::new();
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| match field.name() {
        "message" => parts.insert(0, format!("{value:?}")),
        name => parts.push(format!("({name}: {value:?})")),
    });
    one_line(&parts.join(" "))
}
