//! Samples the hosts for the page `hosts.html`, but only while a browser shows it.

use raft_rsm::host::{Host, HostStatus};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::{Survey, need_attention, own_status};
use crate::Page;

impl Page {
    /// Creates the page of a host, and starts a task that samples until the host stops.
    #[doc(hidden)]
    #[must_use]
    pub fn of_host(host: &Host) -> Page {
        let page = Page::new(include_str!("../hosts.html"));
        tokio::spawn(sample(host.clone(), page.clone()));
        page
    }
}

/// The time, and the counters of syncs, requests, received bytes and sent bytes.
type Reading = (Instant, [u64; 4]);

async fn sample(host: Host, page: Page) {
    let client = host.client();
    let mut previous = None;
    let mut has_stopped = false;
    while !has_stopped {
        has_stopped = timeout(Page::SAMPLE_EACH, host.stopped()).await.is_ok();
        if !page.is_watched() && !has_stopped {
            if previous.take().is_some() {
                // Sampling pauses now. Publish an empty point, so that the charts show the pause as a gap.
                page.publish(&Value::Null, &json!({}), false);
            }
            continue;
        }
        let own = own_status(&host).await;
        let net = host.transport_counters().unwrap_or_default();
        let now = (Instant::now(), [own.log_syncs, net.requests, net.bytes_in, net.bytes_out]);
        let id = own.id;
        let values = values(&own, now, previous.replace(now));
        let mut survey = Survey::of(&client).await;
        survey.0.insert(id, Ok(own));
        let mut state = survey.json(&survey.findings());
        state["id"] = json!(id);
        state["stopped"] = json!(has_stopped);
        quote_large_numbers(&mut state);
        page.publish(&state, &values, has_stopped);
    }
}

fn values(own: &HostStatus, (now, counters): Reading, previous: Option<Reading>) -> Value {
    let [syncs, requests, received, sent] = std::array::from_fn(|at| {
        let (then, before) = previous?;
        Some(counters[at].saturating_sub(before[at]) as f64 / (now - then).as_secs_f64())
    });
    json!({
        "awake": own.replicas.saturating_sub(own.asleep),
        "attention": need_attention(own),
        "log": own.log_bytes,
        "live": own.log_live_bytes,
        "syncs": syncs,
        "requests": requests,
        "received": received,
        "sent": sent,
    })
}

/// Turns large numbers into strings, because JavaScript would round an id with more than 53 bits.
fn quote_large_numbers(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(quote_large_numbers),
        Value::Object(fields) => fields.values_mut().for_each(quote_large_numbers),
        Value::Number(number) if number.as_u64() >= Some(1 << 53) => {
            *value = number.to_string().into()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}
