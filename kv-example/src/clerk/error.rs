//! The errors of a clerk, and their conversion from the store's responses.

use std::time::Duration;

use raft_rsm::{Answered, ClientError};

use super::wrong_kind;
use crate::store::{LeaseId, Response, Revision, Version};

/// Why a put failed, and whether the value may have been written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PutError {
    /// *Not written*: the key has another version.
    #[error("the key has version {current}")]
    VersionMismatch {
        /// The current version of the key.
        current: Version,
    },
    /// *Not written*: the key does not exist, and the expected version is not 0.
    #[error("there is no such key")]
    NoKey,
    /// *Maybe written*: the key does not have the expected version, but an earlier transmission of
    /// the same request may have caused that. Read the key to find out.
    #[error("the value may have been written by an earlier attempt")]
    Maybe,
    /// The request failed. [`ClientError::may_take_effect`] says whether the value may still be
    /// written.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Why a deletion failed, and whether the key may have been deleted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeleteError {
    /// *Not deleted*: the key has another version.
    #[error("the key has version {current}")]
    VersionMismatch {
        /// The current version of the key.
        current: Version,
    },
    /// *Not deleted*: the key does not exist.
    #[error("there is no such key")]
    NoKey,
    /// *Maybe deleted*: the key does not exist or does not have the expected version, but an
    /// earlier transmission of the same request may have caused that. Read the key to find out.
    #[error("the key may have been deleted by an earlier attempt")]
    Maybe,
    /// The request failed. [`ClientError::may_take_effect`] says whether the key may still be
    /// deleted.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Why a transaction failed, and whether its writes may have been made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransactError {
    /// *Not made*: a condition does not hold.
    #[error("key \"{key}\" has version {current}")]
    ConditionFailed {
        /// The key of the first condition that does not hold.
        key: String,
        /// The current version of the key, or 0 if it does not exist.
        current: Version,
    },
    /// *Not made*: a write ties its key to a lease that has ended.
    #[error("there is no such lease, or it has ended")]
    NoLease,
    /// *Not made*: a lease would have too many keys.
    #[error("too many keys are tied to the lease")]
    TooMany,
    /// *Maybe made*: a condition does not hold, but an earlier transmission of the same transaction
    /// may have caused that.
    #[error("the transaction may have been made by an earlier attempt")]
    Maybe,
    /// The request failed. [`ClientError::may_take_effect`] says whether the writes may still be
    /// made.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Why a lease was not granted or renewed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseError {
    /// The lease has ended or never existed.
    #[error("there is no such lease, or it has ended")]
    NoLease,
    /// The store has too many leases.
    #[error("there are too many leases")]
    TooMany,
    /// The request failed. [`ClientError::may_take_effect`] says whether the command may still take
    /// effect.
    #[error(transparent)]
    Client(#[from] ClientError),
}

pub(super) fn put(answered: Answered<Response>) -> Result<Version, PutError> {
    let Answered { response, resent } = answered;
    match response {
        Response::Written { version } => Ok(version),
        Response::VersionMismatch { .. } | Response::NoKey if resent => Err(PutError::Maybe),
        Response::VersionMismatch { current } => Err(PutError::VersionMismatch { current }),
        Response::NoKey => Err(PutError::NoKey),
        Response::Deleted { .. }
        | Response::Committed { .. }
        | Response::ConditionFailed { .. }
        | Response::Granted { .. }
        | Response::KeptAlive { .. }
        | Response::Created { .. }
        | Response::Revoked
        | Response::NoLease
        | Response::TooMany => Err(wrong_kind().into()),
    }
}

pub(super) fn delete(answered: Answered<Response>) -> Result<Version, DeleteError> {
    let Answered { response, resent } = answered;
    match response {
        Response::Deleted { version } => Ok(version),
        Response::VersionMismatch { .. } | Response::NoKey if resent => Err(DeleteError::Maybe),
        Response::VersionMismatch { current } => Err(DeleteError::VersionMismatch { current }),
        Response::NoKey => Err(DeleteError::NoKey),
        Response::Written { .. }
        | Response::Committed { .. }
        | Response::ConditionFailed { .. }
        | Response::Granted { .. }
        | Response::KeptAlive { .. }
        | Response::Created { .. }
        | Response::Revoked
        | Response::NoLease
        | Response::TooMany => Err(wrong_kind().into()),
    }
}

pub(super) fn transact(answered: Answered<Response>) -> Result<Revision, TransactError> {
    let Answered { response, resent } = answered;
    match response {
        Response::Committed { revision } => Ok(revision),
        Response::ConditionFailed { .. } | Response::NoLease | Response::TooMany if resent => {
            Err(TransactError::Maybe)
        }
        Response::ConditionFailed { key, current } => {
            Err(TransactError::ConditionFailed { key, current })
        }
        Response::NoLease => Err(TransactError::NoLease),
        Response::TooMany => Err(TransactError::TooMany),
        Response::Written { .. }
        | Response::Deleted { .. }
        | Response::VersionMismatch { .. }
        | Response::NoKey
        | Response::Granted { .. }
        | Response::KeptAlive { .. }
        | Response::Created { .. }
        | Response::Revoked => Err(wrong_kind().into()),
    }
}

pub(crate) fn granted(response: &Response) -> Result<LeaseId, LeaseError> {
    match *response {
        Response::Granted { lease } => Ok(lease),
        Response::TooMany => Err(LeaseError::TooMany),
        Response::Written { .. }
        | Response::Deleted { .. }
        | Response::VersionMismatch { .. }
        | Response::NoKey
        | Response::Committed { .. }
        | Response::ConditionFailed { .. }
        | Response::KeptAlive { .. }
        | Response::Created { .. }
        | Response::Revoked
        | Response::NoLease => Err(wrong_kind().into()),
    }
}

pub(crate) fn kept_alive(response: &Response) -> Result<Duration, LeaseError> {
    match *response {
        Response::KeptAlive { ttl } => Ok(ttl),
        Response::NoLease => Err(LeaseError::NoLease),
        Response::Written { .. }
        | Response::Deleted { .. }
        | Response::VersionMismatch { .. }
        | Response::NoKey
        | Response::Committed { .. }
        | Response::ConditionFailed { .. }
        | Response::Granted { .. }
        | Response::Created { .. }
        | Response::Revoked
        | Response::TooMany => Err(wrong_kind().into()),
    }
}

pub(super) fn revoked(answered: &Answered<Response>) -> Result<(), ClientError> {
    match answered.response {
        Response::Revoked | Response::NoLease => Ok(()),
        Response::Created { .. }
        | Response::Written { .. }
        | Response::Deleted { .. }
        | Response::VersionMismatch { .. }
        | Response::NoKey
        | Response::Committed { .. }
        | Response::ConditionFailed { .. }
        | Response::Granted { .. }
        | Response::KeptAlive { .. }
        | Response::TooMany => Err(wrong_kind()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const V1: Version = Version(1);

    #[test]
    fn first_version_error_is_definite() {
        let first = |response| Answered { response, resent: false };
        let mismatch = Response::VersionMismatch { current: V1 };
        assert_matches!(
            put(first(mismatch.clone())),
            Err(PutError::VersionMismatch { current: V1 })
        );
        assert_matches!(put(first(Response::NoKey)), Err(PutError::NoKey));
        assert_matches!(delete(first(mismatch)), Err(DeleteError::VersionMismatch { current: V1 }));
        assert_matches!(delete(first(Response::NoKey)), Err(DeleteError::NoKey));
    }

    #[test]
    fn version_error_of_resent_write_is_maybe() {
        for response in [Response::VersionMismatch { current: V1 }, Response::NoKey] {
            let again = Answered { response, resent: true };
            assert_matches!(put(again.clone()), Err(PutError::Maybe));
            assert_matches!(delete(again), Err(DeleteError::Maybe));
        }
    }

    #[test]
    fn resent_write_can_succeed() {
        for resent in [false, true] {
            let written = Answered { response: Response::Written { version: V1 }, resent };
            assert_eq!(put(written).unwrap(), V1);
            let deleted = Answered { response: Response::Deleted { version: V1 }, resent };
            assert_eq!(delete(deleted).unwrap(), V1);
        }
    }

    #[test]
    fn answer_of_wrong_kind_leaves_outcome_open() {
        let answered = Answered { response: Response::Deleted { version: V1 }, resent: false };
        let Err(PutError::Client(error)) = put(answered) else { panic!() };
        assert!(error.may_take_effect());
    }
}
