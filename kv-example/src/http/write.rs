//! Carries out writes.

use bytes::Bytes;
use raft_service::http::HttpError;

use super::{Node, error};
use crate::store::{Command, LeaseId, Response, Version};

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

/// Writes a value without a condition. The response is [`Response::Created`] if the key did not exist.
///
/// # Errors
/// The error says whether the command may have taken effect.
pub(super) async fn overwrite(
    node: &Node,
    key: &str,
    value: &Bytes,
    lease: Option<LeaseId>,
) -> Result<Response, HttpError> {
    let command = |has_version_3| match has_version_3 {
        true => Command::Overwrite { key: key.to_owned(), value: value.clone(), lease },
        false => Command::Set { key: key.to_owned(), value: value.clone(), version: None, lease },
    };
    let has_version_3 = node.repeats().ended.is_some();
    let response = match carry_out(node, command(has_version_3)).await {
        // The original of a duplicate may have been proposed as the other command, on the other side of the upgrade.
        Err(taken) if taken.code() == "idempotency-key-taken" => {
            let again = carry_out(node, command(!has_version_3)).await;
            again.map_err(|error| if error.code() == "not-admitted" { taken } else { error })?
        }
        response => response?,
    };
    // Before version 3, a new key shows by its version.
    let first = Version::ABSENT.next();
    let is_new = response == Response::Written { version: first };
    Ok(if is_new { Response::Created { version: first } } else { response })
}
