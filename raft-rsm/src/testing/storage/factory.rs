//! The checks that need a factory, or the files in its folder.

use std::io;
use std::path::Path;

use futures::executor::block_on;
use raft_core::{Configuration, Entry, EntryId, Incarnation, LogIndex, NodeId, Term, Write};

use super::faults::{Crash, Fault};
use super::model::{Mismatch, Model, failed};
use super::sequences::ERRORS;
use super::steps::configuration;
use super::under_test::IDENTITY;
use super::{
    FactoryUnderTest, Harness, StorageUnderTest, append, compact, entries, hard_state, load, meta,
    snapshots, write,
};
use crate::runtime::random::hash;
use crate::storage::data_dir::is_clutter;
use crate::storage::fs::read_up_to;
use crate::testing::rules::{PATIENCE, broken, holds_within, not_checked};
use crate::{ClusterId, Identity, Storage};

const NO_STORAGE: &str = "`StorageFactory::open`: returns `None` if there is no storage yet, and then \
                          leaves `folder` empty.";
const NO_SILENT_LOSS: &str = "`Storage::load`: must fail if the storage has removed damaged entries. \
                              Only the last write can be torn, so an invalid record before a later \
                              write is damage.";
const TRANSIENT: &str = "`Storage::check`: errors that may be transient are not reported.";
const DAMAGED_SNAPSHOT: &str =
    "`Storage::open_snapshot`: do not return `None` for a damaged snapshot.";

/// The command of the entry that a check damages.
const MARKER: &[u8] = b"the conformance suite damages this command";

fn factory_for<'t>(
    what: &str,
    under_test: &'t mut dyn StorageUnderTest,
) -> Option<&'t mut FactoryUnderTest> {
    let factory = under_test.as_factory();
    if factory.is_none() {
        not_checked(what, "pass a `FactoryUnderTest` to the suite");
    }
    factory
}

pub(super) fn a_factory_opens_what_it_has_created(under_test: &mut dyn StorageUnderTest) {
    let Some(factory) = factory_for("`StorageFactory`", under_test) else { return };
    expect_no_storage(factory);
    // A power failure keeps an unsynced change about half of the time, so one round proves little.
    let rounds = if factory.process.faults.is_some() { 24 } else { 2 };
    for round in 0..rounds {
        create_and_open(factory, round, None);
    }
    for changes in 0.. {
        let hit = (0..rounds / 4).filter(|round| create_and_open(factory, *round, Some(changes)));
        if hit.count() == 0 {
            break;
        }
    }
}

fn expect_no_storage(factory: &FactoryUnderTest) {
    match factory.open(IDENTITY.node) {
        Ok(None) => {}
        Ok(Some(_)) => broken(NO_STORAGE, "a storage in an empty folder"),
        Err(error) => broken(NO_STORAGE, format!("{error:?}")),
    }
    let mut names = factory.process.fs.list(&factory.folder).expect("the folder still exists");
    names.retain(|name| !is_clutter(name));
    if !names.is_empty() {
        broken(NO_STORAGE, format!("`open` has created {names:?}"));
    }
}

/// Lets the disk fail once in `create`, after `error_after` changes. Returns whether that has happened.
fn create_and_open(factory: &mut FactoryUnderTest, round: u64, error_after: Option<u64>) -> bool {
    let incarnation = Incarnation(hash([round, 1]));
    let identity = Identity { cluster: ClusterId(hash([round, 2])), incarnation, ..IDENTITY };
    // A node that joins a cluster starts without members.
    let members = if round % 4 == 1 { Configuration::default() } else { configuration(round) };
    let model = Model::new(incarnation, members.clone());
    let expect_new = |storage: &dyn Storage, when: &str| {
        let compared = model.compare_loaded(&load(storage)).and_then(|()| model.compare(storage));
        compared.unwrap_or_else(|found| panic!("{when}, {found}"));
    };

    factory.wipe();
    let plan = |plan| factory.process.faults.as_ref().and_then(|faults| faults.plan(plan).hit);
    plan(error_after.map(|changes| (Fault::WriteError, changes)));
    let created = factory.create_as(identity, members);
    let hit = plan(None);
    let when = match (&created, &hit) {
        (Err(_), Some(_)) => return true,
        (Err(error), None) => panic!("`create` fails: {error:?}"),
        (Ok(_), Some(hit)) => format!("after `create` has ignored an error in {hit}, and a crash"),
        (Ok(storage), None) => {
            expect_new(&**storage, "after `create`");
            "after `create` and a crash".to_owned()
        }
    };
    factory.restart(Crash::PowerFailure, created);
    let opened = factory.open(identity.node).unwrap_or_else(|error| panic!("{when}: {error:?}"));
    let (found, storage) = opened.unwrap_or_else(|| panic!("{when}, `open` returns `None`"));
    assert_eq!(found, identity, "{when}, `open` returns another identity");
    expect_new(&*storage, &when);

    // The next round must replace this data, even if the data is outside the folder.
    write(
        &*storage,
        Write { hard_state: Some(hard_state(1, Some(1), 1)), ..append(entries(1, 1, 2)) },
    );
    snapshots::take(&*storage, &meta(1, 1), b"a state");
    factory.restart(Crash::PowerFailure, storage);
    if let Ok(Some((found, _))) = factory.open(NodeId(9)) {
        assert_eq!(found, identity, "`open` for another node returns another identity");
    }
    hit.is_some()
}

pub(super) fn damaged_data_is_not_taken_for_missing_data(under_test: &mut dyn StorageUnderTest) {
    let Some(factory) = factory_for("damaged files", under_test) else { return };
    damage_an_early_entry(factory);
    // Long commands fill several files. Short ones put several records into a small file.
    for command_bytes in [2000, 250] {
        damage_the_ends_of_older_files(factory, command_bytes);
    }
    let invert: fn(&mut Vec<u8>) =
        |bytes| bytes.iter_mut().take(4096).for_each(|byte| *byte ^= 0xff);
    let cut: fn(&mut Vec<u8>) = |bytes| bytes.truncate(3);
    for (how, damage) in [("overwritten", invert), ("cut off", cut)] {
        for number in 0.. {
            let model = fill(factory);
            let Some(path) = factory.files().into_iter().nth(number) else { break };
            change_file(factory, &path, damage);
            let Ok(opened) = factory.open(IDENTITY.node) else { continue };
            let found = format!("`None` after {} was {how}", path.display());
            let Some((_, storage)) = opened else { panic!("{found}") };
            let needs_snapshot = block_on(storage.load()).is_ok_and(|it| it.start == model.start);
            if needs_snapshot && matches!(storage.open_snapshot(), Ok(None)) {
                broken(DAMAGED_SNAPSHOT, found);
            }
        }
    }
}

/// A storage need not notice the damage. But if it does, it must not silently drop the later writes.
fn damage_an_early_entry(factory: &mut FactoryUnderTest) {
    let model = fill(factory);
    let mut is_damaged = false;
    for path in factory.files() {
        change_file(factory, &path, |bytes| {
            if let Some(position) = bytes.windows(MARKER.len()).position(|part| part == MARKER) {
                bytes[position] ^= 1;
                is_damaged = true;
            }
        });
    }
    if !is_damaged {
        return not_checked(
            "a damaged entry",
            "no file holds the plain bytes of a command, so test this yourself",
        );
    }
    let Ok(opened) = factory.open(IDENTITY.node) else { return };
    let (_, storage) = opened.expect("`None` after a bit of an entry has changed");
    if let Ok(loaded) = block_on(storage.load())
        && let Err(found) = model.compare_loaded(&loaded)
    {
        broken(NO_SILENT_LOSS, format!("after a bit of entry 3 has changed, {found}"));
    }
}

/// In a log of several files, damage at the end of an older file looks like a torn write.
fn damage_the_ends_of_older_files(factory: &mut FactoryUnderTest, command_bytes: usize) {
    const ENTRIES: u64 = 40;
    const FILES_MAX: usize = 3;
    let entry =
        |index| Entry::command(EntryId::new(Term(1), LogIndex(index)), vec![b'x'; command_bytes]);
    for number in 0..FILES_MAX {
        let storage = factory.create(configuration(0));
        load(&*storage);
        (1..ENTRIES).for_each(|index| write(&*storage, append(vec![entry(index)])));
        let mut older = Vec::from_iter(
            factory
                .files()
                .into_iter()
                .filter_map(|path| Some((read_file(factory, &path).ok()?, path))),
        );
        write(&*storage, append(vec![entry(ENTRIES)]));
        factory.restart(Crash::Kill, storage);
        older.retain(|(bytes, path)| {
            bytes.len() > command_bytes && read_file(factory, path).is_ok_and(|now| now == *bytes)
        });
        let Some((_, path)) = older.get(number) else { return };
        change_file(factory, path, |bytes| {
            // The file may end with unused space.
            let end = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
            bytes[end.saturating_sub(command_bytes / 2)] ^= 1;
        });
        if let Ok(Some((_, storage))) = factory.open(IDENTITY.node)
            && let Ok(loaded) = block_on(storage.load())
            && loaded.terms.last().index.0 < ENTRIES
        {
            let left = loaded.terms.last().index;
            let path = path.display();
            broken(
                NO_SILENT_LOSS,
                format!(
                    "{left} of {ENTRIES} entries, after a bit near the end of {path} has changed"
                ),
            );
        }
    }
}

/// Lets each read of the disk fail in turn, while the storage opens, returns its contents, and compares an older
/// snapshot with its newest one. A random fault would rarely hit the one read whose error is ignored.
pub(super) fn fail_each_read(factory: &mut FactoryUnderTest) {
    let model = fill(factory);
    for reads in 0.. {
        let Some(faults) = factory.process.faults.clone() else { return };
        faults.plan(Some((Fault::ReadError, reads)));
        let result = open_and_compare(factory, &model);
        match (result, faults.plan(None).hit) {
            (Ok(()), None) => return,
            (Err(found), None) => {
                broken(ERRORS, format!("after errors in earlier starts, {found}"))
            }
            (Err(Mismatch::WrongResult(found)), Some(hit)) => {
                broken(
                    ERRORS,
                    format!("after an error in {hit} or in the read before it, {found}"),
                );
            }
            (Ok(()) | Err(Mismatch::Error(_)), Some(_)) => factory.restart(Crash::Kill, ()),
        }
    }
}

fn open_and_compare(factory: &FactoryUnderTest, model: &Model) -> Result<(), Mismatch> {
    let Some((_, storage)) = factory.open(IDENTITY.node).map_err(failed("open"))? else {
        return Err(Mismatch::WrongResult("`StorageFactory::open` returns `None`".to_owned()));
    };
    model.compare_loaded(&block_on(storage.load()).map_err(failed("load"))?)?;
    let older = storage.create_snapshot(meta(1, 1)).map_err(failed("create_snapshot"))?;
    older.finish().map_err(failed("finish"))?;
    model.compare(&*storage)
}

/// Creates a storage with a vote, a snapshot and entries, and closes it.
fn fill(factory: &mut FactoryUnderTest) -> Model {
    let mut test = Harness::new(factory);
    test.write(Write { hard_state: Some(hard_state(1, Some(1), 2)), ..append(entries(1, 1, 2)) });
    test.take_snapshot(&meta(1, 2), b"a state");
    test.write(compact(1, 1));
    test.write(append(vec![Entry::command(EntryId::new(Term(1), LogIndex(3)), MARKER)]));
    (4..=6).for_each(|index| test.write(append(entries(1, index, index))));
    let Harness { storage, model, .. } = test;
    factory.restart(Crash::Kill, storage);
    model
}

/// Tests `Storage::check` with an error of the disk, and with files that copies have replaced.
pub(super) fn replace_files(factory: &mut FactoryUnderTest) {
    let storage = factory.create(configuration(0));
    load(&*storage);
    write(&*storage, append(entries(1, 1, 3)));
    if let Some(faults) = &factory.process.faults {
        faults.plan(Some((Fault::ReadError, 0)));
        let checked = block_on(storage.check());
        faults.plan(None);
        checked.unwrap_or_else(|error| broken(TRANSIENT, format!("{error:?}")));
    }
    let fs = &factory.process.fs;
    let replaced = factory.files().iter().try_for_each(|path| {
        let bytes = read_file(factory, path)?;
        fs.remove(path)?;
        fs.create(path)?.write_at(&bytes, 0)
    });
    // Windows may refuse to remove open files. A storage that keeps no file open has nothing to report.
    if replaced.is_ok()
        && block_on(storage.write(append(entries(1, 4, 4)))).is_ok()
        && block_on(storage.check()).is_ok()
    {
        factory.restart(Crash::Kill, storage);
        let opened = factory.open(IDENTITY.node).ok().flatten();
        let loaded = opened.and_then(|(_, storage)| block_on(storage.load()).ok());
        let has_write = loaded.is_some_and(|it| it.terms.last().index == LogIndex(4));
        assert!(has_write, "`check` reports nothing, although a write went to a replaced file");
    }
}

fn read_file(factory: &FactoryUnderTest, path: &Path) -> io::Result<Vec<u8>> {
    let file = factory.process.fs.open(path)?;
    let mut bytes = vec![0; usize::try_from(file.len_bytes()?).unwrap_or(0)];
    read_up_to(&*file, &mut bytes, 0)?;
    Ok(bytes)
}

fn change_file(factory: &FactoryUnderTest, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let changed = factory.process.fs.open(path).and_then(|file| {
        let mut bytes = read_file(factory, path)?;
        change(&mut bytes);
        file.write_at(&bytes, 0)?;
        file.set_len(bytes.len() as u64)
    });
    changed.expect("the suite can change the files in its folder");
}

/// Counts files instead of bytes, because a database may reuse its space much later. A storage may also remove
/// files with a delay, so the check fails only if every snapshot has left a file.
pub(super) fn old_and_unfinished_snapshots_leave_no_files(under_test: &mut dyn StorageUnderTest) {
    const SNAPSHOTS: u64 = 16;
    let Some(factory) = factory_for("leftover files", under_test) else { return };
    let mut storage = factory.create(configuration(0));
    load(&*storage);
    snapshots::take(&*storage, &meta(1, 50), b"a state");
    let mut before = factory.files().len() as u64;
    let mut expect_removal = |factory: &FactoryUnderTest, which: &str| {
        let is_removed =
            holds_within(PATIENCE, || (factory.files().len() as u64) < before + SNAPSHOTS);
        let files = factory.files();
        assert!(is_removed, "each {which} leaves a file: {files:?}");
        before = files.len() as u64;
    };
    (1..=SNAPSHOTS).for_each(|i| snapshots::take(&*storage, &meta(1, 50 + i), b"a state"));
    expect_removal(factory, "replaced snapshot");
    (1..=SNAPSHOTS).for_each(|i| snapshots::take(&*storage, &meta(1, i), b"a state"));
    snapshots::take(&*storage, &meta(1, 99), b"a state");
    expect_removal(factory, "snapshot that finishes after a newer one");
    (1..=SNAPSHOTS).for_each(|i| drop(snapshots::begin(&*storage, &meta(1, 100 + i), b"a state")));
    expect_removal(factory, "dropped writer");
    if factory.process.faults.is_none() {
        return;
    }
    for i in 1..=SNAPSHOTS {
        let writer = snapshots::begin(&*storage, &meta(1, 200 + i), b"a state");
        factory.restart(Crash::Kill, (writer, storage));
        storage = factory.open(IDENTITY.node).expect("`open` has failed").expect("a storage").1;
        load(&*storage);
    }
    snapshots::take(&*storage, &meta(1, 300), b"a state");
    expect_removal(factory, "crash during a snapshot");
}
