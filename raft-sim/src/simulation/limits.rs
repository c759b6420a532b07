//! The limits within which the nodes of a run must stay.

use crate::checkers::{Budgets, BudgetsChecker};
use crate::cluster::NodeSetup;

/// Creates the budgets checker, with limits that follow from the nodes' settings.
pub(super) fn budgets(setups: &[NodeSetup]) -> BudgetsChecker {
    /// How many heartbeats per second are allowed beyond the rate that the heartbeat interval gives. There
    /// are three reasons for this margin: clocks can run fast, a new leader sends a heartbeat at once, and a
    /// membership change checks twice that a majority answers.
    const HEARTBEATS_MORE: u128 = 5;
    /// By how many bytes the log is allowed to exceed its limit. There are two reasons for this margin.
    /// First, the log size that a node computes can be off by a sixteenth or by a few hundred bytes. Second,
    /// a node cannot compact entries that are not applied yet.
    const LOG_BYTES_MORE: u64 = 8 * 1024;
    let mut budgets = Budgets::default();
    for setup in setups {
        let options = &setup.options;
        let limits = &setup.options.core.limits;
        let packet_bytes = limits.message_bytes_max.max(options.snapshot_chunk_bytes);
        budgets.packet_bytes_max = budgets.packet_bytes_max.max(packet_bytes);
        let kept_bytes = (limits.kept_bytes_max as u64).saturating_mul(2);
        let log_bytes = options.snapshot_log_bytes.saturating_mul(2).saturating_add(kept_bytes);
        let log_bytes = log_bytes.saturating_add(LOG_BYTES_MORE);
        budgets.log_bytes_max = budgets.log_bytes_max.max(log_bytes);
        budgets.tail_bytes_max = budgets.tail_bytes_max.max(limits.tail_bytes_max as u64);
        let interval = options.core.heartbeat_interval.as_millis().max(1);
        let heartbeats = usize::try_from(1000 / interval + HEARTBEATS_MORE).unwrap_or(usize::MAX);
        budgets.heartbeats_a_second_max = budgets.heartbeats_a_second_max.max(heartbeats);
    }
    let ratio = setups.iter().map(|setup| setup.options.snapshot_log_ratio).max();
    BudgetsChecker::new(budgets).with_snapshot_log_ratio(ratio.unwrap_or(1))
}
