use std::any::Any;
use std::io::Read;
use std::sync::mpsc;
use std::time::Duration;

use raft_core::{Configuration, EntryId, LogIndex, Term};

use super::*;
use crate::Restorer;
use crate::replica::sessions::Sessions;
use crate::storage::MemoryStorage;
use crate::versions::LIBRARY;

const STATE: &str = "the state of the machine";

fn image(version: u32, library: u32) -> Vec<u8> {
    let time = Duration::ZERO;
    let header = ImageHeader {
        version,
        library,
        date_offset: 0,
        skipped: 0,
        time,
        checksum: None,
        provenance: Default::default(),
    };
    let mut image = Vec::new();
    header.write_to(&mut image).unwrap();
    Sessions::default().freeze().write_to(&mut image).unwrap();
    [&image, STATE.as_bytes()].concat()
}

/// A node whose machine is a text, and has version 2.
struct Follower {
    staging: Arc<Staging>,
    has_folder: bool,
    has_room_for_copy: bool,
}

impl Follower {
    fn new(read: impl Fn(&mut dyn Read) -> io::Result<String> + Send + Sync + 'static) -> Follower {
        let restorer = Restorer::new(move |image| {
            let text = read(image)?;
            Ok(|machine: &mut dyn Any| {
                *machine.downcast_mut().unwrap() = text;
                Ok(())
            })
        });
        let staging = Staging {
            accepted: 0,
            restorer,
            own_version: 2,
            program_version: 2,
            opened_at: LogIndex::ZERO,
        };
        Follower { staging: Arc::new(staging), has_folder: true, has_room_for_copy: true }
    }

    fn working() -> Follower {
        Follower::new(|image| io::read_to_string(image))
    }

    fn begin(&self, image_bytes: usize) -> (Destination, Arc<dyn Storage>) {
        let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::new(Configuration::default()));
        let arrival = Arrival {
            storage: Arc::clone(&storage),
            meta: SnapshotMeta::new(EntryId::new(Term(1), LogIndex(7)), Configuration::default()),
            image_bytes: image_bytes as u64,
            lacks_room_for: (!self.has_room_for_copy).then_some(2 * image_bytes as u64),
        };
        let staging = Some(Arc::clone(&self.staging));
        (Destination::create(arrival, staging, self.has_folder).unwrap(), storage)
    }

    /// Returns the state from the restorer, and the stored image.
    fn receive(&self, image: &[u8], chunk_bytes: usize) -> Result<(String, Vec<u8>), WriteError> {
        let (destination, storage) = self.begin(image.len());
        let mut chunks = image.chunks(chunk_bytes).map(Bytes::copy_from_slice);
        let finished = chunks.try_fold(destination, Destination::write)?.finish()?;
        let mut state = String::new();
        if let Finished::Stored(Some(staged)) | Finished::Staged(staged) = finished {
            (staged.replace)(&mut state)?;
        }
        let mut stored = Vec::new();
        if let Some(mut reader) = storage.open_snapshot()? {
            reader.read_to_end(&mut stored)?;
        }
        Ok((state, stored))
    }
}

#[test]
fn only_a_database_gets_the_image_without_a_stored_copy() {
    let image = image(2, LIBRARY);
    let database = Follower { has_room_for_copy: false, ..Follower::working() };
    let in_memory = Follower { has_folder: false, ..Follower::working() };
    for chunk_bytes in [1, 37, 38, 39, image.len()] {
        assert_eq!(database.receive(&image, chunk_bytes).unwrap(), (STATE.into(), vec![]));
        assert_eq!(in_memory.receive(&image, chunk_bytes).unwrap(), (STATE.into(), image.clone()));
    }
}

#[test]
fn image_of_another_version_or_without_a_header_is_stored() {
    let cut = image(2, LIBRARY)[..20].to_vec();
    let cramped = Follower { has_room_for_copy: false, ..Follower::working() };
    for image in [image(1, LIBRARY), image(3, LIBRARY), image(2, 2), image(2, LIBRARY + 1), cut] {
        assert!(cramped.receive(&image, 7).unwrap_err().is_full());
        assert_eq!(Follower::working().receive(&image, 7).unwrap(), (String::new(), image));
    }
}

#[test]
fn failed_restorer_is_an_error_only_without_a_stored_copy() {
    let image = image(2, LIBRARY);
    let full = Follower::new(|_| Err(io::ErrorKind::StorageFull.into()));
    let panicking = Follower::new(|_| std::panic::resume_unwind(Box::new("planted")));
    assert!(full.receive(&image, 1).unwrap_err().is_full());
    assert!(panicking.receive(&image, 1).unwrap_err().to_string().contains("planted"));
    for follower in [full, panicking] {
        let in_memory = Follower { has_folder: false, ..follower };
        assert_eq!(in_memory.receive(&image, 1).unwrap(), (String::new(), image.clone()));
    }
}

#[test]
fn restorer_reads_during_the_transfer_and_fails_with_it() {
    let (report, reports) = mpsc::channel();
    let follower = Follower::new(move |image| {
        report.send(image.read_exact(&mut [0; STATE.len()])).unwrap();
        report.send(image.read(&mut [0]).map(drop)).unwrap();
        Ok(String::new())
    });
    let image = image(2, LIBRARY);
    let destination = follower.begin(image.len() + 1).0.write(image.into()).unwrap();
    let next_read = || reports.recv_timeout(Duration::from_mins(1)).unwrap();
    next_read().unwrap();
    drop(destination);
    next_read().unwrap_err();
}
