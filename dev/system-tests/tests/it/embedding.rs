//! Nodes on the streams, the transport or the storage of an application.

mod error_texts;
mod followers;
pub(crate) mod hub;
pub(crate) mod own_storage;
pub(crate) mod pipes;
mod plug_ins;
mod streams;
pub(crate) mod sum;
mod witness;
