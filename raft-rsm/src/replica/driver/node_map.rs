//! A map for the few peers of a node. A `BTreeMap` would allocate space for at least eleven items, which adds
//! up over a host's many replicas.

use std::mem;

use raft_core::NodeId;

/// The entries are in the order of their ids.
#[derive(Debug)]
pub(super) struct NodeMap<V>(Vec<(NodeId, V)>);

impl<V> Default for NodeMap<V> {
    fn default() -> NodeMap<V> {
        NodeMap(Vec::new())
    }
}

impl<V> NodeMap<V> {
    fn search(&self, id: NodeId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&id, |(id, _)| *id)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn contains(&self, id: NodeId) -> bool {
        self.search(id).is_ok()
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&V> {
        self.search(id).ok().map(|at| &self.0[at].1)
    }

    pub(super) fn get_mut(&mut self, id: NodeId) -> Option<&mut V> {
        self.search(id).ok().map(|at| &mut self.0[at].1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(NodeId, V)> {
        self.0.iter()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    /// Returns the previous value.
    pub(super) fn insert(&mut self, id: NodeId, value: V) -> Option<V> {
        match self.search(id) {
            Ok(at) => Some(mem::replace(&mut self.0[at].1, value)),
            Err(at) => {
                self.0.reserve_exact(1);
                self.0.insert(at, (id, value));
                None
            }
        }
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        self.0.retain(|(other, _)| *other != id);
    }

    pub(super) fn retain(&mut self, mut keeps: impl FnMut(&mut V) -> bool) {
        self.0.retain_mut(|(_, value)| keeps(value));
    }
}

#[test]
fn node_map_is_sorted_and_has_no_spare_room() {
    let mut map = NodeMap::default();
    let replaced =
        [(3, 'a'), (1, 'b'), (3, 'c'), (2, 'd')].map(|(id, it)| map.insert(NodeId(id), it));
    assert_eq!((replaced, map.0.capacity()), ([None, None, Some('a'), None], 3));
    map.remove(NodeId(2));
    assert_eq!((String::from_iter(map.values()), map.get(NodeId(2))), ("bc".to_owned(), None));
}
