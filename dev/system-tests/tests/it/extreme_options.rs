//! Starts nodes, hosts and clients with extreme values of their options. Each value must be refused at the
//! start, or cause a warning, or the cluster must work.

use std::assert_matches;
use std::path::Path;
use std::pin::pin;
use std::sync::LazyLock;
use std::time::Duration;

use futures::future::{Either, join_all, select};
use quickcheck::{Arbitrary, Gen};
use raft_rsm::host::{GroupError, GroupId, HostOptions};
use raft_rsm::raft_core::Lease;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::transport::TcpLimits;
use raft_rsm::{
    Begin, Client, ClientOptions, Cluster, ClusterId, ConnectOptions, NodeId, Options, Raft,
    Runtime, ServeError, ServeOptions, StopReason, block_on,
};
use test_support::{TIME_LIMIT, eventually, free_address, free_members, short_or_long, wait_until};

use crate::hosts::Sum;
use crate::logs::{count_lines, has_line, record_logs};

#[derive(Copy, Clone, Debug, PartialEq)]
enum Extreme {
    Zero,
    One,
    Max,
}

const EXTREMES: [Extreme; 3] = [Extreme::Zero, Extreme::One, Extreme::Max];

trait HasExtremes {
    fn at(extreme: Extreme) -> Self;
}

macro_rules! extremes {
    ($($type:ty: $values:expr;)*) => {
        $(impl HasExtremes for $type {
            fn at(extreme: Extreme) -> $type {
                $values[extreme as usize]
            }
        })*
    };
}

extremes! {
    bool: [false, true, true];
    u32: [0, 1, u32::MAX];
    u64: [0, 1, u64::MAX];
    usize: [0, 1, usize::MAX];
    Duration: [Duration::ZERO, Duration::from_nanos(1), Duration::MAX];
    Lease: [0, 1, u32::MAX].map(|clock_drift_ppm| Lease { clock_drift_ppm });
}

impl<T: HasExtremes> HasExtremes for Option<T> {
    fn at(extreme: Extreme) -> Option<T> {
        Some(T::at(extreme))
    }
}

#[derive(Clone, Debug)]
struct Settings {
    node: Options,
    storage: StorageSettings,
    host: HostSettings,
    limits: TcpLimits,
    client: ClientOptions,
    client_limits: TcpLimits,
}

#[derive(Clone, Debug)]
struct StorageSettings {
    segment_bytes: u64,
    preallocate_bytes: u64,
}

#[derive(Clone, Debug)]
struct HostSettings {
    groups_max: usize,
    tail_bytes_max: usize,
}

impl Settings {
    fn usual() -> Settings {
        Settings {
            node: Options::new(NodeId(1)),
            storage: StorageSettings { segment_bytes: 1 << 20, preallocate_bytes: 1 << 14 },
            host: HostSettings { groups_max: 10, tail_bytes_max: 1 << 20 },
            limits: TcpLimits::default(),
            client: ClientOptions::default(),
            client_limits: TcpLimits::default(),
        }
    }
}

/// One option. Its name is its path in [`Settings`], with a dot in front.
struct Knob {
    name: &'static str,
    set: fn(&mut Settings, Extreme),
}

macro_rules! knobs {
    ($($($field:ident).+,)*) => {
        &[$(Knob {
            name: concat!($(".", stringify!($field)),+),
            set: |settings, extreme| settings.$($field).+ = HasExtremes::at(extreme),
        }),*]
    };
}

const KNOBS: &[Knob] = knobs! {
    node.core.election_timeout, node.core.heartbeat_interval, node.core.pre_vote,
    node.core.check_quorum, node.core.write_stall_max, node.core.lease, node.core.catch_up_max,
    node.core.seed,

    node.core.limits.command_bytes_max, node.core.limits.message_bytes_max,
    node.core.limits.message_entries_max, node.core.limits.inflight_messages_max,
    node.core.limits.inflight_bytes_max, node.core.limits.uncommitted_bytes_max,
    node.core.limits.uncommitted_entries_max, node.core.limits.tail_bytes_max,
    node.core.limits.applying_bytes_max, node.core.limits.applying_entries_max,
    node.core.limits.kept_entries_max, node.core.limits.kept_bytes_max,
    node.core.limits.write_bytes_max, node.core.limits.reads_pending_max,

    node.snapshot_log_bytes, node.snapshot_log_ratio, node.snapshot_chunk_bytes, node.accept_change,
    node.snapshot_bytes_per_second_max, node.snapshots_sending_max, node.snapshot_bytes_max,
    node.request_timeout, node.apply_stall_max, node.apply_inline_max, node.batch_delay_max,
    node.large_command_bytes, node.snapshot_timeout, node.requests_pending_max,
    node.requests_pending_bytes_max, node.queries_pending_max, node.queries_pending_bytes_max,
    node.packets_pending_max, node.packets_pending_bytes_max, node.reads_at_once_max,
    node.divergence_check_entries, node.version_max, node.session_idle_max, node.sessions_max,
    node.session_bytes_max, node.name_age_max, node.names_max, node.name_bytes_max,
    node.shutdown_timeout, node.verify_start, node.priority, node.witness,

    storage.segment_bytes, storage.preallocate_bytes, host.groups_max, host.tail_bytes_max,

    limits.frame_bytes_max, limits.queue_packets_max, limits.queue_bytes_max,
    limits.connections_max, limits.handshakes_max, limits.requests_inflight_max,
    limits.requests_inflight_bytes_max, limits.answers_bytes_max, limits.connect_timeout,
    limits.handshake_timeout, limits.write_timeout, limits.keep_alive, limits.silence_max,
    limits.idle_max, limits.reconnect_min, limits.reconnect_max, limits.forget_after,
    limits.place_held, limits.shutdown_timeout,

    client.deadline, client.call_timeout, client.call_timeout_max, client.backoff_min,
    client.backoff_max,

    client_limits.frame_bytes_max, client_limits.queue_packets_max, client_limits.queue_bytes_max,
    client_limits.connections_max, client_limits.handshakes_max,
    client_limits.requests_inflight_max, client_limits.requests_inflight_bytes_max,
    client_limits.answers_bytes_max, client_limits.connect_timeout, client_limits.handshake_timeout,
    client_limits.write_timeout, client_limits.keep_alive, client_limits.silence_max,
    client_limits.idle_max, client_limits.reconnect_min, client_limits.reconnect_max,
    client_limits.forget_after, client_limits.place_held, client_limits.shutdown_timeout,
};

/// A low value of these options tells the library to refuse requests, or to give up on them. Such a request
/// need not succeed, but it must end.
const RESTRICTIONS: [&str; 21] = [
    ".node.core.limits.reads_pending_max",
    ".node.snapshot_timeout",
    ".node.requests_pending_max",
    ".node.queries_pending_max",
    ".node.session_idle_max",
    ".node.sessions_max",
    ".node.session_bytes_max",
    ".node.name_age_max",
    ".node.names_max",
    ".node.name_bytes_max",
    ".host.groups_max",
    ".limits.connections_max",
    ".limits.frame_bytes_max",
    ".client.deadline",
    ".client.call_timeout",
    ".client_limits.frame_bytes_max",
    ".client_limits.requests_inflight_max",
    ".client_limits.connect_timeout",
    ".client_limits.handshake_timeout",
    ".client_limits.write_timeout",
    ".client_limits.silence_max",
];

/// Returns whether a node warns of this value. Its requests then need not succeed, but they must end.
fn causes_warning(name: &str, extreme: Extreme) -> bool {
    match name {
        ".node.core.election_timeout" | ".node.batch_delay_max" => extreme == Extreme::Max,
        ".node.core.heartbeat_interval" => extreme == Extreme::One,
        ".limits.requests_inflight_max" => extreme == Extreme::Zero,
        ".node.request_timeout"
        | ".limits.handshake_timeout"
        | ".limits.write_timeout"
        | ".limits.silence_max" => extreme != Extreme::Max,
        _ => false,
    }
}

#[derive(Copy, Clone, Debug)]
enum Setup {
    Nodes(usize),
    NodeOnTokio,
    Host,
}

#[derive(Clone, Debug)]
struct Case {
    setup: Setup,
    changes: Vec<(&'static str, Extreme)>,
}

impl Arbitrary for Case {
    fn arbitrary(random: &mut Gen) -> Case {
        let setups = [Setup::Nodes(1), Setup::Nodes(3), Setup::NodeOnTokio, Setup::Host];
        let setup = *random.choose(&setups).unwrap();
        let count = *random.choose(&[1, 2, 4]).unwrap();
        let change = |_| (random.choose(KNOBS).unwrap().name, *random.choose(&EXTREMES).unwrap());
        Case { setup, changes: (0..count).map(change).collect() }
    }
}

/// The settings of a [`Case`], and the cluster that runs with them.
struct Trial {
    settings: Settings,
    /// Whether each request must succeed after some retries.
    must_work: bool,
    cluster: Cluster,
}

impl Trial {
    fn new(changes: &[(&str, Extreme)], nodes: usize) -> Trial {
        let mut settings = Settings::usual();
        let mut must_work = true;
        for (name, extreme) in changes {
            let knob = KNOBS.iter().find(|knob| knob.name == *name).unwrap();
            (knob.set)(&mut settings, *extreme);
            must_work &= *extreme == Extreme::Max || !RESTRICTIONS.contains(name);
            must_work &= !causes_warning(name, *extreme);
        }
        // All nodes share the settings, and a cluster of witnesses has no state. `status` reports that.
        must_work &= !settings.node.witness;
        if !must_work {
            settings.client.deadline = settings.client.deadline.min(Duration::from_millis(50));
        }
        Trial { settings, must_work, cluster: free_members(nodes).parse().unwrap() }
    }

    fn connect_options(&self) -> ConnectOptions {
        ConnectOptions::new(&self.cluster)
            .options(|options| options.clone_from(&self.settings.client))
            .limits(|limits| limits.clone_from(&self.settings.client_limits))
    }

    fn serve_options(&self, id: NodeId, dir: &Path) -> ServeOptions {
        let Settings { node, storage, limits, .. } = &self.settings;
        ServeOptions::new(&self.cluster, id, dir.join(id.to_string()), Begin::Anew)
            .options(|options| options.clone_from(node))
            .limits(|options| options.clone_from(limits))
            .storage(|options| options.segment_bytes = storage.segment_bytes)
            .storage(|options| options.preallocate_bytes = storage.preallocate_bytes)
    }

    fn run_nodes(
        &self,
        dir: &Path,
        change: impl Fn(ServeOptions) -> ServeOptions,
        client: ConnectOptions,
    ) {
        let mut nodes: Vec<Raft<Sum>> = Vec::new();
        for (id, _) in self.cluster.addresses() {
            match end_of(change(self.serve_options(id, dir)).serve(Sum::<0>(0))) {
                Ok(node) => nodes.push(node),
                Err(error) => return assert_refused(&error),
            }
        }
        self.use_cluster(&client.connect());
        end_of(join_all(nodes.iter().map(Raft::shutdown)));
        for node in nodes {
            assert_eq!(end_of(node.stopped()), StopReason::Shutdown);
        }
    }

    fn run_host(&self, dir: &Path) {
        const GROUP: GroupId = GroupId(1);
        let Settings { node, host, limits, .. } = self.settings.clone();
        let options = HostOptions::new(ClusterId(7), &self.cluster, NodeId(1), dir)
            .machine(|_| Sum::<0>(0))
            .options(move |_, options| options.clone_from(&node))
            .limits(|options| *options = limits)
            .groups_max(host.groups_max)
            .tail_bytes_max(host.tail_bytes_max);
        let host = match end_of(options.serve()) {
            Ok(host) => host,
            Err(error) => return assert_refused(&error),
        };
        let hosts = self.connect_options().connect_hosts();
        let mut created = Ok(());
        self.request("the creation", || {
            created = end_of(hosts.create::<Sum>(GROUP, &[NodeId(1)]));
            !matches!(created, Err(GroupError::Unavailable(..)))
        });
        if created.is_ok() {
            self.use_cluster(&hosts.group(GROUP));
        }
        end_of(host.shutdown());
    }

    fn use_cluster(&self, client: &Client<Sum>) {
        self.request("a command", || end_of(client.propose(&1)).is_ok());
        self.request("a session", || end_of(client.session().propose(&1)).is_ok());
        self.request("a name", || end_of(client.propose_once(b"name", &1)).is_ok());
        self.request("a query", || end_of(client.query(&())).is_ok_and(|sum| sum >= 3));
        let patience = self.settings.client.deadline;
        self.request("a snapshot", || end_of(client.snapshot(NodeId(1), patience)).is_ok());
    }

    fn request(&self, what: &str, mut succeeds: impl FnMut() -> bool) {
        wait_until(what, || succeeds() || !self.must_work);
    }
}

fn assert_refused(error: &ServeError) {
    assert_matches!(error, ServeError::Start(_));
}

/// Waits for `future`, and fails if it hangs.
fn end_of<T>(future: impl Future<Output = T>) -> T {
    static CLOCK: LazyLock<ThreadRuntime> = LazyLock::new(ThreadRuntime::new);
    let future = pin!(future);
    match block_on(select(future, CLOCK.sleep(TIME_LIMIT))) {
        Either::Left((output, _)) => output,
        Either::Right(_) => panic!("a call does not end"),
    }
}

fn is_refused_or_works(Case { setup, changes }: Case) {
    println!("{setup:?} with {changes:?}");
    let dir = tempfile::tempdir().unwrap();
    match setup {
        Setup::Nodes(count) => {
            let trial = Trial::new(&changes, count);
            trial.run_nodes(dir.path(), |options| options, trial.connect_options());
        }
        Setup::NodeOnTokio => {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let tokio = builder.worker_threads(1).enable_all().build().unwrap();
            let trial = Trial::new(&changes, 1);
            let client = trial.connect_options().tokio(tokio.handle().clone());
            trial.run_nodes(dir.path(), |options| options.tokio(tokio.handle().clone()), client);
        }
        Setup::Host => Trial::new(&changes, 1).run_host(dir.path()),
    }
}

#[test]
fn random_extreme_options_are_refused_or_work() {
    test_support::quickcheck()
        .tests(short_or_long(8, 400))
        .quickcheck(is_refused_or_works as fn(Case));
}

/// The short run tries only the greatest values, which are the likeliest to overflow.
#[test]
fn each_extreme_option_alone_is_refused_or_works() {
    let extremes = short_or_long(&EXTREMES[2..], &EXTREMES[..]);
    for knob in KNOBS {
        let setup = if knob.name.starts_with(".host") { Setup::Host } else { Setup::Nodes(1) };
        for extreme in extremes {
            is_refused_or_works(Case { setup, changes: vec![(knob.name, *extreme)] });
        }
    }
}

#[test]
fn node_starts_with_a_doubtful_value_and_warns() {
    record_logs();
    let all = KNOBS.iter().flat_map(|knob| EXTREMES.map(|extreme| (knob.name, extreme)));
    for change in all.filter(|(name, extreme)| causes_warning(name, *extreme)) {
        let dir = tempfile::tempdir().unwrap();
        let options = Trial::new(&[change], 1).serve_options(NodeId(1), dir.path());
        let node = end_of(options.serve(Sum::<0>(0))).unwrap();
        let name = change.0.rsplit('.').next().unwrap();
        assert!(has_line(&["WARN", &format!("{name} is ")]), "{name}");
        if name != "request_timeout" {
            eventually(name, || end_of(node.propose(1)).ok());
        }
        end_of(node.shutdown());
    }
}

#[test]
fn host_warns_once_of_a_doubtful_value() {
    // No other test has this id, so it identifies the lines of this test.
    const HOST: NodeId = NodeId(7411);
    record_logs();
    let dir = tempfile::tempdir().unwrap();
    let cluster: Cluster = format!("{HOST}={}", free_address()).parse().unwrap();
    let options = HostOptions::new(ClusterId(7), &cluster, HOST, dir.path())
        .machine(|_| Sum::<0>(0))
        .options(|_, options| options.batch_delay_max = Duration::MAX);
    let host = end_of(options.serve()).unwrap();
    let hosts = ConnectOptions::new(&cluster).connect_hosts();
    for group in [1, 2].map(GroupId) {
        eventually("the creation", || end_of(hosts.create::<Sum>(group, &[HOST])).ok());
    }
    assert_eq!(count_lines(&["batch_delay_max is ", "node=7411 "]), 1);
    end_of(host.shutdown());
}

#[test]
fn calls_end_with_each_doubtful_value() {
    let all = KNOBS.iter().flat_map(|knob| EXTREMES.map(|extreme| (knob.name, extreme)));
    for change in all.filter(|(name, extreme)| causes_warning(name, *extreme)) {
        for setup in [Setup::Nodes(3), Setup::Host] {
            is_refused_or_works(Case { setup, changes: vec![change] });
        }
    }
}

#[test]
fn every_option_has_a_knob() {
    let mut path = vec![""];
    let text = format!("{:#?}", Settings::usual());
    for line in text.lines().map(str::trim) {
        match line.split_once(": ") {
            Some((field, value)) if value.ends_with('{') => path.push(field),
            Some(("id", _)) => {}
            Some((field, _)) => {
                let name = format!("{}.{field}", path.join("."));
                assert!(KNOBS.iter().any(|knob| knob.name == name), "add {name} to `KNOBS`");
            }
            None if line == "}," => _ = path.pop(),
            None => {}
        }
    }
}
