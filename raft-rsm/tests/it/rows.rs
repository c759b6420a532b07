//! Tests of the key/value layer, without a node.

mod engines;
