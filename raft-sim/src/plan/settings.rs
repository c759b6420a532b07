//! Draws the settings of the nodes.

use std::time::Duration;

use raft_rsm::Options;
use raft_rsm::raft_core::{Lease, Limits};

use super::{MS, SECOND};
use crate::cluster::NodeSetup;
use crate::random::Random;

/// The number of entries between two comparisons of the replicas' states. The value is small, so
/// that every run compares the replicas often, also after restarts and snapshots.
const DIVERGENCE_CHECK_ENTRIES: u64 = 8;

/// Draws all settings except the clocks. Clock drift counts as a fault, and is drawn separately.
pub(super) fn draw(random: &Random, setups: &mut [NodeSetup], drift_ppm: u32) {
    draw_sizes(&mut random.fork("settings"), setups);
    draw_sessions(&mut random.fork("sessions"), setups);
    draw_names(&mut random.fork("names"), setups);
    draw_lease(&mut random.fork("lease"), setups, drift_ppm);
    draw_programs(&mut random.fork("programs"), setups);
    draw_batching(&mut random.fork("batching"), setups);
    let ratio = *random.fork("snapshot ratio").choose(&[1, 1, 2, 3]);
    setups.iter_mut().for_each(|setup| setup.options.snapshot_log_ratio = ratio);
    // With the default, a short run seldom compacts a whole segment, and so reuses none.
    if random.fork("kept entries").chance(0.5) {
        for limits in setups.iter_mut().map(|setup| &mut setup.options.core.limits) {
            limits.kept_entries_max = limits.kept_entries_max.min(2);
        }
    }
    if random.fork("default thresholds").chance(0.4) {
        setups.iter_mut().for_each(raise_snapshot_thresholds);
    }
}

/// Replaces the greatest drawn threshold, which few runs reach, by the defaults.
fn raise_snapshot_thresholds(NodeSetup { options, .. }: &mut NodeSetup) {
    if options.snapshot_log_bytes >= 1024 * 1024 {
        let default = Options::new(options.core.id);
        options.snapshot_log_bytes = default.snapshot_log_bytes;
        options.snapshot_log_ratio = default.snapshot_log_ratio;
    }
}

fn draw_batching(random: &mut Random, setups: &mut [NodeSetup]) {
    for NodeSetup { options, .. } in setups {
        options.apply_inline_max = MS * *random.choose(&[0, 0, 0, 1]);
        options.batch_delay_max = MS * *random.choose(&[0, 2, 2, 10]);
        options.large_command_bytes = *random.choose(&[None, None, Some(8), Some(64)]);
    }
}

/// Draws timeouts, sizes and limits. With small sizes, a short run reaches states that would take
/// days with large sizes.
fn draw_sizes(random: &mut Random, setups: &mut [NodeSetup]) {
    let election_timeout = MS * *random.choose(&[150, 300, 500, 600]);
    let heartbeats = *random.choose(&[3, 5, 10]);
    let pre_vote = random.index(4);
    let check_quorum = random.index(4);
    let segment_bytes = *random.choose(&[512, 4 * 1024, 64 * 1024, 1024 * 1024]);
    let preallocate_bytes = *random.choose(&[0, 32 * 1024, 40_000]);
    let snapshot_log_bytes = *random.choose(&[400, 1000, 8000, 64_000, 1024 * 1024]);
    let snapshot_chunk_bytes = *random.choose(&[64, 1000, 16 * 1024]);
    let request_timeout = SECOND * *random.choose(&[1, 2, 10]);
    let apply_time = Duration::ZERO..*random.choose(&[MS / 10, MS, 30 * MS]);
    // A leader gives up its leadership if a write to its disk takes longer than this.
    let write_stall_max = *random.choose(&[election_timeout * 2, SECOND, 5 * SECOND]);
    let has_tiny_limits = random.chance(0.5);
    let limits = draw_limits(random);
    for setup in &mut *setups {
        let core = &mut setup.options.core;
        core.election_timeout = election_timeout;
        core.heartbeat_interval = election_timeout / heartbeats;
        core.write_stall_max = write_stall_max.max(election_timeout);
        // PreVote is on at all nodes in half of the seeds, and off at all nodes in a quarter. In
        // the remaining quarter, each node draws its own value. The same is true of CheckQuorum.
        core.pre_vote = draw_switch(random, pre_vote);
        core.check_quorum = draw_switch(random, check_quorum);
        if has_tiny_limits {
            core.limits = limits.clone();
        }
        setup.apply_time = apply_time.clone();
        setup.segment_bytes = segment_bytes;
        setup.preallocate_bytes = preallocate_bytes;
        setup.options.snapshot_log_bytes = snapshot_log_bytes;
        setup.options.snapshot_chunk_bytes = snapshot_chunk_bytes;
        setup.options.request_timeout = request_timeout;
        setup.options.divergence_check_entries = DIVERGENCE_CHECK_ENTRIES;
    }
    // Settings that were added to the simulator later are drawn last, so that an existing seed
    // keeps its values of the older settings.
    let snapshots_sending_max = *random.choose(&[1, 4]);
    let snapshot_bytes_per_second_max = *random.choose(&[None, None, Some(64 * 1024)]);
    let catch_up_max = SECOND * *random.choose(&[1, 3, 8]);
    for NodeSetup { options, .. } in setups {
        options.snapshots_sending_max = snapshots_sending_max;
        options.snapshot_bytes_per_second_max = snapshot_bytes_per_second_max;
        options.core.catch_up_max = catch_up_max;
    }
}

/// In half of the clusters, the nodes begin with older programs, and the operator upgrades them when they
/// restart. A program is older if it does not offer all versions of the state machine. The oldest program
/// offers version 0, like a release of the library that does not support versions of the state machine.
fn draw_programs(random: &mut Random, setups: &mut [NodeSetup]) {
    let begin_old = random.chance(0.5);
    for setup in setups {
        let version = *random.choose(&[0, 0, 1, 2]);
        setup.options.version_max = if begin_old { version } else { u32::MAX };
    }
}

/// Draws short session timeouts and small session tables in half of the seeds. The nodes can have
/// different values, because only the leader's values count: the leader writes them into the log.
fn draw_sessions(random: &mut Random, setups: &mut [NodeSetup]) {
    if random.chance(0.5) {
        return;
    }
    let idle_max = [300 * MS, SECOND, 3 * SECOND, 60 * SECOND];
    let sessions_max = [1, 3, 10, 1000];
    let bytes_max = [64, 300, 2000, 1024 * 1024];
    let alike =
        (*random.choose(&idle_max), *random.choose(&sessions_max), *random.choose(&bytes_max));
    let differ = random.chance(0.3);
    for NodeSetup { options, .. } in setups {
        let own =
            (*random.choose(&idle_max), *random.choose(&sessions_max), *random.choose(&bytes_max));
        (options.session_idle_max, options.sessions_max, options.session_bytes_max) =
            if differ { own } else { alike };
    }
}

/// Draws the limits for idempotency keys in the same way as `draw_sessions` draws those for
/// sessions.
fn draw_names(random: &mut Random, setups: &mut [NodeSetup]) {
    if random.chance(0.5) {
        return;
    }
    let own = |random: &mut Random| {
        let age_max = *random.choose(&[SECOND, 3 * SECOND, 60 * SECOND]);
        (age_max, *random.choose(&[1, 3, 10, 1000]), *random.choose(&[264, 500, 2000, 1024 * 1024]))
    };
    let alike = own(random);
    let differ = random.chance(0.3);
    for NodeSetup { options, .. } in setups {
        let drawn = own(random);
        (options.name_age_max, options.names_max, options.name_bytes_max) =
            if differ { drawn } else { alike };
    }
}

/// Enables leader leases in half of the clusters. The leases are configured to tolerate at least as much
/// drift as the clocks really have.
fn draw_lease(random: &mut Random, setups: &mut [NodeSetup], drift_ppm: u32) {
    let has_leases = random.chance(0.5);
    let clock_drift_ppm = drift_ppm.max(*random.choose(&[0, 1000, 50_000]));
    for core in setups.iter_mut().map(|setup| &mut setup.options.core).filter(|_| has_leases) {
        core.lease = Some(Lease { clock_drift_ppm });
        core.check_quorum = true;
    }
}

fn draw_switch(random: &mut Random, kind: usize) -> bool {
    let mixed = random.chance(0.5);
    match kind {
        0 | 1 => true,
        2 => false,
        _ => mixed,
    }
}

fn draw_limits(random: &mut Random) -> Limits {
    Limits {
        message_bytes_max: *random.choose(&[200, 1000, 8000]),
        message_entries_max: *random.choose(&[1, 3, 16]),
        inflight_messages_max: *random.choose(&[1, 2, 8]),
        inflight_bytes_max: *random.choose(&[400, 4000, 64_000]),
        uncommitted_bytes_max: *random.choose(&[1000, 8000, 64_000]),
        uncommitted_entries_max: *random.choose(&[4, 16, 256]),
        tail_bytes_max: *random.choose(&[1000, 8000, 64_000]),
        applying_bytes_max: *random.choose(&[200, 2000, 64_000]),
        applying_entries_max: *random.choose(&[1, 8, 256]),
        kept_entries_max: *random.choose(&[0, 2, 50]),
        kept_bytes_max: *random.choose(&[0, 500, 8000]),
        write_bytes_max: *random.choose(&[200, 2000, 64_000]),
        ..Limits::default()
    }
}

pub(super) fn draw_clocks(random: &mut Random, setups: &mut [NodeSetup], drift_ppm: u32) {
    for setup in setups {
        let bound = i64::from(drift_ppm);
        let drawn = random.within(0..u64::from(drift_ppm) * 2 + 1);
        let drift = i64::try_from(drawn).unwrap_or(bound) - bound;
        setup.clock.drift_ppm = i32::try_from(drift).unwrap_or(0);
        setup.clock.origin = random.duration(&(Duration::ZERO..1000 * SECOND));
    }
}
