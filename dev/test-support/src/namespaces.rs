//! Namespaces of Linux, for tests that need their own mounts, network or process ids.

use std::process::Command;

/// Returns the options that give `unshare` the permission to create namespaces.
///
/// An ordinary user needs a user namespace for this. Root must avoid one, because it would lose its
/// access to the files of other users, such as test programs in their home folders.
pub fn unshare_options() -> &'static [&'static str] {
    let probe = Command::new("unshare").args(["--mount", "true"]).output();
    if probe.is_ok_and(|ran| ran.status.success()) { &[] } else { &["--map-root-user"] }
}
