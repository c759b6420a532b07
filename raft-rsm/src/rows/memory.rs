//! An engine in memory.

use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex};

use super::{Batch, Engine, View};
use crate::sync::lock;

/// An [`Engine`] in memory, for tests. Clones share their content, so a test can open it again, or damage it.
#[derive(Clone, Debug, Default)]
pub struct MemoryEngine(Arc<Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>);

impl View for MemoryEngine {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(lock(&self.0).get(key).cloned())
    }

    fn scan(
        &self,
        keys: Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let bounds = (Bound::Included(keys.start), Bound::Excluded(keys.end));
        lock(&self.0).range::<[u8], _>(bounds).all(|(key, value)| visit(key, value));
        Ok(())
    }
}

impl Engine for MemoryEngine {
    fn write(&self, batch: &Batch) -> io::Result<()> {
        let mut entries = lock(&self.0);
        for (key, change) in batch {
            match change {
                Some(value) => entries.insert(key.clone(), value.clone()),
                None => entries.remove(key),
            };
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
