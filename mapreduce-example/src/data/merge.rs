//! Merges sorted runs into one sequence of pairs.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::mem;

use bytes::Bytes;

use super::encode::decode;
use super::location::{DataError, Location};
use super::run::{Blocks, Segment};
use crate::job::{Job, Pair};
use crate::task::TaskError;

/// One partition of a sorted run, which takes part in a merge.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    /// The location of the run.
    pub(crate) location: Location,
    /// The ETag that the run's file must still have for `segment` to be valid. Set only if `segment` comes
    /// from the cache of catalogues, which may be out of date.
    pub(crate) e_tag: Option<String>,
    /// The partition within the run.
    pub(crate) segment: Segment,
    /// The map task that wrote the run, and can write it again if it is lost. `None` for a
    /// temporary run that the reduce task wrote in an earlier merge pass.
    pub(crate) map: Option<u32>,
}

impl Source {
    /// Converts an error from reading a run (a file of sorted pairs) into a task error. `map` is the map task
    /// that wrote the run, if any. If the file is missing or damaged, that task's output is reported as lost.
    pub(crate) fn failed(map: Option<u32>, error: DataError) -> TaskError {
        match (map, error) {
            (Some(map), error @ (DataError::Missing { .. } | DataError::Damaged { .. })) => {
                // The coordinator only learns which task has to run again, so the cause is logged
                // here.
                tracing::warn!(map, %error, "the output of a map task is lost");
                TaskError::LostMap(map)
            }
            (
                _,
                error @ (DataError::Missing { .. }
                | DataError::Damaged { .. }
                | DataError::Failed { .. }),
            ) => error.into(),
        }
    }
}

/// The pairs of all sources, in the order of their keys.
pub(crate) struct Merge<J: Job> {
    open: Vec<Open>,
    heap: BinaryHeap<Head<J::Key>>,
}

/// A source that the merge is reading. Its next key is already in the heap, and `block` continues
/// with the value of that key.
struct Open {
    blocks: Blocks,
    map: Option<u32>,
    block: Bytes,
    /// The offset of the first byte in `block` that is not decoded yet.
    at: usize,
    /// The number of pairs that have not been decoded.
    left: u64,
}

struct Head<K> {
    key: K,
    source: usize,
}

impl<J: Job> Merge<J> {
    /// Opens the sources. Each source buffers `read_bytes`, or its largest block if that is larger.
    pub(crate) fn new(sources: &[Source], read_bytes: u64) -> Result<Merge<J>, TaskError> {
        let mut merge = Merge { open: Vec::new(), heap: BinaryHeap::new() };
        for Source { location, e_tag, segment, map } in sources {
            let blocks = Blocks::new(location.clone(), e_tag.clone(), *segment, read_bytes);
            let left = segment.records;
            let mut open = Open { blocks, map: *map, block: Bytes::new(), at: 0, left };
            if let Some(key) = open.key()? {
                merge.heap.push(Head { key, source: merge.open.len() });
                merge.open.push(open);
            }
        }
        Ok(merge)
    }

    /// Returns the next pair, or `None` at the end.
    pub(crate) fn next(&mut self) -> Result<Option<Pair<J>>, TaskError> {
        let Some(mut head) = self.heap.peek_mut() else { return Ok(None) };
        let open = &mut self.open[head.source];
        let value = open.decode("value")?;
        let key = match open.key()? {
            Some(key) => mem::replace(&mut head.key, key),
            None => PeekMut::pop(head).key,
        };
        Ok(Some((key, value)))
    }

    /// Returns the next value, if its key equals `key`.
    pub(crate) fn next_of(&mut self, key: &J::Key) -> Result<Option<J::Value>, TaskError> {
        match self.heap.peek() {
            Some(head) if head.key == *key => Ok(self.next()?.map(|(_, value)| value)),
            Some(_) | None => Ok(None),
        }
    }
}

impl Open {
    fn key<K: serde::de::DeserializeOwned>(&mut self) -> Result<Option<K>, TaskError> {
        if self.at == self.block.len() {
            let block = self.blocks.next().map_err(|error| Source::failed(self.map, error))?;
            let Some(block) = block else {
                if self.left > 0 {
                    let error = self.blocks.damaged("some of its pairs are missing");
                    return Err(Source::failed(self.map, error));
                }
                return Ok(None);
            };
            self.block = block;
            self.at = 0;
        }
        self.left = self.left.saturating_sub(1);
        self.decode("key").map(Some)
    }

    fn decode<T: serde::de::DeserializeOwned>(&mut self, what: &str) -> Result<T, TaskError> {
        let Some((value, bytes)) = decode(&self.block[self.at..]) else {
            let place = self.blocks.location().name();
            return Err(TaskError::Failed(format!(
                "{place}: a {what} cannot be decoded: check how its type implements `Deserialize`"
            )));
        };
        self.at += bytes;
        Ok(value)
    }
}

impl<K: Ord> Ord for Head<K> {
    /// Reverses the order, because a `BinaryHeap` returns the greatest element first. The head with
    /// the smallest key comes first. Among equal keys, the head of the first source comes first.
    fn cmp(&self, other: &Head<K>) -> Ordering {
        other.key.cmp(&self.key).then_with(|| other.source.cmp(&self.source))
    }
}

impl<K: Ord> PartialOrd for Head<K> {
    fn partial_cmp(&self, other: &Head<K>) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<K: Ord> PartialEq for Head<K> {
    fn eq(&self, other: &Head<K>) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<K: Ord> Eq for Head<K> {}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;
    use std::sync::{Arc, Mutex};

    use tracing::field::{Field, Visit};
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};

    use super::*;

    /// Collects the logged fields.
    #[derive(Clone, Default)]
    struct LoggedFields(Arc<Mutex<String>>);

    impl Subscriber for LoggedFields {
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }

        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }

        fn record(&self, _: &Id, _: &Record<'_>) {}

        fn record_follows_from(&self, _: &Id, _: &Id) {}

        fn event(&self, event: &Event<'_>) {
            event.record(&mut self.clone());
        }

        fn enter(&self, _: &Id) {}

        fn exit(&self, _: &Id) {}
    }

    impl Visit for LoggedFields {
        fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
            *self.0.lock().unwrap() += &format!("{field}={value:?} ");
        }
    }

    #[test]
    fn lost_map_output_is_logged_with_its_path() {
        let fields = LoggedFields::default();
        let place = "/out/map-00003-1".to_owned();
        let error = DataError::Damaged { place, reason: "it ends early" };
        let lost =
            tracing::subscriber::with_default(fields.clone(), || Source::failed(Some(3), error));
        assert_eq!(lost, TaskError::LostMap(3));
        let fields = fields.0.lock().unwrap();
        assert!(fields.contains("/out/map-00003-1: damaged: it ends early"), "{fields}");
    }
}
