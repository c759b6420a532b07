//! Binds a borrowed value in each accepted version of rusqlite.
//!
//! The owned `Value` would work in all of them, but it cannot hold a text that is not UTF-8, and a database can.

use rusqlite::ToSql;
use rusqlite::types::ValueRef;

/// Takes the place of the enum that rusqlite 0.44 has removed. That version binds a `ValueRef` directly.
#[allow(non_snake_case, unused_imports, reason = "it imitates an enum of rusqlite 0.43")]
mod ToSqlOutput {
    pub(super) use std::convert::identity as Borrowed;
}

pub(crate) fn parameter_of(value: ValueRef<'_>) -> impl ToSql {
    // In rusqlite 0.43, this imports the real `ToSqlOutput`, which hides the module above.
    #[allow(unused_imports, reason = "only rusqlite 0.43 needs it")]
    use rusqlite::types::*;
    ToSqlOutput::Borrowed(value)
}
