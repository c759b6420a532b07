//! Runs the first step of a machine's [`Restorer`], which *stages* the new state beside the current one.
//!
//! The step waits for chunks, so it runs on a plain thread, and not on the runtime. A simulator runs each piece
//! of blocking work to its end in one step, and could not pause it.

use std::any::Any;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::{self, JoinHandle};

use bytes::{Buf, Bytes};
use raft_core::{LogIndex, SnapshotMeta};

use crate::codec::image::ImageHeader;
use crate::panics::message_of;
use crate::replica::applier::{Opened, Staged};
use crate::replica::bookmark::{Bookmark, read_state};
use crate::replica::machine::Machine;
use crate::replica::program_check::GO_BACK;
use crate::user_types::shape;
use crate::{Restorer, versions};

/// The most chunks that wait for the thread. A slower restorer delays the transfer.
const QUEUED_CHUNKS_MAX: usize = 16;

pub(crate) struct Staging {
    pub(super) restorer: Restorer<dyn Any>,
    /// The machine version that this node offers.
    pub(super) own_version: u32,
    /// The machine version of the program, which is higher while `version_max` holds it back.
    pub(super) program_version: u32,
    /// The last entry that the machine's database had when the node started.
    pub(super) opened_at: LogIndex,
    /// The latest accepted change at the start of the node.
    pub(super) accepted: u64,
}

impl Staging {
    pub(crate) fn of(
        machine: &dyn Machine,
        own_version: u32,
        database: Option<&Opened>,
        accepted: u64,
    ) -> Option<Arc<Staging>> {
        let bookmark = database.and_then(|database| database.bookmark.as_ref());
        Some(Arc::new(Staging {
            restorer: machine.erased_restorer()?,
            own_version,
            program_version: machine.version(),
            opened_at: bookmark.map_or(LogIndex::ZERO, Bookmark::index),
            accepted,
        }))
    }

    /// Returns whether the snapshot is newer than the database was at the start. A stub for an older snapshot would
    /// rely on database commits that may not be durable.
    pub(super) fn takes(&self, meta: &SnapshotMeta) -> bool {
        meta.last.index > self.opened_at
    }

    /// Returns whether this program's versions are in force. Until then, the node may return to a program that
    /// needs the whole snapshot.
    pub(super) fn allows_stub(&self, header: &ImageHeader) -> bool {
        (self.program_version..=self.own_version).contains(&header.version)
            && (versions::LIBRARY_WITH_STAGING..=versions::LIBRARY).contains(&header.library)
    }

    /// Returns `None` if no thread can start.
    pub(super) fn start(
        self: Arc<Self>,
        meta: SnapshotMeta,
        image_bytes: u64,
    ) -> Option<Restoring> {
        let (chunks, arriving) = mpsc::sync_channel(QUEUED_CHUNKS_MAX);
        let stage = move || {
            let mut image = Pipe { arriving, chunk: Bytes::new() }.take(image_bytes);
            let (header, sessions) = read_state(&mut image, self.own_version)?;
            let read = || versions::read_in(header.version, || self.restorer.read(&mut image));
            let stored = header.provenance.types_unless(self.accepted);
            let replace = shape::while_reading(stored, GO_BACK, read)?;
            // So the thread ends before the transfer only after an error.
            io::copy(&mut image, &mut io::sink())?;
            Ok(Box::new(Staged { meta, header, sessions, replace }))
        };
        let thread = thread::Builder::new().name("raft-restore".to_owned()).spawn(stage).ok()?;
        Some(Restoring { chunks, thread })
    }
}

/// If this value is dropped, the thread gets an error instead of further bytes, and ends by itself. All methods
/// block.
pub(super) struct Restoring {
    chunks: SyncSender<Bytes>,
    thread: JoinHandle<io::Result<Box<Staged>>>,
}

impl Restoring {
    pub(super) fn write(self, chunk: Bytes) -> io::Result<Restoring> {
        match self.chunks.send(chunk) {
            Ok(()) => Ok(self),
            Err(_) => self.finish().and(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    pub(super) fn finish(self) -> io::Result<Box<Staged>> {
        drop(self.chunks);
        let panicked =
            |panic| io::Error::other(format!("the restorer panicked: {}", message_of(&panic)));
        self.thread.join().map_err(panicked)?
    }
}

struct Pipe {
    arriving: Receiver<Bytes>,
    chunk: Bytes,
}

impl Read for Pipe {
    fn read(&mut self, data: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            self.chunk = self.arriving.recv().map_err(|_| io::ErrorKind::ConnectionAborted)?;
        }
        (&mut self.chunk).reader().read(data)
    }
}
