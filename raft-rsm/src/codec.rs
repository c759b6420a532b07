//! The binary formats of everything that is stored or sent.
//!
//! | file | contents |
//! |---|---|
//! | [`entry_codec`] | log entries, on disk and in packets |
//! | [`configuration_codec`] | the members of a cluster |
//! | [`payload`] | the payload of an entry: a command with its session or name, or an entry without a command |
//! | [`image`] | the header of a snapshot image |
//! | [`packet`] | the packets that nodes send each other |
//! | [`packet_codec`] | the bytes of these packets |
//! | [`encode`] | serializes a value of any type, and appends it to a buffer |
//! | [`budget`] | limits the nesting and the memory of a decoded value |
//! | [`check`] | finds the values that postcard would read as other values |
//! | [`self_describing`] | the wrapper for types that postcard cannot carry |
//! | [`fingerprint`] | a checksum of a command that ignores the order within its maps |
//! | [`protocol`] | the clients' requests and the nodes' answers |
//! | [`refusal`] | the error texts that affect behaviour, and the functions that classify them |
//! | [`remedy`] | the advice in errors about the user's types |
//! | [`shape`] | finds the edits of a type that would misread stored data |
//! | [`state`] | the snapshot image of a state that implements `Serialize` and `Deserialize` |
//! | [`wire`] | the public functions for packets and requests, for custom transports and tools |

pub(crate) mod budget;
pub(crate) mod check;
pub(crate) mod configuration_codec;
pub(crate) mod encode;
pub(crate) mod entry_codec;
pub(crate) mod fingerprint;
pub(crate) mod image;
pub(crate) mod packet;
pub(crate) mod packet_codec;
pub(crate) mod payload;
pub(crate) mod protocol;
pub(crate) mod refusal;
#[cfg(test)]
pub(crate) mod released;
pub(crate) mod remedy;
pub(crate) mod self_describing;
pub(crate) mod shape;
pub(crate) mod state;
pub mod wire;
