//! An authority, and a cluster that uses its certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, thread};

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::transport::{TcpConnector, TcpLimits, Tls};
use raft_rsm::{
    Authorization, Begin, Client, ClientOptions, Cluster, Context, NodeId, Raft, ServeOptions,
    SnapshotView, StateMachine, TlsStatus, block_on,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, SanType, date_time_ymd,
};
use test_support::free_members;

use crate::logs::{has_line, record_logs};
use crate::teardown::shut_down_all;

/// A test that hangs fails after this time.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// It is longer than the default, so that a busy machine causes no election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// On a busy machine, a timeout would otherwise hide the refusal that a test expects.
fn be_patient(limits: &mut TcpLimits) {
    limits.connect_timeout = PATIENCE;
    limits.handshake_timeout = PATIENCE;
}

pub(super) fn patient_limits() -> TcpLimits {
    let mut limits = TcpLimits::default();
    be_patient(&mut limits);
    limits
}

#[derive(Copy, Clone)]
pub(super) enum Sockets {
    Std,
    Tokio,
}

#[track_caller]
pub(super) fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    test_support::eventually(what, || condition().then_some(()));
}

/// Counts its commands, and answers each one with its text. Only `alice` may send "private".
#[derive(Default)]
pub(super) struct Echo(u64);

impl StateMachine for Echo {
    type Command = String;
    type Response = String;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: &Context, text: String) -> String {
        self.0 += 1;
        text
    }

    fn authorization(&self) -> Authorization<String> {
        Arc::new(|client, text| match client.map(|client| client.name.as_str()) {
            Some("alice") => Ok(()),
            name if text == "private" => {
                Err(format!("{} is not alice", name.unwrap_or("a stranger")))
            }
            _ => Ok(()),
        })
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let image = self.0.to_le_bytes();
        Box::new(move |to: &mut dyn Write| to.write_all(&image))
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut count = [0; 8];
        image.read_exact(&mut count).map(|()| self.0 = u64::from_le_bytes(count))
    }
}

/// Describes a certificate for this URI and for the host 127.0.0.1.
pub(super) fn certificate(uri: &str) -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
    params
}

/// Lets a certificate expire this many seconds from now.
pub(super) fn expiring(mut params: CertificateParams, seconds: i64) -> CertificateParams {
    let end = UNIX_EPOCH.elapsed().unwrap().as_secs().saturating_add_signed(seconds);
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(end);
    params
}

/// Returns a key on P-256, like those of the command `certs`. Handshakes take many times as long on P-384,
/// which is the default of `rcgen`.
pub(super) fn generate_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

pub(super) struct Authority(pub(super) CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub(super) fn new(name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Authority(CertifiedIssuer::self_signed(params, generate_key()).unwrap())
    }

    /// Writes a certificate and its key. A new folder trusts this authority.
    pub(super) fn issue(&self, dir: &Path, params: &CertificateParams) {
        if fs::create_dir(dir).is_ok() {
            fs::write(dir.join("ca.crt"), self.0.pem()).unwrap();
        }
        let key = generate_key();
        fs::write(dir.join("tls.crt"), params.signed_by(&key, &self.0).unwrap().pem()).unwrap();
        fs::write(dir.join("tls.key"), key.serialize_pem()).unwrap();
    }

    pub(super) fn revoke(&self, dir: &Path, serial: u64) {
        fs::write(dir.join("ca.crl"), self.list(&[serial])).unwrap();
    }

    /// Returns a revocation list that has expired.
    pub(super) fn list(&self, serials: &[u64]) -> String {
        let then = date_time_ymd(2020, 1, 1);
        let list = CertificateRevocationListParams {
            this_update: then,
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: Vec::from_iter(serials.iter().map(|serial| RevokedCertParams {
                serial_number: (*serial).into(),
                revocation_time: then,
                reason_code: None,
                invalidity_date: None,
            })),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.0).unwrap().pem().unwrap()
    }
}

/// A cluster with the name `test`.
pub(super) struct Harness {
    sockets: Sockets,
    pub(super) cluster: Cluster,
    pub(super) authority: Authority,
    pub(super) nodes: BTreeMap<u64, Raft<Echo>>,
    /// The nodes that have been started before.
    begun: BTreeSet<u64>,
    dir: tempfile::TempDir,
}

impl Harness {
    /// Starts the first `running` of `count` nodes, with TLS.
    pub(super) fn new(sockets: Sockets, running: u64, count: u64) -> Harness {
        record_logs();
        let cluster = free_members(count.try_into().unwrap()).parse().unwrap();
        let authority = Authority::new("first");
        let dir = tempfile::tempdir().unwrap();
        let mut harness = Harness {
            sockets,
            cluster,
            authority,
            nodes: BTreeMap::new(),
            begun: BTreeSet::new(),
            dir,
        };
        for id in 1..=running {
            harness.start(id, harness.tls(&format!("node/{id}")));
        }
        harness
    }

    /// Starts the nodes 1 and 2 of `count` nodes, and spares the test most of the wait for an election. Node 1
    /// campaigns early. It does not check its quorum, so a busy machine cannot end its leadership.
    pub(super) fn with_early_leader(sockets: Sockets, count: u64) -> Harness {
        let mut harness = Harness::new(sockets, 0, count);
        harness.start(2, harness.tls("node/2"));
        let options = ServeOptions::new(&harness.cluster, NodeId(1), harness.data(1), Begin::Anew);
        let options = options.options(|options| options.core.check_quorum = false);
        harness.serve(1, options, harness.tls("node/1"));
        harness
    }

    pub(super) fn folder(&self, name: &str) -> PathBuf {
        self.dir.path().join(name.replace('/', "-"))
    }

    /// Issues a certificate for `owner`, such as `node/1` or `write`, into the folder of this name.
    pub(super) fn tls(&self, owner: &str) -> Tls {
        self.tls_with(owner, &certificate(&format!("raft://test/{owner}")))
    }

    pub(super) fn tls_with(&self, folder: &str, params: &CertificateParams) -> Tls {
        self.authority.issue(&self.folder(folder), params);
        Tls::open(self.folder(folder)).unwrap()
    }

    /// Starts or restarts a node.
    pub(super) fn start(&mut self, id: u64, tls: impl Into<Option<Tls>>) {
        let begin = if self.begun.contains(&id) { Begin::Again } else { Begin::Anew };
        let options = ServeOptions::new(&self.cluster, NodeId(id), self.data(id), begin);
        self.serve(id, options.election_timeout(ELECTION_TIMEOUT), tls);
    }

    /// Starts or restarts a node automatically, with its own certificate.
    pub(super) fn start_auto(&mut self, id: u64) {
        fs::create_dir_all(self.data(id)).unwrap();
        let options = ServeOptions::auto(&self.cluster, NodeId(id), self.data(id));
        self.serve(id, options.election_timeout(ELECTION_TIMEOUT), self.tls(&format!("node/{id}")));
    }

    pub(super) fn data(&self, id: u64) -> PathBuf {
        self.folder(&format!("data{id}"))
    }

    fn serve(&mut self, id: u64, options: ServeOptions, tls: impl Into<Option<Tls>>) {
        if let Some(running) = self.nodes.remove(&id) {
            block_on(running.shutdown());
        }
        self.begun.insert(id);
        let options = options.limits(be_patient).tls(tls);
        let options = options.options(|options| options.request_timeout = PATIENCE);
        let options = match self.sockets {
            Sockets::Std => options,
            Sockets::Tokio => options.tokio(crate::transport_tokio::runtime().handle().clone()),
        };
        self.nodes.insert(id, block_on(options.serve(Echo(0))).unwrap());
    }

    pub(super) fn client(&self, tls: impl Into<Option<Tls>>) -> Client<Echo> {
        let nodes = self.cluster.clone();
        let limits = patient_limits();
        let mut options = ClientOptions::default();
        options.deadline = PATIENCE;
        options.call_timeout = PATIENCE;
        match self.sockets {
            Sockets::Std => {
                let runtime = Arc::new(ThreadRuntime::new());
                Client::new(
                    TcpConnector::with_tls(nodes, None, limits, tls, runtime.clone()),
                    runtime,
                    options,
                )
            }
            Sockets::Tokio => {
                use raft_rsm::transport::TokioConnector;
                let runtime = crate::transport_tokio::runtime();
                Client::new(
                    TokioConnector::with_tls(nodes, None, limits, tls, runtime.clone()),
                    runtime,
                    options,
                )
            }
        }
    }

    pub(super) fn status(&self, id: u64) -> TlsStatus {
        self.nodes[&id].status().tls.unwrap()
    }

    /// Waits until node 1 has counted and logged a refusal.
    #[track_caller]
    pub(super) fn has_refused(&self, cause: &str, line: &str) {
        eventually(cause, || self.status(1).refused[cause] > 0);
        eventually(line, || has_line(&["access refused", line]));
    }

    #[track_caller]
    pub(super) fn serves(&self) {
        let text = "hello".to_owned();
        assert_eq!(block_on(self.client(self.tls("write/probe")).propose(&text)), Ok(text));
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        shut_down_all(self.nodes.values());
    }
}

/// Threads that send commands at most once. Any error fails the test.
pub(super) struct Load {
    answered: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
    threads: Vec<thread::JoinHandle<()>>,
}

impl Load {
    pub(super) fn start(client: &Client<Echo>) -> Load {
        let mut load =
            Load { answered: Arc::default(), is_stopped: Arc::default(), threads: Vec::new() };
        for _ in 0..4 {
            let client = client.clone();
            let answered = load.answered.clone();
            let is_stopped = load.is_stopped.clone();
            load.threads.push(thread::spawn(move || {
                while !is_stopped.load(Relaxed) {
                    block_on(client.propose(&String::new())).unwrap();
                    answered.fetch_add(1, Relaxed);
                    thread::sleep(Duration::from_millis(5));
                }
            }));
        }
        load.advances();
        load
    }

    #[track_caller]
    pub(super) fn advances(&self) {
        let before = self.answered.load(Relaxed);
        eventually("more answers", || {
            assert!(
                !self.threads.iter().any(thread::JoinHandle::is_finished),
                "a request has failed"
            );
            self.answered.load(Relaxed) > before + 20
        });
    }

    /// Returns the number of answered commands.
    pub(super) fn stop(self) -> u64 {
        self.is_stopped.store(true, Relaxed);
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        self.answered.load(Relaxed)
    }
}
