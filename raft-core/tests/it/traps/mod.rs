//! Faults that cost other consensus libraries their safety, their liveness or their users' trust.
//! The comment of a test describes the fault, which this library must not have, or the rule that
//! the fault breaks. It also names the source. The sources: "paper" is the extended Raft paper,
//! "diss." Ongaro's dissertation.

mod abstentions;
mod early_apply;
mod elections;
mod incarnations;
mod lost_entries;
mod membership;
mod readmission;
mod reads;
mod replication;
mod restarts;
mod slow_disk;
mod snapshots;
