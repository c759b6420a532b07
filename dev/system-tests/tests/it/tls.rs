//! Tests of mutual TLS, on real sockets and with both transports.

/// Turns each function into two tests, one for each transport.
macro_rules! on_both_transports {
    ($($name:ident)*) => {
        mod on_threads {
            $(#[test] fn $name() { super::$name(super::Sockets::Std); })*
        }
        mod on_tokio {
            $(#[test] fn $name() { super::$name(super::Sockets::Tokio); })*
        }
    };
}

mod automatic;
mod backup;
mod changes;
mod connections;
mod files;
mod forwarding;
mod harness;
mod hosts;
mod plain_addresses;
mod refusals;
mod reloads;
mod remedies;
mod streams;
