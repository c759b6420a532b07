//! The rules that tell a witness from a full node: see [`crate::Options::witness`].
//!
//! The role is a part of the incarnation. A witness draws an incarnation that begins with [`TAG`], and the core treats
//! it like any other. So a data directory keeps its role for ever, and each configuration shows which member is the
//! witness, even while that member is down.
//!
//! Invariant: each full voter can get the entries that it lacks from the witness's log. The witness has no snapshot
//! to send, so without this invariant the loss of the other full node would lose committed entries. The start of that
//! log moves in only two ways:
//!
//! - The witness compacts its log. It waits until all full voters have the entries (`duties/snapshots/full_voters.rs`).
//! - The witness gets a leader's snapshot, because it lacks the snapshot's last entry. A majority has then stored
//!   that entry without the witness. This argument fails for two witnesses, so [`check_voters`] refuses them. A full
//!   witness compacts by the same argument.
//!
//! A new witness begins with a snapshot too, so `duties/health/dead_ends.rs` refuses to rely on it for a voter that
//! lags. If the witness has lost entries that it had stored, a full node that was down meanwhile depends on the
//! other full node until it has caught up. So does a full node that is new, or has lost entries itself.
//!
//! A witness applies no command (`applier/apply.rs`), refuses all requests (`driver/requests.rs`), and stores stubs
//! as its snapshots. It leads only until a full voter has its log (`duties/succession.rs`).

use raft_core::{Incarnation, Member, NodeId};

/// The high half of a witness's incarnation. Only one of 2^32 other incarnations has it by chance.
const TAG: u64 = u32::from_be_bytes(*b"witn") as u64;

/// Why a witness is no source of a backup or a recovery.
pub(crate) const HAS_NO_STATE: &str =
    "the node is a witness, which has no state; use a full node, or a backup of one";

/// Returns the incarnation for a new data directory.
pub(crate) fn new_incarnation(random: u64, is_witness: bool) -> Incarnation {
    Incarnation(if is_witness { TAG << 32 | random >> 32 } else { random })
}

pub(crate) fn is_witness_incarnation(incarnation: Incarnation) -> bool {
    incarnation.0 >> 32 == TAG
}

/// Returns `false` for a member whose incarnation is not known yet.
pub(crate) fn is_witness(member: &Member) -> bool {
    member.incarnation.is_some_and(is_witness_incarnation)
}

/// Fails unless a node may start in this role on the data with this incarnation.
pub(crate) fn check_role(incarnation: Incarnation, is_witness: bool) -> Result<(), &'static str> {
    match (is_witness_incarnation(incarnation), is_witness) {
        (false, true) => Err(
            "the option `witness` is set, but this is the data of a full node, and stays unchanged; set the \
             option only for the witness, and not in a file or variable that all nodes share; a new witness \
             needs an empty directory: see docs/witness.md",
        ),
        (true, false) => Err(
            "this is the data of a witness, which has no state; set the option `witness`; a new full node needs \
             an empty directory: see docs/witness.md",
        ),
        (true, true) | (false, false) => Ok(()),
    }
}

/// Fails if a cluster must not have these `witnesses` among its `voter_count` voters.
pub(crate) fn check_voters(witnesses: &[NodeId], voter_count: usize) -> Result<(), String> {
    match witnesses {
        [only] if voter_count == 1 => {
            Err(format!("the witness, node {only}, would be the only voter, but it has no state"))
        }
        [] | [_] => Ok(()),
        [first, second, ..] => Err(format!(
            "nodes {first} and {second} are both witnesses, but a cluster can have only one; set the option \
             `witness` only for one node, and remove an old witness before you add a new one"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incarnation_of_a_witness_keeps_its_form() {
        let random = 0x0123_4567_89ab_cdef;
        assert_eq!(new_incarnation(random, true), Incarnation(0x7769_746e_0123_4567));
        assert_eq!(new_incarnation(random, false), Incarnation(random));
    }

    #[test]
    fn data_starts_only_in_its_own_role() {
        for was_witness in [false, true] {
            let incarnation = new_incarnation(u64::MAX, was_witness);
            assert_eq!(check_role(incarnation, was_witness), Ok(()));
            assert!(check_role(incarnation, !was_witness).is_err());
        }
    }
}
