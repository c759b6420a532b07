//! The advice in errors about the user's types.
//!
//! **Invariant: following a remedy on a running cluster loses no field, and stops no node.** Most corrections
//! of a type change its bytes, which the log, the snapshots and the checksums of responses depend on. So each
//! text states its condition. `remedies/types.rs` in `dev/system-tests` follows the remedies.

/// For a type that postcard cannot carry.
pub(crate) const WRAP: &str = "if postcard cannot carry a type, it needs `raft_rsm::SelfDescribing`; in a \
    deployed service, add this wrapper only as docs/types.md shows, because changed bytes can stop nodes";

/// Follows a correction that changes only the bytes of refused values. No log has these bytes, but the checksums
/// cover refused responses too.
pub(super) const UNLESS_IN_RESPONSE: &str = "unless a response of a deployed service contains the type, \
    because its nodes would stop as diverged; docs/types.md covers that case, and `raft_rsm::SelfDescribing`";

/// For bytes that the program cannot decode although it has just written them.
pub(crate) const OWN_BYTES: &str = "`Serialize` and `Deserialize` may disagree, as on a field with \
    `skip_serializing`, whose value `raft_rsm::SelfDescribing` would lose; docs/types.md shows safe corrections";

/// For a request or a result from another process. This text does not advise changing the node's program,
/// because its log may already contain the new types.
pub(crate) const RECEIVED: &str = "if a type has changed, use a client with the types of the nodes, because \
    a program works with the previous program only if each added field has `raft_rsm::Since` \
    (docs/upgrades.md); otherwise see docs/types.md";

/// For a log entry or an image.
pub(crate) const STORED: &str = "if this program has changed a type and has not led on any node, start the \
    previous program, and mark each added field with `raft_rsm::Since`; if a newer program has written the data, \
    start that program; see docs/upgrades.md";

/// For an image with a type that postcard cannot carry. If it was stored without being read back, no
/// program can read it.
pub(super) const UNCHECKED_IMAGE: &str = "a type in it needs a self-describing format; restart no other \
    node, because the state may exist only in their memory; if this program has added that type, start the \
    previous program; see docs/types.md";
