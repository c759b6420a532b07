//! Tests the contract between the core and its driver, as the documentation of the crate describes
//! it. Each sentence of the contract has its own test.

mod answers;
mod changes;
mod checked_changes;
mod driver;
mod effects;
mod failover;
mod fetches;
mod getters;
mod idle;
mod limits;
mod log;
mod read_rounds;
mod refusals;
mod replay;
mod requests;
#[cfg(feature = "serde")]
mod serialized;
mod slow_links;
mod successors;
mod wrong_drivers;
