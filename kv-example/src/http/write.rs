//! Carries out writes.

use raft_service::http::HttpError;

use super::{Node, error};
use crate::store::{Command, Response};

/// Carries out a command. Requests with the same `Idempotency-Key` are carried out only once.
///
/// # Errors
/// The error says whether the command may have taken effect.
pub(super) async fn carry_out(node: &Node, command: Command) -> Result<Response, HttpError> {
    node.limits.check(&command).map_err(|error| error::of_limit(error, &command))?;
    let plain = command.with_plain_version();
    let proposed = node.caller.propose(command).await;
    // If a condition from `Version::unique` was refused, retry with a plain key version, that is, without
    // requiring that the version is unique. Two errors call for this. With `not-admitted`, version 2 of the
    // state machine is not in force yet, so the nodes accept only plain key versions. With
    // `idempotency-key-taken`, the request may be a duplicate whose original was proposed with a plain key
    // version before that upgrade. The nodes recognize the duplicate only if it is the same command.
    if let (Err(error), Some(plain)) = (&proposed, plain)
        && matches!(error.code(), "not-admitted" | "idempotency-key-taken")
    {
        return node.caller.propose(plain).await;
    }
    proposed
}
