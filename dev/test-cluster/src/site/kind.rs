//! The kinds of sites, and a macro that runs a test on each kind.

/// Where the replicas of a [`Site`](super::Site) keep their data.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Single nodes with the library's files.
    Files,
    /// Single nodes with a storage of the user. `RedbStorage` serves as that storage.
    OwnStorage,
    /// Single nodes from `Raft::start`, whose storages and network are in memory.
    Memory,
    /// Hosts, whose replicas share a log.
    Hosts,
}

/// Which replicas campaign when they hear no leader. A replica always campaigns if it is the only voter, or if
/// its leader hands over or disconnects.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Elections {
    Normal,
    /// Only this replica campaigns. It then leads even while no majority answers, but hands over if a write is slow.
    OnlyBy(u64),
    Never,
}

/// Turns each function that takes a [`Kind`] into the tests `on_nodes::NAME`, `on_own_storage::NAME` and
/// `on_hosts::NAME`. The functions after `; except on own storage:` get only the first and the last.
#[macro_export]
macro_rules! on_each_kind {
    ($($test:ident)* $(; except on own storage: $($other:ident)*)?) => {
        mod on_nodes {
            $crate::on_each_kind!(@Files $($test)* $($($other)*)?);
        }
        mod on_own_storage {
            $crate::on_each_kind!(@OwnStorage $($test)*);
        }
        mod on_hosts {
            $crate::on_each_kind!(@Hosts $($test)* $($($other)*)?);
        }
    };
    (@$kind:ident $($test:ident)*) => {
        $(#[test] fn $test() { super::$test($crate::Kind::$kind) })*
    };
}
