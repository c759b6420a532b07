//! Records each failure that the machine's database may have caused, so that the next start checks or rebuilds it.
//!
//! The thread that meets the failure writes the record, before the driver learns of it. So the record exists when the
//! node has stopped.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Queue;
use crate::SnapshotView;
use crate::error::with_causes;
use crate::panics::Panic;
use crate::replica::machine::as_error;
use crate::storage::Evidence;
use crate::user_types::state::UnfitState;

/// An engine may panic on damaged files, so even a panic without an [`io::Error`] is suspicious.
pub(super) fn evidence_of(panic: &Panic) -> Option<Evidence> {
    panic.downcast_ref().map_or(Some(Evidence::Suspicion), Evidence::of)
}

impl Queue {
    /// Like [`Queue::record`], for a panic. A bug in a query must not make each start read a large database.
    pub(super) fn record_panic(&self, panic: &Panic, problem: String) -> String {
        let is_bug = !panic.is::<io::Error>()
            && self.finds_own_damage().is_some_and(|flag| flag.load(Ordering::Relaxed));
        self.record(evidence_of(panic).filter(|_| !is_bug), problem)
    }

    /// Records a failure of the database. Returns `problem`, with the remedy if there is one.
    #[cold]
    pub(super) fn record(&self, evidence: Option<Evidence>, problem: String) -> String {
        // A node that stops closes its database, which can make a running query fail.
        let evidence = evidence.filter(|it| *it == Evidence::Proof || !self.is_closed());
        match evidence.zip(self.state_folder()) {
            Some((evidence, folder)) => folder.record(evidence, &problem),
            None => problem,
        }
    }
}

/// A view of a database whose failures are recorded.
pub(super) struct RecordingView {
    pub(super) view: Box<dyn SnapshotView>,
    pub(super) queue: Arc<Queue>,
}

impl SnapshotView for RecordingView {
    fn write_to(&self, image: &mut dyn Write) -> io::Result<()> {
        let mut image = Destination { image, has_failed: false };
        match as_error("`SnapshotView::write_to`", || self.view.write_to(&mut image)) {
            Err(error) if !image.has_failed && UnfitState::cause_of(&error).is_none() => {
                let problem = self.queue.record(Evidence::of(&error), with_causes(&error));
                Err(io::Error::new(error.kind(), problem))
            }
            written => written,
        }
    }

    fn known_image_bytes(&self) -> Option<u64> {
        self.view.known_image_bytes()
    }
}

/// Tells the errors of the writer from those of the database. A view may change their kinds.
struct Destination<'a> {
    image: &'a mut dyn Write,
    has_failed: bool,
}

impl Write for Destination<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.image.write(data).inspect_err(|_| self.has_failed = true)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.image.flush().inspect_err(|_| self.has_failed = true)
    }
}
