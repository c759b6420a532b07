//! The scenarios that need a machine of `planted`. The others are in `raft-rsm/tests/it/scenarios`.

mod commits;
#[expect(dead_code, reason = "these scenarios use only a part")]
#[path = "../../../raft-rsm/tests/it/scenarios/harness.rs"]
mod harness;
