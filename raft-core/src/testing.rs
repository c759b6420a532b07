//! A cluster in memory, for unit tests.
