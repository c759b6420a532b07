//! The runtime of the tests in `clusters`.

/// Turns each function into a test under the simulated clock.
macro_rules! on_each_runtime {
    ($($(#[$attribute:meta])* $name:ident)*) => {
        mod simulated {
            $(#[test] $(#[$attribute])* fn $name() {
                super::$name(test_cluster::simulated::runtime());
            })*
        }
    };
}
pub(crate) use on_each_runtime;
