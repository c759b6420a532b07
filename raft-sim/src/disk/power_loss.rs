//! Draws what survives on a disk when the power fails.

use std::path::PathBuf;

use super::directory::{NameChange, Node};
use super::inode::{Change, Inode, Undone};
use super::{DiskCounters, Lie, State};
use crate::random::Random;

/// The size of a sector. A disk usually writes a sector completely or not at all.
const SECTOR_BYTES: usize = 512;

/// The size of the sector that a power loss can destroy. Most disks rewrite at least this many
/// bytes at a time.
const PHYSICAL_SECTOR_BYTES: usize = 4096;

impl State {
    /// Draws which unsynced changes survive a power loss. The surviving changes become durable.
    pub(super) fn lose_power(&mut self) {
        self.counters.power_losses += 1;
        let lie = self.telling.as_ref().map(|telling| telling.lie);
        for (id, inode) in &mut self.inodes {
            let is_reused = inode.is_reused || inode.is_spare;
            self.counters.reused_at_power_loss +=
                u64::from(is_reused && inode.first_unsynced_write().is_some());
            if self.destroys_sectors && *id != self.last_written {
                inode.take_back();
            }
            let interrupted = inode.first_unsynced_write().filter(|_| self.destroys_sectors);
            lose_changes(inode, lie, &mut self.random, &mut self.counters);
            if let Some(offset) = interrupted {
                destroy_sector(inode, offset, &mut self.random);
            }
        }
        for directory in self.directories.values_mut() {
            directory.lose(|change| {
                let survives = self.random.chance(0.5);
                let is_rename = matches!(change, NameChange::Rename(..));
                self.counters.names_kept += u64::from(survives);
                self.counters.names_undone += u64::from(!survives);
                self.counters.renames_undone += u64::from(!survives && is_rename);
                survives
            });
        }
        self.drop_lost_directories();
    }

    /// Drops each directory that its parent no longer lists, together with its content.
    fn drop_lost_directories(&mut self) {
        // One pass is enough even for nested directories. The map is sorted, so the loop visits a parent
        // first, and then drops the subdirectories of a parent that it has dropped.
        let paths: Vec<PathBuf> = self.directories.keys().cloned().collect();
        for path in paths {
            let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { continue };
            let name = name.to_str().unwrap_or_default();
            let is_named = self
                .directories
                .get(parent)
                .is_some_and(|parent| parent.names().get(name) == Some(&Node::Directory));
            if !is_named {
                self.directories.remove(&path);
            }
        }
    }
}

/// Fills the sector that contains `offset` with zeroes or with the byte `0xa5`, chosen at random.
fn destroy_sector(inode: &mut Inode, offset: usize, random: &mut Random) {
    let offset = offset - offset % PHYSICAL_SECTOR_BYTES;
    let length = inode.bytes().len().saturating_sub(offset).min(PHYSICAL_SECTOR_BYTES);
    if length > 0 {
        let data = vec![*random.choose(&[0, 0xa5]); length];
        inode.apply_durably(&Change::Write { offset, data });
    }
}

fn lose_changes(
    inode: &mut Inode,
    lie: Option<Lie>,
    random: &mut Random,
    counters: &mut DiskCounters,
) {
    let Undone { changes, acknowledged } = inode.take_back();
    let called_durable: usize = acknowledged.iter().sum();
    let syncs_kept = match lie {
        Some(Lie::AcknowledgesBeforeDurable) => random.index(acknowledged.len() + 1),
        Some(Lie::ForgetsSynced { .. }) => 0,
        Some(Lie::FallsBack { .. }) | None => acknowledged.len(),
    };
    let durable: usize = acknowledged.iter().take(syncs_kept).sum();
    for (number, change) in changes.iter().enumerate() {
        if number < durable {
            inode.apply_durably(change);
        } else if number < called_durable {
            counters.forgotten += 1;
        } else {
            lose_change(inode, change, random, counters);
        }
    }
    inode.was_synced = !inode.bytes().is_empty();
}

/// Draws how much of one change survives.
fn lose_change(
    inode: &mut Inode,
    change: &Change,
    random: &mut Random,
    counters: &mut DiskCounters,
) {
    let lost = |counters: &mut DiskCounters| counters.unsynced_lost += 1;
    let (offset, data) = match change {
        Change::Write { offset, data } => (*offset, data),
        Change::SetLength(_) if random.chance(0.5) => {
            inode.apply_durably(change);
            counters.unsynced_kept += 1;
            return;
        }
        Change::SetLength(_) => return lost(counters),
    };
    let parts: Vec<(usize, &[u8])> = match random.index(4) {
        0 => Vec::new(),
        1 => vec![(offset, &data[..random.index(data.len() + 1)])],
        2 => sectors(offset, data).into_iter().filter(|_| random.chance(0.5)).collect(),
        _ => vec![(offset, data.as_slice())],
    };
    let mut kept_bytes = 0;
    for (offset, part) in parts.into_iter().filter(|(_, part)| !part.is_empty()) {
        kept_bytes += part.len();
        inode.apply_durably(&Change::Write { offset, data: part.to_vec() });
    }
    match kept_bytes {
        0 => lost(counters),
        all if all == data.len() => counters.unsynced_kept += 1,
        _ => counters.unsynced_torn += 1,
    }
}

/// Splits a write at the sector boundaries.
fn sectors(offset: usize, data: &[u8]) -> Vec<(usize, &[u8])> {
    let first = (SECTOR_BYTES - offset % SECTOR_BYTES).min(data.len());
    let (first, rest) = data.split_at(first);
    let mut parts = vec![(offset, first)];
    let mut offset = offset + first.len();
    for sector in rest.chunks(SECTOR_BYTES) {
        parts.push((offset, sector));
        offset += sector.len();
    }
    parts
}
