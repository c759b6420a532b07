//! Tests of clients of the fenced lock whose key or lease another client takes away.

use std::time::Duration;

use bytes::Bytes;
use kv_example::store::{Transaction, Write};

use super::harness::{MS, SECOND, TIME_LIMIT, TestClient, play};

const TTL: Duration = SECOND.saturating_mul(3);

#[derive(Copy, Clone, Debug)]
enum Way {
    Delete,
    Overwrite { keeps_lease: bool },
    CreateAgain { keeps_lease: bool },
    Revoke,
}

const WAYS: [Way; 6] = [
    Way::Delete,
    Way::Overwrite { keeps_lease: false },
    Way::Overwrite { keeps_lease: true },
    Way::CreateAgain { keeps_lease: false },
    Way::CreateAgain { keeps_lease: true },
    Way::Revoke,
];

/// Waits until two clients are in the queue of `lock`, and evicts the one at `place`.
async fn evict(operator: &TestClient, lock: &str, place: usize, way: Way) {
    operator.wait_for_queue(lock, 2).await;
    operator.harness.sleep(100 * MS).await;
    let mut page = operator.clerk.scan(&format!("lock/{lock}/"), None, 10).await.unwrap();
    let (key, found) = page.entries.remove(place);
    let delete = Write::Delete { key: key.clone() };
    let put = |keeps_lease| Write::Put {
        key,
        value: Bytes::new(),
        lease: found.lease.filter(|_| keeps_lease),
    };
    let writes = match way {
        Way::Delete => vec![delete],
        Way::Overwrite { keeps_lease } => vec![put(keeps_lease)],
        Way::CreateAgain { keeps_lease } => vec![delete, put(keeps_lease)],
        Way::Revoke => return operator.clerk.revoke(found.lease.unwrap()).await.unwrap(),
    };
    operator.clerk.transact(Transaction { conditions: Vec::new(), writes }).await.unwrap();
}

#[test]
fn evicted_holder_notices_loss_and_lock_passes_on() {
    play(1, |harness| async move {
        let [first, second, operator] = [1, 2, 3].map(|number| harness.client(number));
        for way in WAYS {
            let lock = format!("{way:?}");
            let guard = first.fenced().acquire(&lock, TTL, TIME_LIMIT).await.unwrap();
            let mut next = second.spawn_acquire(&lock, TTL, TIME_LIMIT);
            evict(&operator, &lock, 0, way).await;
            harness.sleep(TTL / 3 + 100 * MS).await;
            assert!(!guard.is_held(), "{way:?}");
            guard.lost().await;
            let next = next.try_recv().unwrap().expect("the lock has passed on").unwrap();
            guard.release().await.unwrap();
            harness.sleep(TTL).await;
            assert!(next.is_held() && next.token() > guard.token(), "{way:?}");
        }
    });
}

#[test]
fn evicted_waiter_queues_again() {
    play(1, |harness| async move {
        let [first, second, operator] = [1, 2, 3].map(|number| harness.client(number));
        for way in WAYS {
            let lock = format!("{way:?}");
            let guard = first.fenced().acquire(&lock, TTL, TIME_LIMIT).await.unwrap();
            let mut next = second.spawn_acquire(&lock, TTL, TIME_LIMIT);
            evict(&operator, &lock, 1, way).await;
            harness.sleep(TTL / 3 + 100 * MS).await;
            assert_eq!(operator.fenced().queue_len(&lock).await.unwrap(), 2, "{way:?}");
            assert!(guard.is_held() && next.try_recv().unwrap().is_none(), "{way:?}");
            guard.release().await.unwrap();
            let next = next.await.unwrap().unwrap();
            harness.sleep(TTL).await;
            assert!(next.is_held(), "{way:?}");
        }
    });
}
