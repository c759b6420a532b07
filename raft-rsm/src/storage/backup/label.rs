//! The backup label: a file that records which group a backup was taken from. The label needs no checksum of
//! its own, because the backup's file list has a checksum for every file.
//!
//! ```text
//! cluster 6f1c02d49be37a55
//! group 7
//! machine shards
//! ```

use std::io::ErrorKind;
use std::path::Path;

use super::super::StorageError;
use super::super::data_dir::GROUP_LABEL;
use super::super::fs::{FileSystem, read_up_to};
use crate::ClusterId;
use crate::identity::{GroupId, GroupLabel};

/// The maximum size of a label, in bytes. State machine names are far shorter, so a longer file is damaged.
const LABEL_BYTES_MAX: usize = 64 * 1024;

impl GroupLabel {
    pub(super) fn render(&self) -> String {
        format!("cluster {}\ngroup {}\nmachine {}\n", self.cluster, self.id, self.machine)
    }

    /// Parses a label. The state machine's name comes last, so it may contain anything, even line breaks.
    fn parse(text: &str) -> Option<GroupLabel> {
        let (cluster, rest) = text.strip_prefix("cluster ")?.split_once("\ngroup ")?;
        let (id, machine) = rest.strip_suffix('\n')?.split_once("\nmachine ")?;
        Some(GroupLabel {
            cluster: ClusterId(u64::from_str_radix(cluster, 16).ok()?),
            id: GroupId(id.parse().ok()?),
            machine: machine.to_owned(),
        })
    }

    /// Returns `None` if the backup in `dir` has no valid label. A single node's backup never has one. A
    /// missing or damaged label is not an error here, because `file_list::damage` reports it.
    pub(crate) fn read(
        fs: &dyn FileSystem,
        dir: &Path,
    ) -> Result<Option<GroupLabel>, StorageError> {
        let path = dir.join(GROUP_LABEL);
        let mut bytes = vec![0; LABEL_BYTES_MAX];
        let length = match fs.open(&path).and_then(|file| read_up_to(&*file, &mut bytes, 0)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(StorageError::io("read", &path))?,
        };
        Ok(str::from_utf8(&bytes[..length]).ok().and_then(GroupLabel::parse))
    }
}

#[test]
fn label_keeps_any_name_of_a_machine() {
    for machine in ["", "shard controller", "a\ngroup 8\nmachine b\n"] {
        let label = GroupLabel { cluster: ClusterId(10), id: GroupId(7), machine: machine.into() };
        assert_eq!(GroupLabel::parse(&label.render()), Some(label));
    }
}
