use std::collections::BTreeSet;
use std::io::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::executor::block_on;
use raft_core::{Configuration, EntryId, LogIndex, Member, Term};

use super::super::receiving::CHUNKS_MAX;
use super::window::{SILENCE_MAX, STALL_MAX};
use super::*;
use crate::storage::MemoryStorage;
use crate::sync::lock;
use crate::testing::fakes::{Hooked, Inline};
use crate::transport::{Inbox, Service};

const IMAGE_BYTES: u64 = 100_000;
const CHUNK_BYTES: u64 = 1000;
const LAST: EntryId = EntryId::new(Term(1), LogIndex(7));

/// Returns the immediate answer of the receiver to a chunk.
type Answer = Box<dyn FnMut(&SnapshotChunk) -> Option<SnapshotStatus> + Send>;

struct Receiver {
    answers: Arc<Answers>,
    answer: Mutex<Answer>,
    chunks: AtomicU64,
}

#[async_trait]
impl Transport for Receiver {
    fn start(&self, _inbox: Arc<dyn Inbox>, _service: Arc<dyn Service>) {}

    fn set_peers(&self, _peers: &[Member]) {}

    fn send(&self, packet: Packet) {
        let Packet::SnapshotChunk(chunk) = packet else { panic!("{packet:?}") };
        let sent = self.chunks.fetch_add(1, Ordering::SeqCst);
        assert!(sent < 100_000, "packets are sent without end");
        if let Some(status) = lock(&self.answer)(&chunk) {
            self.answers.put(status);
        }
    }

    async fn shutdown(&self) {}
}

/// Sends an image to a receiver whose answer to each chunk comes from `answer`. Returns the result, the
/// duration, and the number of chunks that were sent.
fn transfer(
    answer: impl FnMut(&SnapshotChunk) -> Option<SnapshotStatus> + Send + 'static,
) -> (TransferResult, Duration, u64) {
    let configuration = Configuration::new([NodeId(1), NodeId(2)], []);
    let storage = Arc::new(MemoryStorage::new(configuration.clone()));
    let mut image = storage.create_snapshot(SnapshotMeta::new(LAST, configuration)).unwrap();
    image.write_all(&vec![7; usize::try_from(IMAGE_BYTES).unwrap()]).unwrap();
    image.finish().unwrap();
    let clock = Arc::new(Hooked::new(Arc::new(Inline::default())).forbid_tasks());
    let answers = Arc::new(Answers::default());
    let receiver = Arc::new(Receiver {
        answers: Arc::clone(&answers),
        answer: Mutex::new(Box::new(answer)),
        chunks: AtomicU64::new(0),
    });
    let sending = Sending {
        on_host: None,
        has_database: false,
        from: NodeId(1),
        to: NodeId(2),
        transfer: 1,
        chunk_bytes_max: usize::try_from(CHUNK_BYTES).unwrap(),
        election_timeout: Duration::from_millis(500),
        answers,
        pace: Arc::new(Pace::new(None)),
        storage,
        transport: Arc::clone(&receiver) as _,
        runtime: Arc::clone(&clock) as _,
    };
    let outcome = block_on(sending.run()).expect("the disk is sound");
    (outcome, clock.now(), receiver.chunks.load(Ordering::SeqCst))
}

fn continue_at(offset: u64, held: Vec<u64>) -> SnapshotStatus {
    SnapshotStatus::Continue { reception: 1, offset, held }
}

/// A known fault of other implementations: a chunk that times out is sent again for ever.
#[test]
fn transfer_fails_without_answers() {
    let (outcome, took, chunks) = transfer(|_| None);
    assert_eq!(outcome, TransferResult::Failed);
    assert!(took >= SILENCE_MAX && took < SILENCE_MAX * 2, "after {took:?}");
    assert!(chunks <= 100, "{chunks} chunks without an answer");
}

/// A known fault of other implementations: a chunk is sent again for ever. Here the receiver
/// answers, but its answers show no progress.
#[test]
fn transfer_fails_without_progress() {
    let (outcome, took, chunks) = transfer(|chunk| {
        // The receiver accepts only the first three chunks, and answers only the first four.
        let offset = (chunk.offset + CHUNK_BYTES).min(3 * CHUNK_BYTES);
        (chunk.offset <= 3 * CHUNK_BYTES).then(|| continue_at(offset, vec![]))
    });
    assert_eq!(outcome, TransferResult::Failed);
    assert!(took >= STALL_MAX && took < STALL_MAX * 2, "after {took:?}");
    assert!(chunks <= 2000, "{chunks} chunks for nothing");
}

/// A slow transfer is not given up as long as it makes progress.
#[test]
fn transfer_succeeds_when_most_chunks_are_lost() {
    let mut written = 0;
    let mut held = BTreeSet::new();
    let mut arrived = 0_u64;
    let (outcome, took, _) = transfer(move |chunk| {
        arrived += 1;
        if !arrived.is_multiple_of(7) {
            return None;
        }
        if !chunk.data.is_empty() {
            held.insert(chunk.offset);
        }
        while held.remove(&written) {
            written += CHUNK_BYTES;
        }
        held.retain(|offset| *offset > written);
        Some(match written == IMAGE_BYTES {
            true => SnapshotStatus::Done,
            false => continue_at(written, held.iter().copied().collect()),
        })
    });
    assert_eq!(outcome, TransferResult::Delivered(LAST));
    assert!(took > SILENCE_MAX, "it took {took:?}");
}

/// The receiver answers with a new reception id, because it has lost the part of the image that it
/// had received.
#[test]
fn transfer_fails_when_the_receiver_lost_its_part() {
    let (outcome, _, chunks) = transfer(|chunk| {
        let offset = chunk.offset + CHUNK_BYTES;
        Some(match offset {
            50_000.. => SnapshotStatus::Continue { reception: 2, offset: 0, held: vec![] },
            _ => continue_at(offset, vec![]),
        })
    });
    assert_eq!(outcome, TransferResult::Failed);
    assert!(chunks <= 50 + CHUNKS_MAX as u64, "{chunks} chunks");
}

/// A receiver may report a chunk as held, and drop it later because it has no room.
#[test]
fn chunk_dropped_by_the_receiver_is_sent_again() {
    let mut written = 0;
    let (outcome, _, chunks) = transfer(move |chunk| {
        let is_next = chunk.offset == written;
        if is_next {
            written += chunk.data.len() as u64;
        }
        Some(match written == IMAGE_BYTES {
            true => SnapshotStatus::Done,
            // If a chunk arrives too early, this receiver reports it as held, but does not keep it.
            false => continue_at(written, if is_next { vec![] } else { vec![chunk.offset] }),
        })
    });
    assert_eq!(outcome, TransferResult::Delivered(LAST));
    assert!(chunks < 1000, "{chunks} chunks");
}

#[test]
fn transfer_fails_with_invalid_answers() {
    for offset in [1, 999, 1001, IMAGE_BYTES, IMAGE_BYTES + 1, u64::MAX] {
        let held = vec![0, 1, 999, u64::MAX, offset];
        let (outcome, took, _) = transfer(move |_| Some(continue_at(offset, held.clone())));
        assert_eq!(outcome, TransferResult::Failed);
        assert!(took < STALL_MAX * 2, "after {took:?}");
    }
}

#[test]
fn transfer_reports_that_the_image_is_too_long() {
    let (outcome, took, _) = transfer(|_| Some(SnapshotStatus::TooLong { image_bytes_max: 9 }));
    assert_eq!(
        outcome,
        TransferResult::TooLong { last: LAST, image_bytes: IMAGE_BYTES, image_bytes_max: 9 }
    );
    assert_eq!(took, Duration::ZERO);
}

/// Sends all chunks that are due, and returns their offsets.
fn fill(window: &mut Window, now: Duration) -> Vec<u64> {
    let due = || window.due(now).inspect(|(offset, len)| window.sent(*offset, *len, now));
    std::iter::from_fn(due).map(|(offset, _)| offset).collect()
}

#[test]
fn window_grows_to_16_mib_and_on_a_shared_link_to_8() {
    const CHUNK: usize = 256 * 1024;
    for (is_shared, expected) in [(false, 16 << 20), (true, 8 << 20)] {
        let mut window = Window::new(1 << 40, CHUNK, Duration::from_millis(500), Duration::ZERO);
        if is_shared {
            window.share_link();
        }
        let mut now = Duration::ZERO;
        for _ in 0..10 {
            fill(&mut window, now);
            now += Duration::from_millis(30);
            window.answered(1, u64::MAX, &[], now).unwrap();
        }
        assert_eq!(fill(&mut window, now).len() * CHUNK, expected);
    }
}

/// The link stands still for three seconds, and then delivers everything in order.
#[test]
fn chunks_that_only_wait_are_not_sent_again() {
    let mut window = Window::new(IMAGE_BYTES, 1000, Duration::from_millis(500), Duration::ZERO);
    let end = fill(&mut window, Duration::ZERO).len() as u64 * CHUNK_BYTES;
    let later = Duration::from_secs(3);
    assert_eq!(fill(&mut window, later), [0; 0]);
    // This is the answer to a question that was sent before the chunks.
    window.answered(1, 0, &[], later).unwrap();
    assert_eq!(fill(&mut window, later), [0; 0]);
    for offset in (CHUNK_BYTES..=end).step_by(1000) {
        window.answered(1, offset, &[], later).unwrap();
        assert!(fill(&mut window, later).iter().all(|offset| *offset >= end));
    }
}

#[test]
fn few_chunks_are_in_flight_after_a_loss() {
    let mut window = Window::new(IMAGE_BYTES, 100, Duration::from_millis(500), Duration::ZERO);
    assert_eq!(fill(&mut window, Duration::ZERO).len(), CHUNKS_MAX);
    let now = Duration::from_secs(1);
    [Duration::ZERO, now].into_iter().for_each(|at| window.answered(1, 0, &[], at).unwrap());
    assert_eq!(fill(&mut window, now).len(), 8);
}

/// A link of 250 kbit/s delivers in order, and loses nothing. But the receiver's answers stall, so the sender
/// retransmits its first chunks. These needless copies must not cause further retransmissions.
#[test]
fn needless_repetition_does_not_spread() {
    const IMAGE_BYTES: u64 = 300_000;
    let mut window = Window::new(IMAGE_BYTES, 4096, Duration::from_millis(500), Duration::ZERO);
    // The chunks on the link: the time of their answer, their offset and their length.
    let mut link = std::collections::VecDeque::<(Duration, u64, usize)>::new();
    let mut now = Duration::ZERO;
    let mut written = 0;
    let mut sent_bytes = 0;
    while written < IMAGE_BYTES {
        let mut send = |offset, len: usize| {
            let free_at = link.back().map_or(Duration::from_secs(2), |(at, ..)| *at).max(now);
            link.push_back((free_at + Duration::from_micros(32 * (len as u64 + 200)), offset, len));
            sent_bytes += len as u64;
        };
        while let Some((offset, len)) = window.due(now) {
            window.sent(offset, len, now);
            send(offset, len);
        }
        if window.ask_at() <= now {
            send(window.asked(now), 0);
        }
        if let Some((_, offset, len)) = link.front().copied().filter(|(at, ..)| *at <= now) {
            link.pop_front();
            written += if offset == written { len as u64 } else { 0 };
            window.answered(1, written, &[], now).unwrap();
        } else if now < Duration::from_secs(2) {
            window.answered(1, 0, &[], now).unwrap();
        }
        now += Duration::from_millis(5);
        assert!(sent_bytes < IMAGE_BYTES * 13 / 10, "{sent_bytes} bytes for {written}");
    }
    assert!(sent_bytes > IMAGE_BYTES);
}
