//! Measures the snapshots of a large state, and the restart of a slow state machine.

fn main() {}
