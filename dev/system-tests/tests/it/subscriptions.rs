//! Subscriptions on nodes and on clients.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::TestCluster;
use raft_rsm::{Client, Context, LogIndex, NodeId, StateMachine, Subscription, SubscriptionError};
use serde::{Deserialize, Serialize};
use test_cluster::{patient_client, snapshots_of};

use crate::fakes::FnConnector;

/// Numbers by key, each with the index of its latest write.
#[derive(Default)]
struct Table(BTreeMap<char, (u64, LogIndex)>);

#[derive(Serialize, Deserialize)]
enum Query {
    /// Is always ready, as the queries of a machine without `is_ready`.
    Get(char),
    /// Is ready after a write of an even number.
    Even(char),
    /// Cannot be read back.
    Unreadable {
        #[serde(skip_serializing_if = "Option::is_none")]
        left_out: Option<u8>,
    },
}

impl StateMachine for Table {
    type Command = (char, u64);
    type Response = LogIndex;
    type Query = Query;
    type Answer = u64;

    fn apply(&mut self, context: &Context, (key, number): (char, u64)) -> LogIndex {
        self.0.insert(key, (number, context.index));
        context.index
    }

    fn query(&self, query: Query) -> u64 {
        let (Query::Get(key) | Query::Even(key)) = query else { return 0 };
        self.0.get(&key).map_or(0, |(number, _)| *number)
    }

    fn is_ready(&self, query: &Query, since: LogIndex) -> bool {
        let Query::Even(key) = query else { return true };
        self.0.get(key).is_some_and(|(number, index)| number % 2 == 0 && *index > since)
    }

    snapshots_of!(self.0);
}

type Cluster = TestCluster<Table>;

const ONE: NodeId = NodeId(1);

/// Returns a client, and its connector, which records the calls.
fn observed(cluster: &Cluster) -> (Client<Table>, Arc<FnConnector>) {
    let unchanged = FnConnector::forwarding(cluster.network().connector(), |_, call| Ok(call));
    let connector = Arc::new(unchanged.without_learning());
    let runtime = Arc::new(ThreadRuntime::new());
    (Client::new(connector.clone(), runtime, patient_client()), connector)
}

/// Returns a subscription on the node 1, and one on a client.
fn all_kinds(cluster: &Cluster, query: &Query) -> [Subscription<u64>; 2] {
    [cluster.node(ONE).subscribe(query), cluster.client().subscribe(query)]
}

/// Uses a name, because a dropped session would add another entry later.
fn write(cluster: &Cluster, key: char, number: u64) -> LogIndex {
    static NAMES: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    let name = NAMES.fetch_add(1, std::sync::atomic::Ordering::Relaxed).to_le_bytes();
    cluster.wait_for("a write", cluster.client().propose_once(&name, &(key, number))).unwrap()
}

/// Returns the next answer with its index. A slow machine may cause interruptions before it.
#[track_caller]
fn next(cluster: &Cluster, stream: &mut Subscription<u64>) -> (u64, LogIndex) {
    loop {
        match cluster.wait_for("an item", stream.next()).expect("the stream continues") {
            Ok(update) => return (update.answer, update.index),
            Err(error) => assert!(!error.ends_stream(), "{error}"),
        }
    }
}

#[track_caller]
fn last_error(cluster: &Cluster, stream: Subscription<u64>) -> SubscriptionError {
    let mut items: Vec<_> = cluster.wait_for("the end", stream.collect());
    assert!(items.iter().all(Result::is_err), "{items:?}");
    items.pop().unwrap().unwrap_err()
}

/// Polls the stream until the client has made this many calls in all, and expects no item.
#[track_caller]
fn is_silent_until(
    cluster: &Cluster,
    stream: &mut Subscription<u64>,
    seen: &FnConnector,
    calls: usize,
) {
    cluster.wait_until("further polls", || {
        assert_eq!(stream.next().now_or_never(), None);
        seen.called().len() >= calls
    });
}

#[test]
fn subscription_gives_current_answer_and_then_the_newest() {
    let cluster = Cluster::start(1, Table::default);
    let mut streams = all_kinds(&cluster, &Query::Get('a'));
    for stream in &mut streams {
        assert_eq!(next(&cluster, stream).0, 0);
    }
    let written = [1, 2, 3].map(|number| write(&cluster, 'a', number))[2];
    cluster.wait_until("the status", || cluster.node(ONE).status().commit >= written);
    for stream in &mut streams {
        let (answer, index) = next(&cluster, stream);
        assert!(answer == 3 && index >= written, "{answer} at {index}");
    }
}

#[test]
fn unchanged_answer_gives_no_item() {
    let cluster = Cluster::start(1, Table::default);
    let (client, seen) = observed(&cluster);
    let mut stream = client.subscribe(&Query::Get('a'));
    next(&cluster, &mut stream);
    write(&cluster, 'a', 0);
    is_silent_until(&cluster, &mut stream, &seen, seen.called().len() * 2 + 1);
    write(&cluster, 'a', 1);
    assert_eq!(next(&cluster, &mut stream).0, 1);
}

#[test]
fn idle_subscription_waits_at_the_node() {
    // A check would end a poll, as each entry does.
    let cluster = Cluster::start_with(1, Table::default, |it| it.divergence_check_entries = 0);
    write(&cluster, 'a', 1);
    let (client, seen) = observed(&cluster);
    let mut stream = client.subscribe(&Query::Get('a'));
    let began_at = std::time::Instant::now();
    next(&cluster, &mut stream);
    // Queries add no entries. Each of them gives a poll that does not wait the time to end.
    for _ in 0..200 {
        assert_eq!(stream.next().now_or_never(), None);
        cluster.wait_for("a query", cluster.client().query(&Query::Get('a'))).unwrap();
    }
    assert!(seen.called().len() as u64 <= 3 + 2 * began_at.elapsed().as_secs());
}

#[test]
fn subscription_waits_until_the_machine_is_ready() {
    let cluster = Cluster::start(1, Table::default);
    let mut streams = all_kinds(&cluster, &Query::Even('a'));
    for number in [1, 2, 3, 4] {
        write(&cluster, 'a', number);
        for stream in &mut streams {
            match number % 2 {
                0 => assert_eq!(next(&cluster, stream).0, number),
                _ => assert_eq!(stream.next().now_or_never(), None),
            }
        }
    }
}

#[test]
fn resumed_subscription_gives_only_later_answers() {
    // Without checks, the index of the last command is the current one.
    let cluster = Cluster::start_with(1, Table::default, |it| it.divergence_check_entries = 0);
    write(&cluster, 'a', 1);
    let (_, index) = next(&cluster, &mut cluster.node(ONE).subscribe(&Query::Get('a')));
    let written = write(&cluster, 'a', 2);
    for stream in all_kinds(&cluster, &Query::Get('a')) {
        let (answer, later) = next(&cluster, &mut stream.after(index));
        assert!(answer == 2 && later > index, "{answer} at {later}");
    }

    // At the current index, the first poll learns which answer the subscriber has.
    let (client, seen) = observed(&cluster);
    let mut stream = client.subscribe(&Query::Get('a')).after(written);
    is_silent_until(&cluster, &mut stream, &seen, 2);
    write(&cluster, 'b', 1);
    is_silent_until(&cluster, &mut stream, &seen, 3);
    write(&cluster, 'a', 3);
    assert_eq!(next(&cluster, &mut stream).0, 3);
}

#[test]
fn permanent_errors_end_the_stream() {
    let mut cluster = Cluster::start(1, Table::default);
    for stream in all_kinds(&cluster, &Query::Get('a')) {
        let error = last_error(&cluster, stream.after(LogIndex(1000)));
        assert_matches!(error, SubscriptionError::Ahead { after: LogIndex(1000), .. });
    }
    for stream in all_kinds(&cluster, &Query::Unreadable { left_out: None }) {
        let error = last_error(&cluster, stream);
        assert_matches!(error, SubscriptionError::Failed { .. });
    }
    let node = cluster.node(ONE);
    let mut waiting = node.subscribe(&Query::Even('a'));
    assert_eq!(waiting.next().now_or_never(), None);
    cluster.stop(ONE);
    for stream in [waiting, node.subscribe(&Query::Get('a'))] {
        assert_eq!(last_error(&cluster, stream), SubscriptionError::Stopped);
    }
}

#[test]
fn subscriptions_continue_after_a_failover() {
    let mut cluster = Cluster::start(3, Table::default);
    let leader = cluster.wait_for_leader();
    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    let client = cluster.client();
    // The client then sends its queries to the leader.
    cluster.wait_for("a write", client.propose_once(b"first", &('a', 1))).unwrap();
    let query = Query::Get('a');
    let mut streams = [client.subscribe(&query), cluster.node(follower).subscribe(&query)];
    for stream in &mut streams {
        assert_eq!(next(&cluster, stream).0, 1);
        assert_eq!(stream.next().now_or_never(), None);
    }
    cluster.stop(leader);
    let written = write(&cluster, 'a', 2);
    for stream in &mut streams {
        assert_matches!(next(&cluster, stream), (2, index) if index >= written);
    }
}

#[test]
fn cut_off_node_reports_it_and_continues_from_a_snapshot() {
    let mut cluster = Cluster::start_with(3, Table::default, |options| {
        options.request_timeout = Duration::from_millis(500);
        options.core.limits.kept_entries_max = 0;
    });
    let mut streams = [
        cluster.node(ONE).subscribe(&Query::Get('a')),
        cluster.client().subscribe(&Query::Get('a')),
    ];
    for stream in &mut streams {
        next(&cluster, stream);
    }
    cluster.cut_off(ONE);
    let leader = cluster.wait_for_leader();
    write(&cluster, 'a', 1);
    cluster.wait_for("a snapshot", cluster.node(leader).snapshot()).unwrap();
    let [on_node, on_client] = &mut streams;
    assert_eq!(next(&cluster, on_client).0, 1);
    let item = cluster.wait_for("an error", on_node.next());
    assert_matches!(item, Some(Err(SubscriptionError::Interrupted { .. })));
    cluster.heal();
    assert_eq!(next(&cluster, on_node).0, 1);
}

#[test]
fn dropped_subscription_frees_its_place_at_the_node() {
    let cluster = Cluster::start_with(1, Table::default, |options| {
        options.queries_pending_max = 1;
        options.request_timeout = Duration::from_millis(200);
    });
    assert_eq!(cluster.node(ONE).subscribe(&Query::Even('a')).next().now_or_never(), None);
    // The node is busy until the poll of the dropped stream has ended.
    assert_eq!(next(&cluster, &mut cluster.node(ONE).subscribe(&Query::Get('a'))).0, 0);
}
