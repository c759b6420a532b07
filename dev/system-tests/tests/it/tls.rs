//! Tests of mutual TLS, on real sockets and with both transports.

mod authority;
mod automatic;
mod backup;
mod changes;
mod connections;
mod files;
mod forwarding;
mod hosts;
mod keys;
mod load;
mod plain_addresses;
mod refusals;
mod reloads;
mod remedies;
mod secured;
mod streams;
