//! An ordered session, whose responses the database keeps in its bookmark.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::future::join_all;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::transport::TcpConnector;
use raft_rsm::{Client, block_on};
use test_cluster::{Loses, Lossy, patient_client, patient_limits};

use crate::Machine;
use crate::cluster::{Notes, new_cluster};

#[test]
fn responses_of_a_long_round_survive_a_restart() {
    let mut site = new_cluster(1);
    let runtime = Arc::new(ThreadRuntime::new());
    let tcp = TcpConnector::new(site.list().clone(), None, patient_limits(), runtime.clone());
    let lossy = Lossy::new(tcp, Loses::AnyAnswer);
    let client = Client::<Machine>::new(Arc::clone(&lossy) as _, runtime, patient_client());
    let session = client.session().ordered();
    let sql = "INSERT INTO notes DEFAULT VALUES RETURNING id".to_owned();
    let insert = |count| join_all(Vec::from_iter((0..count).map(|_| session.propose(&sql))));
    // The rounds of a new session are short.
    block_on(insert(1000));

    let gate = lossy.gate.try_lock();
    lossy.answers_to_lose.store(1, Ordering::SeqCst);
    let mut calls = insert(300);
    assert!((&mut calls).now_or_never().is_none());
    test_support::wait_until("the lost answer", || {
        lossy.answers_to_lose.load(Ordering::SeqCst) == 0
    });
    site.restart(1);
    drop(gate);
    assert_eq!(block_on(calls), Vec::from_iter((1001..=1300).map(|id| Ok(Ok(id.to_string())))));
    site.wait_for_file(1, "SELECT count(*) FROM notes", "1300");
}
