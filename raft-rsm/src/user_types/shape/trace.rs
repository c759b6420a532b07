//! Builds the shape of a type from one probe for each of its places.
//!
//! Each type is explored once, at its shortest path. So the work grows with the number of fields and variants in
//! the source, however often a type is used. A place beyond a limit stays unknown.

use std::collections::{BTreeMap, VecDeque};
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use serde::de::DeserializeOwned;

use super::graph::{Kind, Node, Part, Shape};
use super::probe::{Call, Finding, Key, Probe, Request, Run, SAMPLES, Sampled, Step};
use crate::sync::lock;
use crate::versions::{self, FIRST};

const PARTS_MAX: usize = 20_000;
const TUPLE_ITEMS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 200;
const REQUESTS_MAX: usize = 2_000_000;
const PANICS_MAX: usize = 16;

/// If a panic ends the process, the rest of a tuple stays unknown after its first item that is not primitive.
const SAMPLED: Sampled = if cfg!(panic = "abort") { Sampled::Primitives } else { Sampled::All };

/// The `Deserialize` of a type, for code that is not generic.
#[derive(Copy, Clone)]
pub(in crate::user_types) struct Traceable(fn(Probe<'_>));

impl Traceable {
    /// Stands for a type without `Deserialize`.
    pub(in crate::user_types) const UNKNOWN: Traceable = Traceable(|_| ());

    pub(in crate::user_types) fn of<T: DeserializeOwned>() -> Traceable {
        // A `Deserialize` may panic even at the error that ends a probe. The library cannot see that in
        // advance, so the operator needs a switch in case a panic ends the process.
        if std::env::var_os("NO_RAFT_SHAPES").is_some() {
            return Traceable::UNKNOWN;
        }
        Traceable(|probe| drop(probe.enter(PhantomData::<T>)))
    }

    pub(super) fn shape(self) -> Arc<Shape> {
        /// The shapes by the address of their function, so the program's types limit their number. Without
        /// this map, a `Deserialize` that panics would print its message at each snapshot.
        static TRACED: Mutex<BTreeMap<usize, Arc<Shape>>> = Mutex::new(BTreeMap::new());
        let address = self.0 as usize;
        if let Some(shape) = lock(&TRACED).get(&address) {
            return Arc::clone(shape);
        }
        let shape = Arc::new(self.trace(SAMPLED));
        lock(&TRACED).insert(address, Arc::clone(&shape));
        shape
    }

    pub(super) fn trace(self, sampled: Sampled) -> Shape {
        versions::while_tracing(|| Tracer::trace(self, sampled))
    }
}

struct Tracer {
    root: Traceable,
    sampled: Sampled,
    nodes: Vec<Node>,
    /// The node of each type. A type has a second node within a `SelfDescribing`, where it may have another form.
    known: BTreeMap<(Request, bool), u32>,
    /// The nodes whose parts are still missing, each with its path.
    unexplored: VecDeque<(usize, Request, Vec<Step>)>,
    panicked: Vec<Call>,
    parts: usize,
    requests: usize,
}

impl Tracer {
    fn trace(root: Traceable, sampled: Sampled) -> Shape {
        let mut tracer = Tracer {
            root,
            sampled,
            nodes: vec![Node::plain(Kind::Group)],
            known: BTreeMap::new(),
            unexplored: VecDeque::new(),
            panicked: Vec::new(),
            parts: 0,
            requests: 0,
        };
        tracer.nodes[0].parts = vec![tracer.part(Vec::new())];
        while let Some((at, request, path)) = tracer.unexplored.pop_front() {
            tracer.nodes[at] = tracer.explore(request, &path).unwrap_or(Node::plain(Kind::Unknown));
        }
        Shape { nodes: tracer.nodes }
    }

    fn probe(&mut self, path: &[Step]) -> Option<Finding> {
        if self.requests > REQUESTS_MAX || self.panicked.len() >= PANICS_MAX {
            return None;
        }
        let run = Run::new(&self.panicked, self.sampled);
        let ended = catch_unwind(AssertUnwindSafe(|| (self.root.0)(run.probe(path))));
        self.requests += run.requests.get();
        let finding = run.finding.get();
        if ended.is_err() {
            self.panicked.push(run.call.get());
        }
        finding
    }

    /// Returns the part at the end of `path`, without its names.
    fn part(&mut self, path: Vec<Step>) -> Part {
        let (request, since) = match self.probe(&path) {
            Some(Finding::Request { request, since }) => (request, since),
            Some(Finding::Identity(_)) | None => (Request::plain(Kind::Unknown), FIRST),
        };
        let mut node = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        if request.rust_type.is_some() || request.len == 0 {
            let is_wrapped = path.iter().any(|step| matches!(step, Step::Unwrap));
            node = *self.known.entry((request, is_wrapped)).or_insert(node);
        }
        if node as usize == self.nodes.len() {
            self.unexplored.push_back((self.nodes.len(), request, path));
            self.nodes.push(Node::plain(request.kind));
        }
        self.parts += 1;
        Part { names: Vec::new(), since, node }
    }

    fn explore(&mut self, request: Request, path: &[Step]) -> Option<Node> {
        let Request { kind, len, .. } = request;
        if len > PARTS_MAX.saturating_sub(self.parts) {
            return None;
        }
        if kind == Kind::SelfDescribing {
            // A mark that this probe passes belongs to the wrapper.
            let content = Part { since: FIRST, ..self.part(extended(path, Step::Unwrap)) };
            return Some(Node { parts: vec![content], ..Node::plain(kind) });
        }
        let identities = self.identities(request, path)?;
        let names = self.names(request, path, &identities)?;
        let mut parts = if kind == Kind::Group && identities.is_empty() {
            self.items(len, path)?
        } else {
            let count = if names.is_empty() { len } else { names.len() };
            (0..).take(count).map(|index| self.part(extended(path, Step::Part(index)))).collect()
        };
        // A struct with `flatten` asks for a map whose keys are identifiers.
        if kind == Kind::Map && self.nodes[parts[0].node as usize].kind == Kind::Any {
            return Some(Node::plain(Kind::Any));
        }
        for (part, names) in parts.iter_mut().zip(names) {
            part.names = names;
        }
        Some(Node { kind, name: name_of(request), parts })
    }

    /// Explores a group that can only be read in order. Each item needs a sample that its predecessor accepts.
    fn items(&mut self, len: usize, path: &[Step]) -> Option<Vec<Part>> {
        if len > TUPLE_ITEMS_MAX {
            return None;
        }
        let mut samples = Vec::new();
        let mut items = Vec::new();
        for at in 0..len {
            if at > 0 {
                let accepted = (0..SAMPLES).find(|sample| {
                    let step = Step::After([&samples[..], &[*sample]].concat());
                    self.probe(&extended(path, step)).is_some()
                });
                samples.push(accepted.unwrap_or(0));
            }
            items.push(self.part(extended(path, Step::After(samples.clone()))));
        }
        Some(items)
    }

    /// Returns `None` if the probe has not reached the type, and `Some(None)` if the type has rejected the key.
    fn identify(&mut self, path: &[Step], key: Key) -> Option<Option<u64>> {
        match self.probe(&extended(path, Step::Identify(key)))? {
            Finding::Identity(identity) => Some(identity),
            Finding::Request { .. } => None,
        }
    }

    /// Returns the identity of each field or variant. The list is empty if the type does not reveal them, as is
    /// usual for a hand-written `Deserialize`.
    fn identities(&mut self, request: Request, path: &[Step]) -> Option<Vec<u64>> {
        let mut identities = Vec::new();
        let is_struct = request.kind == Kind::Group && !request.names.is_empty();
        let ignored = if is_struct { self.identify(path, Key::Index(u32::MAX))? } else { None };
        for index in (0..).take(request.names.len()) {
            match self.identify(path, Key::Index(index))? {
                Some(identity) if identities == [identity] => return Some(Vec::new()),
                Some(identity) if Some(identity) != ignored && !identities.contains(&identity) => {
                    identities.push(identity);
                }
                Some(_) | None => break,
            }
        }
        Some(identities)
    }

    /// Returns the names of each field or variant. serde's list of names also contains the aliases.
    fn names(
        &mut self,
        request: Request,
        path: &[Step],
        identities: &[u64],
    ) -> Option<Vec<Vec<String>>> {
        if identities.is_empty() || identities.len() == request.names.len() {
            return Some(request.names.iter().map(|name| vec![(*name).to_owned()]).collect());
        }
        let mut names = vec![Vec::new(); identities.len()];
        for name in request.names {
            let identity = self.identify(path, Key::Name(name))?;
            let mut at = identities.iter().position(|it| Some(*it) == identity)?;
            // An earlier alias may shadow a name. serde lists the names in the order of their parts.
            if names[at].iter().any(|it| it == name) {
                at = names.iter().position(Vec::is_empty).unwrap_or(at);
            }
            names[at].push((*name).to_owned());
        }
        Some(names)
    }
}

fn extended(path: &[Step], step: Step) -> Vec<Step> {
    [path, &[step]].concat()
}

/// Returns serde's name of a type with its generic arguments, which tell an `Id<User>` from an `Id<Order>`.
fn name_of(request: Request) -> String {
    let rust_type =
        request.rust_type.filter(|_| !request.name.is_empty()).map_or("", |it| it.value);
    let words = rust_type.split_inclusive(['<', '>', ' ', '(', '[', '&']);
    let short: String = words.filter_map(|path| path.rsplit("::").next()).collect();
    let arguments = short.find('<').map(|at| &short[at..]);
    let arguments = arguments.filter(|it| it.ends_with('>') && it.len() <= NAME_BYTES_MAX);
    [request.name, arguments.unwrap_or("")].concat()
}
