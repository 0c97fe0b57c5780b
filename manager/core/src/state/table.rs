//! Persistent ordered collections for tables and indexes. Cloning takes constant time, and iteration is in
//! key order. Indexes are never serialized; they are rebuilt when a snapshot is loaded.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::iter;
use std::ops::RangeInclusive;
use std::sync::Arc;

use equivalent::{Comparable, Equivalent};
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use super::diff::ObjectDiff;
use crate::vec_map::insert_compact;

/// The objects of one kind, by key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Table<K: Ord, V>(OrdMap<K, Arc<V>>);

impl<K: Ord + Clone, V> Table<K, V> {
    /// Returns the object with this key.
    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&Arc<V>>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Iterates over the objects in key order.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<V>> {
        self.0.iter().map(|(_, value)| value)
    }

    /// Iterates over the keys and objects in key order.
    pub(crate) fn entries(&self) -> impl DoubleEndedIterator<Item = (&K, &Arc<V>)> {
        self.0.iter()
    }

    /// Iterates over the keys and objects, starting at `key`.
    pub(crate) fn entries_from(&self, key: K) -> impl Iterator<Item = (&K, &Arc<V>)> {
        self.0.range(key..)
    }

    /// Returns the old and new value of every entry that differs from `older`.
    pub(crate) fn differences<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = ObjectDiff<'a, V>>
    where
        V: Eq,
    {
        older.0.diff(&self.0).map(|item| match item {
            DiffItem::Add(_, new) => (None, Some(new)),
            DiffItem::Update { old, new } => (Some(old.1), Some(new.1)),
            DiffItem::Remove(_, old) => (Some(old), None),
        })
    }

    /// Inserts an object and returns the previous value.
    pub(crate) fn put(&mut self, key: K, value: Arc<V>) -> Option<Arc<V>> {
        self.0.insert(key, value)
    }

    /// Removes an object and returns it.
    pub(crate) fn delete<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<Arc<V>>
    where
        K: Borrow<Q>,
    {
        self.0.remove(key)
    }
}

impl<K: Ord + Clone, V> Default for Table<K, V> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

/// An ordered multimap, stored as one flat set of pairs. Most keys have one or two values, and a separate set
/// for each would take 400 bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MultiIndex<K: Ord, V: Ord>(OrdSet<(K, V)>);

/// A range bound that sorts before or after all values of a key.
struct KeyBound<'k, K: ?Sized>(&'k K, Ordering);

impl<K: Borrow<Q>, V, Q: Ord + ?Sized> Equivalent<(K, V)> for KeyBound<'_, Q> {
    fn equivalent(&self, _: &(K, V)) -> bool {
        false
    }
}

impl<K: Borrow<Q>, V, Q: Ord + ?Sized> Comparable<(K, V)> for KeyBound<'_, Q> {
    fn compare(&self, (key, _): &(K, V)) -> Ordering {
        self.0.cmp(key.borrow()).then(self.1)
    }
}

impl<K: Ord + Clone, V: Ord + Clone> MultiIndex<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) {
        self.0.insert((key, value));
    }

    pub(crate) fn remove(&mut self, key: K, value: V) {
        self.0.remove(&(key, value));
    }

    /// Returns the values of a key, in order.
    pub(crate) fn get<'a, Q>(&'a self, key: &Q) -> impl DoubleEndedIterator<Item = &'a V> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
        Q: Ord + ?Sized,
    {
        let bounds = KeyBound(key, Ordering::Less)..=KeyBound(key, Ordering::Greater);
        self.0.range(bounds).map(|(_, value)| value)
    }

    /// Returns all values in key order.
    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    /// Returns the distinct keys, starting at `key`.
    pub(crate) fn keys_from<'a>(&'a self, key: &K) -> impl Iterator<Item = &'a K> + use<'a, K, V> {
        let first = self.0.range(KeyBound(key, Ordering::Less)..).next();
        // Skip the remaining values of each key.
        let next = |(key, _): &&'a (K, V)| self.0.range(KeyBound(key, Ordering::Greater)..).next();
        iter::successors(first, next).map(|(key, _)| key)
    }
}

impl<K: Ord + Clone, V: Ord + Clone> Default for MultiIndex<K, V> {
    fn default() -> Self {
        Self(OrdSet::new())
    }
}

/// A compact alternative to [`MultiIndex`] for indexes with an entry per task. It stores a sorted list per
/// key, which takes a third of the memory. Lists are copied on write, so a key must not have more than a few
/// thousand values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ListIndex<K: Ord, V>(OrdMap<K, Arc<Vec<V>>>);

impl<K: Ord + Copy, V: Ord + Copy> ListIndex<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) {
        let Some(list) = self.0.get_mut(&key) else {
            self.0.insert(key, Arc::new(vec![value]));
            return;
        };
        // Ids increase over time, so try the end first.
        let found = match list.last() {
            Some(last) if *last >= value => list.binary_search(&value),
            _ => Err(list.len()),
        };
        let Err(index) = found else {
            return;
        };
        match Arc::get_mut(list) {
            Some(unshared) => insert_compact(unshared, index, value),
            // A plain clone would have no spare capacity, and the insert would copy it again.
            None => *list = Arc::new([&list[..index], &[value], &list[index..]].concat()),
        }
    }

    pub(crate) fn remove(&mut self, key: K, value: V) {
        let Some(list) = self.0.get_mut(&key) else {
            return;
        };
        if let Ok(index) = list.binary_search(&value) {
            Arc::make_mut(list).remove(index);
        }
        if list.is_empty() {
            self.0.remove(&key);
        }
    }

    /// Returns the values of a key, in order.
    pub(crate) fn get(&self, key: K) -> &[V] {
        self.0.get(&key).map_or(&[], |list| list)
    }

    /// Returns the values of a range of keys, in key order.
    pub(crate) fn range(&self, keys: RangeInclusive<K>) -> impl DoubleEndedIterator<Item = &V> {
        self.0.range(keys).flat_map(|(_, list)| list.iter())
    }
}

impl<K: Ord, V> Default for ListIndex<K, V> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}
