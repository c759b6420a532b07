//! The messages between drivers that are not part of Raft, and their encoding as two numbers.
//!
//! On the wire, each of them has an index and a 32-bit value. For a checksum of a state, the index is that of the log.
//! Each other kind has a tag in its place, which is a very high index that no log ever reaches. A node that does not
//! know a tag ignores the message.

use std::num::NonZeroU16;

use raft_core::LogIndex;

use crate::status::Impairment;
use crate::versions::{FIRST, LIBRARY_MIN};

const VERSION_QUESTION: LogIndex = LogIndex(u64::MAX);
const DISK_STATE: LogIndex = LogIndex(u64::MAX - 2);
const OFFER: LogIndex = LogIndex(u64::MAX - 3);
const CHOSEN: LogIndex = LogIndex(u64::MAX - 4);
const RESEND: LogIndex = LogIndex(u64::MAX - 5);
const IMPAIRED: LogIndex = LogIndex(u64::MAX - 6);
const COMPARED: LogIndex = LogIndex(u64::MAX - 7);
const ROOM: LogIndex = LogIndex(u64::MAX - 8);
/// These tags take only the highest byte. The other bytes hold a log index.
const TAG_BITS: u64 = 0xff << 56;
const RESTARTED: u64 = 0xf0 << 56;
const OUTVOTED: u64 = 0xf1 << 56;
const RESPONSES_QUESTION: u64 = 0xf2 << 56;
const RESPONSES_ANSWER: u64 = 0xf3 << 56;
const TENTATIVE_QUESTION: u64 = 0xf4 << 56;
/// The 2^33 indexes from this one on encode [`SupportedVersions`]. The index is `PROGRAM + 2^17 * migrations +
/// 2 * library`. A reader ignores the lowest bit.
const PROGRAM: u64 = u64::MAX - (1 << 34);
const PROGRAM_LAST: u64 = PROGRAM + (1 << 33) - 1;
/// This bit of `library` stands for [`SupportedVersions::holds_library_back`].
const HOLDS_BACK: u16 = 1 << 15;

/// The running checksum at an index at which all replicas compare their states.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct ChecksumPoint {
    /// The last entry that the checksum covers.
    pub index: LogIndex,
    pub(crate) checksum: u32,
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
    /// A checksum of the sender's state.
    Checksum(ChecksumPoint),
    /// The sender has restarted, so its earlier checksums are void. It asks for the checksums from this index on.
    Restarted(LogIndex),
    /// Ends the answer to `Restarted`.
    Compared,
    /// A majority had this checksum, and the receiver had another one.
    Outvoted(ChecksumPoint),
    /// A checksum for the sender's baseline. It stops no node. The receiver answers with its own checksum.
    ResponsesQuestion(ChecksumPoint),
    /// The answer to `ResponsesQuestion` or `TentativeQuestion`.
    ResponsesAnswer(ChecksumPoint),
    /// Like `ResponsesQuestion`, but the sender has accepted a change, so the receiver ignores a checksum that differs.
    TentativeQuestion(ChecksumPoint),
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
            COMPARED => PeerMessage::Compared,
            LogIndex(tagged) => {
                let point = ChecksumPoint { index: LogIndex(tagged & !TAG_BITS), checksum };
                match tagged & TAG_BITS {
                    RESTARTED => PeerMessage::Restarted(point.index),
                    OUTVOTED => PeerMessage::Outvoted(point),
                    RESPONSES_QUESTION => PeerMessage::ResponsesQuestion(point),
                    RESPONSES_ANSWER => PeerMessage::ResponsesAnswer(point),
                    TENTATIVE_QUESTION => PeerMessage::TentativeQuestion(point),
                    _ => PeerMessage::Checksum(ChecksumPoint { index, checksum }),
                }
            }
        }
    }

    pub(super) fn to_numbers(self) -> (LogIndex, u32) {
        let tagged = |tag: u64, index: LogIndex| LogIndex(tag | (index.0 & !TAG_BITS));
        match self {
            PeerMessage::Checksum(point) => (point.index, point.checksum),
            PeerMessage::Restarted(index) => (tagged(RESTARTED, index), 0),
            PeerMessage::Compared => (COMPARED, 0),
            PeerMessage::Outvoted(it) => (tagged(OUTVOTED, it.index), it.checksum),
            PeerMessage::ResponsesQuestion(it) => {
                (tagged(RESPONSES_QUESTION, it.index), it.checksum)
            }
            PeerMessage::ResponsesAnswer(it) => (tagged(RESPONSES_ANSWER, it.index), it.checksum),
            PeerMessage::TentativeQuestion(it) => {
                (tagged(TENTATIVE_QUESTION, it.index), it.checksum)
            }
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
