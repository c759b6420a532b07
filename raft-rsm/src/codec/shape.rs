//! The shapes of the user's types.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommandShapes(Vec<u8>);

impl CommandShapes {
    pub(crate) fn of<C: DeserializeOwned>(_latest_version: u32) -> CommandShapes {
        CommandShapes::default()
    }

    pub(crate) fn changes_since(&self, _stored: &CommandShapes) -> Changes {
        Changes::default()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    pub(crate) misread: Option<String>,
    pub(crate) other: Option<String>,
    pub(crate) grown: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateShapes(Vec<u8>);

pub(crate) fn while_writing<T>(write: impl FnOnce() -> T) -> (T, StateShapes) {
    (write(), StateShapes::default())
}

pub(crate) fn while_reading<T>(
    _stored: &StateShapes,
    _remedy: &str,
    read: impl FnOnce() -> T,
) -> (T, StateShapes) {
    (read(), StateShapes::default())
}

pub(crate) fn skipped_keys<T>(read: impl FnOnce() -> T) -> (T, Option<String>) {
    (read(), None)
}
