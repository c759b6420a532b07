//! The features that each kind of plug-in keeps, and those that it refuses.

use std::assert_matches;
use std::fs;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::join_all;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorageOptions, Inspection, Recovery};
use raft_rsm::transport::{Connector, TransportFactory};
use raft_rsm::{
    Begin, Client, ClientError, Cluster, NodeId, Options, Raft, ServeError, ServeOptions, block_on,
};
use test_cluster::patient_client;

use super::hub::{Fault, Hub};
use super::pipes::Pipes;
use super::sum::{SUM_FILE, Site, Sum, Sums, client_on, members, on_pipes, stopped, sums};

/// Each step ends with a command that needs the node under test for its majority.
pub(super) fn keeps_its_features(mut site: Site, client: &Client<Sum>) {
    let needs = |site: &mut Site, id: u64| {
        site.add_at(id);
        site.wait_for_voters(&[id]);
        site.stop(1);
        site.add_at(id);
        site.start(1);
        site.add_at(1);
        site.compact();
    };
    site.compact();

    site.wipe(2);
    site.start(2);
    needs(&mut site, 2);

    site.stop(3);
    fs::remove_dir_all(site.path("3/state")).unwrap();
    site.start(3);
    needs(&mut site, 3);

    site.stop(2);
    fs::write(site.path("2/state").join(SUM_FILE), [0xff; 3]).unwrap();
    site.start(2);
    needs(&mut site, 2);

    site.add_at(3);
    block_on(client.back_up(NodeId(3), &site.path("backup"), |_, _| ())).unwrap();
    (1..=3).for_each(|id| site.wipe(id));
    Inspection::back_up(&site.path("backup"), &site.path(1)).unwrap();
    let runtime = Arc::new(ThreadRuntime::new());
    let recovery = block_on(Recovery::open(site.path(1), Arc::new(StdFileSystem), runtime));
    site.set_list(members(1));
    block_on(recovery.unwrap().begin_cluster_as(NodeId(1), site.list())).unwrap();
    for _ in 0..2 {
        site.start(1);
        site.add_at(1);
        site.stop(1);
    }
}

#[test]
fn streams_keep_all_features() {
    let pipes = Pipes::default();
    let site = sums(3, on_pipes(&pipes));
    let client = client_on(&site, &pipes);
    keeps_its_features(site, &client);
}

#[test]
fn own_transport_keeps_the_automatic_start_repairs_and_backups() {
    let hub = Hub::new(Fault::None);
    let connector = TransportFactory::connector(&hub, None);
    let client = Client::new(connector, Arc::new(ThreadRuntime::new()), patient_client());
    keeps_its_features(sums(3, move |_, options| options.own_transport(hub.clone())), &client);
}

#[test]
fn session_waits_for_the_cluster_and_ends_with_its_node() {
    let hub = Hub::new(Fault::None);
    let mut site = stopped(members(2), move |_, options| options.own_transport(hub.clone()));
    site.start(1);
    let session = site.nodes[&1].forwarding().session();
    let mut early = session.propose(&5).boxed();
    assert_eq!((&mut early).now_or_never(), None);
    site.start(2);
    assert_eq!(block_on(early), Ok(5));

    // The restart needs the lock of the directory.
    site.restart(1);
    let reason = "the node has stopped".to_owned();
    assert_eq!(
        block_on(session.propose(&1)),
        Err(ClientError::Unavailable { reason, cause: raft_rsm::Cause::Other })
    );
    for (raft, sum) in site.nodes.values().zip(6..) {
        assert_eq!(block_on(raft.forwarding().session().propose(&1)), Ok(sum));
    }
}

#[test]
fn ordered_session_uses_an_own_transport_and_ends_with_its_node() {
    let hub = Hub::new(Fault::None);
    let connector = TransportFactory::connector(&hub, None);
    let client = Client::<Sum>::new(connector, Arc::new(ThreadRuntime::new()), patient_client());
    let mut site = sums(3, move |_, options| options.own_transport(hub.clone()));
    let at_follower = site.follower().forwarding().session().ordered();
    for (session, before) in [(&client.session().ordered(), 1), (&at_follower, 301)] {
        let sums = block_on(join_all((0..300).map(|_| session.propose(&1))));
        assert_eq!(sums, Vec::from_iter((before + 1..=before + 300).map(Ok)));
    }
    site.stop_all();
    for _ in 0..2 {
        assert!(!block_on(at_follower.propose(&1)).unwrap_err().may_take_effect());
    }
}

#[test]
fn lost_database_is_rebuilt_after_begin_storage() {
    let hub = Hub::new(Fault::None);
    let plugged = hub.clone();
    let mut site = sums(3, move |_, options| options.own_transport(plugged.clone()));
    site.compact();
    site.stop(3);
    fs::remove_dir_all(site.path("3/state")).unwrap();
    let start = async {
        let id = NodeId(3);
        let runtime = Arc::new(ThreadRuntime::new());
        let files = FileStorageOptions::new(site.path(3), None, id);
        let others: Arc<dyn Connector> = TransportFactory::connector(&hub, None);
        let fs = Arc::new(StdFileSystem);
        let storage = Begin::Again.storage(site.list(), files, &*others, fs, runtime.clone());
        let storage = storage.await.unwrap();
        let transport = hub.listen(storage.identity()).await.unwrap();
        Raft::start(Options::new(id), Sum::default(), Arc::new(storage), transport, runtime).await
    };
    let raft = block_on(start).unwrap();
    site.nodes.insert(3, raft);
    site.add_at(1);
}

#[test]
fn backup_of_a_stopped_node_has_the_subfolders_and_the_lock_file_of_its_database() {
    let mut site = sums(1, on_pipes(&Pipes::default()));
    site.compact();
    site.stop(1);
    fs::write(site.path("1/state/lock"), "").unwrap();
    Inspection::back_up(&site.path(1), &site.path("backup")).unwrap();
    for name in ["lock", SUM_FILE] {
        let read = |dir| fs::read(site.path(dir).join("state").join(name)).unwrap();
        assert_eq!(read("backup"), read("1"));
    }
}

#[test]
fn join_without_a_cluster_id_needs_identify() {
    let plug_in = |_, options: ServeOptions| options.own_transport(Hub::new(Fault::LacksIdentify));
    let mut site = stopped(members(3), plug_in);
    let refused = site.try_begin(1, Begin::Join);
    assert_matches!(refused, Err(ServeError::Unsupported { feature: "join", .. }));
}

#[test]
fn settings_that_cannot_work_are_refused_by_name() {
    type Change = fn(ServeOptions) -> ServeOptions;
    fn with_streams(options: ServeOptions) -> ServeOptions {
        options.streams(Pipes::default().dialler(None))
    }
    let cases: [(&str, Change); 6] = [
        ("TCP", |options| options),
        ("TCP", |_| {
            let urls = Cluster::new([(NodeId(1), "http://127.0.0.1:1")]).unwrap();
            ServeOptions::auto(&urls, NodeId(1), "unused")
        }),
        ("advertise", |options| with_streams(options).advertise("node 1\n")),
        ("listen", |options| with_streams(options).listen("127.0.0.1:0")),
        ("streams", |options| with_streams(options).own_transport(Hub::new(Fault::None))),
        ("auto", |options| options.own_transport(Hub::new(Fault::LacksIdentify))),
    ];
    for (name, change) in cases {
        let mut site = stopped(members(3), move |_, options| change(options));
        fs::create_dir(site.path(1)).unwrap();
        let error = site.serve(1, site.serve_options(1)).unwrap_err();
        assert_matches!(error, ServeError::Unsupported { feature, .. } if feature == name);
        assert_eq!(fs::read_dir(site.path(1)).unwrap().count(), 0);
    }
}
