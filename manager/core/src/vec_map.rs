//! An ordered map that is one list, for what there is of one node: up to some thousand entries, most of which come at the end.
//! A tree that is filled in the order of its keys stays half empty.

/// Values in the order of their keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VecMap<K, V> {
    entries: Vec<(K, V)>,
    /// The greatest key once more: who asks for a greater one does not wait for the list to come from memory.
    last: Option<K>,
}

impl<K: Ord + Copy, V> VecMap<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.find(key).ok().map(|at| &self.entries[at].1)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.find(key).ok().map(|at| &mut self.entries[at].1)
    }

    /// The value of a key, which is `new` where it had none.
    pub(crate) fn or_insert(&mut self, key: K, new: V) -> &mut V {
        let at = self.find(&key).unwrap_or_else(|at| {
            insert_tightly(&mut self.entries, at, (key, new));
            self.last = self.last.max(Some(key));
            at
        });
        &mut self.entries[at].1
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.iter().map(|(_, value)| value)
    }

    /// Where a key is, or would be. Ids grow, so the end is looked at first.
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

/// Inserts into a list that grows by an eighth when it is full, not to twice its size: there are many such lists.
pub(crate) fn insert_tightly<T>(list: &mut Vec<T>, at: usize, value: T) {
    if list.len() == list.capacity() {
        list.reserve_exact((list.len() / 8).max(4));
    }
    list.insert(at, value);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::{any, prop, prop_assert, prop_assert_eq, proptest};

    use super::VecMap;

    proptest! {
        #[test]
        fn it_holds_what_a_tree_holds(edits in prop::collection::vec((0..40_u8, any::<u8>()), 0..200)) {
            let (mut list, mut tree) = (VecMap::default(), BTreeMap::new());
            for (key, value) in edits {
                prop_assert_eq!(list.get(&key), tree.get(&key));
                prop_assert_eq!(list.or_insert(key, value), tree.entry(key).or_insert(value));
                prop_assert!(list.values().eq(tree.values()));
            }
        }
    }
}
