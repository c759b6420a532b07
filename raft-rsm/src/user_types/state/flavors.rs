//! Lets postcard write an image to a stream, and read it from one.

use std::io::{self, BufRead, BufWriter, Read, Write};

use postcard::{de_flavors, ser_flavors};

use super::pipe::CHUNK_BYTES_MAX;

/// The `size_hint` that [`Reader`] gives to postcard. A sequence preallocates memory for its items only if
/// its length is at most this number, so a damaged length cannot cause a huge allocation.
const RESERVED_ITEMS_MAX: usize = 4096;

/// The minimum size of a [`Block`], in bytes.
pub(super) const BLOCK_BYTES: usize = 64 * 1024;

pub(super) struct Writer<'w> {
    image: BufWriter<&'w mut dyn Write>,
    /// The I/O error that made writing fail. It is kept here because a `postcard` error cannot carry a cause.
    error: Option<io::Error>,
}

impl<'w> Writer<'w> {
    pub(super) fn new(image: &'w mut dyn Write) -> Writer<'w> {
        Writer { image: BufWriter::with_capacity(CHUNK_BYTES_MAX, image), error: None }
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.error.map_or_else(|| self.image.flush(), Err)
    }
}

impl ser_flavors::Flavor for &mut Writer<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.image.write_all(bytes).map_err(|error| {
            self.error = Some(error);
            postcard::Error::SerializeBufferFull
        })
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Lets postcard read from an image. `postcard::from_io` cannot be used, because it needs one buffer for all
/// strings of the state, and their total size is not known in advance.
pub(super) struct Reader<'de> {
    image: &'de mut dyn BufRead,
    /// The I/O error that made reading fail. It stays `None` if the image merely ends too early.
    error: &'de mut Option<io::Error>,
    /// A scratch buffer for the string or number that was read last.
    value: Vec<u8>,
    /// The unused part of the newest [`Block`].
    free: &'de mut [u8],
    next_block: Option<&'de mut Blocks>,
}

/// A linked list of blocks. Unlike a `Vec`, it can grow while the earlier blocks are borrowed.
#[derive(Default)]
pub(super) struct Blocks(Option<Box<Block>>);

/// Owns bytes that were copied from the image, so that deserialized values can borrow from them.
struct Block {
    bytes: Vec<u8>,
    rest: Blocks,
}

impl Drop for Blocks {
    /// Frees the blocks in a loop. The default drop is recursive, and would overflow the stack on a long list.
    fn drop(&mut self) {
        while let Some(mut block) = self.0.take() {
            self.0 = block.rest.0.take();
        }
    }
}

impl<'de> Reader<'de> {
    pub(super) fn new(
        image: &'de mut dyn BufRead,
        error: &'de mut Option<io::Error>,
        blocks: &'de mut Blocks,
    ) -> Reader<'de> {
        Reader { image, error, value: Vec::new(), free: &mut [], next_block: Some(blocks) }
    }

    fn fail(&mut self, error: io::Error) -> postcard::Error {
        *self.error = Some(error).filter(|error| error.kind() != io::ErrorKind::UnexpectedEof);
        postcard::Error::DeserializeUnexpectedEnd
    }
}

impl<'de> de_flavors::Flavor<'de> for Reader<'de> {
    type Remainder = ();
    type Source = ();

    fn pop(&mut self) -> postcard::Result<u8> {
        let mut byte = [0];
        self.image.read_exact(&mut byte).map_err(|error| self.fail(error))?;
        Ok(byte[0])
    }

    fn size_hint(&self) -> Option<usize> {
        Some(RESERVED_ITEMS_MAX)
    }

    /// Grows the buffer only as bytes are read. Allocating `len` bytes up front could exhaust the memory,
    /// because `len` comes from the image and may be damaged.
    fn try_take_n_temp<'a>(&'a mut self, len: usize) -> postcard::Result<&'a [u8]>
    where
        'de: 'a,
    {
        self.value.clear();
        match (&mut self.image).take(len as u64).read_to_end(&mut self.value) {
            Ok(read) if read == len => Ok(&self.value),
            Ok(_) => Err(postcard::Error::DeserializeUnexpectedEnd),
            Err(error) => Err(self.fail(error)),
        }
    }

    fn try_take_n(&mut self, len: usize) -> postcard::Result<&'de [u8]> {
        self.try_take_n_temp(len)?;
        if self.free.len() < len
            && let Some(Blocks(next)) = self.next_block.take()
        {
            let block = Block { bytes: vec![0; len.max(BLOCK_BYTES)], rest: Blocks(None) };
            let Block { bytes, rest } = &mut **next.insert(Box::new(block));
            self.free = bytes;
            self.next_block = Some(rest);
        }
        let taken = self.free.split_off_mut(..len).ok_or(postcard::Error::WontImplement)?;
        taken.copy_from_slice(&self.value);
        Ok(taken)
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
