//! The recipes of the guide.

use raft_rsm::testing::{Counter, TestCluster};
use raft_rsm::{
    Begin, Context, MembershipChange, NodeId, Raft, SelfDescribing, StateMachine, block_on,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use test_cluster::{Kind, Site, snapshots_of};
use test_support::{TIME_LIMIT, wait_until};
use tokio::runtime::Handle;

/// Stores a message of prost as its bytes.
#[cfg(feature = "tonic")]
#[derive(Clone, Debug, PartialEq)]
struct Proto<T>(T);

#[cfg(feature = "tonic")]
mod proto {
    use std::collections::BTreeMap;

    use serde::de::Error as _;
    use serde::{Deserializer, Serializer};

    use super::*;

    impl<T: prost::Message> Serialize for Proto<T> {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            self.0.encode_to_vec().serialize(serializer)
        }
    }

    impl<'de, T: prost::Message + Default> Deserialize<'de> for Proto<T> {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            T::decode(&*Vec::deserialize(deserializer)?).map(Proto).map_err(D::Error::custom)
        }
    }

    #[derive(Clone, PartialEq, prost::Message)]
    struct Put {
        #[prost(string, tag = "1")]
        key: String,
        #[prost(btree_map = "uint32, uint32", tag = "2")]
        labels: BTreeMap<u32, u32>,
    }

    #[test]
    fn prost_message_is_a_command() {
        let command =
            Proto(Put { key: "a".to_owned(), labels: (0..20).map(|key| (key, key)).collect() });
        assert_eq!(round_trip(command.clone()), command);
    }
}

/// Responds with the command, after async work.
struct Echo<C> {
    runtime: Handle,
    command: std::marker::PhantomData<fn(C)>,
}

impl<C> Echo<C> {
    async fn store(&mut self, command: C) -> C {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        command
    }
}

impl<C: Serialize + DeserializeOwned + Send + Sync + 'static> StateMachine for Echo<C> {
    type Command = C;
    type Response = C;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: &Context, command: Self::Command) -> Self::Response {
        let runtime = self.runtime.clone();
        runtime.block_on(self.store(command))
    }

    fn query(&self, (): ()) {}

    snapshots_of!(());
}

/// Sends the command to a node on tokio, repeats it with a decoded copy, and returns the response.
fn round_trip<C: Serialize + DeserializeOwned + Send + Sync + 'static>(command: C) -> C {
    let tokio = tokio::runtime::Runtime::new().unwrap();
    let runtime = tokio.handle().clone();
    let machine = move |_| Echo { runtime: runtime.clone(), command: std::marker::PhantomData };
    let mut site = Site::stopped(Kind::Files, 1, machine);
    site.serve(1, site.begin_options(1, Begin::Anew).tokio(tokio.handle().clone())).unwrap();
    let copy = block_on(site.leader().propose_once(b"name", command)).unwrap();
    block_on(site.leader().propose_once(b"name", copy)).unwrap()
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u64),
    Text(String),
}

#[test]
fn untagged_enum_is_a_command_with_async_apply() {
    for command in [Untagged::Number(7), Untagged::Text("7".to_owned())].map(SelfDescribing::new) {
        assert_eq!(round_trip(command.clone()), command);
    }
}

async fn readiness(raft: &Raft<Counter>) -> Result<(), String> {
    if let Some(trouble) = raft.status().troubles().find(|it| it.prevents_service()) {
        return Err(format!("the node {trouble}"));
    }
    // An answer shows that the node has caught up with a leader.
    raft.query(()).await.map(drop).map_err(|error| error.to_string())
}

#[test]
fn probe_fails_at_a_cut_off_removed_or_stopped_node() {
    let mut cluster = TestCluster::start(3, Counter::default);
    let node = cluster.node(NodeId(3));
    let fails_with = |text: &str| {
        wait_until(text, || block_on(readiness(&node)).is_err_and(|it| it.contains(text)));
    };
    cluster.cut_off(NodeId(3));
    fails_with("knows no leader");
    cluster.heal();
    wait_until("a healthy node", || {
        block_on(readiness(&node)).is_ok() && node.status().troubles().next().is_none()
    });
    let removal = MembershipChange::Remove(NodeId(3));
    block_on(cluster.client().change_membership(&removal, TIME_LIMIT)).unwrap();
    wait_until("a failed probe", || block_on(readiness(&node)).is_err());
    cluster.stop(NodeId(3));
    fails_with("is stopping");
}
