//! The content of a file: the visible bytes, and how to return to the durable ones.

use std::collections::VecDeque;

/// The content of a file.
#[derive(Debug, Default)]
pub(super) struct Inode {
    bytes: Vec<u8>,
    /// For each change that is not durable, the data that undoes it. The oldest change comes first.
    pending: Vec<Undo>,
    /// The durable bytes. Usually `None`, because the durable bytes can be computed by undoing the `pending`
    /// changes in `bytes`. That computation no longer works after a failed sync, when some changes stay
    /// visible but never become durable.
    durable: Option<Vec<u8>>,
    /// How many changes each recent sync falsely reported as durable, the oldest sync first.
    /// Together, these are the oldest changes in `pending`.
    acknowledged: VecDeque<usize>,
    /// Whether the file has been synced at least once.
    pub(super) was_synced: bool,
    /// Whether the file was renamed for reuse, and waits for its new name.
    pub(super) is_spare: bool,
    /// Whether the file has got such a new name.
    pub(super) is_reused: bool,
    /// How many times the file is open.
    pub(super) handles: u32,
    /// Whether the file was removed or replaced. Such a file can be dropped once it is closed and
    /// no power loss can bring it back.
    pub(super) is_removed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Write { offset: usize, data: Vec<u8> },
    SetLength(usize),
}

/// The data that undoes a change.
#[derive(Debug)]
struct Undo {
    change: Extent,
    /// The length of the file before the change, in bytes.
    length: usize,
    /// The bytes that the change overwrote or cut off.
    overwritten: Vec<u8>,
}

#[derive(Debug)]
enum Extent {
    Write { offset: usize, length: usize },
    SetLength(usize),
}

/// The changes that were undone, oldest first.
#[derive(Debug, Default)]
pub(super) struct Undone {
    /// The undone changes.
    pub(super) changes: Vec<Change>,
    /// How many changes each recent sync falsely reported as durable, the oldest sync first.
    /// Together, these are the oldest changes in `changes`.
    pub(super) acknowledged: VecDeque<usize>,
}

impl Inode {
    /// Creates a file with durable content.
    pub(super) fn new(bytes: Vec<u8>) -> Inode {
        let was_synced = !bytes.is_empty();
        Inode { bytes, was_synced, ..Inode::default() }
    }

    /// Returns the visible bytes.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns whether all visible bytes are durable.
    pub(super) fn is_at_rest(&self) -> bool {
        self.pending.is_empty() && self.durable.is_none()
    }

    /// Returns the offset of the oldest write that is not durable.
    pub(super) fn first_unsynced_write(&self) -> Option<usize> {
        self.pending.iter().find_map(|undo| match undo.change {
            Extent::Write { offset, .. } => Some(offset),
            Extent::SetLength(_) => None,
        })
    }

    pub(super) fn write(&mut self, offset: usize, data: &[u8]) {
        if data.is_empty() {
            return;
        }
        let length = self.bytes.len();
        let end = offset + data.len();
        let inside = length.saturating_sub(offset).min(data.len());
        let mut overwritten = Vec::new();
        if inside > 0 {
            overwritten.extend_from_slice(&self.bytes[offset..offset + inside]);
            self.bytes[offset..offset + inside].copy_from_slice(&data[..inside]);
        }
        if end > length {
            resize(&mut self.bytes, length.max(offset));
            self.bytes.extend_from_slice(&data[inside..]);
        }
        let change = Extent::Write { offset, length: data.len() };
        self.pending.push(Undo { change, length, overwritten });
    }

    /// Replaces the visible bytes in one step. A power loss returns to the durable ones.
    pub(super) fn replace(&mut self, bytes: Vec<u8>) {
        self.durable = Some(self.durable());
        self.pending.clear();
        self.bytes = bytes;
    }

    pub(super) fn set_length(&mut self, new_length: usize) {
        let length = self.bytes.len();
        let overwritten = self.bytes.get(new_length..).unwrap_or_default().to_vec();
        resize(&mut self.bytes, new_length);
        self.pending.push(Undo { change: Extent::SetLength(new_length), length, overwritten });
    }

    /// Makes all changes durable, except those that an earlier failed sync lost.
    pub(super) fn sync(&mut self) {
        if self.durable.is_some() {
            self.sync_some(|| true);
        }
        self.pending.clear();
        self.acknowledged.clear();
        self.was_synced = true;
    }

    /// Makes only those changes durable for which `becomes_durable` returns true, as a failed sync
    /// does. `becomes_durable` is called once for each change, the oldest first. The other changes
    /// stay visible but never become durable.
    pub(super) fn sync_some(&mut self, mut becomes_durable: impl FnMut() -> bool) {
        let shown = self.bytes.clone();
        let Undone { changes, acknowledged: _ } = self.take_back();
        for change in changes {
            if becomes_durable() {
                change.apply(&mut self.bytes);
            }
        }
        let durable = std::mem::replace(&mut self.bytes, shown);
        self.durable = (durable != self.bytes).then_some(durable);
    }

    /// Reports all changes as durable, but makes them durable only after `syncs_max` further syncs.
    pub(super) fn acknowledge(&mut self, syncs_max: usize) {
        if self.durable.is_some() {
            return self.sync();
        }
        let before: usize = self.acknowledged.iter().sum();
        self.acknowledged.push_back(self.pending.len() - before);
        while self.acknowledged.len() > syncs_max {
            let oldest = self.acknowledged.pop_front().unwrap_or(0);
            self.pending.drain(..oldest);
        }
    }

    /// Takes the changes that earlier syncs falsely reported as durable, and really makes them durable.
    pub(super) fn write_back(&mut self) {
        let acknowledged: usize = self.acknowledged.drain(..).sum();
        self.pending.drain(..acknowledged);
    }

    /// Resets the file to its durable bytes, and returns the changes that this undoes.
    pub(super) fn take_back(&mut self) -> Undone {
        let pending = std::mem::take(&mut self.pending);
        let changes = take_back(&mut self.bytes, &pending);
        if let Some(durable) = self.durable.take() {
            self.bytes = durable;
        }
        Undone { changes, acknowledged: std::mem::take(&mut self.acknowledged) }
    }

    /// Applies a change and makes it durable at once. There must be no pending changes.
    pub(super) fn apply_durably(&mut self, change: &Change) {
        change.apply(&mut self.bytes);
    }

    /// Returns the durable bytes.
    pub(super) fn durable(&self) -> Vec<u8> {
        self.durable.clone().unwrap_or_else(|| {
            let mut bytes = self.bytes.clone();
            take_back(&mut bytes, &self.pending);
            bytes
        })
    }

    /// Flips a bit. All bytes of the file must be durable.
    pub(super) fn flip(&mut self, byte: usize, bit: usize) {
        self.bytes[byte] ^= 1 << bit;
    }

    /// Zeroes up to `length` bytes. This is not recorded in `pending`, so a power loss does not undo it.
    pub(super) fn zero(&mut self, start: usize, length: usize) {
        self.bytes.iter_mut().skip(start).take(length).for_each(|byte| *byte = 0);
    }
}

/// Undoes all `pending` changes and returns them, oldest first.
fn take_back(bytes: &mut Vec<u8>, pending: &[Undo]) -> Vec<Change> {
    let mut changes = Vec::with_capacity(pending.len());
    for undo in pending.iter().rev() {
        match undo.change {
            Extent::Write { offset, length } => {
                // All later changes are undone already, so these are the bytes of this write.
                let data = bytes[offset..offset + length].to_vec();
                bytes[offset..offset + undo.overwritten.len()].copy_from_slice(&undo.overwritten);
                bytes.truncate(undo.length);
                changes.push(Change::Write { offset, data });
            }
            Extent::SetLength(length) => {
                bytes.truncate(undo.length);
                bytes.extend_from_slice(&undo.overwritten);
                changes.push(Change::SetLength(length));
            }
        }
    }
    changes.reverse();
    changes
}

/// Cuts `bytes`, or extends it with zeroes. `Vec::resize` is very slow in a build without optimisation,
/// because it adds one byte at a time.
fn resize(bytes: &mut Vec<u8>, length: usize) {
    static ZEROES: [u8; 4096] = [0; 4096];
    bytes.truncate(length);
    bytes.reserve(length - bytes.len());
    while bytes.len() < length {
        let missing = length - bytes.len();
        bytes.extend_from_slice(&ZEROES[..missing.min(ZEROES.len())]);
    }
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Change::Write { offset, data } => {
                let end = offset + data.len();
                resize(bytes, bytes.len().max(end));
                bytes[*offset..end].copy_from_slice(data);
            }
            Change::SetLength(length) => resize(bytes, *length),
        }
    }
}
