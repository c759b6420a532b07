//! One planted fault for each rule of the suite for storages. The suite also runs without a fault.

#![allow(clippy::wildcard_enum_match_arm, reason = "each place knows only its own faults")]

mod rules;
mod storage;
mod storage_files;

use self::rules::{assert_breaks, planted};
