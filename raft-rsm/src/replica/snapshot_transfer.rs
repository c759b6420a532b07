//! The two tasks that move a snapshot from a leader to a follower: `sending.rs` and `receiving.rs`.
//! `driver/duties/snapshot_sending.rs` decides when a transfer begins.

pub(crate) mod receiving;
pub(crate) mod sending;
