//! A replicated counter that carries Raft over the port of its application.
//!
//! [`upgrade`] and `grpc` connect the library to a protocol. [`app`] is the application around either one.

pub mod app;
pub mod counter;
#[cfg(feature = "tonic")]
pub mod grpc;
mod login;
pub mod upgrade;
