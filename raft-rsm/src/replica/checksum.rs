//! The running checksum, by which the replicas notice that their states differ.

use crc32fast::Hasher;
use raft_core::LogIndex;

use crate::Context;
use crate::deduplication::nanos;
use crate::user_types::encode::Compared;
use crate::versions::{LIBRARY_WITH_CANONICAL_FORM, LIBRARY_WITH_CHECKS, Rules};

/// Before version 5 of the library, the checksum begins anew after each index that is a multiple of this number.
const ANEW_EACH_ENTRIES: u64 = 1 << 16;

/// Data is collected up to this size, in bytes, before it is added to the checksum. A CRC of a few
/// bytes costs several times as much per byte as a CRC of many bytes.
const PENDING_BYTES: usize = 4 * 1024;

/// After a long response, the buffer for the collected data keeps at most this capacity, in bytes.
const PENDING_BYTES_MAX: usize = 64 * 1024;

/// If a response cannot be serialized, this number is added to the checksum in place of the
/// response's length. The serialization of such a response fails on every replica, so the checksums
/// still agree.
const UNSERIALIZABLE: u64 = u64::MAX;

/// A CRC32 of all commands and responses of the machine. If the sums of two replicas differ once, they stay
/// different. So a divergence shows at each later check.
#[derive(Debug)]
pub(crate) struct RunningChecksum {
    /// See [`crate::Options::divergence_check_entries`].
    pub(crate) is_on: bool,
    /// The checksum of all data except `pending`. `None` if the checksum is off, or if a snapshot without one was
    /// restored.
    sum: Option<Hasher>,
    /// Data that is not in `sum` yet. The buffer is reused, so that adding a command needs no
    /// allocation.
    pending: Vec<u8>,
}

impl RunningChecksum {
    /// Creates the checksum of a machine that has applied no command.
    pub(crate) fn new(is_on: bool) -> RunningChecksum {
        RunningChecksum { is_on, sum: is_on.then(Hasher::new), pending: Vec::new() }
    }

    /// Returns the checksum. Each snapshot stores it, so that a replica's divergence is still detected after
    /// the replica has restarted from its own snapshot.
    pub(crate) fn value(&self) -> Option<u32> {
        let mut sum = self.sum.clone()?;
        sum.update(&self.pending);
        Some(sum.finalize())
    }

    /// Continues from `value`, the checksum in the snapshot that was restored.
    pub(crate) fn restored(&mut self, value: Option<u32>) {
        let value = value.filter(|_| self.is_on);
        self.sum = value.map(Hasher::new_with_initial);
        self.pending.clear();
    }

    /// Adds a command, as it is serialized in the log, and its response.
    #[inline]
    pub(crate) fn applied(&mut self, context: &Context, command: &[u8], response: &dyn Compared) {
        let Some(sum) = &mut self.sum else { return };
        let pending = &mut self.pending;
        let fields = [context.index.0, context.term.0, nanos(context.time), command.len() as u64];
        pending.extend_from_slice(fields.map(u64::to_le_bytes).as_flattened());
        let start = pending.len();
        let mut written = response.append_canonical_to(pending);
        let order_counts =
            written != Ok(false) && Rules::current().library < LIBRARY_WITH_CANONICAL_FORM;
        if order_counts {
            pending.truncate(start);
            written = response.append_to(pending).map(|()| false);
        }
        let response_bytes = match written {
            Ok(_) => (pending.len() - start) as u64,
            Err(_) => {
                pending.truncate(start);
                UNSERIALIZABLE
            }
        };
        pending.extend_from_slice(&response_bytes.to_le_bytes());
        if pending.len() + command.len() < PENDING_BYTES {
            pending.extend_from_slice(command);
        } else {
            sum.update(pending);
            sum.update(command);
            pending.clear();
            pending.shrink_to(PENDING_BYTES_MAX);
        }
    }

    /// Adds `pending` to the checksum at the end of each batch, so that the buffer stays small on a replica
    /// that gets few commands.
    pub(crate) fn end_batch(&mut self) {
        if let Some(sum) = &mut self.sum {
            sum.update(&self.pending);
            self.pending.clear();
        }
    }

    /// Frees the buffer. The checksum stays the same.
    pub(crate) fn shrink(&mut self) {
        self.restored(self.value());
        self.pending = Vec::new();
    }

    /// Is called after each entry, with the version of the library that is in force.
    #[inline]
    pub(crate) fn passed(&mut self, index: LogIndex, library: u32) {
        if index.0.is_multiple_of(ANEW_EACH_ENTRIES) && library < LIBRARY_WITH_CHECKS {
            self.restored(Some(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::time::Duration;

    use raft_core::Term;
    use serde::{Serialize, Serializer};

    use super::*;

    const CONTEXT: Context = Context {
        index: LogIndex(7),
        term: Term(3),
        time: Duration::from_millis(5),
        version: 1,
        date: None,
    };

    fn after(context: &Context, command: &[u8], response: &impl Serialize) -> u32 {
        let mut checksum = RunningChecksum::new(true);
        checksum.applied(context, command, response);
        checksum.value().expect("it is on")
    }

    struct Refuses;

    impl Serialize for Refuses {
        fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            Err(serde::ser::Error::custom("not today"))
        }
    }

    #[test]
    fn checksum_covers_context_command_and_response() {
        let same = after(&CONTEXT, b"add", &9u32);
        assert_eq!(same, after(&CONTEXT, b"add", &9u32));
        let others = [
            after(&Context { index: LogIndex(8), ..CONTEXT }, b"add", &9u32),
            after(&Context { term: Term(4), ..CONTEXT }, b"add", &9u32),
            after(&Context { time: Duration::ZERO, ..CONTEXT }, b"add", &9u32),
            after(&CONTEXT, b"sub", &9u32),
            after(&CONTEXT, b"add", &8u32),
            after(&CONTEXT, b"add\x09", &()),
            after(&CONTEXT, b"add", &Refuses),
        ];
        assert!(!others.contains(&same), "{same} among {others:?}");
        assert_ne!(after(&CONTEXT, b"add", &Refuses), after(&CONTEXT, b"add", &()));
    }

    #[test]
    fn checksum_covers_long_commands_and_responses() {
        let long = [vec![1u8; 10_000], vec![2u8; 10_000]];
        let sums = [0, 1, 0].map(|command| after(&CONTEXT, &long[command], &9u8));
        assert!(sums[0] == sums[2] && sums[0] != sums[1], "{sums:?}");
        let sums = [0, 1, 0].map(|response| after(&CONTEXT, b"add", &long[response]));
        assert!(sums[0] == sums[2] && sums[0] != sums[1], "{sums:?}");
    }

    #[test]
    fn order_of_a_map_counts_only_before_version_4() {
        let map = || HashMap::<u32, u32>::from_iter((0..99).zip(0..));
        assert_eq!(after(&CONTEXT, b"add", &map()), after(&CONTEXT, b"add", &map()));
        Rules { library: 3, date_offset: 0 }.apply_to(|| {
            let map = map();
            let entries = Vec::from_iter(&map);
            assert_eq!(after(&CONTEXT, b"add", &map), after(&CONTEXT, b"add", &entries));
        });
    }

    #[test]
    fn restored_checksum_continues() {
        let mut one = RunningChecksum::new(true);
        one.applied(&CONTEXT, b"add", &1u8);
        let mut other = RunningChecksum::new(true);
        other.restored(one.value());
        for checksum in [&mut one, &mut other] {
            checksum.applied(&CONTEXT, b"sub", &2u8);
        }
        assert!(one.value().is_some());
        assert_eq!(one.value(), other.value());
    }

    #[test]
    fn one_difference_shows_at_every_later_check() {
        let mut pair = [RunningChecksum::new(true), RunningChecksum::new(true)];
        for (checksum, response) in pair.iter_mut().zip(0u8..) {
            checksum.applied(&CONTEXT, b"add", &response);
        }
        for _ in 0..10_000 {
            pair.iter_mut().for_each(|checksum| checksum.applied(&CONTEXT, b"add", &9u8));
            assert_ne!(pair[0].value(), pair[1].value());
        }
    }

    #[test]
    fn unknown_checksum_begins_anew_by_itself_only_before_version_5() {
        for (is_on, library, value) in [(true, 4, Some(0)), (true, 5, None), (false, 4, None)] {
            let mut checksum = RunningChecksum::new(is_on);
            checksum.restored(None);
            checksum.applied(&CONTEXT, b"add", &1u8);
            checksum.passed(LogIndex(ANEW_EACH_ENTRIES - 1), library);
            assert_eq!(checksum.value(), None);
            checksum.passed(LogIndex(ANEW_EACH_ENTRIES), library);
            assert_eq!(checksum.value(), value);
        }
    }

    #[test]
    fn checksum_buffer_is_reused_and_shrinks() {
        let mut checksum = RunningChecksum::new(true);
        let tell = |checksum: &mut RunningChecksum, response_bytes| {
            checksum.applied(&CONTEXT, b"add", &vec![1u8; response_bytes]);
            (checksum.pending.as_ptr(), checksum.pending.capacity())
        };
        let place = tell(&mut checksum, PENDING_BYTES);
        for len in (0..PENDING_BYTES).step_by(100) {
            assert_eq!(tell(&mut checksum, len), place);
        }
        let (_, capacity) = tell(&mut checksum, 4 * PENDING_BYTES_MAX);
        assert!(capacity <= PENDING_BYTES_MAX, "{capacity}");
    }

    #[test]
    fn freed_buffer_changes_no_checksum() {
        let mut pair = [RunningChecksum::new(true), RunningChecksum::new(true)];
        for _ in 0..3 {
            pair.iter_mut().for_each(|checksum| checksum.applied(&CONTEXT, b"add", &9u8));
            pair[0].shrink();
        }
        assert_eq!((pair[0].value(), pair[0].pending.capacity()), (pair[1].value(), 0));
    }
}
