//! Ends the threads of a test.

use std::sync::atomic::{AtomicBool, Ordering};

/// Sets a flag when it is dropped, also during a panic. `thread::scope` waits for its threads, so a test
/// would hang if a failure kept it from setting the flag that ends them.
#[must_use = "the flag is set when this value is dropped"]
pub struct SetOnDrop<'f>(pub &'f AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
