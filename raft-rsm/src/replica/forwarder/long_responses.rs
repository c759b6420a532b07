//! A response can be too long for the transport. A follower applies the command too, so it then reads the response in
//! its own session table. If the table cannot have the response, the leader refuses it to its own callers as well.
//! Otherwise a program would work only at the node that happens to lead.

use std::time::Duration;

use super::{Forward, Miss, maybe};
use crate::Runtime;
use crate::codec::payload::{Content, Payload};
use crate::error::{ProposeError, Uncertain};
use crate::replica::lookup::look_up_applied;
use crate::runtime::within;

/// The leader returns an answer up to this length whatever its transport is, because the packets of a user's transport
/// may be much shorter than its answers.
const ANSWER_BYTES: usize = 16 * 1024 * 1024;

impl<T> Forward<'_, T> {
    /// Returns the response that the leader could not send because of `problem`.
    pub(super) async fn read_own_response(
        &self,
        runtime: &dyn Runtime,
        problem: String,
        timeout: Duration,
    ) -> Result<T, Miss> {
        use ProposeError::{Busy, Maybe, NotLeader, Stopped, Superseded};
        let lost = Miss::Failed(ProposeError::NoResponse { problem });
        if self.stored_bytes_max() == 0 {
            return Err(lost);
        }
        let lookup = look_up_applied(&self.handle.intake, self.draft.clone());
        match within(runtime, timeout, lookup).await {
            Some(Ok(response)) => (self.found)(response).ok_or(lost),
            None | Some(Err(Busy | Maybe(_) | NotLeader { .. } | Stopped | Superseded)) => {
                Err(maybe(Uncertain::NoAnswer))
            }
            Some(Err(_)) => Err(lost),
        }
    }

    /// Fails if no follower could get an answer of this length.
    pub(super) fn check_length(&self, answer_bytes: usize) -> Result<(), ProposeError> {
        if answer_bytes <= ANSWER_BYTES {
            return Ok(());
        }
        let frame = self.handle.transport().and_then(|transport| transport.packet_bytes_max());
        match frame
            .filter(|max| answer_bytes > *max && answer_bytes as u64 > self.stored_bytes_max())
        {
            None => Ok(()),
            Some(max) => Err(ProposeError::NoResponse {
                problem: format!(
                    "the result has {answer_bytes} bytes, and `frame_bytes_max` of the node is {max}"
                ),
            }),
        }
    }

    /// Returns the limit of the table that stores this command's response.
    fn stored_bytes_max(&self) -> u64 {
        match Payload::decode(self.draft.payload()).map(|payload| payload.content) {
            Ok(Content::InSession { .. }) => self.handle.session_limits.bytes_max,
            Ok(Content::Named { .. }) => self.handle.name_limits.bytes_max,
            Ok(_) | Err(_) => 0,
        }
    }
}
