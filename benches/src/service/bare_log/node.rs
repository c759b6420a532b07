//! One process of the bare log. It has a single thread.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};
use clap::Parser;
use futures::future::{select_all, try_join_all};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::service::contestant::eventually;
use crate::service::process::connect;

const FILE_BYTES: usize = 32 << 20;
const REQUEST_BYTES_MAX: u32 = 2 << 20;
const BATCH_REQUESTS_MAX: usize = 1024;
const LENGTH_BYTES: usize = size_of::<u32>();

/// A client's data, and the socket for the acknowledgement.
type Request = (Vec<u8>, Arc<OwnedWriteHalf>);

/// Runs one node of the bare log.
#[derive(Parser)]
pub(crate) struct BareNode {
    /// The file to create
    file: PathBuf,
    /// The address on which the node listens
    listen: String,
    /// The addresses of the followers, if this node is the leader
    followers: Vec<String>,
}

impl BareNode {
    pub(crate) fn run(&self) -> Result<()> {
        let ring = Ring::create(&self.file)?;
        if self.followers.is_empty() {
            return self.follow(ring);
        }
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(self.lead(ring))
    }

    fn follow(&self, mut ring: Ring) -> Result<()> {
        let (leader, _) = std::net::TcpListener::bind(&self.listen)?.accept()?;
        leader.set_nodelay(true)?;
        let mut reader = io::BufReader::with_capacity(1 << 20, &leader);
        let mut batch = Vec::new();
        let mut length = [0; LENGTH_BYTES];
        let mut acks = Vec::new();
        loop {
            reader.read_exact(&mut length)?;
            batch.clear();
            reader.by_ref().take(u32::from_be_bytes(length).into()).read_to_end(&mut batch)?;
            ring.append(&batch)?;
            acks.push(0);
            // A follower that has fallen behind syncs several batches at once.
            if reader.buffer().is_empty() {
                ring.file.sync_data()?;
                (&leader).write_all(&acks)?;
                acks.clear();
            }
        }
    }

    async fn lead(&self, mut ring: Ring) -> Result<()> {
        let dial = |address| eventually(async move || connect(address).await);
        let mut followers =
            try_join_all(self.followers.iter().map(String::as_str).map(dial)).await?;
        let (sender, mut queue) = mpsc::channel(BATCH_REQUESTS_MAX);
        let listener = TcpListener::bind(&self.listen).await?;
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(read_requests(client, sender.clone()));
            }
        });

        let mut requests = Vec::<Request>::new();
        let mut batch = Vec::new();
        let mut batches_sent = 0;
        let mut batches_acked = vec![0; followers.len()];
        while queue.recv_many(&mut requests, BATCH_REQUESTS_MAX).await > 0 {
            let bytes: usize = requests.iter().map(|(data, _)| data.len()).sum();
            batch.clear();
            batch.extend_from_slice(&u32::try_from(bytes)?.to_be_bytes());
            requests.iter().for_each(|(data, _)| batch.extend_from_slice(data));
            for follower in &mut followers {
                follower.write_all(&batch).await?;
            }
            batches_sent += 1;
            ring.append(&batch[LENGTH_BYTES..])?;
            ring.file.sync_data()?;
            while !batches_acked.contains(&batches_sent) {
                let reads = followers.iter_mut().map(|follower| Box::pin(read_acks(follower)));
                let (acks, follower, _) = select_all(reads).await;
                batches_acked[follower] += acks?;
            }
            for (_, client) in requests.drain(..) {
                client.writable().await?;
                client.try_write(&[0])?;
            }
        }
        Ok(())
    }
}

async fn read_requests(client: TcpStream, queue: mpsc::Sender<Request>) -> Result<()> {
    client.set_nodelay(true)?;
    let (reader, writer) = client.into_split();
    let mut reader = BufReader::with_capacity(1 << 16, reader);
    let writer = Arc::new(writer);
    loop {
        let bytes = reader.read_u32().await?;
        ensure!(bytes <= REQUEST_BYTES_MAX, "a request has {bytes} bytes");
        let mut data = vec![0; bytes.try_into()?];
        reader.read_exact(&mut data).await?;
        queue.send((data, Arc::clone(&writer))).await?;
    }
}

async fn read_acks(follower: &mut TcpStream) -> Result<usize> {
    let acks = follower.read(&mut [0; 64]).await?;
    ensure!(acks > 0, "a follower has ended");
    Ok(acks)
}

/// A file that is filled in advance, so that a sync writes no metadata.
struct Ring {
    file: File,
    position: usize,
}

impl Ring {
    fn create(path: &Path) -> io::Result<Ring> {
        let mut ring = Ring { file: File::create_new(path)?, position: 0 };
        // Fill the file with one large write. The kernel then caches the file in large pages, which makes
        // later writes faster.
        ring.append(&vec![0; FILE_BYTES])?;
        ring.file.sync_all()?;
        Ok(ring)
    }

    fn append(&mut self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let (part, rest) = data.split_at(data.len().min(FILE_BYTES - self.position));
            self.file.write_all_at(part, self.position as u64)?;
            self.position = (self.position + part.len()) % FILE_BYTES;
            data = rest;
        }
        Ok(())
    }
}
