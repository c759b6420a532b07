//! Measures the layers above the core, on Unix.
//!
//! | module | contents |
//! |---|---|
//! | `compare` | the program `compare`: its command line, scenarios and report |
//! | `growth` | the program `growth` |
//! | `layers` | the clusters for the criterion benchmark `service` |
//! | `contestant` | the interfaces, settings and checks that all implementations share |
//! | `replicas` | this library in one process |
//! | `kv` | this library in three processes |
//! | `peers` | the other implementations, with the feature `peers` |
//! | `load` | concurrent clients |
//! | `network` | a network of function calls |
//! | `process` | the runtime, signals, CPU time and server processes |

mod compare;
mod contestant;
mod growth;
mod kv;
mod layers;
mod load;
mod network;
#[cfg(feature = "peers")]
mod peers;
mod process;
mod replicas;

pub use self::compare::compare;
pub use self::growth::growth;
pub use self::layers::{in_one_process, in_three_processes};
