//! Passes the bytes of an image to a reader while they are written, so that the image is never in memory as a
//! whole. serde can pause neither side, so the reader gets its own thread.

use std::hint::black_box;
use std::io::{self, Cursor, Read, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, Scope, ScopedJoinHandle};

/// An image up to this size is read on the writer's thread, because a new thread would cost more.
const SHORT_BYTES_MAX: usize = 4096;

pub(super) const CHUNK_BYTES_MAX: usize = 64 * 1024;
const CHUNKS_PENDING_MAX: usize = 16;

/// The reader limits its use of the stack, but cannot see all of it. An overflow would end the process.
const STACK_BYTES: usize = 8 << 20;

/// The reader allocates a block of this size, which is freed after its thread has ended. Only such a `free` makes
/// glibc return the thread's arena to the system. Otherwise each snapshot could leave a copy of the state behind, in
/// another arena. A smaller block has no effect, and one of twice the size can lie outside the arena.
const TRIM_BYTES: usize = 64 * 1024;

type Reader<'r> = Box<dyn FnOnce(&mut dyn Read) + Send + 'r>;

/// Lets `write` write to `image`, and lets `read` read the same bytes. If `read` returns before the end of the
/// bytes, the image may stay incomplete without an error. `read` is not called if it cannot get a thread.
pub(super) fn read_while_writing(
    image: &mut dyn Write,
    write: &dyn Fn(&mut dyn Write) -> io::Result<()>,
    read: Reader<'_>,
) -> io::Result<()> {
    thread::scope(|scope| {
        let mut tee =
            Tee { image, scope, thread: None, stage: Stage::Collecting(Vec::new(), read) };
        let written = write(&mut tee);
        let result = match tee.stage {
            Stage::Collecting(bytes, read) => written.map(|()| read(&mut &*bytes)),
            Stage::Sending(sender) => {
                drop(sender);
                written
            }
            Stage::ReaderGone => Ok(()),
        };
        // This frees the block of `TRIM_BYTES`.
        if let Some(Err(panic)) = tee.thread.map(ScopedJoinHandle::join) {
            std::panic::resume_unwind(panic);
        }
        result
    })
}

struct Tee<'w, 's, 'e> {
    image: &'w mut dyn Write,
    scope: &'s Scope<'s, 'e>,
    thread: Option<ScopedJoinHandle<'s, Vec<u8>>>,
    stage: Stage<'s>,
}

enum Stage<'s> {
    Collecting(Vec<u8>, Reader<'s>),
    Sending(SyncSender<Vec<u8>>),
    ReaderGone,
}

impl Write for Tee<'_, '_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        self.image.write_all(chunk)?;
        self.stage = match std::mem::replace(&mut self.stage, Stage::ReaderGone) {
            Stage::Collecting(mut first, read) => {
                first.extend_from_slice(chunk);
                if first.len() <= SHORT_BYTES_MAX {
                    Stage::Collecting(first, read)
                } else {
                    let (sender, later) = sync_channel(CHUNKS_PENDING_MAX);
                    let mut chunks = Chunks { current: Cursor::new(first), later };
                    let thread = thread::Builder::new().name("raft-read-back".to_owned());
                    let run = move || {
                        let block = black_box(Vec::with_capacity(TRIM_BYTES));
                        read(&mut chunks);
                        block
                    };
                    self.thread =
                        Some(thread.stack_size(STACK_BYTES).spawn_scoped(self.scope, run)?);
                    Stage::Sending(sender)
                }
            }
            Stage::Sending(sender) if sender.send(chunk.to_vec()).is_ok() => Stage::Sending(sender),
            Stage::Sending(_) | Stage::ReaderGone => return Err(io::ErrorKind::BrokenPipe.into()),
        };
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.image.flush()
    }
}

struct Chunks {
    current: Cursor<Vec<u8>>,
    later: Receiver<Vec<u8>>,
}

impl Read for Chunks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.position() == self.current.get_ref().len() as u64 {
            let Ok(chunk) = self.later.recv() else { break };
            self.current = Cursor::new(chunk);
        }
        self.current.read(buffer)
    }
}
