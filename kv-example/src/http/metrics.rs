//! The metrics of the store.

use std::sync::Arc;

use raft_dashboard::Exporter;
use raft_rsm::{Consistency, Raft};
use raft_service::http::Routes;

use crate::store::{Answer, Query, Quota, Store, Usage};

pub(crate) fn with_quota_metrics(routes: Routes<Store>, quota: Arc<Quota>) -> Routes<Store> {
    routes.metrics(move |_, mut text: Exporter| {
        let help = "Bytes that the keys and values take in memory, as the quota counts them.";
        text.single("kv_used_bytes", "gauge", help, quota.used_bytes());
        if let Some(bytes) = quota.bytes_max() {
            let help =
                "The value of kv_used_bytes at which this node refuses writes that add data.";
            text.single("kv_quota_bytes", "gauge", help, bytes);
        }
        std::future::ready(text)
    })
}

pub(super) async fn add(raft: Raft<Store>, mut text: Exporter) -> Exporter {
    if let Ok(Answer::NodeInfo(info)) = raft.query_with(Query::NodeInfo, Consistency::Stale).await {
        of_store(&mut text, &info.usage);
    }
    text
}

fn of_store(text: &mut Exporter, usage: &Usage) {
    let Usage { keys, leases, history_bytes, history_from, history_to: _, history_age } = *usage;
    text.single("kv_keys", "gauge", "Keys in the store.", keys);
    text.single("kv_leases", "gauge", "Leases that have not ended.", leases);
    let help = "Bytes of the history of changes, which watches read.";
    text.single("kv_history_bytes", "gauge", help, history_bytes);
    let help = "The first revision at which a watch can start.";
    text.single("kv_history_first_revision", "gauge", help, history_from.0);
    let help =
        "The age of the oldest change in the history, by the time of the log; 0 if there is none.";
    text.single("kv_history_seconds", "gauge", help, history_age.map_or(0, |age| age.as_secs()));
}
