//! Two versions of a machine apply the same log.

use std::assert_matches;

use serde::{Deserialize, Serialize};

use super::*;
use crate::Since;

/// A machine in the version `V`. Its state is the sum of all commands. In version 2, commands have
/// a factor, responses say whether the sum is odd, and the state counts the commands with a factor.
#[derive(Default, Serialize, Deserialize)]
struct Sum<const V: u32> {
    total: u64,
    #[serde(with = "Since::<2>")]
    with_factor: u64,
}

#[derive(Serialize, Deserialize)]
struct Add {
    number: u64,
    #[serde(with = "Since::<2>")]
    factor: Option<u64>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Total {
    total: u64,
    #[serde(with = "Since::<2>")]
    is_odd: bool,
}

impl<const V: u32> StateMachine for Sum<V> {
    type Command = Add;
    type Response = Total;
    type Query = ();
    type Answer = u64;

    fn version() -> u32 {
        V
    }

    fn apply(&mut self, _: &Context, Add { number, factor }: Add) -> Total {
        self.total += number * factor.unwrap_or(1);
        self.with_factor += u64::from(factor.is_some());
        Total { total: self.total, is_odd: V >= 2 && !self.total.is_multiple_of(2) }
    }

    fn query(&self, (): ()) -> u64 {
        self.total
    }

    /// Serializes the state early if the total is even, and otherwise when the image is written.
    fn snapshot(&self) -> Box<dyn SnapshotView> {
        if self.total.is_multiple_of(2) {
            let bytes = postcard::to_allocvec(self).expect("numbers");
            return Box::new(move |image: &mut dyn Write| image.write_all(&bytes));
        }
        let state = Sum::<V> { ..*self };
        Box::new(move |image: &mut dyn Write| {
            image.write_all(&postcard::to_allocvec(&state).map_err(io::Error::other)?)
        })
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        image.read_to_end(&mut bytes)?;
        *self = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
        Ok(())
    }
}

fn applier_of<const V: u32>(storage: Arc<dyn Storage>) -> Applier {
    let shared = Shared { storage, ..applier().shared };
    Applier::new(Box::new(Sum::<V>::default()), V, CHECK_ENTRIES, shared)
}

fn memory() -> Arc<dyn Storage> {
    Arc::new(MemoryStorage::new(voters()))
}

fn add(number: u64, factor: Option<u64>) -> Draft {
    Draft::command(Deduplicated::Not, &Add { number, factor }).expect("numbers")
}

fn entries(first: u64, drafts: Vec<Draft>) -> Work {
    let entries = (first..).zip(drafts);
    let entries = entries.map(|(index, draft)| Entry::command(id(index), draft.stamp(seconds(1))));
    work(entries.collect())
}

/// Six commands that version 1 knows.
fn old_commands() -> Work {
    entries(1, (1..=6).map(|number| add(number, None)).collect())
}

#[test]
fn old_and_new_version_have_equal_checksums_during_upgrade() {
    let mut old = applier_of::<1>(memory());
    let mut new = applier_of::<2>(memory());
    for applier in [&mut old, &mut new] {
        carry_out(applier, [old_commands()]);
    }
    assert_matches!(old.checksum.value(), Some(1..));
    assert_eq!(new.checksum.value(), old.checksum.value());
}

#[test]
fn old_machine_stops_at_a_version_that_it_does_not_have() {
    for draft in [Draft::activate_version(2), add(1, Some(2))] {
        let mut old = applier_of::<1>(memory());
        let stopped = old.carry_out([entries(1, vec![draft])]);
        let text = stopped.unwrap_err().to_string();
        assert!(text.contains("version 2") && text.contains("version 1"), "{text}");
    }
}

#[test]
fn snapshot_crosses_versions_in_the_form_that_is_in_force() {
    let total = |applier: &Applier| {
        applier.machine.query_with_time(Value::new(()), Duration::ZERO).unwrap().take::<u64>()
    };
    // Version 2 is not in force yet, so version 1 can restore the snapshots of version 2.
    let storage = memory();
    let mut new = applier_of::<2>(Arc::clone(&storage));
    carry_out(&mut new, [old_commands(), SNAPSHOT]);
    block_on(new.shared.tasks.ended());
    let mut old = applier_of::<1>(Arc::clone(&storage));
    carry_out(&mut old, [restore(6)]);
    assert_eq!((old.version, total(&old)), (0, Some(21)));
    let drafts = vec![Draft::activate_version(1), add(1, None)];
    carry_out(&mut new, [entries(7, drafts), SNAPSHOT]);
    block_on(new.shared.tasks.ended());
    let mut old = applier_of::<1>(Arc::clone(&storage));
    carry_out(&mut old, [restore(8)]);
    assert_eq!((old.version, total(&old)), (1, Some(22)));

    // Now it is in force, and the snapshot contains the new field.
    let drafts = vec![Draft::activate_version(2), add(1, Some(4))];
    carry_out(&mut new, [entries(9, drafts), SNAPSHOT]);
    block_on(new.shared.tasks.ended());
    let mut other = applier_of::<2>(Arc::clone(&storage));
    carry_out(&mut other, [restore(10)]);
    let machine: &dyn Any = &*other.machine;
    let machine: &Sum<2> = machine.downcast_ref().expect("the machine of this test");
    assert_eq!((other.version, machine.total, machine.with_factor), (2, 26, 1));
    let mut old = applier_of::<1>(storage);
    let stopped = old.carry_out([restore(10)]);
    assert_matches!(stopped, Err(StopReason::Unreadable { .. }));
}

/// The state must not have new fields before their version is in force: old nodes lack them.
#[test]
fn snapshot_with_a_field_of_a_later_version_stops_the_node() {
    for number in [1, 2] {
        let mut new = applier_of::<2>(memory());
        carry_out(&mut new, [entries(1, vec![add(number, Some(3))]), SNAPSHOT]);
        block_on(new.shared.tasks.ended());
        let stopped = reports(&new).pop();
        let Some(Report::Stop(StopReason::Machine { problem })) = stopped else {
            panic!("{stopped:?}")
        };
        assert!(problem.contains("since version 2"), "{problem}");
    }
}
