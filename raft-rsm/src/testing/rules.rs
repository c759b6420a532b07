//! Helpers that the conformance suites share. They make a failed check quote its rule, and keep a check from
//! hanging.

use std::fmt::Display;
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::RecvTimeoutError;
use std::thread;
use std::time::{Duration, Instant};

use super::channel::{PAUSE_MAX, channel};

/// The default time after which a check gives up waiting. It is long enough for a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

const BROKEN: &str = "this rule is broken:";

/// Defines a public function for each check. The function's doc comment states the rule, and the panic
/// message of a failed check quotes that comment.
macro_rules! rules {
    ($argument:ident: $type:ty; $($(#[doc = $rule:literal])+ $module:ident::$check:ident;)*) => {
        $(
            $(#[doc = $rule])+
            pub fn $check($argument: $type) {
                let check = Box::new(|| $module::$check($argument));
                $crate::testing::rules::judge(concat!($($rule),+), check);
            }
        )*
    };
}

pub(super) use rules;

/// Runs `check`. If it panics, panics again with the text of the rule, unless [`broken`] has named a rule.
pub(super) fn judge(rule: &str, check: Box<dyn FnOnce() + '_>) {
    let Err(panic) = catch_unwind(AssertUnwindSafe(check)) else { return };
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let found = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("a panic");
    if found.starts_with(BROKEN) {
        resume_unwind(panic);
    }
    panic!("{BROKEN}{rule}\nfound: {found}");
}

/// Fails a check that tests several rules, and quotes the broken one.
pub(super) fn broken(rule: &str, found: impl Display) -> ! {
    panic!("{BROKEN} {rule}\nfound: {found}");
}

/// Tells the user that a check passes without having tested `what`.
pub(super) fn not_checked(what: &str, remedy: &str) {
    let thread = thread::current();
    let test = thread.name().unwrap_or("the conformance suite");
    // The test harness would hide the output of `println!`, because the test passes.
    let line = format!("warning: {test} has not checked {what}; {remedy}\n");
    let _ = io::stdout().write_all(line.as_bytes());
}

/// Waits until other threads have made `is_so` true. Returns false after `patience`.
///
/// The process may stand still at any time. So a pause counts only as long as it was meant to be, and one call of
/// `is_so` uses at most a tenth of the patience.
pub(super) fn holds_within(patience: Duration, mut is_so: impl FnMut() -> bool) -> bool {
    let mut waited = Duration::ZERO;
    loop {
        let called_at = Instant::now();
        if is_so() {
            return true;
        }
        if waited >= patience {
            return false;
        }
        waited += called_at.elapsed().min(patience / 10);
        let pause = (waited / 16).clamp(Duration::from_millis(1), PAUSE_MAX);
        let paused_at = Instant::now();
        thread::park_timeout(pause);
        waited += paused_at.elapsed().min(pause);
    }
}

/// Returns the result of `work`, or `None` after `patience`. If `work` hangs, its thread is leaked.
pub(super) fn ends_within<T: Send + 'static>(
    patience: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, result) = channel();
    let thread = thread::spawn(move || sender.send(work()));
    match result.recv_timeout(patience) {
        Ok(result) => Some(result),
        Err(RecvTimeoutError::Timeout) => None,
        Err(RecvTimeoutError::Disconnected) => resume_unwind(thread.join().err()?),
    }
}
