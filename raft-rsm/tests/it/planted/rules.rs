//! Checks that a suite names the rule that a planted fault breaks. The package `system-tests` uses this file too.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Defines a test for each check. With this fault, the check must fail, and quote these words of its rule.
macro_rules! planted {
    ($suite:ident, $with:expr; $($check:ident: $fault:ident, $words:literal;)*) => {
        mod with_fault {
            use super::*;
            $(
                #[test]
                fn $check() {
                    let check = || raft_rsm::testing::$suite::$check(&mut $with(Fault::$fault));
                    crate::planted::assert_breaks($words, check);
                }
            )*
        }
    };
}

pub(super) use planted;

pub(super) fn assert_breaks(words: &str, check: impl FnOnce()) {
    let panic = catch_unwind(AssertUnwindSafe(check)).expect_err("the check has missed the fault");
    let text = panic.downcast_ref::<String>().unwrap();
    let (rule, _) = text.split_once("\nfound: ").unwrap();
    assert!(rule.starts_with("this rule is broken:") && rule.contains(words), "{text}");
}
