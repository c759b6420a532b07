//! Helpers that the conformance suites share. They make a failed check quote its rule, and keep a check from
//! hanging.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

/// The default time after which a check gives up waiting. It is long enough for a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

/// Defines a public function for each check. The function's doc comment states the rule, and the panic
/// message of a failed check quotes that comment.
macro_rules! rules {
    ($argument:ident: $type:ty; $($(#[doc = $rule:literal])+ $module:ident::$check:ident;)*) => {
        $(
            $(#[doc = $rule])+
            pub fn $check($argument: $type) {
                $crate::testing::rules::judge(concat!($($rule),+), || $module::$check($argument));
            }
        )*
    };
}

pub(super) use rules;

/// Runs `check`. If it panics, panics again with the text of the rule.
pub(super) fn judge(rule: &str, check: impl FnOnce()) {
    let Err(panic) = catch_unwind(AssertUnwindSafe(check)) else { return };
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let found = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("a panic");
    panic!("this rule is broken:{rule}\nfound: {found}");
}

/// Waits until other threads have made `is_so` true. Returns false after `patience`.
pub(super) fn holds_within(patience: Duration, mut is_so: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    while !is_so() {
        if started.elapsed() >= patience {
            return false;
        }
        thread::sleep(Duration::from_millis(1));
    }
    true
}

/// Returns the result of `work`, or `None` after `patience`. If `work` hangs, its thread is leaked.
pub(super) fn ends_within<T: Send + 'static>(
    patience: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, result) = mpsc::channel();
    let thread = thread::spawn(move || drop(sender.send(work())));
    match result.recv_timeout(patience) {
        Ok(result) => Some(result),
        Err(RecvTimeoutError::Timeout) => None,
        Err(RecvTimeoutError::Disconnected) => resume_unwind(thread.join().err()?),
    }
}
