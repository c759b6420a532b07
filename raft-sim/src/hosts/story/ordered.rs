//! A caller with ordered sessions, which works beside the other users of the groups.

use futures::{FutureExt, TryFutureExt};
use raft_rsm::Options;
use raft_rsm::host::GroupId;

use super::{GROUPS, Machine, Story};
use crate::Random;
use crate::checkers::session_order::{Call, SessionOrder};
use crate::hosts::chain::INADMISSIBLE;
use crate::workload::ordered::OrderedCaller;

const CLIENT: u64 = 12;

/// A command with this bit is longer than the others, and has at least [`LARGE_BYTES`].
const LARGE: u64 = 1 << 62;
const LARGE_BYTES: usize = 8;

fn draw(seed: u64) -> Option<Random> {
    let mut random = Random::new(seed).fork("uses ordered sessions");
    random.chance(0.33).then_some(random)
}

/// Gives some of the caller's groups a small session table, or lets short commands overtake large ones.
pub(in crate::hosts) fn draw_options(seed: u64, group: GroupId, options: &mut Options) {
    if let Some(random) = draw(seed).filter(|_| GROUPS.contains(&group)) {
        let mut random = random.fork(&group.to_string());
        options.session_bytes_max = *random.choose(&[400, options.session_bytes_max]);
        options.large_command_bytes = random.chance(0.5).then_some(LARGE_BYTES);
    }
}

impl Story<'_> {
    pub(super) async fn use_ordered_sessions(&self) -> Vec<(GroupId, SessionOrder)> {
        let world = self.world;
        let mut sessions = Vec::new();
        let Some(random) = draw(world.setup.seed) else { return sessions };
        let mut caller = OrderedCaller {
            executor: world.executor.clone(),
            random,
            next_command: CLIENT << 32,
            pause_max: world.setup.busy_for / 20,
            until: world.setup.busy_for,
        };
        while caller.pause().await {
            let id = *caller.random.choose(&GROUPS);
            let host = world.host(*caller.random.choose(&world.ids));
            let session = match host.and_then(|it| it.group::<Machine>(id).ok()) {
                Some(replica) => {
                    world.count("ordered sessions at a node");
                    replica.forwarding().session().ordered()
                }
                None => world.client(CLIENT).group::<Machine>(id).session().ordered(),
            };
            let propose = |command| session.propose(&command).map_ok(|state| state.0).boxed();
            let make = |call| match call {
                Call::Command(number) => {
                    propose(if number % 4 == 0 { number | LARGE } else { number })
                }
                Call::Inadmissible => propose(INADMISSIBLE),
                Call::Query => session.query(&()).map_ok(|state| state.0).boxed(),
                Call::Close => {
                    let session = session.clone();
                    async move { session.close().await.map(|()| 0) }.boxed()
                }
            };
            sessions.push((id, caller.use_session(&make, &|name| world.count(name)).await));
        }
        sessions
    }

    pub(super) fn check_order(&self, sessions: &[(GroupId, SessionOrder)]) {
        for (id, order) in sessions {
            let log = Vec::from_iter(self.checks.commands(*id).into_iter().map(|it| it & !LARGE));
            // The hosts refuse commands before the group exists, and before their version is in force.
            order
                .check(&log, true)
                .unwrap_or_else(|problem| panic!("group {id}: session order: {problem}"));
        }
    }
}
