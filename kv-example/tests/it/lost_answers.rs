//! Tests of what a clerk, the client of the store, returns when the answer to a request is lost.

use std::assert_matches;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kv_example::clerk::{Clerk, DeleteError, PutError, TransactError};
use kv_example::connect::with_deadline;
use kv_example::store::{Condition, Transaction, Version, Write};
use raft_rsm::Client;
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::transport::{TcpLimits, TokioConnector};
use test_cluster::{Loses, Lossy};
use test_support::TIME_LIMIT;

use crate::process::start_cluster;

fn with_lossy_clerk<F: Future<Output = ()>>(test: impl FnOnce(Clerk, Arc<Lossy>) -> F) {
    let cluster = start_cluster(1, &[]);
    // The test waits for a leader. Otherwise the first lost answer could be a refusal by a node
    // without a leader, and not the answer to the write.
    cluster.leader();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let runtime = Arc::new(TokioRuntime::current().unwrap());
        let members = cluster.members.parse().unwrap();
        let inner = TokioConnector::new(members, None, TcpLimits::default(), Arc::clone(&runtime));
        let lossy = Lossy::new(inner, Loses::AnyAnswer);
        // A call that times out would be a further lost answer.
        let mut options = with_deadline(TIME_LIMIT);
        options.call_timeout = TIME_LIMIT / 2;
        let client = Client::new(Arc::clone(&lossy) as _, runtime, options);
        test(Clerk::new(client), lossy).await;
    });
}

const VALUE: Bytes = Bytes::from_static(b"v");

#[test]
fn write_with_lost_answer_returns_maybe() {
    with_lossy_clerk(|clerk, lossy| async move {
        lossy.answers_to_lose.store(1, Ordering::SeqCst);
        assert_matches!(clerk.put("k", VALUE, Version::ABSENT).await, Err(PutError::Maybe));
        let found = clerk.get("k").await.unwrap().map(|found| (found.version, found.value));
        assert_eq!(found, Some((Version(1), VALUE)));

        lossy.answers_to_lose.store(1, Ordering::SeqCst);
        assert_matches!(clerk.delete("k", Some(Version(1))).await, Err(DeleteError::Maybe));
        assert_eq!(clerk.get("k").await.unwrap(), None);
    });
}

#[test]
fn conflict_with_lost_answer_returns_maybe() {
    with_lossy_clerk(|clerk, lossy| async move {
        clerk.put("k", VALUE, Version::ABSENT).await.unwrap();
        let outcome = clerk.put("k", VALUE, Version(7)).await;
        let current = Version(1);
        assert_matches!(outcome, Err(PutError::VersionMismatch { current: c }) if c == current);
        // The clerk cannot know that the lost answer was a refusal.
        lossy.answers_to_lose.store(1, Ordering::SeqCst);
        assert_matches!(clerk.put("k", VALUE, Version(7)).await, Err(PutError::Maybe));
        assert_eq!(clerk.get("k").await.unwrap().unwrap().version, current);
    });
}

/// A repeated deletion could delete a key that another client has created in the meantime. So the
/// clerk repeats a deletion without a version only in a session, where the nodes recognize the
/// duplicate.
#[test]
fn delete_without_version_is_made_only_once() {
    with_lossy_clerk(|clerk, lossy| async move {
        clerk.put("k", VALUE, Version::ABSENT).await.unwrap();
        let before = lossy.calls.load(Ordering::SeqCst);
        lossy.answers_to_lose.store(1, Ordering::SeqCst);
        let outcome = clerk.delete("k", None).await;
        let Err(DeleteError::Client(error)) = outcome else { panic!("{outcome:?}") };
        assert!(error.may_take_effect(), "{error}");
        assert_eq!(lossy.calls.load(Ordering::SeqCst), before + 1);
        assert_eq!(clerk.get("k").await.unwrap(), None);

        let in_session = Clerk::in_session(clerk.client().clone());
        in_session.put("k", VALUE, Version::ABSENT).await.unwrap();
        lossy.answers_to_lose.store(1, Ordering::SeqCst);
        assert_eq!(in_session.delete("k", None).await.unwrap(), Version(2));
        in_session.close().await.unwrap();
    });
}

#[test]
fn transaction_without_own_condition_is_made_only_once() {
    with_lossy_clerk(|clerk, lossy| async move {
        clerk.put("k", VALUE, Version::ABSENT).await.unwrap();
        let conditions = vec![Condition { key: "other".to_owned(), version: Version::ABSENT }];
        let writes = vec![Write::Put { key: "k".to_owned(), value: VALUE, lease: None }];
        lossy.answers_to_lose.store(1, Ordering::SeqCst);
        let outcome = clerk.transact(Transaction { conditions, writes }).await;
        assert_matches!(outcome, Err(TransactError::Client(error)) if error.may_take_effect());
        assert_eq!(clerk.get("k").await.unwrap().unwrap().version, Version(2));
    });
}

#[test]
fn read_with_lost_answer_is_repeated() {
    with_lossy_clerk(|clerk, lossy| async move {
        clerk.put("k", VALUE, Version::ABSENT).await.unwrap();
        lossy.answers_to_lose.store(2, Ordering::SeqCst);
        assert_eq!(clerk.get("k").await.unwrap().unwrap().version, Version(1));
    });
}
