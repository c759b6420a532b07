//! MapReduce.

fn main() {}
