//! The order in which an operation calls the nodes, and its pauses. There is a pause after each attempt, and a
//! attempt consists of as many calls as there are nodes.

use std::time::Duration;

use raft_core::NodeId;

use super::ClientOptions;

/// The state of one operation's search for a node that carries out its request.
#[derive(Default)]
pub(super) struct Route {
    /// The number of failed calls since the last pause.
    tries: usize,
    /// The length of the next pause. It doubles with each pause, up to `backoff_max`.
    backoff: Duration,
    backoff_max: Duration,
    /// A node that did not answer. If other nodes name it as the leader, the client ignores their
    /// hints until the next pause.
    pub(super) silent: Option<NodeId>,
    /// The latest node that has answered since the last pause. It has not carried out the request,
    /// but the client can ask it for the members.
    responder: Option<NodeId>,
    /// Whether a node has tried to carry out the request, or was too busy to try. A node that only answers
    /// that it is not the leader does not count. If this is `false` at the deadline, the next operation first
    /// asks the addresses which nodes listen there.
    pub(super) was_attempted: bool,
    /// The number of pauses so far, which is also the number of finished attempts.
    pauses: u32,
}

impl Route {
    pub(super) fn new(options: &ClientOptions) -> Route {
        Route { backoff: options.backoff_min, backoff_max: options.backoff_max, ..Route::default() }
    }

    /// Records that `node` has answered, but has not carried out the request.
    pub(super) fn hear(&mut self, node: NodeId) {
        self.responder = Some(node);
    }

    /// Records that `node` has tried to carry out the request without success, or was too busy to
    /// try.
    pub(super) fn attempted_by(&mut self, node: NodeId) {
        self.hear(node);
        self.was_attempted = true;
    }

    /// Moves on to `hint`, the node that `node` has named as the leader. If the hint is of no use,
    /// moves on to the next node instead. Returns the pause before the next call, if there is one.
    ///
    /// There is a pause if the client has made as many calls since the last pause as there are
    /// nodes. Without this pause, two nodes that name each other as the leader would be called in
    /// turn as fast as they answer.
    pub(super) fn follow(
        &mut self,
        node: &mut NodeId,
        hint: NodeId,
        nodes: &[NodeId],
    ) -> Option<Duration> {
        if hint == *node || self.silent == Some(hint) || !nodes.contains(&hint) {
            return self.next(node, nodes);
        }
        *node = hint;
        self.count(nodes)
    }

    /// Moves on to the next node. Returns a pause if the client has made as many calls since the
    /// last pause as there are nodes.
    pub(super) fn next(&mut self, node: &mut NodeId, nodes: &[NodeId]) -> Option<Duration> {
        if let Some(next) = following(*node, nodes) {
            *node = next;
        }
        self.count(nodes)
    }

    /// Prepares the attempt after a pause, and returns two values. The first is the node to ask for the current
    /// members, if any. The second says whether the attempt calls all known nodes, and not only the members.
    pub(super) fn next_attempt(&mut self) -> (Option<NodeId>, bool) {
        const ATTEMPTS_OF_MEMBERS: u32 = 4;
        let responder = self.responder.take();
        // If no member answers, or the members fail for several attempts, the list of members may be outdated.
        // The client then calls all known nodes.
        let calls_all = responder.is_none() || self.pauses >= ATTEMPTS_OF_MEMBERS;
        // If only the first attempt has failed, the client does not ask for the members yet. The likely cause
        // is an election, so the client first calls the known members again.
        (responder.filter(|_| self.pauses != 1), calls_all)
    }

    fn count(&mut self, nodes: &[NodeId]) -> Option<Duration> {
        self.tries += 1;
        if self.tries < nodes.len() { None } else { self.pause() }
    }

    pub(super) fn pause(&mut self) -> Option<Duration> {
        self.tries = 0;
        self.silent = None;
        self.pauses += 1;
        let pause = self.backoff;
        self.backoff = self.backoff.saturating_mul(2).min(self.backoff_max);
        Some(pause)
    }

    /// Returns the pause before the next try if the table of client sessions or of command names is full.
    /// This pause is long for two reasons: space is freed only when sessions end or expire, which takes
    /// seconds, and each try may add an entry to the log.
    pub(super) fn pause_for_room(&mut self) -> Option<Duration> {
        const PAUSES: u32 = 32;
        self.pause().map(|pause| pause.saturating_mul(PAUSES))
    }
}

/// Returns the node with the next higher id, or the first node after the last one. `nodes` must be sorted.
pub(super) fn following(node: NodeId, nodes: &[NodeId]) -> Option<NodeId> {
    nodes.iter().find(|other| **other > node).or(nodes.first()).copied()
}

/// Returns a random duration between half of `pause` and all of it, so that clients do not all retry at the
/// same time.
pub(crate) fn jitter(pause: Duration, random: u64) -> Duration {
    const STEPS: u32 = 1024;
    let step = u32::try_from(random % u64::from(STEPS)).unwrap_or(0);
    pause / 2 + (pause / 2).saturating_mul(step) / STEPS
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    #[test]
    fn pause_follows_each_attempt_and_doubles_up_to_limit() {
        let options = ClientOptions::default();
        let mut route = Route::new(&options);
        let mut node = NodeId(2);
        let mut pauses = Vec::new();
        let mut visited = Vec::new();
        for _ in 0..18 {
            visited.push(node.0);
            pauses.extend(route.next(&mut node, &NODES));
        }
        assert_eq!(visited[..6], [2, 3, 1, 2, 3, 1]);
        let expected = [10, 20, 40, 80, 160, 160].map(Duration::from_millis);
        assert_eq!(pauses, expected);
    }

    #[test]
    fn hint_is_followed_unless_circular_or_to_silent_node() {
        let mut route = Route::new(&ClientOptions::default());
        let mut node = NodeId(1);
        assert_eq!(route.follow(&mut node, NodeId(3), &NODES), None);
        assert_eq!(node, NodeId(3));
        assert_eq!(route.follow(&mut node, NodeId(1), &NODES), None);
        assert!(route.follow(&mut node, NodeId(3), &NODES).is_some());
        let mut route = Route::new(&ClientOptions::default());
        route.silent = Some(NodeId(3));
        let mut node = NodeId(1);
        assert_eq!(route.follow(&mut node, NodeId(3), &NODES), None);
        assert_eq!(node, NodeId(2));
    }

    #[test]
    fn pauses_for_full_tables_are_32_times_as_long() {
        let mut route = Route::new(&ClientOptions::default());
        let pauses: Vec<Duration> = (0..6).filter_map(|_| route.pause_for_room()).collect();
        assert_eq!(pauses, [320, 640, 1280, 2560, 5120, 5120].map(Duration::from_millis));
    }

    #[test]
    fn jitter_keeps_at_least_half_of_the_pause() {
        let pause = Duration::from_millis(100);
        for random in [0, 1, 511, 1023, u64::MAX] {
            let jittered = jitter(pause, random);
            assert!(jittered >= pause / 2 && jittered <= pause, "{jittered:?}");
        }
    }
}
