//! Decompresses files. The format is detected from the content of a file, and not from its name.
//!
//! A file is a sequence of *members*, each compressed on its own, as after `cat a.gz b.gz`. zstd
//! calls a member a frame, and bzip2 calls it a stream.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// The number of bytes that [`Compression::of`] needs.
const HEAD_BYTES: u64 = 7;

/// The maximum window size: how much decompressed text the decoder may hold in memory. The program
/// `zstd` has the same limit.
const ZSTD_WINDOW_BYTES_MAX: u64 = 128 << 20;

/// A compression format.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Compression {
    Gzip,
    Bzip2,
    Zstd,
}

impl Compression {
    /// Recognizes the format by the first bytes of a member.
    pub(super) fn of(head: &[u8]) -> Option<Compression> {
        match head {
            [0x1F, 0x8B, 8, ..] => Some(Compression::Gzip),
            // bzip2: `BZh` and the block size are followed by the signature of a block or of the
            // end of the stream.
            [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, 0x59, ..]
            | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, 0x72, 0x45, ..] => Some(Compression::Bzip2),
            // zstd: some programs begin the file with a skippable frame, which has no data.
            [0x28, 0xB5, 0x2F, 0xFD, ..] | [0x50..=0x5F, 0x2A, 0x4D, 0x18, ..] => {
                Some(Compression::Zstd)
            }
            _ => None,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Compression::Gzip => "gzip",
            Compression::Bzip2 => "bzip2",
            Compression::Zstd => "zstd",
        }
    }

    /// Decompresses all members of `source`.
    pub(super) fn decompress(self, source: Box<dyn Read>) -> Box<dyn Read> {
        let source = Cursor::new(Vec::new()).chain(BufReader::new(source));
        Box::new(Members { member: Some(Member::new(self, source)) })
    }
}

/// The compressed bytes: first those that [`peek`] has read, then the rest.
type Source = Chain<Cursor<Vec<u8>>, BufReader<Box<dyn Read>>>;

/// Returns the next bytes without consuming them.
fn peek(mut source: Source) -> io::Result<(Vec<u8>, Source)> {
    let mut head = Vec::new();
    source.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    let (_, rest) = source.into_inner();
    Ok((head.clone(), Cursor::new(head).chain(rest)))
}

fn skip_zeroes(source: &mut Source) -> io::Result<()> {
    loop {
        match source.fill_buf()?.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(()),
            zeroes => source.consume(zeroes),
        }
    }
}

/// The text of all members of a file.
struct Members {
    /// The current member, or `None` at the end of the text.
    member: Option<Member>,
}

impl Read for Members {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while let Some(mut member) = self.member.take() {
            match member.read(out) {
                Ok(0) if !out.is_empty() => self.member = member.successor()?,
                read => {
                    self.member = Some(member);
                    return read;
                }
            }
        }
        Ok(0)
    }
}

/// The decoder of one member.
enum Member {
    Gzip(Box<GzDecoder<Source>>),
    Bzip2(BzDecoder<Source>),
    Zstd(Box<Frame>),
}

impl Member {
    fn new(compression: Compression, source: Source) -> Member {
        match compression {
            Compression::Gzip => Member::Gzip(Box::new(GzDecoder::new(source))),
            Compression::Bzip2 => Member::Bzip2(BzDecoder::new(source)),
            Compression::Zstd => {
                let mut decoder = FrameDecoder::new();
                decoder.set_max_window_size(ZSTD_WINDOW_BYTES_MAX);
                Member::Zstd(Box::new(Frame { source, decoder, has_begun: false, text_bytes: 0 }))
            }
        }
    }

    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self {
            Member::Gzip(decoder) => decoder.read(out),
            Member::Bzip2(decoder) => decoder.read(out),
            Member::Zstd(frame) => frame.read(out),
        }
    }

    /// Finds the member that follows this finished one.
    fn successor(self) -> io::Result<Option<Member>> {
        let (compression, source) = self.into_source();
        let (head, mut source) = peek(source)?;
        if let Some(next) = Compression::of(&head) {
            return Ok(Some(Member::new(next, source)));
        }
        // Tapes and some archivers pad a file with zero bytes to a whole number of blocks, so skip such
        // padding after the last member. In a zstd file, refuse padding, as the `zstd` program does. If more
        // data follows the zero bytes, fail: the zero bytes may then be a member that was overwritten.
        if compression != Compression::Zstd {
            skip_zeroes(&mut source)?;
        }
        if source.fill_buf()?.is_empty() {
            return Ok(None);
        }
        Err(io::Error::other("damaged or unknown data follows a complete part of the file"))
    }

    fn into_source(self) -> (Compression, Source) {
        match self {
            Member::Gzip(decoder) => (Compression::Gzip, decoder.into_inner()),
            Member::Bzip2(decoder) => (Compression::Bzip2, decoder.into_inner()),
            Member::Zstd(frame) => (Compression::Zstd, frame.source),
        }
    }
}

/// Decompresses one zstd frame, and verifies its checksum and size, which `FrameDecoder` does not check.
struct Frame {
    source: Source,
    decoder: FrameDecoder,
    has_begun: bool,
    /// The number of decompressed bytes that were returned.
    text_bytes: u64,
}

impl Frame {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if !self.has_begun {
            self.has_begun = true;
            self.begin()?;
        }
        loop {
            let read = self.decoder.read(out)?;
            self.text_bytes += read as u64;
            if read > 0 || out.is_empty() {
                return Ok(read);
            }
            if self.decoder.is_finished() {
                return self.verify().map(|()| 0);
            }
            let one = BlockDecodingStrategy::UptoBlocks(1);
            self.decoder.decode_blocks(&mut self.source, one).map_err(io::Error::other)?;
        }
    }

    fn begin(&mut self) -> io::Result<()> {
        match self.decoder.reset(&mut self.source) {
            Ok(()) => Ok(()),
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => {
                let length = u64::from(length);
                if io::copy(&mut (&mut self.source).take(length), &mut io::sink())? < length {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                Ok(())
            }
            Err(FrameDecoderError::WindowSizeTooBig { requested, max }) => {
                Err(io::Error::other(format!(
                    "its window takes {requested} bytes of memory, and the limit is {max}: \
                     unpack it first with zstd -d --long=31"
                )))
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn verify(&self) -> io::Result<()> {
        let expected = self.decoder.get_checksum_from_data();
        if expected.is_some() && expected != self.decoder.get_calculated_checksum() {
            return Err(io::Error::other("the checksum is wrong"));
        }
        // The size is 0 if the header does not state it.
        if ![0, self.text_bytes].contains(&self.decoder.content_size()) {
            return Err(io::Error::other("the size is wrong"));
        }
        Ok(())
    }
}
