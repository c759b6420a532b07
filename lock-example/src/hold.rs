//! A lock holder that is controlled through stdin, for the demonstration and the tests.
//!
//! The holder writes when it receives a line, and does not check its lease first. So a test can
//! pause the holder between its decision to write and the write itself. Real processes can be
//! paused at the same point.

use std::time::Duration;

use raft_service::Failure;
use raft_service::stdio::say;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};

use crate::fence::{FencedFile, LINE_BYTES_MAX};
use crate::fenced::FencedLock;
use crate::time::ANSWER_WITHIN;

/// Acquires the lock, prints `held TOKEN`, and appends each line of stdin to `file`, using the lock's
/// fencing token. After each line it prints `written` or `refused: ...`. It releases the lock when stdin
/// ends.
///
/// # Errors
/// The lock could not be acquired or released, or stdin could not be read.
pub(crate) async fn run(
    locks: &FencedLock,
    name: &str,
    ttl: Duration,
    wait: Duration,
    file: &FencedFile,
) -> Result<(), Failure> {
    let guard = locks
        .acquire_with_floor(name, ttl, wait, ANSWER_WITHIN)
        .await
        .map_err(Failure::environment)?;
    say(&format!("held {}", guard.token()));
    let mut stdin = BufReader::new(tokio::io::stdin());
    // Whether the loop is discarding the rest of a line that was refused as too long.
    let mut is_skipping = false;
    loop {
        let mut piece = Vec::new();
        let mut limited = (&mut stdin).take(LINE_BYTES_MAX as u64);
        if limited.read_until(b'\n', &mut piece).await.map_err(Failure::environment)? == 0 {
            break;
        }
        let is_cut = piece.len() == LINE_BYTES_MAX && !piece.ends_with(b"\n");
        if std::mem::replace(&mut is_skipping, is_cut) {
            continue;
        }
        if is_cut {
            say(&format!("refused: a line has more than {LINE_BYTES_MAX} bytes"));
            continue;
        }
        let line = str::from_utf8(&piece).map_err(Failure::environment)?;
        match file.append(guard.token(), line.lines().next().unwrap_or_default()) {
            Ok(()) => say("written"),
            Err(error) => say(&format!("refused: {error}")),
        }
    }
    guard.release().await.map_err(Failure::environment)
}
