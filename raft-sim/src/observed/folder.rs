//! A [`Folder`] gives any state machine a [`raft_rsm::Database`] on the simulated disk of its node.
//!
//! Each database commit and each save stores the bookmark with an image of the machine. If the machine has a
//! database of its own, that database runs in memory, and the folder passes each commit and save on to it.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use raft_rsm::raft_core::EntryId;
use raft_rsm::{Database as _, Reader, StateMachine};

use super::database::failed;
use super::rows::{RowLayout, Store, bookmark_if_whole};
use super::{Database, Observer};
use crate::disk::{DatabaseFile, Disk};
use crate::event::{Digest, Event};
use crate::model::machine::{create, save};
use crate::random::Random;
use crate::sync::lock;
use crate::workload::Factory;

/// The path of the database on the disk of each node.
pub(crate) const FOLDER_FILE: &str = "/data/state/database";

pub(super) const FILE: &str = "database";

pub(crate) struct Folder<M> {
    disk: Disk,
    factory: Factory<M>,
    /// A separate file that holds only [`super::LateFile::may_return`], because this flag must survive damage to the
    /// database's file. The first save writes the separate file.
    marker: Option<Database>,
    pub(super) features: Features,
    /// The number of commands since the latest commit or save.
    pub(super) uncommitted: u32,
    /// Whether a restorer has replaced the state since the latest attempt to save.
    pub(super) is_installing: bool,
    /// The last entry of that state, from the first attempt to save it until a save succeeds.
    unsaved: Option<EntryId>,
    /// Whether the node has asked for the reader, which it does at the end of its start.
    has_started: AtomicBool,
    /// `None` unless the node has opened the database.
    file: Option<DatabaseFile>,
    /// If set, this store holds the state and the bookmark, instead of `file`.
    pub(super) rows: Option<Store>,
    bookmark: Vec<u8>,
    committed: Arc<Mutex<Committed<M>>>,
}

/// The optional parts of a [`raft_rsm::Database`] that a folder offers. If the machine has a database of its
/// own, that database decides whether it uses read scopes and when it asks for a commit.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Features {
    has_reader: bool,
    /// Whether the engine under the rows has snapshots.
    has_snapshots: bool,
    pub(super) uses_read_scopes: bool,
    /// The database asks for a commit after this many commands.
    pub(super) uncommitted_max: Option<u32>,
}

impl Features {
    pub(crate) fn draw(reader_probability: f64, random: &mut Random) -> Features {
        Features {
            has_reader: random.chance(reader_probability),
            uses_read_scopes: random.chance(0.5),
            uncommitted_max: *random.choose(&[None, None, Some(1), Some(6)]),
            has_snapshots: random.chance(0.5),
        }
    }
}

/// The image of the latest commit, and a machine that a query has restored from it.
struct Committed<M> {
    /// `None` for the initial state.
    image: Option<Vec<u8>>,
    copy: Option<M>,
}

impl<M: StateMachine> Folder<M> {
    pub(crate) fn new(
        disk: Disk,
        factory: Factory<M>,
        marker: Option<Database>,
        features: Features,
    ) -> Folder<M> {
        let committed = Arc::new(Mutex::new(Committed { image: None, copy: None }));
        Folder {
            disk,
            factory,
            marker,
            features,
            uncommitted: 0,
            is_installing: false,
            unsaved: None,
            has_started: AtomicBool::new(false),
            file: None,
            rows: None,
            bookmark: Vec::new(),
            committed,
        }
    }

    pub(super) fn use_rows(&mut self, layout: RowLayout, observer: Observer) {
        self.rows =
            Some(Store::new(layout, self.disk.clone(), observer, self.features.has_snapshots));
    }

    /// Replaces `machine` by a new machine that has the state stored in `folder`, and returns the bookmark.
    pub(super) fn open(&mut self, machine: &mut M, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        if let Some(rows) = &mut self.rows {
            self.bookmark = rows.open(folder)?;
            *machine = restored(&self.factory, rows.image().as_deref())?;
            return Ok(self.bookmark.clone());
        }
        self.file = None;
        let Some(folder) = folder else { return Ok(Vec::new()) };
        let (file, content) = self.disk.open_database(&folder.join(FILE))?;
        let (bookmark, image) = decode(&content)?.unzip();
        *machine = restored(&self.factory, image.as_deref())?;
        *lock(&self.committed) = Committed { image, copy: None };
        self.file = Some(file);
        self.bookmark = bookmark.unwrap_or_default();
        Ok(self.bookmark.clone())
    }

    /// Returns the last entry of the latest commit or save.
    pub(super) fn last(&self) -> Option<EntryId> {
        last_of(&self.bookmark)
    }

    /// Stores the machine's state with a bookmark. `frame` is the encoded part of the bookmark that the node
    /// passes with this call. A save replaces the whole bookmark by `frame`. A database commit appends
    /// `frame` to the bookmark.
    pub(super) fn write(
        &mut self,
        machine: &mut M,
        observer: &Observer,
        frame: &[u8],
        is_save: bool,
    ) -> io::Result<()> {
        let last = last_of(frame).ok_or_else(|| io::Error::other("the bookmark has no entry"))?;
        let node = observer.node;
        if std::mem::take(&mut self.is_installing) {
            // This save takes the place of storing the snapshot, so the checkers apply the rule for snapshots:
            // it may be ahead of the log only if a leader has sent exactly this state.
            observer.ledger.count("databases from restorers");
            observer.emit(Event::SnapshotStored { node, last });
            observer.emit(Event::Restored { node, last });
            self.unsaved = Some(last);
        } else if self.unsaved == Some(last) {
            observer.ledger.count("repeated saves of databases from restorers");
        } else if !self.has_started.load(Ordering::Relaxed) && frame == self.bookmark {
            // A starting node repeats that save if a crash has prevented the stub.
            observer.ledger.count("stubs stored at the start");
        } else {
            observer.emit(Event::StateSaving { node, last });
        }
        match machine.database() {
            Some(own) if !is_save => own.commit(frame)?,
            Some(_) | None => save(machine)?,
        }
        if let Some(marker) = self.marker.take_if(|_| is_save) {
            marker.write(&[], &[])?;
        }
        let bookmark = [if is_save { &[] } else { &self.bookmark[..] }, frame].concat();
        let written = match &mut self.rows {
            Some(rows) if is_save => rows.inner.save(frame),
            Some(rows) => rows.inner.commit(frame),
            None => self.write_file(image_of(machine)?, &bookmark, is_save),
        };
        observer.ledger.count(match &written {
            Ok(()) => "commits of databases",
            Err(error) if error.kind() == io::ErrorKind::StorageFull => "commits on a full disk",
            Err(_) => "failed commits",
        });
        written?;
        self.bookmark = bookmark;
        self.uncommitted = 0;
        self.unsaved = None;
        Ok(())
    }

    fn write_file(&self, image: Vec<u8>, bookmark: &[u8], is_save: bool) -> io::Result<()> {
        let body = postcard::to_allocvec(&bookmark.len()).map_err(io::Error::other)?;
        let body = [&body[..], bookmark, &image].concat();
        let content = [&Digest::of(&body).0.to_le_bytes()[..], &body].concat();
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        file.write(content, is_save).map_err(failed)?;
        *lock(&self.committed) = Committed { image: Some(image), copy: None };
        Ok(())
    }

    /// Returns the machine's own reader, or one that answers from the image of the latest commit.
    pub(super) fn reader(&self, machine: &mut M) -> Option<Reader<M::Query, M::Answer>> {
        self.has_started.store(true, Ordering::Relaxed);
        let factory = Arc::clone(&self.factory);
        let committed = Arc::clone(&self.committed);
        let from_rows = self.rows.as_ref().and_then(Store::reader);
        let from_image = move |query, _| {
            let read = from_rows.as_ref().map(|read| Committed { image: read(), copy: None });
            let mut committed = lock(&committed);
            if let Some(read) = read {
                *committed = read;
            }
            let Committed { image, copy } = &mut *committed;
            let restore = || restored(&factory, image.as_deref());
            let restore = || restore().unwrap_or_else(|error| std::panic::panic_any(error));
            copy.get_or_insert_with(restore).query(query)
        };
        let own = machine.database().and_then(|own| own.reader());
        own.or(Some(Arc::new(from_image))).filter(|_| self.features.has_reader)
    }
}

pub(super) fn image_of(machine: &impl StateMachine) -> io::Result<Vec<u8>> {
    let mut image = Vec::new();
    machine.snapshot().write_to(&mut image).map(|()| image)
}

fn restored<M: StateMachine>(factory: &Factory<M>, image: Option<&[u8]>) -> io::Result<M> {
    let mut machine = create(&**factory);
    if let Some(mut image) = image {
        machine.restore(&mut image)?;
        save(&mut machine)?;
    }
    Ok(machine)
}

/// Returns the bookmark and the image in a file, or `None` if the file is empty.
fn decode(content: &[u8]) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
    if content.is_empty() {
        return Ok(None);
    }
    let parts = content
        .split_first_chunk()
        .filter(|(digest, body)| Digest::of(body).0.to_le_bytes() == **digest)
        .and_then(|(_, body)| postcard::take_from_bytes::<usize>(body).ok())
        .and_then(|(bookmark_bytes, rest)| rest.split_at_checked(bookmark_bytes));
    let (bookmark, image) = parts.ok_or(io::ErrorKind::InvalidData)?;
    Ok(Some((bookmark.to_vec(), image.to_vec())))
}

/// Returns the id of the entry that the last frame of a bookmark names. A bookmark is a series of frames: one
/// from the latest save, and one from each database commit since. A frame has a checksum, and then a body
/// that begins with the entry's id.
fn last_of(mut bookmark: &[u8]) -> Option<EntryId> {
    let mut body: &[u8] = &[];
    while !bookmark.is_empty() {
        ((_, body), bookmark) = postcard::take_from_bytes::<([u8; 4], &[u8])>(bookmark).ok()?;
    }
    Some(postcard::take_from_bytes(body).ok()?.0)
}

/// Returns the last entry of the database whose file has this content.
pub(crate) fn last_in_file(content: &[u8]) -> Option<EntryId> {
    last_of(&decode(content).map_or_else(|_| bookmark_if_whole(content), |it| Some(it?.0))?)
}
