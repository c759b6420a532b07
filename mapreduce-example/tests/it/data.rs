//! Tests of data processing. They run the tasks of a job one by one, without a coordinator.

mod balance;
mod compressed;
mod damage;
mod equality;
mod failures;
mod growth;
mod harness;
mod inputs;
mod merged;
mod publication;
mod registry;
mod requests;
mod signs;
mod texts;
