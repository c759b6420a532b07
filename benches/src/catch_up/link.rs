//! A link between two hosts. Each host has a TUN device, and a thread for each direction carries the IP
//! packets. So TCP itself experiences the link's delay and packet losses. A proxy would hide both from TCP.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::num::NonZeroU64;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use tun_rs::{DeviceBuilder, SyncDevice};

use super::host::Host;
use crate::bottleneck::Bottleneck;

pub(super) const NEAR: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
pub(super) const FAR: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);

/// The memory limit for the packets in transit in one direction. Further packets are dropped.
const BUFFER_BYTES_MAX: usize = 512 << 20;

/// An idle thread checks at this interval whether its link still exists.
const IDLE_WAIT: Duration = Duration::from_millis(100);

/// The rate of a link in bit/s, including the headers of IP and TCP. `None` means no limit.
#[derive(Copy, Clone)]
pub(super) struct Rate(pub(super) Option<NonZeroU64>);

impl Rate {
    /// An unlimited link gets a large MTU, because fewer, larger packets take less CPU time to forward.
    pub(super) fn mtu(self) -> usize {
        if self.0.is_some() { 1500 } else { 65_000 }
    }

    /// Returns the default queue length: the number of full packets that the link sends in 100 ms, but at
    /// least 40. The minimum is needed because the queue counts packets, not bytes: small TCP
    /// acknowledgements would fill a shorter queue, and leave few slots for data.
    pub(super) fn queue_packets(self) -> usize {
        let bytes = self.0.map_or(0, NonZeroU64::get) / 8 / 10;
        (usize::try_from(bytes).unwrap_or(usize::MAX) / self.mtu()).max(40)
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.map(NonZeroU64::get) {
            None => write!(f, "unlimited"),
            Some(bits @ ..1_000_000) => write!(f, "{} kbit/s", bits as f64 / 1e3),
            Some(bits) => write!(f, "{} Mbit/s", bits as f64 / 1e6),
        }
    }
}

/// The properties of a link. They apply to both directions.
#[derive(Copy, Clone)]
pub(super) struct Shape {
    pub(super) rate: Rate,
    pub(super) round_trip: Duration,
    pub(super) queue_packets_max: usize,
}

/// Statistics about the packets in one direction since the last call of [`Link::watch`].
#[derive(Copy, Clone, Default)]
pub(super) struct Traffic {
    port: u16,
    /// When the first TCP data for `port` entered the link.
    pub(super) first_data_at: Option<Instant>,
    pub(super) delivered_bytes: u64,
    pub(super) dropped_packets: u64,
}

/// Two hosts and the link between them. Dropping this value ends the threads.
pub(super) struct Link {
    pub(super) near: Host,
    pub(super) far: Host,
    to_far: Arc<Mutex<Traffic>>,
    _to_near: Arc<Mutex<Traffic>>,
}

impl Link {
    pub(super) fn new(shape: Shape, congestion: Option<&str>) -> Result<Link> {
        let end = |own, other| -> Result<_> {
            let host = Host::new()?;
            let device = host.run(|| {
                let device = DeviceBuilder::new().name("tun0").build_sync();
                device.context("cannot create a device with /dev/net/tun; run this program as root")
            })?;
            device.set_nonblocking(true)?;
            // The kernel's queue is long, so that it drops nothing while a thread waits for a CPU.
            host.ip(&format!("link set tun0 mtu {} txqueuelen 10000 up", shape.rate.mtu()))?;
            host.ip(&format!("address add {own} dev tun0"))?;
            let congestion = congestion.map(|name| format!(" congctl {name}")).unwrap_or_default();
            host.ip(&format!("route add {other} dev tun0{congestion}"))?;
            Ok((host, Arc::new(device)))
        };
        let (near, near_device) = end(NEAR, FAR)?;
        let (far, far_device) = end(FAR, NEAR)?;
        let direction = |from: &Arc<SyncDevice>, to: &Arc<SyncDevice>| {
            let from = Arc::clone(from);
            let to = Arc::clone(to);
            let traffic = Arc::default();
            let weak = Arc::downgrade(&traffic);
            thread::spawn(move || {
                if let Err(error) = carry(&from, &to, shape, &weak) {
                    eprintln!("catch_up: a link has failed: {error}");
                }
            });
            traffic
        };
        let to_far = direction(&near_device, &far_device);
        Ok(Link { near, far, to_far, _to_near: direction(&far_device, &near_device) })
    }

    /// Starts a measurement of the traffic to `port` of the far host. Also flushes the kernel's TCP metrics,
    /// so that a new connection does not benefit from what earlier ones learned about the link.
    pub(super) fn watch(&self, port: u16) -> Result<()> {
        self.near.ip("tcp_metrics flush all")?;
        *lock(&self.to_far) = Traffic { port, ..Traffic::default() };
        Ok(())
    }

    pub(super) fn traffic(&self) -> Traffic {
        *lock(&self.to_far)
    }
}

fn lock(traffic: &Mutex<Traffic>) -> MutexGuard<'_, Traffic> {
    traffic.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Packet {
    arrives_at: Instant,
    buffer: Vec<u8>,
    bytes: usize,
}

/// Carries packets in one direction until `traffic` is dropped.
fn carry(
    from: &SyncDevice,
    to: &SyncDevice,
    Shape { rate, round_trip, queue_packets_max }: Shape,
    traffic: &Weak<Mutex<Traffic>>,
) -> io::Result<()> {
    let mut bottleneck = Bottleneck::new(rate.0, round_trip / 2, queue_packets_max);
    let mut packets = VecDeque::<Packet>::new();
    let mut spare_buffers = Vec::new();
    while let Some(traffic) = traffic.upgrade() {
        while packets.front().is_some_and(|packet| packet.arrives_at <= Instant::now()) {
            let Some(Packet { buffer, bytes, .. }) = packets.pop_front() else { break };
            to.send(&buffer[..bytes])?;
            lock(&traffic).delivered_bytes += bytes as u64;
            spare_buffers.push(buffer);
        }
        let mut buffer = spare_buffers.pop().unwrap_or_else(|| vec![0; rate.mtu()]);
        match from.recv(&mut buffer) {
            Ok(bytes) => {
                let now = Instant::now();
                let mut traffic = lock(&traffic);
                if traffic.first_data_at.is_none() && has_data(&buffer[..bytes], traffic.port) {
                    traffic.first_data_at = Some(now);
                }
                let has_room = packets.len() * rate.mtu() < BUFFER_BYTES_MAX;
                if has_room && let Some(arrives_at) = bottleneck.send(now, bytes) {
                    packets.push_back(Packet { arrives_at, buffer, bytes });
                    continue;
                }
                traffic.dropped_packets += 1;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                let wait = packets.front().map_or(IDLE_WAIT, |packet| {
                    packet.arrives_at.saturating_duration_since(Instant::now())
                });
                let mut readable = [PollFd::new(from.as_fd(), PollFlags::POLLIN)];
                match ppoll(&mut readable, Some(wait.into()), None) {
                    Ok(_) | Err(Errno::EINTR) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Err(error) => return Err(error),
        }
        spare_buffers.push(buffer);
    }
    Ok(())
}

/// Returns whether `packet` is an IPv4 packet with TCP data for `port`.
fn has_data(packet: &[u8], port: u16) -> bool {
    const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
    const TCP: u8 = 6;
    let Some((ip, tcp)) = packet.split_at_checked(20) else { return false };
    (ip[0], ip[9]) == (IPV4_WITHOUT_OPTIONS, TCP)
        && tcp.get(2..4) == Some(&port.to_be_bytes())
        && tcp.get(12).is_some_and(|offset| tcp.len() > usize::from(offset >> 4) * 4)
}
