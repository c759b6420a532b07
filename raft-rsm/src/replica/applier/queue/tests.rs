use raft_core::{Configuration, Entry, NodeId, Term};

use super::*;

fn id(index: u64) -> EntryId {
    EntryId::new(Term(1), LogIndex(index))
}

fn voters() -> Configuration {
    Configuration::new([NodeId(1)], [])
}

fn apply(index: u64) -> Work {
    let entries = [Entry::command(id(index), "x")].into_iter().collect();
    Work::Apply(Applies { entries, configuration: voters() }, VecDeque::new())
}

/// The number is also the deadline, in seconds.
fn query(number: u64) -> Work {
    Work::Query(Query {
        id: QueryId(number),
        value: Value::new(()),
        form: Form::Value,
        seen: None,
        arrived_at: Duration::ZERO,
        wait_until: None,
        deadline: Duration::from_secs(number),
    })
}

fn queued(queue: &Queue) -> Vec<String> {
    let name = |work: &Work| match work {
        Work::Restore(meta) => format!("restore {}", meta.last.index),
        Work::Apply(applies, _) => format!("apply {}", applies.entries.len()),
        Work::Query(query) => format!("answer {}", query.id.0),
        Work::EndWaits => "end waits".to_owned(),
        Work::KeepQueries(ids) => format!("keep {}", ids.len()),
        Work::Hashed(_) => "hashed".to_owned(),
        Work::Commit => "commit".to_owned(),
        Work::Scrub => "scrub".to_owned(),
        Work::TryMigrations { .. } => "try migrations".to_owned(),
        Work::Snapshot { .. } | Work::Stub | Work::Save | Work::Install(..) | Work::Freeze(_) => {
            "snapshot".to_owned()
        }
    };
    lock(&queue.inner).work.iter().map(name).collect()
}

#[test]
fn queue_of_a_hanging_machine_does_not_grow() {
    let queue = Queue::default();
    queue.push(apply(1));
    for second in 0..100 {
        queue.push(query(second + 2));
        queue.push(Work::EndWaits);
        queue.push(Work::Commit);
        queue.expire_queries(Duration::from_secs(second));
    }
    assert_eq!(
        queued(&queue),
        ["apply 1", "end waits", "commit", "answer 100", "answer 101", "commit"]
    );
}

#[test]
fn dropped_queries_leave_the_queue_of_a_hanging_machine() {
    let queue = Queue::default();
    for number in 1..100 {
        queue.push(query(number));
        queue.push(Work::KeepQueries(vec![QueryId(number)]));
    }
    assert_eq!(queued(&queue), ["keep 1", "answer 99"]);
}

/// Snapshots may arrive faster than a slow machine restores them, with entries between them.
/// Queries that wait for these entries are answered from the snapshot, because it covers the entries.
#[test]
fn received_snapshot_replaces_queued_entries() {
    let queue = Queue::default();
    for last in [10, 20, 30] {
        queue.push(apply(last - 2));
        queue.push(Work::Restore(SnapshotMeta::new(id(last), voters())));
        queue.push(query(last));
    }
    queue.push(apply(31));
    assert_eq!(queued(&queue), ["restore 30", "answer 10", "answer 20", "answer 30", "apply 1"]);
}
