//! The guides for a first service. This module exists only in the documentation.
//!
//! # Other pages
//!
//! The [guides of `raft-rsm`](../../raft_rsm/guide/index.html) explain state machines, errors,
//! consistency, upgrades and databases. The README of the repository leads to the other pages of the
//! manual, such as `docs/operations.md`, the simulator `raft-sim`, the folder `deploy`, and the
//! examples, of which `kv-example/examples/minimal.rs` is the first to read.

// Each page is a generated copy of a page in `docs`, because a package cannot include files outside
// its folder, and a clone on Windows has no symbolic links. Edit the page in `docs`, and run
// `BLESS=1 cargo test -p raft-service --test it guides`.
//
// A page defines its links as paths in the repository. `links.txt` defines the same labels for
// rustdoc, and comes first because the first definition of a label wins.

#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/getting-started")]
pub mod getting_started {}

#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/recipes")]
pub mod recipes {}

#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/faq")]
pub mod faq {}

#[doc = include_str!("guide/links.txt")]
#[doc = include_str!("guide/comparison")]
pub mod comparison {}
