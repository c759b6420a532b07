//! Nodes that restart with another program.

mod ledger;
mod outvoted;
mod replays;
mod services;
mod shapes;
mod steps;
