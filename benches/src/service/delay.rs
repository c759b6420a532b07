//! A high-latency link between the nodes: TCP proxies that delay all bytes.
//!
//! The proxies use threads, because tokio's timers would add up to a millisecond in each direction.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

/// The maximum number of chunks, one per `read`, that are being delayed in one direction of a connection.
const QUEUED_READS_MAX: usize = 4096;

/// Returns the addresses at which other nodes reach the nodes that listen on `addresses`. With a
/// `round_trip`, these are proxies that run until this process ends.
pub(super) fn reachable(addresses: &[String], round_trip: Option<Duration>) -> Result<Vec<String>> {
    let Some(round_trip) = round_trip else { return Ok(addresses.to_vec()) };
    let proxy = |target: String| {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        thread::spawn(move || {
            for caller in listener.incoming().flatten() {
                // The target may not listen yet. The caller then dials again.
                let _ = join(caller, &target, round_trip / 2);
            }
        });
        Ok(address)
    };
    addresses.iter().cloned().map(proxy).collect()
}

fn join(caller: TcpStream, target: &str, delay: Duration) -> io::Result<()> {
    let target = TcpStream::connect(target)?;
    forward(caller.try_clone()?, target.try_clone()?, delay)?;
    forward(target, caller, delay)
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, queue) = mpsc::sync_channel(QUEUED_READS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(bytes @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..bytes].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let _ = queue.iter().try_for_each(|(due, bytes)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}
