//! A state in ordered rows on disk, which may be larger than the memory. You write `apply` and `query`. The library
//! commits the rows, takes and restores snapshots, and finds damage.
//!
//! | Task | Items |
//! |---|---|
//! | Write the state machine | [`RowMachine`], [`Rows`] |
//! | Run it | [`RowStore`], and `RedbEngine` with the feature `redb` |
//! | Use another key/value engine | [`Engine`], [`View`], [`Batch`], `testing::check_engine` |
//!
//! [The guide](crate::guide::databases) has a complete program.

// | file | job |
// |---|---|
// | `machine.rs`, `engine.rs` | the traits that a user implements |
// | `store.rs` | joins a machine and an engine into a `StateMachine` with a `Database` |
// | `opened.rs` | commits, saves and restores |
// | `committed.rs` | writes the batches, and hands out frozen rows |
// | `head.rs` | the records that tie the bookmark to the rows |
// | `table.rs` | the rows as the machine sees them |
// | `checked.rs` | the checksums of the rows, and their sum |
// | `cache.rs` | those checksums in memory |
// | `overlay.rs` | reads an engine through a map of changes |
// | `image.rs` | the format of snapshots |

mod cache;
mod checked;
mod committed;
mod engine;
mod head;
mod image;
mod machine;
mod memory;
mod opened;
mod overlay;
#[cfg(feature = "redb")]
mod redb;
mod store;
mod table;

pub use self::engine::{Batch, Engine, View};
pub use self::machine::RowMachine;
pub use self::memory::MemoryEngine;
pub use self::opened::adopt;
#[cfg(feature = "redb")]
pub use self::redb::RedbEngine;
pub use self::store::RowStore;
pub use self::table::Rows;

/// A key and its value.
type Row = (Vec<u8>, Vec<u8>);

/// The kind of this error makes the node rebuild its database.
fn damaged(problem: impl Into<String>) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, problem.into())
}
