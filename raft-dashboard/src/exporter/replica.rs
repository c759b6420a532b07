//! The metrics of a replica. `docs/metrics.md` explains them.

use raft_rsm::transport::TransportCounters;
use raft_rsm::{
    CatchUp, Metrics, Raft, SnapshotRefusal, StateMachine, Status, TableStatus, TlsStatus,
};

use super::{Exporter, NO_LABELS};
use crate::labels::{ROLES, refused, role};

impl Exporter {
    /// Returns the current gauges, counters and histograms of a replica. Their names begin with `raft_`.
    #[must_use]
    pub fn of_replica<M: StateMachine>(raft: &Raft<M>) -> Exporter {
        let mut text = Exporter::default();
        let status = raft.status();
        let metrics = raft.metrics();
        of_status(&mut text, &status);
        of_snapshot_refusal(&mut text, status.snapshot_refusal.as_deref());
        of_catch_up(&mut text, &status.catching_up);
        of_tables(&mut text, &status);
        of_refusals(&mut text, &status);
        of_tls(&mut text, status.tls.as_ref());
        of_work(&mut text, &metrics);
        of_transport(&mut text, metrics.transport);
        text
    }
}

fn of_status(text: &mut Exporter, status: &Status) {
    let own = role(status);
    let roles = ROLES.map(|role| ([("role", role)], u64::from(role == own)));
    text.family("raft_role", "gauge", "Whether the node has this role.", roles);
    let leader = status.leader.map_or(0, |leader| leader.0);
    let snapshot = status.snapshot.map_or(0, |last| last.index.0);
    for (name, help, value) in [
        ("raft_witness", "Whether the node is a witness.", status.is_witness().into()),
        ("raft_term", "The node's term.", status.term.0),
        ("raft_leader_id", "The leader that the node knows, 0 if none.", leader),
        (
            "raft_members",
            "The voters and the learners.",
            status.configuration.members().len() as u64,
        ),
        (
            "raft_commit_index",
            "The last entry that the node knows to be committed.",
            status.commit.0,
        ),
        (
            "raft_applied_index",
            "The last entry that the state machine has applied.",
            status.applied.0,
        ),
        ("raft_last_index", "The last entry of the log.", status.last.index.0),
        ("raft_durable_index", "The last entry that is durable.", status.durable.0),
        ("raft_log_bytes", "Bytes of the log on disk.", status.log_bytes),
        ("raft_log_tail_bytes", "Bytes of the log in memory.", status.tail_bytes),
        ("raft_snapshot_index", "The last entry in the newest snapshot, 0 if none.", snapshot),
        (
            "raft_snapshot_bytes",
            "Bytes of the newest snapshot, where known.",
            status.snapshot_bytes,
        ),
        (
            "raft_disk_full",
            "Whether the disk has no room for more writes.",
            status.disk_full.into(),
        ),
        (
            "raft_machine_hangs",
            "Whether the state machine has been busy with one entry for too long.",
            status.machine_hangs.into(),
        ),
        (
            "raft_impaired_members",
            "Members that run but cannot serve, as far as this node knows.",
            status.impaired.len() as u64,
        ),
        (
            "raft_entries_lost",
            "Whether the node has lost entries that are not replaced yet.",
            status.lost.is_some().into(),
        ),
        (
            "raft_forgetful_members",
            "Members that have started from an old copy of their disk.",
            status.forgetful.len() as u64,
        ),
        (
            "raft_version",
            "The version of the state machine that is in force.",
            status.version.into(),
        ),
        (
            "raft_version_known",
            "The version of the state machine that the node's program has.",
            status.version_known.into(),
        ),
    ] {
        text.single(name, "gauge", help, value);
    }
    of_divergence(text, status);
}

fn of_divergence(text: &mut Exporter, status: &Status) {
    let help = "Whether the state of another member differs from this one's.";
    text.single("raft_diverged", "gauge", help, status.diverged.is_some().into());
    let help = "Members whose state differs from that of the majority, as far as this node knows.";
    text.single("raft_outvoted_members", "gauge", help, status.outvoted.len() as u64);
    let help = "Whether a node of release 0.2.0 has differed from the first run in its replay.";
    text.single("raft_replay_differs", "gauge", help, status.replay_differs_at.is_some().into());
}

fn of_snapshot_refusal(text: &mut Exporter, refusal: Option<&SnapshotRefusal>) {
    let help = "Whether the node has refused its latest snapshot, so that its log keeps growing.";
    text.single("raft_snapshot_refused", "gauge", help, refusal.is_some().into());
    let info = refusal.map(|it| ([("state_type", &it.state_type), ("problem", &it.problem)], 1));
    let help = "The type of the refused state, the cause and the remedy.";
    text.family("raft_snapshot_refused_info", "gauge", help, info);
    let room = refusal.and_then(|it| Some((NO_LABELS, it.room_bytes?)));
    let help = "Bytes by which the log can still grow while snapshots are refused.";
    text.family("raft_snapshot_refused_room_bytes", "gauge", help, room);
}

/// Adds the progress metrics for each member that is catching up. The other members do not appear in these
/// metrics.
fn of_catch_up(text: &mut Exporter, members: &[CatchUp]) {
    let mut add = |name: &str, help, value: fn(&CatchUp) -> Option<u64>| {
        let values = members.iter().filter_map(|it| Some(([("member", it.id)], value(it)?)));
        text.family(name, "gauge", help, values);
    };
    let help = "Entries that a member lacks while it catches up.";
    add("raft_catch_up_entries_behind", help, |it| Some(it.entries_behind));
    let help = "Bytes of a snapshot that have arrived at the member.";
    add("raft_catch_up_snapshot_received_bytes", help, |it| it.snapshot_received_bytes);
    let help = "Bytes of the snapshot that the member receives.";
    add("raft_catch_up_snapshot_bytes", help, |it| it.snapshot_bytes);
    let help = "Whether the member answers but does not catch up.";
    add("raft_catch_up_stalled", help, |it| Some(it.stalled.is_some().into()));
}

fn of_tables(text: &mut Exporter, status: &Status) {
    for (names, name, TableStatus { count, count_max, bytes, bytes_max, .. }) in [
        ("sessions", "session", status.remembered.sessions),
        ("names", "name", status.remembered.names),
    ] {
        let help = format!("The {names} that the replicas remember.");
        text.single(&format!("raft_{names}"), "gauge", &help, count);
        let help = format!("The limit of raft_{names}.");
        text.single(&format!("raft_{names}_max"), "gauge", &help, count_max);
        let help = format!("Bytes of the {names} that the replicas remember.");
        text.single(&format!("raft_{name}_bytes"), "gauge", &help, bytes);
        let help = format!("The limit of raft_{name}_bytes.");
        text.single(&format!("raft_{name}_bytes_max"), "gauge", &help, bytes_max);
    }
}

fn of_refusals(text: &mut Exporter, status: &Status) {
    let reasons = refused(status).map(|(reason, count)| ([("reason", reason)], count));
    let help = "Messages, requests and snapshots that the node refused, by reason.";
    text.family("raft_refused_total", "counter", help, reasons);
    let help = "Whether the node refuses requests because its state machine cannot keep up.";
    text.single("raft_overloaded", "gauge", help, status.overload.is_some().into());
}

/// Adds the TLS metrics. Without TLS, only `raft_tls_required` has a value.
pub(super) fn of_tls(text: &mut Exporter, tls: Option<&TlsStatus>) {
    let is_required = tls.is_some_and(|tls| !tls.accepts_plain);
    text.single(
        "raft_tls_required",
        "gauge",
        "Whether the node refuses plain connections.",
        is_required.into(),
    );
    let mut add = |name: &str, kind, help, value: fn(&TlsStatus) -> u64| {
        text.family(name, kind, help, tls.map(|tls| (NO_LABELS, value(tls))));
    };
    let help = "Accepted connections without TLS that are open.";
    add("raft_tls_plain_connections", "gauge", help, |tls| tls.plain_connections);
    let help = "When the node's certificate expires.";
    add("raft_tls_expiry_timestamp_seconds", "gauge", help, |tls| tls.expires_at_seconds);
    add("raft_tls_reloads_total", "counter", "Changes of the TLS files.", |tls| tls.reloads);
    let help = "Whether the current TLS files are unusable.";
    add("raft_tls_reload_failed", "gauge", help, |tls| tls.reload_error.is_some().into());
    add("raft_tls_resumed_total", "counter", "Resumed sessions.", |tls| tls.resumed);
    let refused = tls
        .iter()
        .flat_map(|tls| &tls.refused)
        .map(|(reason, count)| ([("reason", reason)], *count));
    text.family("raft_tls_refused_total", "counter", "Refused connections and requests.", refused);
}

fn of_work(text: &mut Exporter, metrics: &Metrics) {
    let room = metrics.room_bytes.map(|bytes| (NO_LABELS, bytes));
    text.family(
        "raft_room_bytes",
        "gauge",
        "Bytes by which the log can still grow, where known.",
        room,
    );
    text.single(
        "raft_failed_requests_total",
        "counter",
        "Requests at which the code of the service has failed.",
        metrics.failed_requests,
    );
    text.single("raft_proposals_total", "counter", "Proposals that arrived.", metrics.proposals);
    text.single("raft_queries_total", "counter", "Queries that arrived.", metrics.queries);
    let help = "Proposals and queries that had no result within the request timeout.";
    text.single("raft_timed_out_requests_total", "counter", help, metrics.timed_out_requests);
    let help = "Time that the state machine takes to apply a command.";
    text.histograms("raft_apply_seconds", help, [(NO_LABELS, &metrics.apply_latencies)]);
    let help = "Time that the state machine takes to answer a query.";
    text.histograms("raft_query_seconds", help, [(NO_LABELS, &metrics.query_latencies)]);
    let help = "Time from the arrival of a proposal until it is applied.";
    text.histograms("raft_proposal_seconds", help, [(NO_LABELS, &metrics.proposal_latencies)]);
    let help = "Time to confirm that the state is current for a linearizable or lease query.";
    text.histograms("raft_read_seconds", help, [(NO_LABELS, &metrics.read_latencies)]);
    let help = "Time of a write to the log, with its sync.";
    text.histograms("raft_log_write_seconds", help, [(NO_LABELS, &metrics.write_latencies)]);
}

pub(super) fn of_transport(text: &mut Exporter, counters: Option<TransportCounters>) {
    let bytes = counters.iter().flat_map(|of| [("in", of.bytes_in), ("out", of.bytes_out)]);
    let bytes = bytes.map(|(direction, count)| ([("direction", direction)], count));
    text.family("raft_transport_bytes_total", "counter", "Bytes on the node's connections.", bytes);
    let events = counters.iter().flat_map(|of| {
        [
            ("frames_in", of.frames_in),
            ("frames_out", of.frames_out),
            ("connects", of.connects),
            ("reconnects", of.reconnects),
            ("failed_dials", of.failed_dials),
            ("refused_dials", of.refused_dials),
            ("accepted", of.accepted),
            ("refused_version", of.refused_version),
            ("refused_cluster", of.refused_cluster),
            ("refused_node", of.refused_node),
            ("refused_same_node", of.refused_same_node),
            ("refused_duplicate_node", of.refused_duplicate_node),
            ("refused_incarnation", of.refused_incarnation),
            ("refused_busy", of.refused_busy),
            ("failed_handshakes", of.failed_handshakes),
            ("bad_frames", of.bad_frames),
            ("dropped_full", of.dropped_full),
            ("dropped_unreachable", of.dropped_unreachable),
            ("dropped_unknown", of.dropped_unknown),
            ("dropped_too_long", of.dropped_too_long),
            ("requests", of.requests),
            ("dropped_answers", of.dropped_answers),
        ]
    });
    let events = events.map(|(event, count)| ([("event", event)], count));
    let help = "Frames, connections, refusals and dropped packets of the transport.";
    text.family("raft_transport_events_total", "counter", help, events);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{stalled_follower, status_of_leader};

    #[test]
    fn exporter_has_every_counter_of_refusals() {
        let mut text = Exporter::default();
        let status = status_of_leader();
        of_refusals(&mut text, &status);
        let fields = format!("{:?} {:?}", status.refused, status.counters).matches(": ").count();
        assert_eq!(text.to_string().matches("{reason=").count(), fields, "{text}");
    }

    #[test]
    fn exporter_shows_follower_that_catches_up() {
        let mut text = Exporter::default();
        of_catch_up(&mut text, &[stalled_follower()]);
        for (name, value) in [
            ("entries_behind", 7),
            ("snapshot_received_bytes", 30),
            ("snapshot_bytes", 400),
            ("stalled", 1),
        ] {
            let line = format!("\nraft_catch_up_{name}{{member=\"2\"}} {value}\n");
            assert!(text.to_string().contains(&line), "{text}");
        }
    }

    #[test]
    fn exporter_shows_overload_and_the_times_of_the_machine() {
        let mut text = Exporter::default();
        let mut status = status_of_leader();
        status.overload = serde_json::from_str("[[2, 0], null]").unwrap();
        of_refusals(&mut text, &status);
        let mut metrics = Metrics::default();
        metrics.apply_latencies.add(std::time::Duration::from_secs(2));
        metrics.query_latencies.add(std::time::Duration::from_secs(3));
        metrics.timed_out_requests = 4;
        of_work(&mut text, &metrics);
        for sample in [
            "overloaded 1",
            "apply_seconds_sum 2",
            "query_seconds_sum 3",
            "timed_out_requests_total 4",
        ] {
            assert!(text.to_string().contains(&format!("\nraft_{sample}\n")), "{text}");
        }
    }

    #[test]
    fn exporter_shows_lost_entries() {
        let mut text = Exporter::default();
        let mut status = status_of_leader();
        status.lost = Some(status.last);
        of_status(&mut text, &status);
        assert!(text.to_string().contains("\nraft_entries_lost 1\n"), "{text}");
    }

    #[test]
    fn exporter_has_every_counter_of_the_transport() {
        let mut text = Exporter::default();
        let counters = TransportCounters::default();
        of_transport(&mut text, Some(counters));
        let fields = format!("{counters:?}").matches(": 0").count();
        assert_eq!(text.to_string().matches("} 0\n").count(), fields, "{text}");
    }

    #[test]
    fn refused_snapshot_shows_its_type_remedy_and_room() {
        let mut exporter = Exporter::default();
        of_snapshot_refusal(&mut exporter, Some(&crate::testing::snapshot_refusal()));
        let samples = Vec::from_iter(exporter.text.lines().filter(|line| !line.starts_with('#')));
        let info = r#"raft_snapshot_refused_info{state_type="Stock",problem="wrap it"} 1"#;
        assert_eq!(
            samples,
            ["raft_snapshot_refused 1", info, "raft_snapshot_refused_room_bytes 3145728"]
        );
    }
}
