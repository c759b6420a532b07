//! The client of the program in `benches/raft-engine`. That program's documentation describes the protocol.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::try_join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::contestant::eventually;
use super::hosts::{group_of, measure};
use super::load::{Load, payload};
use super::process::{Servers, connect, free_addresses};

/// This constant and the next two are special group ids. A request for such an id reads one of the host's
/// counters: how many groups it leads, how many commands it has applied, or how many syncs it has made.
const LEADERS: u32 = u32::MAX;
const COMMANDS: u32 = u32::MAX - 1;
const SYNCS: u32 = u32::MAX - 2;

const CALLS_MAX: usize = 1024;

type Call = (u32, Bytes, oneshot::Sender<u64>);

/// Returns the figures of [`measure`].
pub(super) async fn writes(
    program: &Path,
    groups: usize,
    bytes: usize,
    window: Duration,
) -> Result<Vec<f64>> {
    let addresses = free_addresses(3)?;
    let mut servers = Servers::start(program, |command, node, data| {
        command.args([node, groups].map(|it| it.to_string())).arg(data).args(&addresses);
    })?;
    let mut hosts = Vec::new();
    for address in &addresses {
        let (sender, calls) = mpsc::channel(CALLS_MAX);
        let stream = servers.watch(eventually(async || connect(address).await)).await?;
        tokio::spawn(exchange(stream, calls));
        hosts.push(sender);
    }
    let hosts = Arc::new(hosts);
    let total = async |kind| -> Result<u64> {
        Ok(try_join_all(hosts.iter().map(|it| call(it, kind, Bytes::new()))).await?.iter().sum())
    };
    let expect = async |kind, wanted: u64| {
        let found = total(kind).await?;
        ensure!(found == wanted, "the hosts count {found} in place of {wanted}");
        Ok(())
    };
    servers.watch(eventually(async || expect(LEADERS, groups as u64).await)).await?;
    let write = async |load: Load| {
        let task = |client| {
            let hosts = Arc::clone(&hosts);
            async move {
                let write = async |number| {
                    let group = group_of(number, groups);
                    call(&hosts[group % 3], group.try_into()?, payload(number, bytes))
                        .await
                        .map(drop)
                };
                load.repeat(client, write).await
            }
        };
        load.run(task).await.without_failures()
    };
    let syncs = async || Ok(total(SYNCS).await? as f64);
    let (figures, commands) = measure(&servers, groups, window, write, syncs).await?;
    eventually(async || expect(COMMANDS, 3 * commands).await).await.map(|()| figures)
}

async fn call(host: &mpsc::Sender<Call>, group: u32, command: Bytes) -> Result<u64> {
    let (reply, answer) = oneshot::channel();
    host.send((group, command, reply)).await?;
    answer.await.context("the connection has closed")
}

async fn exchange(mut stream: TcpStream, mut calls: mpsc::Receiver<Call>) -> Result<()> {
    let mut waiting = HashMap::new();
    let mut last_id = 0;
    let mut taken = Vec::new();
    let mut output = BytesMut::new();
    let mut input = BytesMut::new();
    loop {
        input.reserve(16 * CALLS_MAX);
        tokio::select! {
            count = calls.recv_many(&mut taken, CALLS_MAX) => ensure!(count > 0, "no callers remain"),
            bytes = stream.read_buf(&mut input) => ensure!(bytes? > 0, "the host has ended"),
        }
        for (group, command, reply) in taken.drain(..) {
            last_id += 1;
            waiting.insert(last_id, reply);
            output.put_u32(command.len().try_into()?);
            output.put_u32(group);
            output.put_u64(last_id);
            output.put(command);
        }
        stream.write_all_buf(&mut output).await?;
        while input.len() >= 16 {
            let reply = waiting.remove(&input.get_u64()).context("an answer has no request")?;
            let _ = reply.send(input.get_u64());
        }
    }
}
