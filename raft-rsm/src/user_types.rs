//! Serializes the types of the user's state machine, and guards against those that would be read wrongly.
//!
//! | file | contents |
//! |---|---|
//! | [`encode`] | serializes a value of any type, and appends it to a buffer |
//! | [`budget`] | limits the nesting and the memory of a decoded value |
//! | [`check`] | finds the values that postcard would read as other values |
//! | [`self_describing`] | the wrapper for types that postcard cannot carry |
//! | [`canonical`] | the bytes of a value without the order within its maps and sets |
//! | [`containers`] | tells sets from lists |
//! | [`fingerprint`] | the checksums by which the replicas recognize a repeated command |
//! | [`remedy`] | the advice in errors about the user's types |
//! | [`row`] | the bytes of a value that a state machine stores |
//! | [`shape`] | finds the edits of a type that would misread stored data |
//! | [`state`] | the snapshot image of a state that implements `Serialize` and `Deserialize` |

pub(crate) mod budget;
pub(crate) mod canonical;
pub(crate) mod check;
mod containers;
pub(crate) mod encode;
pub(crate) mod fingerprint;
pub(crate) mod remedy;
pub(crate) mod row;
pub(crate) mod self_describing;
pub(crate) mod shape;
pub(crate) mod state;
