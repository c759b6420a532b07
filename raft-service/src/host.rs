//! The process, the HTTP routes and the commands for hosts of many groups. [`crate::Service::host`] combines
//! them. They build on the parts for a single node in `node`, `http` and `operator`.
//!
//! | file | content |
//! |---|---|
//! | `process` | the command `host`, which runs a host |
//! | `http` | the routes of a host |
//! | `commands` | the operator's commands `hosts`, `group` and `drain` |

pub(crate) mod commands;
pub(crate) mod http;
pub(crate) mod process;
