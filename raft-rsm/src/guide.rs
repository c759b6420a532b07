//! The guides for programmers. This module exists only in the documentation.
//!
//! # Other pages
//!
//! The documentation of `raft-service` has an introduction, recipes, and questions and answers. The
//! README of the repository leads to the other pages of the manual, such as `docs/operations.md`,
//! `docs/compatibility.md` and `CHANGELOG.md`. The examples are in `raft-rsm/examples`.

// Each page is a generated copy of a page in `docs`, because a package cannot include files outside
// its folder, and a clone on Windows has no symbolic links. Edit the page in `docs`, and run
// `BLESS=1 cargo test -p raft-service --test it guides`.
//
// A page defines its links as paths in the repository. `links.txt` defines the same labels for
// rustdoc, and comes first because the first definition of a label wins. With the feature `testing`,
// `testing-links.txt` leads to the items of that feature instead of to the list of features.

#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/state-machine")]
pub mod state_machine {}

#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/types")]
pub mod types {}

#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/client-and-errors")]
pub mod client_and_errors {}

#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/consistency")]
pub mod consistency {}

#[cfg_attr(feature = "testing", doc = include_str!("guide/testing-links.txt"))]
#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/upgrades")]
pub mod upgrades {}

#[cfg_attr(feature = "testing", doc = include_str!("guide/testing-links.txt"))]
#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/databases")]
pub mod databases {}

#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/hosts")]
pub mod hosts {}

// `dev/system-tests` runs the doctests of this guide, because they need crates that take long to build.
#[cfg(not(doctest))]
#[cfg_attr(feature = "testing", doc = include_str!("guide/testing-links.txt"))]
#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/embedding")]
pub mod embedding {}

#[cfg_attr(feature = "testing", doc = include_str!("guide/testing-links.txt"))]
#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/own-storage")]
pub mod own_storage {}

#[cfg_attr(feature = "testing", doc = include_str!("guide/testing-links.txt"))]
#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/own-transport")]
pub mod own_transport {}
