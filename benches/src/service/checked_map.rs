//! A map that reads each of its snapshots back. It serves the plain puts and gets of `kv-example`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use kv_example::store::{Answer, Command, Query, Response, Revision, Store, Version, Versioned};
use raft_rsm::{Context, SnapshotView, StateMachine};

#[derive(Default)]
pub(super) struct CheckedMap(Arc<BTreeMap<String, Bytes>>);

impl StateMachine for CheckedMap {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type Answer = Answer;

    fn service_name() -> Option<&'static str> {
        Store::service_name()
    }

    fn version() -> u32 {
        Store::version()
    }

    fn apply(&mut self, _: &Context, command: Command) -> Response {
        let Command::Set { key, value, .. } = command else { return Response::NoKey };
        Arc::make_mut(&mut self.0).insert(key, value);
        Response::Written { version: Version(1) }
    }

    fn query(&self, query: Query) -> Answer {
        let Query::Get { key } = query else { return Answer::Value(None) };
        Answer::Value(self.0.get(&key).map(|value| Versioned {
            version: Version(1),
            value: value.clone(),
            created: Revision(1),
            modified: Revision(1),
            lease: None,
        }))
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}
