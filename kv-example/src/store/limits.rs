//! The limits on the size of keys, values and commands.

use std::time::Duration;

use bytes::Bytes;

use super::command::{Command, Transaction, Write};
use crate::output::quoted;

/// The highest possible [`Limits::key_bytes_max`], in bytes.
pub const KEY_BYTES_POSSIBLE: usize = 64 * 1024;

/// The highest possible [`Limits::value_bytes_max`], in bytes.
pub const VALUE_BYTES_POSSIBLE: usize = 8 * 1024 * 1024;

/// The maximum size of a command, in bytes. A command must fit into a network frame, together with
/// the header of the message and the cluster's configuration.
pub const COMMAND_BYTES_POSSIBLE: usize = 15 * 1024 * 1024;

/// The size of a command without its keys and values, in bytes. It allows for the command's header in the
/// log, which holds the kind of command, the log time, an idempotency key of up to 255 bytes, and the
/// limits on how the nodes retain idempotency keys.
const COMMAND_OVERHEAD_BYTES: usize = 512;

/// The bytes that each condition or write of a transaction needs in addition to its key and value. They
/// hold the lengths, the expected version and the lease id.
const PART_OVERHEAD_BYTES: usize = 32;

/// The limits on the size of keys and values.
///
/// The node that receives a command checks the limits before the command enters the log. Once a
/// command is in the log, every node applies it without another check. So nodes with different
/// limits do not diverge.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum length of a key, in bytes.
    pub key_bytes_max: usize,
    /// The maximum length of a value, in bytes.
    pub value_bytes_max: usize,
    /// The maximum size of the recent changes that the node remembers for watches, in bytes.
    pub history_bytes_max: usize,
}

/// The command exceeds a limit of the node. It will never take effect.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LimitError {
    /// The key is too long.
    #[error("the key has {bytes} bytes, the limit is {bytes_max}")]
    Key {
        /// The length of the key, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        bytes_max: usize,
    },
    /// The transaction has too many conditions and writes.
    #[error(
        "the transaction has {parts} conditions and writes, the limit is {TRANSACTION_PARTS_MAX}"
    )]
    Transaction {
        /// The number of conditions and writes.
        parts: usize,
    },
    /// The time to live of the lease is too long.
    #[error("the lease time is {ttl:?}, the limit is {LEASE_TTL_MAX:?}")]
    Ttl {
        /// The requested time to live.
        ttl: Duration,
    },
    /// The value is too long. In a transaction, the lengths of all values are added up.
    #[error("the command has {bytes} bytes of values, the limit is {bytes_max}")]
    Value {
        /// The length of the value, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        bytes_max: usize,
    },
}

impl LimitError {
    /// Returns a message that names the part of `command` that exceeds the limit.
    pub(crate) fn explain(self, command: &Command) -> String {
        let Command::Transact(Transaction { conditions, writes }) = command else {
            return match self {
                LimitError::Value { bytes, bytes_max } => {
                    format!("the value has {bytes} bytes, the limit is {bytes_max}")
                }
                LimitError::Key { .. }
                | LimitError::Transaction { .. }
                | LimitError::Ttl { .. } => self.to_string(),
            };
        };
        match self {
            LimitError::Key { bytes, bytes_max } => {
                let read = conditions.iter().map(|condition| &*condition.key);
                let key = read.chain(writes.iter().map(Write::key)).find(|key| key.len() == bytes);
                let key = quoted(key.unwrap_or_default());
                format!("the key {key} has {bytes} bytes, the limit is {bytes_max}")
            }
            LimitError::Value { bytes, bytes_max } => format!(
                "the values of the transaction have {bytes} bytes together, the limit is {bytes_max}"
            ),
            LimitError::Transaction { .. } | LimitError::Ttl { .. } => self.to_string(),
        }
    }
}

/// The maximum number of conditions and writes in a transaction.
pub const TRANSACTION_PARTS_MAX: usize = 128;

/// The maximum time to live of a lease.
pub const LEASE_TTL_MAX: Duration = Duration::from_hours(24);

/// Why a node cannot have these limits.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ImpossibleLimits {
    /// The limit on keys is 0 or too high.
    #[error("the limit on keys is {0} bytes, but must be from 1 to {KEY_BYTES_POSSIBLE}")]
    Key(usize),
    /// The limit on values is 0 or too high.
    #[error("the limit on values is {0} bytes, but must be from 1 to {VALUE_BYTES_POSSIBLE}")]
    Value(usize),
    /// The limits on keys and values are too high together. The largest transaction would not fit
    /// into a message.
    #[error(
        "the limits on keys and values are too high together: a transaction could have {0} bytes, but a message has room for {COMMAND_BYTES_POSSIBLE}"
    )]
    Transaction(usize),
    /// The limit on the history is too low. With this limit, one or two writes could push unread
    /// changes out of the history, even for a watch that keeps up with the writes.
    #[error(
        "the limit on the history is {bytes} bytes, but must be at least {bytes_min}, twice the limit on values"
    )]
    History {
        /// The limit, in bytes.
        bytes: usize,
        /// The lowest possible limit on the history, in bytes: twice the limit on values.
        bytes_min: usize,
    },
}

impl Default for Limits {
    /// Returns limits of 4 KiB for keys, 1 MiB for values, and 16 MiB for the history.
    fn default() -> Limits {
        Limits {
            key_bytes_max: 4 * 1024,
            value_bytes_max: 1024 * 1024,
            history_bytes_max: 16 * 1024 * 1024,
        }
    }
}

impl Limits {
    /// Checks that a node can have these limits. The largest command must fit into a network frame, and
    /// so must a scan's answer with one value.
    ///
    /// # Errors
    /// Returns the limit that is too high or too low.
    pub(crate) fn check_possible(&self) -> Result<(), ImpossibleLimits> {
        let Limits { key_bytes_max, value_bytes_max, history_bytes_max } = *self;
        if !(1..=KEY_BYTES_POSSIBLE).contains(&key_bytes_max) {
            return Err(ImpossibleLimits::Key(key_bytes_max));
        }
        if !(1..=VALUE_BYTES_POSSIBLE).contains(&value_bytes_max) {
            return Err(ImpossibleLimits::Value(value_bytes_max));
        }
        let command_bytes_max = self.command_bytes_max();
        if command_bytes_max > COMMAND_BYTES_POSSIBLE {
            return Err(ImpossibleLimits::Transaction(command_bytes_max));
        }
        let bytes_min = 2 * value_bytes_max;
        if history_bytes_max < bytes_min {
            return Err(ImpossibleLimits::History { bytes: history_bytes_max, bytes_min });
        }
        Ok(())
    }

    /// Returns the maximum size of a command in the log, in bytes. The largest command is a
    /// transaction. Its values together can be as long as one value, and each of its keys can have
    /// the maximum length.
    #[must_use]
    pub fn command_bytes_max(&self) -> usize {
        let parts = TRANSACTION_PARTS_MAX * (self.key_bytes_max + PART_OVERHEAD_BYTES);
        self.value_bytes_max + parts + COMMAND_OVERHEAD_BYTES
    }

    /// Checks that `command` keeps to the limits.
    ///
    /// # Errors
    /// Returns the limit that the command exceeds.
    pub(crate) fn check(&self, command: &Command) -> Result<(), LimitError> {
        match command {
            Command::Put { key, value, .. }
            | Command::Set { key, value, .. }
            | Command::Overwrite { key, value, .. } => {
                self.check_key(key).and(self.check_value(value))
            }
            Command::Delete { key, .. } => self.check_key(key),
            Command::Transact(transaction) => self.check_transaction(transaction),
            Command::Grant { ttl } if *ttl > LEASE_TTL_MAX => Err(LimitError::Ttl { ttl: *ttl }),
            Command::Grant { .. } | Command::KeepAlive { .. } | Command::Revoke { .. } => Ok(()),
        }
    }

    fn check_transaction(&self, transaction: &Transaction) -> Result<(), LimitError> {
        let Transaction { conditions, writes } = transaction;
        let parts = conditions.len() + writes.len();
        if parts > TRANSACTION_PARTS_MAX {
            return Err(LimitError::Transaction { parts });
        }
        conditions.iter().try_for_each(|condition| self.check_key(&condition.key))?;
        let mut value_bytes = 0;
        for write in writes {
            self.check_key(write.key())?;
            if let Write::Put { value, .. } = write {
                value_bytes += value.len();
            }
        }
        self.check_value_bytes(value_bytes)
    }

    fn check_key(&self, key: &str) -> Result<(), LimitError> {
        match key.len() {
            bytes if bytes > self.key_bytes_max => {
                Err(LimitError::Key { bytes, bytes_max: self.key_bytes_max })
            }
            _ => Ok(()),
        }
    }

    fn check_value(&self, value: &Bytes) -> Result<(), LimitError> {
        self.check_value_bytes(value.len())
    }

    fn check_value_bytes(&self, bytes: usize) -> Result<(), LimitError> {
        if bytes > self.value_bytes_max {
            return Err(LimitError::Value { bytes, bytes_max: self.value_bytes_max });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use raft_rsm::transport::TcpLimits;

    use super::*;
    use crate::store::command::{Condition, LeaseId, Version};

    #[test]
    fn limits_accept_maximum_length_and_reject_one_more_byte() {
        let limits = Limits { key_bytes_max: 3, value_bytes_max: 5, ..Limits::default() };
        let check = |key: &str, value: &'static [u8]| {
            limits.check(&Command::Put {
                key: key.to_owned(),
                value: Bytes::from_static(value),
                version: Version::ABSENT,
            })
        };
        assert_eq!(check("key", b"value"), Ok(()));
        assert_eq!(check("keys", b"value"), Err(LimitError::Key { bytes: 4, bytes_max: 3 }));
        assert_eq!(check("key", b"values"), Err(LimitError::Value { bytes: 6, bytes_max: 5 }));
        let delete = Command::Delete { key: "keys".to_owned(), version: None };
        assert_eq!(limits.check(&delete), Err(LimitError::Key { bytes: 4, bytes_max: 3 }));
    }

    /// The maximum size of the header of a command in the log: its kind and log time, an
    /// idempotency key with its length, and the three limits of the table of idempotency keys.
    const BEFORE_COMMAND_BYTES: usize = 9 + 256 + 24;

    /// Returns the largest possible commands. They use the numbers with the longest encoding.
    fn largest(limits: &Limits) -> [Command; 3] {
        let key = || "k".repeat(limits.key_bytes_max);
        let value = || Bytes::from(vec![7; limits.value_bytes_max]);
        let version = Version(u64::MAX);
        let lease = Some(LeaseId(u64::MAX));
        let condition = |_| Condition { key: key(), version };
        let writes = (0..TRANSACTION_PARTS_MAX).map(|number| {
            let value = if number == 0 { value() } else { Bytes::new() };
            Write::Put { key: key(), value, lease }
        });
        let half = (0..TRANSACTION_PARTS_MAX - 1).map(condition).collect();
        let one = vec![Write::Put { key: key(), value: value(), lease }];
        [
            Command::Set { key: key(), value: value(), version: Some(version), lease },
            Command::Transact(Transaction { conditions: vec![], writes: writes.collect() }),
            Command::Transact(Transaction { conditions: half, writes: one }),
        ]
    }

    #[test]
    fn largest_allowed_command_fits_into_frame() {
        let large = Limits {
            key_bytes_max: 50_000,
            value_bytes_max: VALUE_BYTES_POSSIBLE,
            ..Limits::default()
        };
        let small = Limits { key_bytes_max: 1, value_bytes_max: 1, ..Limits::default() };
        for limits in [Limits::default(), large, small] {
            assert_eq!(limits.check_possible(), Ok(()));
            for command in largest(&limits) {
                assert_eq!(limits.check(&command), Ok(()));
                let bytes = postcard::to_stdvec(&command).unwrap().len() + BEFORE_COMMAND_BYTES;
                assert!(bytes <= limits.command_bytes_max(), "{bytes} with {limits:?}");
            }
        }
        // The maximum size of a message without its command. The list of members takes the largest part of
        // this size.
        const OTHER_BYTES: usize = 512 * 1024;
        assert!(COMMAND_BYTES_POSSIBLE + OTHER_BYTES <= TcpLimits::default().frame_bytes_max);
    }

    #[test]
    fn check_possible_rejects_zero_and_excessive_limits() {
        let possible = |change: fn(&mut Limits)| {
            let mut limits = Limits::default();
            change(&mut limits);
            limits.check_possible()
        };
        assert_eq!(possible(|_| ()), Ok(()));
        assert_eq!(possible(|limits| limits.key_bytes_max = 0), Err(ImpossibleLimits::Key(0)));
        let both = possible(|limits| {
            limits.key_bytes_max = KEY_BYTES_POSSIBLE;
            limits.value_bytes_max = VALUE_BYTES_POSSIBLE;
        });
        assert_matches!(both, Err(ImpossibleLimits::Transaction(_)));
        let bytes_min = 2 * Limits::default().value_bytes_max;
        let history = possible(|limits| limits.history_bytes_max = 1000);
        assert_eq!(history, Err(ImpossibleLimits::History { bytes: 1000, bytes_min }));
    }
}
