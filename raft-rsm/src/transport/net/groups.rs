//! Lets many groups share one connection between hosts. A single node never sends group frames, so you can skip
//! this folder unless you use hosts.
//!
//! [`turns`] interleaves the groups' packets fairly, and [`shares`] divides the connection's request limit
//! among the groups.

pub(super) mod shares;
pub(super) mod turns;
