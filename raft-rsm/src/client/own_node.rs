//! The services that a node gives to a client in its process, beside the connector.

use std::time::Duration;

use super::ClientError;
use crate::deduplication::SessionId;

pub(crate) trait OwnNode: Send + Sync {
    /// Closes a dropped session in the background.
    fn close_later(&self, session: SessionId);

    /// Returns the error for an operation that has failed for the time `waited`, if no repetition can succeed.
    fn refusal(&self, waited: Duration) -> Option<ClientError>;
}
