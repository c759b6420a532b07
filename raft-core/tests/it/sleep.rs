//! The sleep of idle groups on hosts. `docs/internals/sleep.md` describes the rules.

mod contact;
mod hosts;
mod promises;
mod timers;
mod traps;
