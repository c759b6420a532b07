use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use test_cluster::envelope;

use super::*;
use crate::codec::payload::{Deduplicated, Draft};
use crate::consistency::Consistency;
use crate::error::{ProposeError, QueryError};
use crate::replica::machine::Value;
use crate::replica::responder::{Proposer, Responder};

fn intake(change: impl FnOnce(&mut Options)) -> Intake {
    let mut options = Options::new(NodeId(1));
    change(&mut options);
    Intake::new(&options)
}

/// Returns whether the intake accepted the query.
fn ask(intake: &Intake, len_bytes: usize) -> bool {
    let (sender, answer) = oneshot::channel();
    let respond = Responder::Local(sender);
    let consistency = Consistency::Stale;
    let wait = Duration::ZERO;
    intake.request(Request::Query {
        query: Value::new(()),
        consistency,
        wait,
        seen: None,
        len_bytes,
        respond,
    });
    match answer.now_or_never() {
        None => true,
        Some(answer) => {
            assert_eq!(answer.expect("answered").err(), Some(QueryError::Busy));
            false
        }
    }
}

/// Returns whether the intake accepted the proposal.
fn propose(intake: &Intake, len_bytes: usize) -> bool {
    let (sender, answer) = oneshot::channel();
    let draft = Draft::encoded_command(Deduplicated::Not, 1, &vec![0; len_bytes]);
    intake.request(Request::Propose {
        draft,
        respond: Proposer::Command(Responder::Local(sender)),
        patience: crate::replica::request::Patience::Local,
        waited_millis: 0,
    });
    match answer.now_or_never() {
        None => true,
        Some(answer) => {
            assert_eq!(answer.expect("answered").err(), Some(ProposeError::Busy));
            false
        }
    }
}

/// Does the work of a driver, which holds the requests `pending` when it takes the next batch.
fn take(intake: &Intake, batch: &mut Box<Batch>, pending: Pending) -> bool {
    intake.set_pending(pending);
    intake.lock().take(batch);
    !batch.is_empty()
}

fn pending(queries: (usize, usize), others: usize) -> Pending {
    Pending {
        queries: Load { count: queries.0, bytes: queries.1 },
        others: Load { count: others, bytes: 0 },
    }
}

fn packet() -> Packet {
    Packet::Raft(envelope(NodeId(2), NodeId(1), 1, Message::TimeoutNow))
}

#[test]
fn queries_and_proposals_have_separate_limits() {
    let intake = intake(|options| {
        options.queries_pending_max = 2;
        options.requests_pending_max = 3;
    });
    assert!(ask(&intake, 1) && ask(&intake, 1) && !ask(&intake, 1));
    assert!(propose(&intake, 1) && propose(&intake, 1) && propose(&intake, 1));
    assert!(!propose(&intake, 1));
    let mut batch = Box::<Batch>::default();
    assert!(take(&intake, &mut batch, Pending::default()));
    assert_eq!((batch.requests.len(), batch.refused_requests), (5, 2));
}

#[test]
fn requests_held_by_the_driver_count_toward_the_limits() {
    let intake = intake(|options| {
        options.queries_pending_max = 4;
        options.requests_pending_max = 4;
    });
    assert!(!take(&intake, &mut Box::<Batch>::default(), pending((3, 0), 2)));
    assert!(ask(&intake, 1) && !ask(&intake, 1));
    assert!(propose(&intake, 1) && propose(&intake, 1) && !propose(&intake, 1));
    assert!(take(&intake, &mut Box::<Batch>::default(), pending((0, 0), 0)));
    assert!(ask(&intake, 1) && propose(&intake, 1), "there is room again");
}

/// The driver takes all queued requests with one call. Only its next call reports how many of them
/// are still pending. Until then, the intake must count all of them as pending.
#[test]
fn requests_just_taken_by_the_driver_still_count() {
    let intake = intake(|options| {
        options.requests_pending_max = 4;
        options.queries_pending_max = 4;
    });
    assert!((0..4).all(|_| propose(&intake, 1)) && (0..4).all(|_| ask(&intake, 1)));
    let mut batch = Box::<Batch>::default();
    assert!(take(&intake, &mut batch, Pending::default()));
    assert!(!propose(&intake, 1) && !ask(&intake, 1), "all are still there");
}

#[test]
fn byte_limit_accepts_one_request_of_any_size() {
    let intake = intake(|options| {
        options.queries_pending_bytes_max = 100;
        options.requests_pending_bytes_max = 100;
    });
    assert!(ask(&intake, 1000), "it would never be taken else");
    assert!(!ask(&intake, 1));
    assert!(propose(&intake, 60) && !propose(&intake, 60) && propose(&intake, 40));
    assert!(take(&intake, &mut Box::<Batch>::default(), pending((0, 0), 0)));
    assert!(!take(&intake, &mut Box::<Batch>::default(), pending((1, 90), 2)));
    assert!(!ask(&intake, 20) && ask(&intake, 10));
}

#[test]
fn byte_limit_covers_the_mailbox_and_the_waiting_commands() {
    let intake = intake(|options| options.requests_pending_bytes_max = 100);
    assert!(propose(&intake, 50));
    let waiting = Pending { others: Load { count: 1, bytes: 30 }, ..Pending::default() };
    assert!(take(&intake, &mut Box::<Batch>::default(), waiting));
    assert!(propose(&intake, 10) && !propose(&intake, 11) && propose(&intake, 10));
    intake.release(0, 1, 30);
    assert!(propose(&intake, 50), "the first command has entered the log");
}

#[test]
fn packets_beyond_the_limit_are_dropped_and_counted() {
    let intake = intake(|options| options.packets_pending_max = 2);
    for _ in 0..5 {
        intake.deliver(packet());
    }
    let mut batch = Box::<Batch>::default();
    assert!(take(&intake, &mut batch, Pending::default()));
    assert_eq!((batch.packets.len(), batch.refused_packets), (2, 3));
}

/// raft-rs #419 and tikv #19593: the memory of a burst (9 GiB and 20 GB) was never freed.
#[test]
fn intake_frees_memory_after_a_burst() {
    let intake = intake(|_| ());
    let mut batch = Box::<Batch>::default();
    for _ in 0..10_000 {
        assert!(ask(&intake, 1));
        intake.deliver(packet());
        intake.complete(Completion::FreeSpace(None));
    }
    assert!(take(&intake, &mut batch, Pending::default()));
    assert_eq!((batch.requests.len(), batch.packets.len()), (10_000, 10_000));
    batch.requests.clear();
    batch.packets.clear();
    batch.completions.clear();
    // The first call returns the emptied batch to the mailbox, and the second one gets it back.
    for _ in 0..2 {
        intake.deliver(packet());
        assert!(take(&intake, &mut batch, Pending::default()));
        batch.packets.clear();
    }
    assert!(batch.requests.capacity() > 0, "it is another batch");
    for room in [batch.requests.capacity(), batch.packets.capacity(), batch.completions.capacity()]
    {
        assert!(room <= 4 * KEPT_ITEMS, "room for {room}");
    }
}

#[test]
fn short_proposals_share_a_buffer_and_keep_their_bytes() {
    let intake = intake(|_| ());
    let mut batch = Box::<Batch>::default();
    let lengths = [0, 1, 5000, 300].into_iter().chain([1000; 40]);
    assert!(lengths.clone().all(|len_bytes| propose(&intake, len_bytes)));
    assert!(take(&intake, &mut batch, Pending::default()));
    let mut places = Vec::new();
    for ((request, len_bytes), seconds) in batch.requests.drain(..).zip(lengths).zip(1..) {
        let Request::Propose { draft, .. } = request else { panic!("it is no proposal") };
        let time = Duration::from_secs(seconds);
        let alone = Draft::encoded_command(Deduplicated::Not, 1, &vec![0; len_bytes]);
        let payload = draft.stamp(time);
        assert_eq!(payload, alone.stamp(time));
        places.push(payload.as_ptr_range());
    }
    assert_eq!(places.len(), 44);
    assert_eq!((places[0].end, places[1].end), (places[1].start, places[3].start));
}
