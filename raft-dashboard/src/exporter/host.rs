//! The metrics of a host. `docs/operating-hosts.md` explains them. No metric is labelled by group.

use raft_rsm::host::{Concern, Host};

use super::Exporter;
use super::replica::{of_tls, of_transport};
use crate::hosts::{leads, own_status, unready, without_leader};

impl Exporter {
    /// Returns the totals of a host. The number of metrics does not depend on the number of groups.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn of_host(host: &Host) -> Exporter {
        let mut text = Exporter::default();
        let it = own_status(host).await;
        let overloaded =
            it.details.concerns.get(&Concern::Overloaded).map_or(0, |(count, _)| *count);
        let counts = [
            ("replicas", "Replicas on this host.", it.replicas),
            ("replicas_max", "The limit of raft_host_replicas.", it.replicas_max),
            ("replicas_leading", "Replicas that lead their group.", leads(&it)),
            ("replicas_asleep", "Replicas that sleep.", it.asleep),
            ("replicas_without_leader", "Replicas that know no leader.", without_leader(&it)),
            ("replicas_with_problem", "Replicas that do not run, or wait.", it.problems),
            ("replicas_with_warning", "Other replicas that need attention.", it.warnings),
            ("replicas_overloaded", "Replicas whose warning is an overload.", overloaded),
            ("replicas_missing", "Voters that this host has lost.", it.missing),
            ("ready", "Whether /readyz succeeds.", unready(&it).is_none().into()),
            ("voters", "Voters of the groups that this host leads.", it.voters.values().sum()),
            (
                "contacts_lost",
                "Hosts of shared groups that send no beats.",
                it.without_contact.len(),
            ),
        ];
        let of_log = [
            ("log_failed", "Whether the shared log has stopped.", it.failure.is_some().into()),
            ("log_bytes", "Bytes of the shared log on disk.", it.log_bytes),
            ("log_live_bytes", "Bytes of the shared log that are needed.", it.log_live_bytes),
            ("room_bytes", "Bytes of commands that still fit on the disk.", it.room_bytes),
        ];
        let counts = counts.map(|(name, help, count)| (name, help, count as u64));
        for (name, help, value) in counts.into_iter().chain(of_log) {
            text.single(&format!("raft_host_{name}"), "gauge", help, value);
        }
        text.single(
            "raft_host_log_syncs_total",
            "counter",
            "Syncs of the shared log.",
            it.log_syncs,
        );
        of_tls(&mut text, it.tls.as_ref());
        of_transport(&mut text, host.transport_counters());
        text
    }
}
