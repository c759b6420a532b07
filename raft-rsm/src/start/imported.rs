//! Creates a data directory from an imported state, which was not built by applying a log.

use std::io::{self, BufWriter, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raft_core::{
    Configuration, Entries, EntryId, HardState, LogIndex, Member, NodeId, SnapshotMeta, Term,
    Write, WriteId,
};

use crate::codec::image::{ImageHeader, Provenance};
use crate::deduplication::nanos;
use crate::replica::sessions::Sessions;
use crate::runtime::ThreadRuntime;
use crate::storage::fs::StdFileSystem;
use crate::storage::{FileStorage, FileStorageOptions, Inspection, StorageError};
use crate::{ClusterId, Runtime, SnapshotView, Storage, block_on, versions};

impl Inspection {
    /// Writes a backup into the directory `to`. The backup contains only a snapshot of `view`, with `version`
    /// as the state machine version and `time` as the log time. The data is first written to the directory
    /// `scratch`, which must not exist yet. The data stays there as a second copy.
    ///
    /// # Errors
    /// One of the two directories is not empty, or cannot be written.
    #[doc(hidden)]
    pub fn back_up_image(
        view: &dyn SnapshotView,
        version: u32,
        time: Duration,
        scratch: &Path,
        to: &Path,
    ) -> Result<Inspection, StorageError> {
        let date = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let header = ImageHeader {
            version,
            library: versions::LIBRARY,
            date_offset: nanos(date).wrapping_sub(nanos(time)),
            skipped: 0,
            time,
            checksum: Some(0),
            provenance: Provenance::default(),
        };
        block_on(create(view, header, scratch))?;
        Inspection::back_up(scratch, to)
    }
}

async fn create(
    view: &dyn SnapshotView,
    header: ImageHeader,
    dir: &Path,
) -> Result<(), StorageError> {
    let runtime = Arc::new(ThreadRuntime::new());
    let node = NodeId(1);
    let options = FileStorageOptions::new(dir, Some(ClusterId(runtime.random())), node);
    let members = Configuration::of_members([Member::new(node, "localhost:0")], [], []);
    let storage =
        FileStorage::create(options, members.clone(), Arc::new(StdFileSystem), runtime).await?;

    // Each node that joins later must receive the snapshot. To force the leader to send it, the log begins
    // after the snapshot. If the log began at index 1, a joining node would build its state from the entries
    // alone, and would lack the imported data.
    let last = EntryId::new(Term(1), LogIndex(2));
    let meta = SnapshotMeta::new(last, members);
    let mut writer = storage.create_snapshot(meta.clone())?;
    write_image(view, header, &mut writer).map_err(StorageError::io("write a snapshot to", dir))?;
    writer.finish()?;
    let hard_state = Some(HardState { term: last.term, vote: None, commit: last.index });
    let entries = Entries::default();
    storage
        .write(Write { id: WriteId(0), reset: Some(meta), compact: None, entries, hard_state })
        .await
}

fn write_image(
    view: &dyn SnapshotView,
    header: ImageHeader,
    to: &mut dyn io::Write,
) -> io::Result<()> {
    let mut image = BufWriter::new(to);
    header.write_to(&mut image)?;
    Sessions::default().freeze().write_to(&mut image)?;
    view.write_to(&mut image)?;
    image.flush()
}
