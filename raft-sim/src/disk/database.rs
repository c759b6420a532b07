//! The file in which a state machine keeps its database.
//!
//! The file is in the data directory, so it is copied and lost with that directory. The simulator
//! does not test the engine of a database: a save is atomic and durable, no bit of the file flips,
//! and the file needs none of the node's free space. But a save can fail, and a crash can interrupt it.

use std::io;
use std::path::Path;

use crate::disk::directory::{NameChange, Node};
use crate::disk::faults::{Course, cut_off};
use crate::disk::{Disk, Inode, Operation};

const NAME: &str = "database";

/// The open file of a database.
#[derive(Debug)]
struct DatabaseFile {
    disk: Disk,
    life: u64,
    inode: u64,
}

impl Disk {
    /// Opens or creates the database in `dir` for the current process, and returns its content.
    pub(crate) fn open_database(
        &self,
        dir: &Path,
    ) -> io::Result<(crate::observed::SaveFile, Vec<u8>)> {
        let mut state = self.lock();
        let inode = match state.file(&dir.join(NAME)) {
            Ok(inode) => inode,
            Err(_) => {
                let inode = state.add_inode();
                let directory = state.directory_mut(dir)?;
                directory.change(NameChange::Create(NAME.to_owned(), Node::File(inode)));
                directory.sync();
                inode
            }
        };
        let content = state.inodes.get(&inode).map(|file| file.bytes().to_vec());
        let file = DatabaseFile { disk: self.clone(), life: state.life, inode };
        Ok((Box::new(move |content| file.save(content)), content.unwrap_or_default()))
    }
}

impl DatabaseFile {
    /// Replaces the content. After an error, the file has the old content or the new one.
    fn save(&self, content: Vec<u8>) -> io::Result<()> {
        let state = &mut *self.disk.lock();
        let result = match state.begin(self.life, Operation::Sync)? {
            Course::Free => Ok(()),
            Course::Fails(kind) => Err(kind.into()),
            Course::IsCut(_) => Err(cut_off()),
        };
        if (result.is_ok() || state.random.chance(0.5))
            && let Some(file) = state.inodes.get_mut(&self.inode)
        {
            if let Some(capacity) = &mut state.faults.capacity_bytes {
                let others = capacity.saturating_sub(file.bytes().len() as u64);
                *capacity = others.saturating_add(content.len() as u64);
            }
            *file = Inode::new(content);
        }
        result
    }
}
