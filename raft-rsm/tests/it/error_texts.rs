//! The texts of errors.

use std::error::Error;
use std::io;

use raft_rsm::raft_core::{NodeId, RestoreError};
use raft_rsm::storage::StorageError;
use raft_rsm::transport::{BindError, CallError, IdentifyError};
use raft_rsm::{
    ClientError, MembershipError, ProposeError, ServeError, StartError, StopReason, Uncertain,
    with_causes,
};

/// A reporter that prints an error with all its sources must not print a cause twice.
#[test]
fn error_texts_do_not_repeat_their_sources() {
    let cause = || io::Error::other("the disk is gone");
    let storage = || StorageError::Io { action: "open", path: "data".into(), source: cause() };
    let bind = BindError { address: "a:1".to_owned(), source: cause() };
    let uncertain = Uncertain::TimedOut;
    let errors: [Box<dyn Error>; 9] = [
        Box::new(storage()),
        Box::new(ServeError::from(storage())),
        Box::new(ServeError::from(StartError::from(storage()))),
        Box::new(ServeError::from(bind)),
        Box::new(ServeError::from(StartError::from(RestoreError::Options("a contradiction")))),
        Box::new(ProposeError::Maybe(uncertain)),
        Box::new(MembershipError::Maybe(uncertain)),
        Box::new(ClientError::Membership(MembershipError::Maybe(uncertain))),
        Box::new(StopReason::from(storage())),
    ];
    for error in &errors {
        let mut error: &dyn Error = &**error;
        while let Some(source) = error.source() {
            let text = error.to_string();
            assert!(!text.contains(&source.to_string()), "{text:?} repeats {source}");
            error = source;
        }
    }
    let texts = errors.iter().map(|error| with_causes(&**error));
    let named = texts.filter(|text| text.matches("the disk is gone").count() == 1);
    assert_eq!(named.count(), 5, "the text with all causes names each cause once");
}

#[test]
fn text_of_a_user_is_escaped_once() {
    let text = || "a\n\x1b".to_owned();
    let storage =
        StorageError::Io { action: "open", path: "data".into(), source: io::Error::other(text()) };
    let errors: [Box<dyn Error>; 9] = [
        Box::new(StopReason::from(storage)),
        Box::new(StopReason::Storage { problem: text() }),
        Box::new(StopReason::Machine { problem: text() }),
        Box::new(StopReason::Unreadable { problem: text() }),
        Box::new(StartError::Database { problem: text() }),
        Box::new(StorageError::Damaged { path: "data".into(), offset: 0, problem: text() }),
        Box::new(CallError::NotSent { to: NodeId(1), reason: text() }),
        Box::new(CallError::MaybeSent { to: NodeId(1), reason: text() }),
        Box::new(IdentifyError { address: "a:1".to_owned(), reason: text() }),
    ];
    for error in errors {
        assert!(error.to_string().ends_with(r"a\n\u{1b}"), "{error:?}");
        assert_eq!(with_causes(&*error), error.to_string());
    }
}
