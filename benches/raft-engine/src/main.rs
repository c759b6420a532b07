//! One of three benchmark hosts. It runs many raft-rs groups, which store their logs in one raft-engine.
//!
//! One thread steps all groups and applies their commands. A second thread writes the groups' changes in
//! batches, with one sync per batch. A leader sends no extra message to announce a new commit index, and an
//! idle group sends no heartbeats. Each group is always led by host `group % 3`. There is no failover, and
//! there are no snapshots, client sessions or time limits.
//!
//! A frame has four fields: the body's length (4 bytes), the group (4), an id (8) and the body. A Raft
//! message has the id 0. Any other frame is a client's request. The answer consists of the request's id (8)
//! and a number (8). For a command, the number is its log index. For a request for a counter (see `LEADERS`),
//! it is the counter's value.

#[path = "../../src/service/peers/raft_rs/log.rs"]
mod log;

use std::collections::{HashSet, VecDeque};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use std::{mem, thread};

use anyhow::{Result, bail};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message};
use raft::{Config, RawNode, StateRole};
use raft_engine::{Command, Engine, LogBatch, MessageExt, ReadableSize};

use self::log::Log;

/// This constant and the next two are special group ids. A request for such an id reads one of the host's
/// counters: how many groups it leads, how many commands it has applied, or how many syncs it has made.
const LEADERS: usize = u32::MAX as usize;
const COMMANDS: usize = LEADERS - 1;
const SYNCS: usize = LEADERS - 2;

const HEARTBEAT_EACH: Duration = Duration::from_secs(1);
const COMPACT_ENTRIES: usize = 256;

struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// For each `Ready` in a write: its group, its number, and the messages to send once the write is synced.
type Readies = Vec<(usize, u64, Vec<Message>)>;

/// An input of the main thread. The channel for these events needs no bound, because each client waits for an
/// answer before it sends its next request.
enum Event {
    Frames(Arc<TcpStream>, Vec<(usize, u64, Bytes)>),
    Synced(Readies),
}

struct Group {
    core: RawNode<Log>,
    /// The log index and the id of each waiting request.
    waiting: VecDeque<(u64, u64)>,
}

#[derive(Default)]
struct Host {
    groups: Vec<Group>,
    /// The groups that have had an input since they were last drained.
    stepped: Vec<usize>,
    /// The groups whose followers may not know the latest commit index.
    awake: HashSet<usize>,
    batch: LogBatch,
    readies: Readies,
    is_writing: bool,
    to_hosts: [Vec<u8>; 3],
    to_client: Vec<u8>,
    client: Option<Arc<TcpStream>>,
    commands: u64,
    syncs: u64,
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, own, groups, dir, one, two, three] = &arguments[..] else {
        bail!("`compare groups --raft-engine PATH` starts this program");
    };
    let (own, addresses): (usize, _) = (own.parse()?, [one, two, three]);
    // Turn compression off. Each benchmark command repeats one byte, so it would shrink to almost nothing.
    let engine = Engine::open(raft_engine::Config {
        dir: dir.clone(),
        batch_compression_threshold: ReadableSize(0),
        ..Default::default()
    })?;
    let (sender, events) = channel();
    let (writes, queued) = channel();
    let listener = TcpListener::bind(addresses[own])?;
    let synced = sender.clone();
    thread::spawn(move || write(&engine, &queued, &synced));
    thread::spawn(move || {
        for (stream, sender) in listener.incoming().flatten().zip(std::iter::repeat(sender)) {
            thread::spawn(move || read(&Arc::new(stream), &sender));
        }
    });
    let mut peers = addresses.into_iter().map(|it| dial(it)).collect::<Result<Vec<_>>>()?;
    let mut host = Host::new(own, groups.parse()?)?;
    let mut beat_at = Instant::now();
    loop {
        if beat_at.elapsed() >= HEARTBEAT_EACH {
            beat_at = Instant::now();
            host.stepped.extend(&host.awake);
            host.awake.retain(|group| {
                let raft = &mut host.groups[*group].core.raft;
                raft.ping();
                raft.prs().iter().any(|(_, peer)| peer.matched < raft.raft_log.committed)
            });
        }
        mem::take(&mut host.stepped).into_iter().try_for_each(|group| host.drain(group))?;
        if !host.readies.is_empty() && !mem::replace(&mut host.is_writing, true) {
            writes.send((mem::take(&mut host.batch), mem::take(&mut host.readies)))?;
        }
        for (peer, bytes) in peers.iter_mut().zip(&mut host.to_hosts) {
            peer.write_all(bytes.drain(..).as_slice())?;
        }
        if let Some(mut client) = host.client.as_deref() {
            client.write_all(host.to_client.drain(..).as_slice())?;
        }
        let first = events.recv_timeout(HEARTBEAT_EACH);
        first.into_iter().chain(events.try_iter()).try_for_each(|event| host.take(event))?;
    }
}

fn dial(address: &str) -> Result<TcpStream> {
    for _ in 0..1000 {
        if let Ok(stream) = TcpStream::connect(address) {
            return Ok(stream.set_nodelay(true).map(|()| stream)?);
        }
        thread::sleep(Duration::from_millis(10));
    }
    bail!("{address} does not answer")
}

fn read(stream: &Arc<TcpStream>, events: &Sender<Event>) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut chunk = vec![0; 256 * 1024];
    let mut input = BytesMut::new();
    while let count @ 1.. = (&**stream).read(&mut chunk)? {
        input.extend_from_slice(&chunk[..count]);
        let mut frames = Vec::new();
        while input.len() >= 16 && input.len() >= 16 + (&input[..]).get_u32() as usize {
            let bytes = input.get_u32();
            let group = input.get_u32();
            let id = input.get_u64();
            frames.push((group as usize, id, input.split_to(bytes as usize).freeze()));
        }
        events.send(Event::Frames(Arc::clone(stream), frames))?;
    }
    Ok(())
}

fn write(
    engine: &Engine,
    queued: &Receiver<(LogBatch, Readies)>,
    events: &Sender<Event>,
) -> Result<()> {
    for (mut batch, readies) in queued {
        engine.write(&mut batch, true)?;
        events.send(Event::Synced(readies))?;
    }
    Ok(())
}

impl Host {
    fn new(own: usize, groups: usize) -> Result<Host> {
        let config = Config {
            batch_append: true,
            skip_bcast_commit: true,
            max_size_per_msg: 1 << 20,
            ..Config::new(own as u64 + 1)
        };
        let mut host = Host::default();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        for group in 0..groups {
            let mut core = RawNode::new(&config, Log::default(), &logger)?;
            if group % 3 == own {
                core.campaign()?;
                host.stepped.push(group);
            }
            host.groups.push(Group { core, waiting: VecDeque::new() });
        }
        Ok(host)
    }

    fn take(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Frames(stream, frames) => {
                for (group, id, body) in frames {
                    if id == 0 {
                        self.stepped.push(group);
                        let message = Message::parse_from_carllerche_bytes(&body)?;
                        self.groups[group].core.step(message)?;
                    } else {
                        self.client.get_or_insert_with(|| Arc::clone(&stream));
                        self.request(group, id, body)?;
                    }
                }
            }
            Event::Synced(readies) => {
                self.is_writing = false;
                self.syncs += 1;
                for (group, number, messages) in readies {
                    self.groups[group].core.on_persist_ready(number);
                    self.stepped.push(group);
                    self.send(group, messages)?;
                }
            }
        }
        Ok(())
    }

    fn request(&mut self, group: usize, id: u64, command: Bytes) -> Result<()> {
        let leads = |it: &&Group| it.core.raft.state == StateRole::Leader;
        let total = match group {
            LEADERS => self.groups.iter().filter(leads).count() as u64,
            COMMANDS => self.commands,
            SYNCS => self.syncs,
            _ => {
                let Group { core, waiting } = &mut self.groups[group];
                core.propose(Vec::new(), command.into())?;
                waiting.push_back((core.raft.raft_log.last_index(), id));
                self.stepped.push(group);
                return Ok(());
            }
        };
        self.to_client.put_slice([id, total].map(u64::to_be_bytes).as_flattened());
        Ok(())
    }

    fn drain(&mut self, group: usize) -> Result<()> {
        let Group { core, waiting } = &mut self.groups[group];
        let region = group as u64;
        if !core.has_ready() {
            return Ok(());
        }
        let mut ready = core.ready();
        for entry in ready.take_committed_entries() {
            self.commands += u64::from(!entry.data.is_empty());
            if let Some(&(index, id)) = waiting.front().filter(|it| it.0 == entry.index) {
                self.to_client.put_slice([id, index].map(u64::to_be_bytes).as_flattened());
                self.awake.insert(group);
                waiting.pop_front();
            }
        }
        let messages = ready.take_messages();
        let after_sync = ready.take_persisted_messages();
        if ready.must_sync() {
            self.batch.add_entries::<Entries>(region, ready.entries())?;
            ready.hs().map_or(Ok(()), |state| self.batch.put_message(region, vec![1], state))?;
        }
        if ready.must_sync() || !after_sync.is_empty() {
            self.readies.push((group, ready.number(), after_sync));
        }
        core.mut_store().save(ready.take_entries(), ready.hs());
        core.advance_append_async(ready);
        core.advance_apply();
        if core.store().entries.len() > COMPACT_ENTRIES {
            let peers = core.raft.prs().iter().filter(|_| core.raft.state == StateRole::Leader);
            let index = peers.map(|(_, it)| it.matched).fold(core.raft.raft_log.applied, u64::min);
            core.mut_store().compact(index);
            self.batch.add_command(region, Command::Compact { index });
        }
        self.send(group, messages)
    }

    fn send(&mut self, group: usize, messages: Vec<Message>) -> Result<()> {
        for message in messages {
            let out = &mut self.to_hosts[message.to as usize - 1];
            out.put_u32(message.compute_size());
            out.put_u32(group.try_into()?);
            out.put_u64(0);
            message.write_to_vec(out)?;
        }
        Ok(())
    }
}
