//! Lets idle groups sleep, and keeps the replicas that are awake within the host's budgets.
//!
//! | file | job |
//! |---|---|
//! | `beats.rs` | sends the beats to the other hosts, and wakes sleeping replicas |
//! | `link.rs` | the contacts with other hosts, and the budgets that all replicas share |
//! | `driver.rs` | the host's part in each pass of a replica's driver: sleep, turns and budgets |

pub(super) mod beats;
pub(super) mod driver;
pub(super) mod link;
