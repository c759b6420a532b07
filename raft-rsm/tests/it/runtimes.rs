//! The runtime of the tests in `clusters`.

/// Turns each function into a test under the simulated clock, unless it needs threads.
macro_rules! on_each_runtime {
    (@test #[needs_threads] $name:ident) => {
        const _: fn(test_cluster::On) = super::$name;
    };
    (@test $name:ident) => {
        #[test]
        fn $name() {
            super::$name(test_cluster::simulated::runtime());
        }
    };
    ($($(#[$mark:ident])? $name:ident)*) => {
        mod simulated {
            $(crate::runtimes::on_each_runtime!(@test $(#[$mark])? $name);)*
        }
    };
}
pub(crate) use on_each_runtime;
