//! Tests that a snapshot restores the same state, and that an invalid snapshot is refused.

use super::stragglers::straggling;
use super::*;

fn image(coordinator: &Coordinator) -> Vec<u8> {
    let mut image = Vec::new();
    coordinator.snapshot().write_to(&mut image).unwrap();
    image
}

pub(super) fn restored(coordinator: &Coordinator) -> Coordinator {
    let mut restored = Coordinator::default();
    restored.restore(&mut &*image(coordinator)).unwrap();
    restored
}

/// A coordinator with jobs in different states.
fn table() -> Coordinator {
    let (mut table, _) = straggling();
    table.wait(SECOND);
    table.begin(BOB, &[], 1);
    let done = table.submit(spec(1, 1, 1));
    table.apply(Command::Cancel { job: done });
    let failing = table.submit(spec(3, 2, 5));
    let begun = table.begin(WorkerId(3), &[], 2);
    assert_eq!(begun[0].job, failing);
    table.work(WorkerId(3), &begun[1..], vec![Report::Failed(begun[0], "no".to_owned())], 1);
    table.coordinator
}

#[test]
fn restored_coordinator_equals_the_original() {
    let table = table();
    assert_eq!(restored(&table), table);
}

#[test]
fn snapshot_ignores_later_commands() {
    let mut table = Table { coordinator: table(), index: 100, time: 10 * SECOND };
    let before = table.coordinator.clone();
    let view = table.coordinator.snapshot();
    table.submit(spec(2, 2, 2));
    table.begin(ANN, &[], 5);
    let mut image = Vec::new();
    view.write_to(&mut image).unwrap();
    let mut restored = Coordinator::default();
    restored.restore(&mut &*image).unwrap();
    assert_eq!(restored, before);
}

#[test]
fn truncated_or_extended_image_is_refused() {
    let image = image(&table());
    for len in 0..image.len() {
        assert!(Coordinator::default().restore(&mut &image[..len]).is_err(), "{len} bytes");
    }
    let longer = [&image[..], &[0]].concat();
    assert!(Coordinator::default().restore(&mut &*longer).is_err());
}

#[test]
fn damaged_image_is_refused_or_restores_a_valid_state() {
    let image = image(&table());
    for at in 0..image.len() {
        for bit in 0..8 {
            let mut damaged = image.clone();
            damaged[at] ^= 1 << bit;
            let mut coordinator = Coordinator::default();
            if coordinator.restore(&mut &*damaged).is_ok() {
                assert_eq!(restored(&coordinator), coordinator, "bit {bit} of byte {at}");
            }
        }
    }
}
