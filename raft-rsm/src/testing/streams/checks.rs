//! The checks use the streams directly, without the handshakes and keep-alive frames that would hide a fault.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{Incarnation, Member, NodeId};

use super::StreamsUnderTest;
use super::flow::Calls;
use super::harness::{BUFFERS_BYTES_MAX, Harness, STALL, Transfer, directions};
use crate::testing::changing_members::{self, Parts};
use crate::transport::net::security::Protection;
use crate::transport::net::socket::Network;
use crate::transport::{Streams, TcpLimits, TcpOptions, TcpTransport};
use crate::{Cluster, ClusterId, Identity, Runtime, Transport};

/// A write of this size takes the whole flow.
const WHOLE: &[usize] = &[usize::MAX];
const TINY: &[usize] = &[1, 2, 7, 3, 20];
/// The lists have different lengths, so that the boundaries of the writes and of the reads meet in many ways.
const MIXED: Calls =
    Calls::sized(&[20, 70_000, 1, 4096, 300, 9000, 3], &[1, 8192, 13, 256 << 10, 1000, 4095]);

pub(super) fn a_dialled_stream_is_accepted_at_its_address(under_test: &dyn StreamsUnderTest) {
    let first = Harness::new(under_test);
    let mut second = Harness::dialling_itself(under_test);
    second.connect();
    second.dialler = first.dialler.clone();
    [&first, &second, &first].into_iter().for_each(|harness| drop(harness.connect()));
}

pub(super) fn flushed_bytes_arrive_in_both_directions(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let ends = harness.connect();
    for (len_bytes, flushes) in [(1, 1), (2, 2), (1, 1)] {
        harness.exchange(&ends, Calls { flushes, ..Calls::PLAIN }, len_bytes);
    }
}

pub(super) fn many_bytes_arrive_unchanged(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let ends = harness.connect();
    for calls in [Calls { write_bytes: WHOLE, ..Calls::PLAIN }, MIXED] {
        harness.both_ways(&ends, calls, 1_200_000).into_iter().for_each(Transfer::finish);
    }
}

pub(super) fn reads_and_writes_may_have_any_size(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let ends = harness.connect();
    for calls in
        [Calls::sized(WHOLE, &[1]), Calls::sized(&[1], &[8192]), Calls::sized(TINY, &[5, 1])]
    {
        harness.exchange(&ends, calls, 1000);
    }
    // Buffers and length fields usually have their limits at these sizes. No later write pushes the bytes on.
    let limits = (1..=17).map(|power| 1 << power).chain([125, 1000, 1200, 1400, 1500, 10_000]);
    for len_bytes in limits.flat_map(|limit| limit - 1..=limit + 1) {
        harness.exchange(&ends, Calls::sized(WHOLE, &[4096]), len_bytes);
    }
    for slices in [1, 2, 64] {
        for flushes in [0, 1] {
            harness.exchange(&ends, Calls { slices, flushes, ..MIXED }, 200_000);
        }
    }
    // The longest frame, with room for its header. The stream may take any part of it.
    let longest = TcpLimits::default().frame_bytes_max + 100;
    for slices in [1, 2] {
        for (from, to) in directions(&ends) {
            let transfer =
                harness.transfer(Calls { slices, ..Calls::sized(WHOLE, &[256 << 10]) }, longest);
            transfer.flow.end_after_next_write();
            transfer.read(to).write(from).finish();
        }
    }
    harness.exchange(&ends, Calls::PLAIN, 10);
}

pub(super) fn a_write_waits_while_nothing_is_read(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    for flushes in [1, 0] {
        for end in &harness.connect() {
            // A second wait keeps a short hesitation from passing as a limit.
            let bytes =
                harness.fill(end, Calls { flushes, ..Calls::PLAIN }).stalled().flow.progress();
            assert!(
                bytes < BUFFERS_BYTES_MAX,
                "the stream has taken {bytes} bytes, with {flushes} flushes for each write"
            );
        }
    }
}

pub(super) fn a_late_reader_gets_all_flushed_bytes(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let ends = harness.connect();
    for (from, to) in directions(&ends) {
        // Many short messages queue up, and then meet a buffer that ends within one of them.
        harness
            .transfer(Calls::sized(TINY, &[50, 1, 8192]), 5000)
            .write(from)
            .stalled()
            .read(to)
            .finish();
    }
    for side in 0..2 {
        let ends = harness.connect();
        let (from, to) = directions(&ends)[side];
        harness.fill(from, Calls::sized(&[3000], &[8192])).read_flushed(to).finish();
    }
}

pub(super) fn a_waiting_task_is_woken(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let ends = harness.connect();
    for calls in [Calls::PLAIN, Calls { changes_wakers: true, slices: 3, ..MIXED }] {
        for (from, to) in directions(&ends) {
            // A reader and a writer wait at the same end. Each must be woken although the other has polled later.
            let earlier = harness.transfer(calls, 3).read(from);
            let full = harness.fill(from, calls);
            earlier.write(to).finish();
            let later = harness.transfer(calls, 3).read(from);
            full.flow.end_after_next_write();
            full.read(to).finish();
            later.write(to).finish();
        }
    }
    for side in 0..2 {
        let mut ends = harness.connect();
        ends.rotate_left(side);
        let [dropped, other] = ends;
        let full = harness.fill(&other, Calls::PLAIN);
        drop(dropped);
        full.expect_wake_up(&other);
    }
}

pub(super) fn bytes_arrive_after_a_pause(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let idle = harness.connect();
    let full = harness.connect();
    let readers =
        directions(&idle).map(|(from, to)| (harness.transfer(Calls::PLAIN, 3).read(to), from));
    let writers = directions(&full).map(|(from, to)| (harness.fill(from, Calls::PLAIN), to));
    std::thread::sleep(TcpLimits::default().keep_alive);
    readers.into_iter().for_each(|(transfer, from)| transfer.write(from).finish());
    let resumed = writers.map(|(transfer, to)| {
        transfer.flow.end_after_next_write();
        transfer.read(to)
    });
    resumed.into_iter().for_each(Transfer::finish);
}

pub(super) fn a_full_stream_delays_nothing_else(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let older = harness.connect();
    for side in 0..2 {
        let ends = harness.connect();
        let (from, to) = directions(&ends)[side];
        let _writer = harness.fill(from, Calls::PLAIN);
        harness.transfer(Calls::PLAIN, 300_000).read(from).write(to).finish();
        harness.exchange(&older, Calls::PLAIN, 100_000);
        harness.exchange(&harness.connect(), Calls::PLAIN, 100_000);
    }
}

pub(super) fn each_dial_gives_a_stream_of_its_own(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let mut streams = harness.connect_many(12);
    for _ in 0..2 {
        let transfers =
            Vec::from_iter(streams.iter().flat_map(|ends| harness.both_ways(ends, MIXED, 90_000)));
        transfers.into_iter().for_each(Transfer::finish);
        // A new stream must inherit neither the place of an open stream, nor the unread bytes of a dropped one.
        for [dialled, accepted] in streams.drain(..4) {
            let _writer = harness.transfer(Calls::PLAIN, 100).write(&dialled);
            harness.read_byte(&accepted).value();
        }
        streams.extend(harness.connect_many(2));
    }
    // A dropped stream must free what it has used, such as its place in a pool.
    (0..70).for_each(|_| drop(harness.connect()));
    streams.iter().for_each(|ends| harness.exchange(ends, Calls::PLAIN, 10));
}

pub(super) fn a_dropped_stream_ends_at_the_other_side(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    for side in 0..2 {
        let connect = || {
            let mut ends = harness.connect();
            ends.rotate_left(side);
            ends
        };
        let [dropped, other] = connect();
        drop(dropped);
        assert_eq!(harness.read_byte(&other).value(), None, "no bytes were written");

        let [dropped, other] = connect();
        let waiting = harness.read_byte(&other).started();
        drop(harness.read_byte(&dropped).started());
        drop(dropped);
        assert_eq!(waiting.value(), None, "no bytes were written");

        // A full stream has no room for a message that announces its end.
        let [dropped, other] = connect();
        drop(harness.fill(&dropped, Calls::PLAIN));
        drop(dropped);
        std::thread::sleep(STALL);
        harness.drain(other).value();
    }
}

pub(super) fn a_refusal_arrives_before_the_end(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    for (calls, len_bytes) in
        [(Calls::PLAIN, 2), (Calls::sized(&[200], TINY), 600), (MIXED, 200_000)]
    {
        let [dialled, accepted] = harness.connect();
        let refusal = harness.transfer(calls, len_bytes).write(&accepted);
        // The writer now has the only handle, so it drops the stream directly after its last flush.
        drop(accepted);
        let refusal = refusal.stalled();
        // Pause before reading, so that a faulty stream that discards its buffers on closing has time to do so.
        std::thread::sleep(2 * STALL);
        refusal.read(&dialled).finish();
        assert_eq!(harness.read_byte(&dialled).value(), None, "no more bytes were written");
    }
}

pub(super) fn a_cluster_changes_its_members(under_test: &dyn StreamsUnderTest) {
    let mut parts = OnStreams { under_test, servers: BTreeMap::new() };
    changing_members::check(&mut parts, under_test.patience());
}

/// Returns timeouts that suit a slow machine, but leave a step enough time to replace a connection.
fn limits_for(patience: Duration) -> TcpLimits {
    let timeout = (patience / 3).max(TcpLimits::default().silence_max);
    TcpLimits {
        connect_timeout: timeout,
        handshake_timeout: timeout,
        write_timeout: timeout,
        silence_max: timeout,
        ..TcpLimits::default()
    }
}

struct OnStreams<'t> {
    under_test: &'t dyn StreamsUnderTest,
    servers: BTreeMap<NodeId, (Streams, String)>,
}

impl Parts for OnStreams<'_> {
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.under_test.runtime()
    }

    fn transport(&mut self, node: NodeId) -> (Member, Arc<dyn Transport>) {
        let runtime = self.runtime();
        let server = self.servers.entry(node).or_insert_with(|| self.under_test.serve());
        let (streams, address) = server.clone();
        let incarnation = Incarnation(runtime.random());
        let options = TcpOptions {
            identity: Identity { cluster: ClusterId(1), node, incarnation },
            listen: address.clone(),
            advertise: Some(address.clone()),
            peers: Cluster::of([]),
            limits: limits_for(self.under_test.patience()),
        };
        let network = Network::Streams(streams, Arc::clone(&runtime));
        let transport = TcpTransport::create(network, options, Protection::INSECURE, runtime);
        let transport = transport.expect("each server needs its own `Streams`");
        (Member::of_incarnation(node, incarnation, address), transport)
    }
}
