//! Measures the layers above the core, on Unix.
//!
//! | module | contents |
//! |---|---|
//! | `compare` | the program `compare`: its command line, scenarios and report |
//! | `growth` | the program `growth` |
//! | `large` | the program `large` |
//! | `interfaces` | `compare interfaces`: each interface on each kind of state |
//! | `layers` | the clusters for the criterion benchmark `service` |
//! | `contestant` | the interfaces, settings and checks that all implementations share |
//! | `replicas` | this library in one process |
//! | `kv` | this library in three processes |
//! | `http` | the same processes with clients that use HTTP |
//! | `manual` | a store that is written and started as the manual teaches |
//! | `sql` | inserts into SQLite, in three processes of `raft-sqlite` or of hiqlite |
//! | `hosts` | many groups in three processes |
//! | `bare_log` | the least that a replicated log can do, in three processes |
//! | `peers` | the other implementations, with the feature `peers` |
//! | `load` | concurrent clients, in a closed or an open loop, or in a pipeline |
//! | `network` | a network of function calls |
//! | `delay` | a long link between processes |
//! | `process` | the runtime, signals, CPU time and server processes |

mod bare_log;
mod compare;
mod contestant;
mod delay;
mod growth;
mod hosts;
mod http;
mod interfaces;
mod kv;
mod large;
mod layers;
mod load;
mod manual;
mod network;
#[cfg(feature = "peers")]
mod peers;
mod process;
mod replicas;
mod sql;
mod system_calls;

pub use self::compare::compare;
pub use self::growth::growth;
pub use self::large::large;
pub use self::layers::{in_one_process, in_three_processes};
