//! Tests of a user's own `Database` on a key/value engine, with right and wrong glue.

mod check;
mod engine;
mod glue;
mod nodes;
