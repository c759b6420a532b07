//! Reads the frames of a connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::connection::Connection;
use super::context::Context;
use super::frame::{Frame, FrameDecoder, FrameError, FrameKind};
use super::handshake::HANDSHAKE_BODY_BYTES_MAX;
use super::security::{Denial, one_line};
use super::socket::is_timeout;
use crate::with_causes;

/// Why no more frames are read from a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("{}", one_line(&with_causes(.0)))]
    Io(io::Error),
    #[error(transparent)]
    Denied(Denial),
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// A frame cannot be handled.
    #[error("{0}")]
    BadFrame(String),
}

impl ReadError {
    pub(crate) fn bad_frame(reason: impl ToString) -> ReadError {
        ReadError::BadFrame(reason.to_string())
    }

    pub(crate) fn unexpected(kind: FrameKind) -> ReadError {
        ReadError::BadFrame(format!("received an unexpected frame of kind {kind:?}"))
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> ReadError {
        let kind = error.kind();
        let has_text = error.get_ref().is_some();
        if kind == io::ErrorKind::UnexpectedEof && !has_text {
            return ReadError::Io(io::Error::new(kind, "the other side closed the connection"));
        }
        if is_timeout(&error) && !has_text {
            let reason = "the other side has sent nothing for too long";
            return ReadError::Io(io::Error::new(io::ErrorKind::TimedOut, reason));
        }
        error.downcast().map_or_else(ReadError::Io, ReadError::Denied)
    }
}

pub(crate) struct FrameReader {
    pub(crate) connection: Arc<Connection>,
    decoder: FrameDecoder,
    context: Arc<Context>,
}

impl FrameReader {
    /// Creates a reader that accepts only short frames, until [`FrameReader::end_handshake`].
    pub(crate) fn new(connection: Arc<Connection>, context: &Arc<Context>) -> FrameReader {
        let decoder = FrameDecoder::new(HANDSHAKE_BODY_BYTES_MAX);
        FrameReader { connection, decoder, context: Arc::clone(context) }
    }

    pub(crate) fn end_handshake(&mut self) {
        self.decoder.body_bytes_max = self.context.limits.frame_bytes_max;
    }

    /// Returns the next frame. Fails if no data arrives for `TcpLimits::silence_max`.
    pub(crate) async fn next(&mut self) -> Result<Frame, ReadError> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(frame);
            }
            self.read(self.context.limits.silence_max).await?;
        }
    }

    /// Returns the next frame. Fails if the frame is not complete within `timeout`.
    pub(crate) async fn next_within(&mut self, timeout: Duration) -> Result<Frame, ReadError> {
        let deadline = self.context.runtime.now().saturating_add(timeout);
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(frame);
            }
            let left = deadline.saturating_sub(self.context.runtime.now());
            if left.is_zero() {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }
            self.read(left).await?;
        }
    }

    /// Returns the next frame if it has arrived completely.
    pub(crate) fn buffered(&mut self) -> Result<Option<Frame>, ReadError> {
        let frame = self.decoder.next_frame()?;
        Ok(frame.inspect(|_| self.context.counters.frames_in.add(1)))
    }

    /// Waits for more data, and returns the number of bytes received, including any TLS overhead.
    pub(crate) async fn read(&mut self, timeout: Duration) -> Result<usize, ReadError> {
        let read = self.connection.read(&mut self.decoder, timeout).await;
        let got = read.inspect_err(|error| self.context.log_stream_error(error))?;
        self.context.counters.bytes_in.add_len(got);
        Ok(got)
    }
}
