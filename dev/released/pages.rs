//! The Rust blocks in the pages of the previous release. `.ci/released` replaces each line `// block PAGE N`
//! with the Nth Rust block of that page. A fragment that is missing here is an excerpt from an example,
//! except for the line of `docs/tls.md` that needs aws-lc.

/// The blocks of these pages run as doctests.
#[cfg(doctest)]
mod whole_pages {
    #[doc = include_str!("README.md")]
    mod readme {}
    #[doc = include_str!("raft-core/README.md")]
    mod core_readme {}
    #[doc = include_str!("raft-core/src/guide.md")]
    mod core_guide {}
    #[doc = include_str!("docs/client-and-errors.md")]
    mod client_and_errors {}
    #[doc = include_str!("docs/databases.md")]
    mod databases {}
    #[doc = include_str!("docs/embedding.md")]
    mod embedding {}
    #[doc = include_str!("docs/getting-started.md")]
    mod getting_started {}
    #[doc = include_str!("docs/hosts.md")]
    mod hosts {}
    #[doc = include_str!("docs/recipes.md")]
    mod recipes {}
    #[doc = include_str!("docs/state-machine.md")]
    mod state_machine {}
    #[doc = include_str!("docs/upgrades.md")]
    mod upgrades {}
}

use std::error::Error;
use std::time::Duration;

use raft_rsm::{Cluster, ConnectOptions, NodeId, Raft, ServeOptions};

// The fragments name state machines that they do not define.
use inventory::{Inventory as Counter, Inventory as Queue};

type Done = Result<(), Box<dyn Error>>;

mod inventory {
    // block docs/getting-started.md 1
}

mod inventory_service {
    use crate::inventory;
    // block docs/getting-started.md 2
}

mod inventory_client {
    use crate::inventory;
    // block docs/getting-started.md 3
}

mod host {
    use crate::{Counter, Queue};
    // block docs/operating-hosts.md 1
}

mod readiness {
    use raft_rsm::{Raft, testing::Counter};
    // block docs/embedding.md 3
}

mod compression {
    // block docs/recipes.md 4
}

mod sqlite {
    // block docs/sqlite.md 1
}

mod word_count {
    use std::io::{self, Write};

    use mapreduce_example::job::{Combine, Emitter, Job, Piece};
    use mapreduce_example::jobs::words;

    struct WordCount;
    // block mapreduce-example/README.md 1
}

async fn configuration(cluster: Cluster, machine: Counter) -> Done {
    // block docs/configuration.md 1
    Ok(())
}

async fn tls(cluster: Cluster, id: NodeId, machine: Counter) -> Done {
    use raft_rsm::transport::Tls;
    // block docs/tls.md 1
    Ok(())
}

fn dashboard(cluster: Cluster, raft: Raft<Counter>, app: axum::Router) {
    // block raft-dashboard/README.md 1
}

fn simulation(workload: fn() -> raft_sim::Requests<Counter>) -> Done {
    use inventory::Inventory;
    use raft_sim::Simulation;
    // block raft-sim/README.md 2
    Ok(())
}

struct Resource;

impl Resource {
    async fn write<T>(&self, _token: T, _data: ()) -> Done {
        Ok(())
    }
}

async fn lock(
    client: raft_rsm::Client<kv_example::store::Store>,
    runtime: std::sync::Arc<dyn raft_rsm::runtime::Runtime>,
    resource: Resource,
    data: (),
) -> Done {
    use kv_example::clerk::Clerk;
    use lock_example::fenced::FencedLock;
    // block lock-example/README.md 1
    Ok(())
}
