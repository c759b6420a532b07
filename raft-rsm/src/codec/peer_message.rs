//! The messages between drivers that are not part of Raft, and their encoding as two numbers.
//!
//! On the wire, each of them has a 64-bit tag and a 32-bit value. A node ignores a tag that it does not know. Release
//! 0.2.0 also sends tags below 2^63, the tags 0xf0 to 0xf4 in the highest byte, and `u64::MAX - 7`.

use std::num::NonZeroU16;

use raft_core::LogIndex;

use super::check::{Aspect, Measured};
use crate::status::Impairment;
use crate::versions::{FIRST, LIBRARY_MIN};

const VERSION_QUESTION: LogIndex = LogIndex(u64::MAX);
const DISK_STATE: LogIndex = LogIndex(u64::MAX - 2);
const OFFER: LogIndex = LogIndex(u64::MAX - 3);
const CHOSEN: LogIndex = LogIndex(u64::MAX - 4);
const RESEND: LogIndex = LogIndex(u64::MAX - 5);
const IMPAIRED: LogIndex = LogIndex(u64::MAX - 6);
const ROOM: LogIndex = LogIndex(u64::MAX - 8);
const ACCEPTS: LogIndex = LogIndex(u64::MAX - 9);
const CHECKSUM_QUESTION: LogIndex = LogIndex(u64::MAX - 10);
/// These tags take only the highest byte, and the other bytes hold the index of a check. Each stands for the responses,
/// and the next number for the state.
const CHECKSUM: u8 = 0xf6;
const MISSED: u8 = 0xf8;
const WITHHELD: u8 = 0xfa;
const INDEX_BITS: u32 = 56;
/// The 2^33 indexes from this one on encode [`SupportedVersions`]. The index is `PROGRAM + 2^17 * migrations +
/// 2 * library`. A reader ignores the lowest bit.
const PROGRAM: u64 = u64::MAX - (1 << 34);
const PROGRAM_LAST: u64 = PROGRAM + (1 << 33) - 1;
/// This bit of `library` stands for [`SupportedVersions::holds_library_back`].
const HOLDS_BACK: u16 = 1 << 15;

/// A replica's result at a check.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Measurement {
    pub(crate) aspect: Aspect,
    pub(crate) index: LogIndex,
    pub(crate) measured: Measured,
}

/// The state machine version and the library version that a node supports.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct SupportedVersions {
    pub(crate) machine: u32,
    pub(crate) library: u32,
    /// Whether the node can follow `library`, but asks the leader not to put it in force.
    pub(crate) holds_library_back: bool,
    /// The [`shortened`] result of [`crate::Database::dry_run_checksum`].
    pub(crate) migrations: Option<NonZeroU16>,
}

/// Returns as much of a checksum of migrations as fits into a `VersionAnswer`.
pub(crate) fn shortened(checksum: u32) -> NonZeroU16 {
    NonZeroU16::new(low_bits(checksum.into())).unwrap_or(NonZeroU16::MAX)
}

fn low_bits(number: u64) -> u16 {
    (number & 0xffff) as u16
}

impl SupportedVersions {
    #[cfg(test)]
    pub(crate) fn of_machine(machine: u32) -> SupportedVersions {
        SupportedVersions {
            machine,
            library: crate::versions::LIBRARY,
            holds_library_back: false,
            migrations: None,
        }
    }

    /// Returns the latest version of the library that a leader may put in force.
    pub(crate) fn offered_library(self) -> u32 {
        if self.holds_library_back { LIBRARY_MIN } else { self.library }
    }

    /// Returns these versions without those that would prevent a return to the program of version `active`.
    pub(crate) fn held_at(self, active: u32) -> SupportedVersions {
        SupportedVersions {
            machine: self.machine.min(active.max(FIRST)),
            holds_library_back: true,
            ..self
        }
    }
}

/// The content of a [`Packet::Peer`](super::packet::Packet::Peer). The simulator reads it, but a transport only
/// carries it. Any release may change the variants.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerMessage {
    /// The sender's result at a check, for its leader.
    Checksum(Measurement),
    /// The leader asks for the receiver's latest `Checksum` or `Accepts` again.
    ChecksumQuestion,
    /// The sender was started with this value of [`crate::Options::accept_change`].
    Accepts(u32),
    /// Asks for the receiver's state machine version and library version.
    VersionQuestion,
    /// The answer to `VersionQuestion`.
    VersionAnswer(SupportedVersions),
    /// Whether the sender's disk is full.
    DiskFull(bool),
    /// The sender is a witness, whose disk has room for only this many KiB of new entries.
    Room(u32),
    /// The sender is healthy, and could take over the leadership from the receiver.
    Offer {
        /// The [`crate::Options::priority`] of the sender.
        priority: u32,
    },
    /// An operator has chosen the receiver as the next leader.
    Chosen,
    /// The sender has dropped entries that the receiver sent it, and now has room for them.
    Resend,
    /// Why the sender cannot serve, or `None` if it can again. A follower sends this to its leader.
    Impaired(Option<Impairment>),
    /// The tag and the value of a message of another release.
    Unknown(LogIndex, u32),
}

fn code_of(impairment: Option<Impairment>) -> u32 {
    match impairment {
        None => 0,
        Some(Impairment::DiskFull) => 1,
        Some(Impairment::MachineHangs) => 2,
        Some(Impairment::Restoring) => 3,
        Some(Impairment::RefusesClients) => 4,
        Some(Impairment::Lagging) => 5,
    }
}

/// A code of a later release counts as the mildest impairment.
fn impairment_of(code: u32) -> Option<Impairment> {
    match code {
        0 => None,
        1 => Some(Impairment::DiskFull),
        2 => Some(Impairment::MachineHangs),
        3 => Some(Impairment::Restoring),
        4 => Some(Impairment::RefusesClients),
        _ => Some(Impairment::Lagging),
    }
}

impl PeerMessage {
    pub(super) fn from_numbers(index: LogIndex, checksum: u32) -> PeerMessage {
        match index {
            VERSION_QUESTION => PeerMessage::VersionQuestion,
            LogIndex(index @ PROGRAM..=PROGRAM_LAST) => {
                let library = low_bits((index - PROGRAM) >> 1);
                PeerMessage::VersionAnswer(SupportedVersions {
                    machine: checksum.max(FIRST),
                    library: (library & !HOLDS_BACK).into(),
                    holds_library_back: library & HOLDS_BACK != 0,
                    migrations: NonZeroU16::new(low_bits((index - PROGRAM) >> 17)),
                })
            }
            DISK_STATE => PeerMessage::DiskFull(checksum != 0),
            ROOM => PeerMessage::Room(checksum),
            OFFER => PeerMessage::Offer { priority: checksum },
            CHOSEN => PeerMessage::Chosen,
            RESEND => PeerMessage::Resend,
            IMPAIRED => PeerMessage::Impaired(impairment_of(checksum)),
            ACCEPTS => PeerMessage::Accepts(checksum),
            CHECKSUM_QUESTION => PeerMessage::ChecksumQuestion,
            LogIndex(tagged) => {
                let [tag, ..] = tagged.to_be_bytes();
                let measured = match tag & !1 {
                    CHECKSUM => Measured::Checksum(checksum),
                    MISSED => Measured::Missed,
                    WITHHELD if checksum == 0 => Measured::Withheld,
                    WITHHELD if checksum == 1 => Measured::Off,
                    WITHHELD => Measured::Refuted,
                    _ => return PeerMessage::Unknown(index, checksum),
                };
                let aspect = if tag & 1 == 0 { Aspect::Responses } else { Aspect::State };
                let index = LogIndex(tagged % (1 << INDEX_BITS));
                PeerMessage::Checksum(Measurement { aspect, index, measured })
            }
        }
    }

    pub(super) fn to_numbers(self) -> (LogIndex, u32) {
        match self {
            PeerMessage::Checksum(Measurement { aspect, index, measured }) => {
                let (tag, checksum) = match measured {
                    Measured::Checksum(checksum) => (CHECKSUM, checksum),
                    Measured::Missed => (MISSED, 0),
                    Measured::Withheld => (WITHHELD, 0),
                    Measured::Off => (WITHHELD, 1),
                    Measured::Refuted => (WITHHELD, 2),
                };
                let tag = u64::from(tag + aspect as u8) << INDEX_BITS;
                (LogIndex(tag + index.0 % (1 << INDEX_BITS)), checksum)
            }
            PeerMessage::ChecksumQuestion => (CHECKSUM_QUESTION, 0),
            PeerMessage::Accepts(value) => (ACCEPTS, value),
            PeerMessage::Unknown(tag, value) => (tag, value),
            PeerMessage::VersionQuestion => (VERSION_QUESTION, u32::MAX),
            PeerMessage::VersionAnswer(SupportedVersions {
                machine,
                library,
                holds_library_back,
                migrations,
            }) => {
                let library = library | u32::from(if holds_library_back { HOLDS_BACK } else { 0 });
                let migrations = u64::from(migrations.map_or(0, NonZeroU16::get));
                let rest = (migrations << 17) + 2 * u64::from(library);
                (LogIndex(PROGRAM + rest), machine)
            }
            PeerMessage::DiskFull(is_full) => (DISK_STATE, is_full.into()),
            PeerMessage::Room(kib) => (ROOM, kib),
            PeerMessage::Offer { priority } => (OFFER, priority),
            PeerMessage::Chosen => (CHOSEN, 0),
            PeerMessage::Resend => (RESEND, 0),
            PeerMessage::Impaired(impairment) => (IMPAIRED, code_of(impairment)),
        }
    }
}
