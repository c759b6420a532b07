//! Tests of the key/value store.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use raft_rsm::{Context, LogIndex, StateMachine, Term};
use raft_sim::event::Digest;
use raft_sim::model::machine::MachineModel;
use raft_sim::workload::Factory;
use raft_sim::{Random, Session, Told, Workload};
use test_cluster::workload::{self, apply, propose, query};

use super::{Command, KEY_BYTES_MAX, KEYS_MAX, Refusal, Store, VALUE_BYTES_MAX};

const KEYS: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Default)]
struct Clients;

#[async_trait]
impl Workload for Clients {
    type Machine = Store;
    type Model = MachineModel<Store>;

    fn model(&self, _: &Factory<Store>) -> MachineModel<Store> {
        MachineModel::new(Store::default).readable()
    }

    fn subscription(&self, random: &mut Random) -> Option<String> {
        Some((*random.choose(&KEYS)).to_owned())
    }

    async fn operation(&self, session: &mut Session<Clients>) {
        let key = (*session.random().choose(&KEYS)).to_owned();
        let value = format!("{}.{}", session.number(), session.begun());
        let command = match session.random().index(4) {
            0 => Command::Put { key, value },
            1 => Command::Delete { key },
            _ => {
                let entry = query(session, key.clone()).await.flatten();
                Command::CompareAndSet { key, revision: entry.map_or(0, |it| it.revision), value }
            }
        };
        propose(session, command).await;
    }

    /// Compares the store with a model that keeps only the writes that took effect.
    fn judge(&self, log: &[Told<Command>]) -> Result<(), String> {
        let mut store = Store::default();
        let mut model = BTreeMap::<&str, (&str, u64)>::new();
        for Told { context, command, .. } in log {
            let Some((command, response)) = command else { continue };
            let (key, condition, value) = match command {
                Command::Put { key, value } => (key, None, Some(value)),
                Command::Delete { key } => (key, None, None),
                Command::CompareAndSet { key, revision, value } => {
                    (key, Some(*revision), Some(value))
                }
            };
            let index = context.index.0;
            let revision = model.get(&**key).map_or(0, |it| it.1);
            let expected = if condition.is_some_and(|condition| condition != revision) {
                Err(Refusal::Conflict { revision })
            } else if let Some(value) = value {
                model.insert(key, (value, index));
                Ok(index)
            } else {
                model.remove(&**key);
                Ok(0)
            };
            let _ = store.apply(context, copy(command));
            let entry = store.query(key.clone());
            let entry = entry.as_ref().map(|entry| (&*entry.value, entry.revision));
            if *response != Digest::of_value(&expected) || entry != model.get(&**key).copied() {
                return Err(format!("{command:?} at {index} must give {expected:?}: {entry:?}"));
            }
            if expected.is_ok() && !store.is_ready(key, LogIndex(index - 1)) {
                return Err(format!("subscribers miss {command:?} at {index}"));
            }
        }
        Ok(())
    }

    fn state(&self, store: &Store) -> Option<Digest> {
        Some(Digest::of_value(store))
    }
}

fn copy(command: &Command) -> Command {
    postcard::from_bytes(&postcard::to_allocvec(command).unwrap()).unwrap()
}

fn put(key: impl ToString, value: impl ToString) -> Command {
    Command::Put { key: key.to_string(), value: value.to_string() }
}

#[test]
fn store_is_linearizable_under_all_faults() {
    workload::run::<Clients>(|_, _| ());
}

#[test]
fn full_store_refuses_only_new_keys() {
    let mut store = Store::default();
    (0..KEYS_MAX).for_each(|key| assert_eq!(apply(&mut store, (1, 0), put(key, "")), Ok(1)));
    assert_eq!(apply(&mut store, (2, 0), put("new", "")), Err(Refusal::Full));
    assert_eq!(apply(&mut store, (3, 0), put(7, "")), Ok(3));
}

#[test]
fn long_keys_and_values_are_not_admitted() {
    let admit = Store::default().admission();
    let admits = |key, value| admit(&put("k".repeat(key), "v".repeat(value))).is_ok();
    assert!(admits(KEY_BYTES_MAX, VALUE_BYTES_MAX));
    assert!(!admits(KEY_BYTES_MAX + 1, 0) && !admits(1, VALUE_BYTES_MAX + 1));
}

#[test]
fn recovery_wakes_subscriber_of_unchanged_key() {
    let mut store = Store::default();
    let key = "a".to_owned();
    apply(&mut store, (5, 0), put(&key, "old")).unwrap();
    assert!(!store.is_ready(&key, LogIndex(9)));
    store.recovered(&Context {
        index: LogIndex(100),
        term: Term(2),
        time: Duration::ZERO,
        version: 1,
        date: None,
    });
    assert!(store.is_ready(&key, LogIndex(9)));
}

/// Runs the requests of the README's tutorial on one store. The revisions depend on the entries that a
/// cluster writes for itself, so the comparison ignores all digits.
#[test]
fn readme_shows_the_responses_of_the_store() {
    let readme = include_str!("../../README.md");
    let (tutorial, _) = readme.split_once("\n## The application").unwrap();
    let without_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    let mut store = Store::default();
    let mut requests = 0;
    for (index, (line, shown)) in (1..).zip(tutorial.lines().zip(tutorial.lines().skip(1))) {
        let Some(line) = line.strip_prefix("$ ") else { continue };
        let printed = if let Some(key) = line.strip_prefix("store query ") {
            serde_json::to_string(&store.query(key.to_owned()))
        } else if let Some(json) = line.split('\'').nth(1) {
            let command = serde_json::from_str(json).expect(line);
            serde_json::to_string(&apply(&mut store, (index, 0), command))
        } else {
            continue;
        };
        assert_eq!(without_digits(&printed.unwrap()), without_digits(shown), "{line}");
        requests += 1;
    }
    assert!(requests > 0);
}
