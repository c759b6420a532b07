//! Streams the image of a database's read view (`Frozen`), so that a transfer needs no snapshot file.
//!
//! The transfer protocol needs the length of the image first, but a view can only write its whole image in
//! one call. So the view writes its image twice. The first call only counts the bytes. The second call writes
//! into a small bounded channel, which blocks the view until the sender takes more chunks.
//!
//! The second call runs on a plain thread, and not on the runtime. A simulator runs each piece of blocking
//! work to its end in one step, so it could not pause the call while the channel is full.

use std::io::{self, BufWriter, Write};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::{self, JoinHandle};

use bytes::{Buf, Bytes, BytesMut};

use super::Answers;
use crate::error::StopReason;
use crate::replica::applier::Frozen;

const PIECE_BYTES: usize = 256 * 1024;
const PIECES_MAX: usize = 4;

type Pieces = Receiver<io::Result<Vec<u8>>>;

pub(super) struct Stream {
    pub(super) image_bytes: u64,
    /// The bytes from the offset `start` on, which the receiver may still need.
    kept: BytesMut,
    start: u64,
    /// `None` only while this value is being dropped.
    writer: Option<(Pieces, JoinHandle<()>)>,
}

impl Stream {
    /// Counts the bytes of the image, and starts the thread. Returns `None` if the transfer is
    /// cancelled meanwhile, or if no thread can start. This function blocks.
    pub(super) fn open(
        mut frozen: Frozen,
        answers: &Answers,
    ) -> io::Result<Result<Option<Stream>, StopReason>> {
        let mut counter = Counter { bytes: 0, answers };
        match frozen.write_to(&mut counter, false) {
            _ if answers.is_cancelled() => return Ok(Ok(None)),
            Ok(Ok(())) => {}
            Ok(Err(reason)) => return Ok(Err(reason)),
            Err(error) => return Err(error),
        }
        let (sender, pieces) = mpsc::sync_channel(PIECES_MAX);
        let write = move || {
            let mut image = BufWriter::with_capacity(PIECE_BYTES, Pipe(&sender));
            if let Err(error) = frozen.write_to(&mut image, true).and_then(|_| image.flush()) {
                let _ = sender.send(Err(error));
            }
        };
        let started = thread::Builder::new().name("raft-snapshot".to_owned()).spawn(write);
        Ok(Ok(started.ok().map(|thread| Stream {
            image_bytes: counter.bytes,
            kept: BytesMut::new(),
            start: 0,
            writer: Some((pieces, thread)),
        })))
    }

    /// Returns `len` bytes from `offset` on. No later call may ask for bytes before `confirmed`. This
    /// method blocks.
    pub(super) fn read(&mut self, offset: u64, len: usize, confirmed: u64) -> io::Result<Bytes> {
        let differs = || io::Error::other("the view has written two images of different lengths");
        let distance = |from: u64, to: u64| {
            to.checked_sub(from).and_then(|bytes| usize::try_from(bytes).ok()).ok_or_else(differs)
        };
        let done = distance(self.start, confirmed.max(self.start))?.min(self.kept.len());
        self.kept.advance(done);
        self.start += done as u64;
        let at = distance(self.start, offset)?;
        let is_last = offset + len as u64 == self.image_bytes;
        // For the last chunk, the loop tries to read one more byte, and so waits until the view has finished
        // writing. If that byte exists, the image is longer than the counted length, and the transfer fails.
        let extra_bytes = if is_last { 1 } else { 0 };
        while self.kept.len() < at + len + extra_bytes {
            match self.writer.as_ref().and_then(|(pieces, _)| pieces.recv().ok()) {
                Some(piece) => self.kept.extend_from_slice(&piece?),
                None => break,
            }
        }
        let data = self.kept.get(at..at + len).filter(|_| !is_last || self.kept.len() == at + len);
        data.map(Bytes::copy_from_slice).ok_or_else(differs)
    }
}

impl Drop for Stream {
    /// Waits until the thread has dropped the view, because the view may keep the files of a database open.
    fn drop(&mut self) {
        if let Some((pieces, thread)) = self.writer.take() {
            drop(pieces);
            let _ = thread.join();
        }
    }
}

struct Counter<'a> {
    bytes: u64,
    answers: &'a Answers,
}

impl Write for Counter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.answers.is_cancelled() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.bytes += data.len() as u64;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Pipe<'a>(&'a SyncSender<io::Result<Vec<u8>>>);

impl Write for Pipe<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let piece = &data[..data.len().min(PIECE_BYTES)];
        self.0.send(Ok(piece.to_vec())).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
