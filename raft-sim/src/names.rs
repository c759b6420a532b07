//! Converts the names of tasks and of blocking work to types.
//!
//! The methods of [`raft_rsm::Runtime`] identify a task or a piece of work only by a name, so the simulator
//! receives text. Only this file compares such names; all other code matches on [`TaskKind`] and [`WorkKind`].

pub(crate) const START_TASK: &str = "start";
pub(crate) const SERVICE_TASK: &str = "service";
pub(crate) const DELIVERY_TASK: &str = "deliver";

/// What the executor has run in a step.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum TaskKind {
    /// The simulator's task that starts a node or a host.
    Start,
    /// A task of the service, in the process of a node.
    Service,
    /// The simulator's delivery of a packet, a request or the notice of a closed connection to a process.
    Delivery,
    /// The library's driver of a replica.
    Driver,
    /// The library's task for the beats between hosts.
    Beats,
    Other,
}

impl TaskKind {
    pub(crate) fn of(name: &str) -> TaskKind {
        match name {
            START_TASK => TaskKind::Start,
            SERVICE_TASK => TaskKind::Service,
            DELIVERY_TASK => TaskKind::Delivery,
            "raft" => TaskKind::Driver,
            "beats" => TaskKind::Beats,
            _ => TaskKind::Other,
        }
    }
}

/// The kind of a piece of blocking work. It determines how much virtual time the work takes.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum WorkKind {
    /// The state machine applies commands.
    Apply,
    /// The state machine answers a query.
    Query,
    /// Work that the disk delays.
    Disk,
    /// Disk work that packs segments. Nothing waits for it, so it may be far later than other work.
    Packing,
    /// Work that takes no time.
    Other,
}

impl WorkKind {
    pub(crate) fn of(name: &str) -> WorkKind {
        match name {
            "apply" => WorkKind::Apply,
            "query" => WorkKind::Query,
            "baseline" | "hash state" | "load" | "open snapshot" | "open storage" | "read"
            | "remove segments" | "read snapshot" | "receive snapshot" | "snapshot"
            | "spare segment" | "write" => WorkKind::Disk,
            "pack segments" => WorkKind::Packing,
            _ => WorkKind::Other,
        }
    }
}
