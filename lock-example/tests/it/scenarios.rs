//! Tests of the locks in virtual time: real nodes and the real client of the store, on a simulated
//! network and simulated disks.

mod evicted;
mod fenced;
mod harness;
mod slow;
mod versioned;
