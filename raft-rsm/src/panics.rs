//! Catches a panic in the user's code if the panic concerns a single request, so that only this request
//! fails.
//!
//! A panic in a call that changes the replicated state stops the node, because the state may be half changed.
//! All other calls get at most a shared reference to the state, so their panics fail only the request. If these
//! panics stopped the node too, the client would send the same request to the next node and stop that node as
//! well, until no majority is left. The documentation of `StateMachine` lists the calls of both kinds.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::quoted::escaped;
use crate::with_causes;

/// The most characters of a panic's message that a client gets. The message may quote a whole request.
const MESSAGE_CHARS_MAX: usize = 1000;

pub(crate) type Panic = Box<dyn Any + Send>;

/// Runs `call`. After a panic, returns a text for the client that begins with `what`.
#[inline(always)]
pub(crate) fn catch<T>(what: &str, call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| describe(what, &panic))
}

/// Runs `call`. Logs a panic, which then continues.
#[inline(always)]
pub(crate) fn logged<T>(what: &str, call: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|panic| log_and_resume(what, panic))
}

/// The panic continues, so that the runtime sees it too: the simulator reports it as a violation.
#[cold]
pub(crate) fn log_and_resume(what: &str, panic: Panic) -> ! {
    log(what, &panic);
    resume_unwind(panic)
}

/// The panic hook writes only to stderr, which is often not a part of the log.
#[cold]
pub(crate) fn log(what: &str, panic: &Panic) {
    tracing::error!(problem = %describe(what, panic), "a panic has ended a task");
}

#[cold]
pub(crate) fn describe(what: &str, panic: &Panic) -> String {
    let message: String = message_of(panic).chars().take(MESSAGE_CHARS_MAX).collect();
    format!("{what} has panicked: {message}")
}

/// Returns the message as one escaped line.
pub(crate) fn message_of(panic: &Panic) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .map(escaped)
        .or_else(|| panic.downcast_ref::<io::Error>().map(|error| with_causes(error)))
        .unwrap_or_else(|| "the panic has no message".to_owned())
}
