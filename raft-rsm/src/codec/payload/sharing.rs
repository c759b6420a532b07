//! Short payloads share buffers, so that they lie next to each other in memory, and are freed together.

use bytes::BytesMut;

use super::{Draft, SHORT_BYTES};

/// The length of a buffer that short payloads share.
const SHARED_BYTES: usize = 16 * 1024;
/// The length of a new shared buffer for a proposal that has arrived alone, and not in a batch. It is small,
/// so that a lightly loaded replica holds little memory.
const ALONE_BYTES: usize = 512;

impl Draft {
    /// Moves a short payload into `shared`, behind the previous one. Returns the payload's former buffer, or
    /// `None` if the payload has not moved.
    pub(crate) fn move_into(&mut self, shared: &mut BytesMut, is_alone: bool) -> Option<BytesMut> {
        if self.bytes.len() >= SHORT_BYTES {
            return None;
        }
        if shared.capacity() < self.bytes.len() {
            let capacity = if is_alone { ALONE_BYTES } else { SHARED_BYTES };
            if self.bytes.len() > capacity / 8 {
                // The payload keeps its own buffer. If payloads of this size were shared, a large part at the
                // end of the shared buffer could remain unused.
                return None;
            }
            *shared = BytesMut::with_capacity(capacity);
        }
        shared.extend_from_slice(&self.bytes);
        Some(std::mem::replace(&mut self.bytes, shared.split()))
    }
}

/// Keeps entries out of shared buffers that also hold refused proposals.
///
/// An entry keeps its whole shared buffer alive, including the bytes of refused proposals. The log's size
/// limits count only the entry itself, so memory use could grow far beyond these limits. Therefore, after a
/// refusal, each accepted proposal gets a buffer of its own, until these proposals add up to
/// [`SHARED_BYTES`].
#[derive(Default)]
pub(crate) struct UnusedBytes {
    /// How many more bytes of accepted proposals must get buffers of their own.
    bytes: usize,
}

impl UnusedBytes {
    /// Moves `draft` out of its shared buffer if a proposal was refused recently. Returns how many
    /// bytes the draft occupied in the shared buffer, for [`UnusedBytes::count`].
    pub(crate) fn prepare(&self, draft: &mut Draft) -> usize {
        let len = draft.bytes.len();
        if len >= SHORT_BYTES {
            return 0;
        }
        if self.bytes > 0 {
            draft.bytes = BytesMut::from(&draft.bytes[..]);
        }
        len
    }

    pub(crate) fn count(&mut self, len: usize, is_accepted: bool) {
        if is_accepted {
            self.bytes = self.bytes.saturating_sub(len);
        } else if len > 0 {
            self.bytes = SHARED_BYTES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::payload::Deduplicated;

    /// Returns for each accepted proposal whether it has stayed in a shared buffer.
    fn accept(decisions: impl Iterator<Item = bool>) -> Vec<bool> {
        let mut shared = BytesMut::new();
        let mut unused = UnusedBytes::default();
        let mut log = Vec::new();
        for is_accepted in decisions {
            let mut draft = Draft::encoded_command(Deduplicated::Not, 1, &[7; 91]);
            draft.move_into(&mut shared, false);
            let place = draft.bytes.as_ptr();
            let len = unused.prepare(&mut draft);
            unused.count(len, is_accepted);
            assert_eq!(draft.encoded(), [7; 91]);
            log.extend(is_accepted.then_some(draft.bytes.as_ptr() == place));
        }
        log
    }

    #[test]
    fn entries_among_refusals_keep_no_shared_buffer() {
        assert_eq!(accept((1..=10_000).map(|number| number % 100 == 0)), [false; 100]);
        assert_eq!(accept((0..10_000).map(|number| number % 5 > 1)), [false; 6000]);
    }

    #[test]
    fn entries_share_buffers_again_after_the_refusals() {
        let log = accept((0..11_000).map(|number| number >= 10_000));
        assert_eq!(log.iter().position(|is_shared| *is_shared), Some(SHARED_BYTES.div_ceil(100)));
        assert_eq!(log.last(), Some(&true));
    }
}
