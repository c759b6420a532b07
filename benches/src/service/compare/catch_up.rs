//! Measures how fast a restarted follower gets the state, by snapshot or by log.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::case::Case;
use super::durable::fill_clients;
use crate::service::contestant::{Connection, Restartable, eventually};
use crate::service::load::{Load, key, payload};

const STATE_BYTES: u64 = 98_000_000;

/// More frequent reads would take processor time from the servers.
const READ_EACH: Duration = Duration::from_millis(4);

/// Fills the store while a follower is down. Returns the megabytes of values per second, from the follower's
/// restart until it has the last value.
pub(super) async fn rate<D: Restartable>(mut database: D, case: Case) -> Result<Vec<f64>> {
    let value_bytes = case.payload_bytes;
    let keys = STATE_BYTES.div_ceil(value_bytes as u64);
    let connection = database.connect().await?;
    let put = move |to: D::Connection, number| to.put(key(number), payload(number, value_bytes));
    let follower = (database.leader_index().await? + 1) % 3;
    put(connection.clone(), 0).await?;
    eventually(async || database.copy_at(follower, &[key(0)]).await).await?;
    database.servers_mut().kill(follower)?;

    let connections = [connection.clone()];
    Load::counted(fill_clients(value_bytes), keys)
        .over(&connections, put)
        .await
        .without_failures()?;
    put(connection, keys).await?;
    if !case.scenario.is_catch_up_by_log() {
        database.compact().await?;
    }
    // The other nodes finish their background work before the clock starts.
    tokio::time::sleep(Duration::from_secs(1)).await;
    rustix::fs::sync();

    let began = Instant::now();
    database.servers_mut().restart(follower)?;
    eventually(async || {
        tokio::time::sleep(READ_EACH).await;
        database.copy_at(follower, &[key(keys)]).await
    })
    .await?;
    let took = began.elapsed();

    for number in (0..keys).step_by(499) {
        let found = database.copy_at(follower, &[key(number)]).await?;
        ensure!(found == [payload(number, value_bytes)], "the follower has a wrong value");
    }
    Ok(vec![STATE_BYTES as f64 / 1e6 / took.as_secs_f64()])
}
