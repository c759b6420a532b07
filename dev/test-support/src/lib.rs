//! Shared code for the tests of several crates. This crate depends on no other crate of the workspace, so
//! all of them can use it.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by a panic")]

mod assertions;
mod chromium;
mod cluster;
mod dir;
mod help;
pub mod http;
mod length;
#[cfg(unix)]
mod modes;
mod namespaces;
mod own_program;
mod ports;
mod process;
pub mod proxy;
mod ran;
pub mod released;
mod seed;
mod service;
mod skip;
mod wait;

pub use self::assertions::assert_contains;
pub use self::chromium::Browser;
pub use self::cluster::{NodeProcess, ProcessCluster};
pub use self::dir::{TestDir, copy_dir};
pub use self::help::{check_help_of_program, check_help_pages};
pub use self::length::{is_long, quick_or_full, seeds, short_or_long};
#[cfg(unix)]
pub use self::modes::{open_to_all, readable_by_others};
pub use self::namespaces::unshare_options;
pub use self::own_program::act_as_main;
pub use self::ports::{free_address, free_members, member_list};
pub use self::process::{Process, is_ignored, signal};
pub use self::ran::Ran;
pub use self::seed::{generator, quickcheck, seed};
pub use self::service::{ServiceCluster, client_command};
pub use self::skip::skip;
pub use self::wait::{TIME_LIMIT, eventually, wait_until};

/// Returns whether an environment variable has a value that is neither empty nor `0`.
fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty() && value != "0")
}
