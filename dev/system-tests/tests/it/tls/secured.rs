//! A site whose nodes and clients have the certificates of one authority.

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::Arc;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::transport::{TcpConnector, Tls, TokioConnector};
use raft_rsm::{Authorization, Begin, Client, Context, StateMachine, TlsStatus, block_on};
use rcgen::CertificateParams;
use test_cluster::{
    CLUSTER, Kind, Site, create_by_hand, patient_client, patient_limits, snapshots_of,
};
use test_support::wait_until;

use super::authority::{Authority, certificate};
use crate::logs::{has_line, record_logs};
use crate::sockets::Sockets;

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

    snapshots_of!(self.0);
}

/// Adds an authority to a site. The certificates name the cluster `test`.
pub(super) struct Secured {
    pub(super) authority: Authority,
    sockets: Sockets,
    site: Site<Echo>,
}

impl Secured {
    /// Starts the first `running` of `count` nodes, with TLS.
    pub(super) fn new(sockets: Sockets, running: u64, count: usize) -> Secured {
        record_logs();
        let site = Site::stopped(Kind::Files, count, |_| Echo(0));
        let mut site = Secured { authority: Authority::new("first"), sockets, site };
        (1..=running).for_each(|id| site.start_with(id, site.tls(&format!("node/{id}"))));
        site
    }

    /// Starts all nodes with [`Site::found_stable`]. `tls` has an element for each node.
    pub(super) fn found_with(&mut self, tls: Vec<Option<Tls>>) {
        let sockets = self.sockets;
        let ids = self.ids();
        let of_node = move |id| tls[usize::try_from(id - 1).unwrap()].clone();
        self.set_serve_options(move |id, options| sockets.serve(options).tls(of_node(id)));
        self.found_stable(&ids);
    }

    /// Returns running nodes with TLS, whose leader stays.
    pub(super) fn stable(sockets: Sockets, count: usize) -> Secured {
        let mut site = Secured::new(sockets, 0, count);
        site.found_with((1..=count).map(|id| Some(site.tls(&format!("node/{id}")))).collect());
        site
    }

    pub(super) fn folder(&self, name: &str) -> PathBuf {
        self.path(name.replace('/', "-"))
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
    pub(super) fn start_with(&mut self, id: u64, tls: impl Into<Option<Tls>>) {
        // A node that the others refuse could not learn the id of their cluster.
        if !self.path(id).exists() {
            create_by_hand(&self.path(id), raft_rsm::NodeId(id), CLUSTER, self.list());
        }
        self.stop(id);
        self.set_tls(tls.into()).begin(id, Begin::Again);
    }

    /// Starts or restarts a node automatically, with its own certificate.
    pub(super) fn start_auto(&mut self, id: u64) {
        self.set_tls(Some(self.tls(&format!("node/{id}")))).restart(id);
    }

    fn set_tls(&mut self, tls: Option<Tls>) -> &mut Site<Echo> {
        let sockets = self.sockets;
        self.set_serve_options(move |_, options| sockets.serve(options).tls(tls.clone()))
    }

    pub(super) fn client(&self, tls: impl Into<Option<Tls>>) -> Client<Echo> {
        let nodes = self.list().clone();
        let limits = patient_limits();
        match self.sockets {
            Sockets::Std => {
                let runtime = Arc::new(ThreadRuntime::new());
                let connector = TcpConnector::with_tls(nodes, None, limits, tls, runtime.clone());
                Client::new(connector, runtime, patient_client())
            }
            Sockets::Tokio => {
                let runtime = crate::transport_tokio::runtime();
                let connector = TokioConnector::with_tls(nodes, None, limits, tls, runtime.clone());
                Client::new(connector, runtime, patient_client())
            }
        }
    }

    pub(super) fn status(&self, id: u64) -> TlsStatus {
        self.nodes[&id].status().tls.unwrap()
    }

    /// Waits until node 1 has counted and logged a refusal.
    #[track_caller]
    pub(super) fn has_refused(&self, cause: &str, line: &str) {
        wait_until(cause, || self.status(1).refused[cause] > 0);
        wait_until(line, || has_line(&["access refused", line]));
    }

    /// Applies one command. A session carries it, because an election may interrupt it.
    #[track_caller]
    pub(super) fn serves(&self) {
        let text = "hello".to_owned();
        let session = self.client(self.tls("write/probe")).session();
        assert_eq!(block_on(session.propose(&text)), Ok(text));
    }
}

impl Deref for Secured {
    type Target = Site<Echo>;

    fn deref(&self) -> &Site<Echo> {
        &self.site
    }
}

impl DerefMut for Secured {
    fn deref_mut(&mut self) -> &mut Site<Echo> {
        &mut self.site
    }
}
