//! The tests of this package are in `tests`. This file only adds the doctests of one guide of `raft-rsm`.

#[cfg(doctest)]
#[doc = include_str!("../../../raft-rsm/src/guide/embedding")]
mod embedding {}
