//! This crate has no code. Its `Cargo.toml` lets all test commands share one build.
