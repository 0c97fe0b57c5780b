//! An ordered map backed by a sorted vector. It is meant for per-node data: up to a few thousand entries,
//! mostly inserted in key order. A B-tree that is filled in key order stays half empty.

/// A map that stores its entries sorted by key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VecMap<K, V> {
    entries: Vec<(K, V)>,
    /// A copy of the greatest key, so that looking up a greater key causes no cache miss on `entries`.
    last: Option<K>,
}

impl<K: Ord + Copy, V> VecMap<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.find(key).ok().map(|index| &self.entries[index].1)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.find(key).ok().map(|index| &mut self.entries[index].1)
    }

    /// Returns the value of `key`, inserting `new` if the key is absent.
    pub(crate) fn or_insert(&mut self, key: K, new: V) -> &mut V {
        let index = self.find(&key).unwrap_or_else(|index| {
            insert_compact(&mut self.entries, index, (key, new));
            self.last = self.last.max(Some(key));
            index
        });
        &mut self.entries[index].1
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (_, value) = self.entries.remove(self.find(key).ok()?);
        self.last = self.entries.last().map(|(key, _)| *key);
        Some(value)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.iter().map(|(_, value)| value)
    }

    /// Returns the position of `key`, or its insertion point. Ids increase over time, so the end is checked
    /// first.
    fn find(&self, key: &K) -> Result<usize, usize> {
        match &self.last {
            Some(last) if last > key => self.entries.binary_search_by(|(other, _)| other.cmp(key)),
            Some(last) if last == key => Ok(self.entries.len() - 1),
            _ => Err(self.entries.len()),
        }
    }
}

impl<K, V> Default for VecMap<K, V> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            last: None,
        }
    }
}

/// Inserts into a vector and grows a full one by an eighth instead of doubling it. This saves memory, because
/// there are many such vectors.
pub(crate) fn insert_compact<T>(list: &mut Vec<T>, index: usize, value: T) {
    if list.len() == list.capacity() {
        list.reserve_exact((list.len() / 8).max(4));
    }
    list.insert(index, value);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::{any, prop, prop_assert, prop_assert_eq, proptest};

    use super::VecMap;

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(edits in prop::collection::vec((0..40_u8, any::<u8>()), 0..200)) {
            let (mut vec_map, mut btree_map) = (VecMap::default(), BTreeMap::new());
            for (key, value) in edits {
                prop_assert_eq!(vec_map.get(&key), btree_map.get(&key));
                prop_assert_eq!(vec_map.or_insert(key, value), btree_map.entry(key).or_insert(value));
                prop_assert_eq!(vec_map.remove(&value), btree_map.remove(&value));
                prop_assert!(vec_map.values().eq(btree_map.values()));
            }
        }
    }
}
