//! Runs a test on each kind of TCP sockets.

use raft_rsm::{ConnectOptions, ServeOptions};

#[derive(Copy, Clone)]
pub(crate) enum Sockets {
    Std,
    Tokio,
}

impl Sockets {
    pub(crate) fn serve(self, options: ServeOptions) -> ServeOptions {
        match self {
            Sockets::Std => options,
            Sockets::Tokio => options.tokio(crate::transport_tokio::runtime().handle().clone()),
        }
    }

    pub(crate) fn connect(self, options: ConnectOptions) -> ConnectOptions {
        match self {
            Sockets::Std => options,
            Sockets::Tokio => options.tokio(crate::transport_tokio::runtime().handle().clone()),
        }
    }
}

/// Turns each function that takes [`Sockets`] into two tests, one for each transport.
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

pub(crate) use on_both_transports;
