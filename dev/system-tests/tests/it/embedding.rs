//! Nodes on the streams, the transport or the storage of an application.

mod followers;
pub(crate) mod hub;
mod own_storage;
pub(crate) mod pipes;
mod plug_ins;
pub(crate) mod site;
mod streams;
