//! The shapes of the values that a client and a node exchange: see `client/type_check.rs`.

use std::any::TypeId;
use std::sync::{Arc, LazyLock, Mutex};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::CommandShapes;
use super::compare::Subject;
use crate::StateMachine;
use crate::maps::SmallMap;
use crate::runtime::random::hash;
use crate::sync::lock;

/// Longer shapes travel as unknown ones, because every transport must be able to carry the answer.
const ENCODED_BYTES_MAX: usize = 512 * 1024;

/// A kind of request, together with its result.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exchange {
    /// A command and its response.
    Command,
    /// A query and its answer.
    Query,
}

/// A hash of the shapes of an [`Exchange`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct TypesDigest(pub(crate) u64);

/// The shapes of the four types of a state machine.
pub(crate) struct MachineShapes {
    commands: ExchangeShapes,
    queries: ExchangeShapes,
    has_name: bool,
}

pub(crate) struct ExchangeShapes {
    pub(crate) digest: TypesDigest,
    /// `pair` in postcard.
    pub(crate) encoded: Vec<u8>,
    pair: Pair,
}

/// Nodes send this type to clients, so its fields keep their positions.
#[derive(Default, Serialize, Deserialize)]
struct Pair {
    request: CommandShapes,
    result: CommandShapes,
}

impl MachineShapes {
    pub(crate) fn of<M: StateMachine>() -> Arc<MachineShapes> {
        MachineShapes::cached((TypeId::of::<M>(), M::version()), |version| MachineShapes {
            commands: ExchangeShapes::of::<M::Command, M::Response>(version),
            queries: ExchangeShapes::of::<M::Query, M::Answer>(version),
            has_name: M::service_name().is_some(),
        })
    }

    /// All replicas and clients of a machine share one value, because a host may have 100,000 of each.
    fn cached(key: (TypeId, u32), trace: fn(u32) -> MachineShapes) -> Arc<MachineShapes> {
        type Known = SmallMap<(TypeId, u32), Arc<MachineShapes>>;
        /// The program's machines limit the number of entries.
        static KNOWN: LazyLock<Mutex<Known>> = LazyLock::new(Mutex::default);
        if let Some(known) = lock(&KNOWN).get(&key) {
            return Arc::clone(known);
        }
        let (_, version) = key;
        let shapes = Arc::new(trace(version));
        lock(&KNOWN).insert(key, Arc::clone(&shapes));
        shapes
    }

    /// Returns the shapes of the commands alone, in postcard.
    pub(crate) fn of_commands(&self) -> Vec<u8> {
        postcard::to_allocvec(&self.commands.pair.request).unwrap_or_default()
    }

    /// Says how a node with the `encoded` shapes would misread this client's request, or the client the node's
    /// result. Shapes that do not decode count as unknown.
    pub(crate) fn misreading(&self, exchange: Exchange, encoded: &[u8]) -> Option<String> {
        let own = &self.of_exchange(exchange).pair;
        let node: Pair = postcard::from_bytes(encoded).unwrap_or_default();
        // If the client has a name, the node compares that instead.
        let foreign = || own.request.foreign_to(&node.request).filter(|_| !self.has_name);
        let by_node = node.request.compare_with(&own.request, Subject::Messages).misread;
        let (reader, place) = match by_node.or_else(foreign) {
            Some(place) => ("the node would misread the request", place),
            None => (
                "the client would misread the result",
                own.result.compare_with(&node.result, Subject::Messages).misread?,
            ),
        };
        Some(format!("{reader}: {place}"))
    }

    pub(crate) fn of_exchange(&self, exchange: Exchange) -> &ExchangeShapes {
        match exchange {
            Exchange::Command => &self.commands,
            Exchange::Query => &self.queries,
        }
    }
}

impl ExchangeShapes {
    fn of<Request: DeserializeOwned, Result: DeserializeOwned>(version: u32) -> ExchangeShapes {
        let request = CommandShapes::of::<Request>(version);
        ExchangeShapes::new(Pair { request, result: CommandShapes::of::<Result>(version) })
    }

    fn new(pair: Pair) -> ExchangeShapes {
        // The digest leaves out the version, because equal shapes fit each other in all versions.
        let shapes = postcard::to_allocvec(&(&pair.request.shape, &pair.result.shape));
        let digest = TypesDigest(hash(shapes.unwrap_or_default().into_iter().map(u64::from)));
        let encoded = postcard::to_allocvec(&pair).ok().filter(|it| it.len() <= ENCODED_BYTES_MAX);
        ExchangeShapes { digest, encoded: encoded.unwrap_or_default(), pair }
    }
}
