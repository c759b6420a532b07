//! The library's binary formats, for everything that is stored or sent. `user_types` handles the user's values in
//! them.
//!
//! | file | contents |
//! |---|---|
//! | [`entry_codec`] | log entries, on disk and in packets |
//! | [`configuration_codec`] | the members of a cluster |
//! | [`payload`] | the payload of an entry: a command with its session or name, or an entry without a command |
//! | [`check`] | the entries and checksums by which the replicas compare their results |
//! | [`image`] | the header of a snapshot image |
//! | [`packet`] | the packets that nodes send each other |
//! | [`packet_codec`] | the bytes of these packets |
//! | [`peer_message`] | the messages between nodes that are not part of Raft |
//! | [`host_message`] | the messages between hosts |
//! | [`protocol`] | the clients' requests and the nodes' answers |
//! | [`refusal`] | the error texts that affect behaviour, and the functions that classify them |
//! | [`wire`] | the public functions for packets and requests, for custom transports and tools |

pub(crate) mod check;
pub(crate) mod configuration_codec;
pub(crate) mod entry_codec;
pub(crate) mod host_message;
pub(crate) mod image;
pub(crate) mod packet;
pub(crate) mod packet_codec;
pub(crate) mod payload;
pub(crate) mod peer_message;
pub(crate) mod protocol;
pub(crate) mod refusal;
#[cfg(test)]
pub(crate) mod released;
pub mod wire;
