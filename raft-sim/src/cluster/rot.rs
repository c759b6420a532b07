//! Flips a bit on the disk of a node that is about to start again.
//!
//! The node either repairs the damage with the data of other nodes, or refuses to start. After a refusal, the
//! simulator restores the bit, and the checkers expect the node to have all its data. No data is lost either
//! way, so it is safe to flip a bit in a cluster of any size, and during other faults.

use std::path::Path;
use std::sync::atomic::Ordering;

use raft_rsm::{NodeId, StopReason};

use super::own_storage::{OWNER, storage_folder};
use super::start::DATA;
use super::{AnyCluster, Node};
use crate::disk::{Disk, Flip};
use crate::event::Crash;
use crate::expected_errors::is_damage_of_rows;
use crate::observed::Damage;

/// The probability that a bit flips before a restart.
const CHANCE: f64 = 0.25;

#[derive(Default)]
pub(super) struct Rot {
    /// The flipped bit, until the node has opened its storage.
    flip: Option<Flip>,
    /// Whether a power failure has lost the sync marker, which names the last synced record. Without the
    /// marker, the node would mistake damage in that record for a torn write. So the simulator flips no bit
    /// on this disk until the node has written a new marker.
    mark_is_lost: bool,
    /// Whether the node runs on a deleted or replaced directory. Such a node still serves its entries, but is
    /// about to lose them. So the simulator flips no bit on any disk meanwhile, because the flip could
    /// destroy the only remaining copy of an entry.
    has_lost_directory: bool,
    /// Whether a fault has ever destroyed entries that the node had stored.
    pub(super) has_lost_entries: bool,
    /// Is set from the damage of the node's engine until the node is whole again.
    has_damaged_rows: bool,
    /// Whether the node may ever have overwritten a lost row. Its digest then differs, so the others outvote it.
    pub(super) has_lost_row: bool,
}

impl Rot {
    /// Ends the process that uses `disk`.
    pub(super) fn end_life(&mut self, disk: &Disk, crash: Crash) {
        if let Some(flip) = self.flip.take() {
            disk.undo(&flip);
        }
        let mark = || disk.read_file(&storage_folder(disk).join("synced"));
        let before = mark();
        disk.end_life(crash);
        self.mark_is_lost |= mark() != before;
    }
}

pub(super) fn is_under_repair(disk: &Disk) -> bool {
    let read = |name| disk.read_file(&Path::new(DATA).join(name));
    let identity = read("identity").or_else(|| read(OWNER)).unwrap_or_default();
    identity.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"lost "))
}

impl Node {
    fn is_damaged(&self) -> bool {
        self.rot.flip.is_some() || self.rot.has_damaged_rows || is_under_repair(&self.disk)
    }
}

impl AnyCluster {
    pub(crate) fn begin_rot(&self) {
        self.shared.bits_rot.store(true, Ordering::Relaxed);
    }

    /// Ends the flipping of bits. If a node still waits for a repair, kills it and restores its
    /// bit.
    pub(crate) fn end_rot(&self) {
        self.shared.bits_rot.store(false, Ordering::Relaxed);
        let waiting =
            self.nodes().iter().find_map(|(id, node)| node.rot.flip.as_ref().map(|_| *id));
        if let Some(id) = waiting {
            self.crash(id, Crash::Killed);
        }
    }

    pub(crate) fn set_directory_lost(&self, id: NodeId, is_lost: bool) {
        if let Some(node) = self.nodes().get_mut(&id) {
            node.rot.has_lost_directory = is_lost;
        }
    }

    pub(crate) fn set_damage_of_rows(&self, id: NodeId, damage: Option<Damage>) {
        if let Some(Node { rot, .. }) = self.nodes().get_mut(&id) {
            rot.has_damaged_rows = damage.is_some();
            rot.has_lost_row |= matches!(damage, Some(Damage::LostOverwrittenRow));
        }
    }

    pub(crate) fn has_damaged_rows(&self, id: NodeId) -> bool {
        self.nodes().get(&id).is_some_and(|node| node.rot.has_damaged_rows)
    }

    pub(super) fn is_stop_for_damage(&self, id: NodeId, reason: &StopReason) -> bool {
        if !self.has_damaged_rows(id) || !is_damage_of_rows(&reason.to_string()) {
            return false;
        }
        self.count("stops for damaged rows");
        true
    }

    /// Whether a disk has a flipped bit or damaged rows, or is under repair.
    pub(crate) fn has_damaged_disk(&self) -> bool {
        self.nodes().values().any(Node::is_damaged)
    }

    /// Flips a bit with the probability `CHANCE`, unless the disk of another node is damaged.
    pub(super) fn rot_before_start(&self, id: NodeId) {
        let mut nodes = self.nodes();
        if self.shared.bits_rot.load(Ordering::Relaxed)
            && !nodes.iter().any(|(other, node)| *other != id && node.is_damaged())
            && !nodes.values().any(|node| node.rot.has_lost_directory)
            && let Some(node) = nodes.get_mut(&id)
            && node.has_data
            && !node.rot.mark_is_lost
            && self.shared.random.fork(&format!("rot {id} {}", node.lives)).chance(CHANCE)
        {
            node.rot.flip = node.disk.flip();
            // Undo a flip in the file `database`. The state machine opens that database itself, so the
            // library does not repair it.
            let own = Path::new(DATA).join("database");
            if let Some(flip) = node.rot.flip.take_if(|flip| flip.path() == own) {
                node.disk.undo(&flip);
            }
        }
    }

    /// Reports the effect of a flipped bit on the node's start. If the node could not open its
    /// storage, restores the bit and returns true.
    pub(super) fn rot_after_start(&self, id: NodeId, has_opened: bool) -> bool {
        let mut nodes = self.nodes();
        let Some(node) = nodes.get_mut(&id) else { return false };
        node.rot.mark_is_lost &= !has_opened;
        let Some(flip) = node.rot.flip.take() else { return false };
        let kind = if !has_opened {
            node.disk.undo(&flip);
            "bit rot (refused)"
        } else if is_under_repair(&node.disk) {
            node.rot.has_lost_entries = true;
            "bit rot (repaired)"
        } else {
            // A node with a database does not read a snapshot that it does not need, so the flipped bit can
            // stay unnoticed. Undo such a flip, or a later flip on another node would leave two disks damaged
            // at once.
            if flip.path().starts_with(storage_folder(&node.disk).join("snapshots")) {
                node.disk.undo(&flip);
            }
            "bit rot (harmless)"
        };
        drop(nodes);
        self.emit_fault(kind, format!("node {id}, {flip}"));
        !has_opened
    }
}
