//! The texts of the errors that the simulated operator receives.
//!
//! The digest of a run covers these texts. They are separate from the error messages of `raft-rsm`, so that a
//! seed keeps its digest when `raft-rsm` rewords a message.

use raft_rsm::{MembershipError, TransferError, Uncertain};

pub(super) fn membership_error(error: &MembershipError) -> String {
    match error {
        MembershipError::Maybe(reason) => {
            let reason = match reason {
                Uncertain::TimedOut => "there was no decision in time",
                Uncertain::SnapshotPassed => "a snapshot replaced the log around it",
                Uncertain::Stopped => "the node stopped while it waited",
                Uncertain::LostLead => "the node lost the lead while it waited",
                Uncertain::NoAnswer | _ => "unknown reason",
            };
            format!("the change may take effect: {reason}")
        }
        MembershipError::Busy => {
            "too many requests are pending, or the lead is being handed over".to_owned()
        }
        MembershipError::InProgress { .. } => {
            "another change of membership is under way".to_owned()
        }
        MembershipError::NotHeard { id, .. } => format!(
            "node {id}, a voter, has not been heard: it is not known whether it is the one that is named"
        ),
        MembershipError::NotLeader { .. }
        | MembershipError::Invalid { .. }
        | MembershipError::NotCaughtUp { .. }
        | MembershipError::Stopped
        | _ => error.to_string(),
    }
}

pub(super) fn transfer_error(error: &TransferError) -> String {
    match error {
        TransferError::LeadsAlready => "the node leads already".to_owned(),
        TransferError::InProgress { to } => {
            format!("the lead is being handed over to node {to} already")
        }
        TransferError::NoCandidate => {
            "there is no such voter to hand the lead over to, or it was not heard lately".to_owned()
        }
        TransferError::TimedOut { to } => format!("node {to} did not take the lead in time"),
        TransferError::Busy => "too many requests are pending".to_owned(),
        TransferError::NotLeader { .. } | TransferError::Stopped | _ => error.to_string(),
    }
}
