//! A persistent sorted map, whose versions share their unchanged parts.
//!
//! Many readers hold their own version of the cluster state while it changes. With a `BTreeMap`,
//! each change would copy the whole map. Here a clone is `O(1)` and a change is `O(log n)`.
//!
//! The tree is `rpds`'s red-black tree. This wrapper gives it the methods and the serde form of a
//! `BTreeMap`, and keeps `rpds` out of the public API.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, Index};

use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A sorted map from `K` to `V` that is cloned in constant time.
pub struct SharedMap<K, V> {
    /// `None` until the first insert, because `rpds` has no `const` constructor.
    tree: Option<RedBlackTreeMapSync<K, V>>,
    /// The size of `tree`, which `rpds` does not expose in a `const fn`.
    len: usize,
}

impl<K, V> SharedMap<K, V> {
    /// Creates an empty map.
    #[must_use]
    pub const fn new() -> Self {
        Self { tree: None, len: 0 }
    }

    /// Returns the number of entries.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns true if the map has no entries.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = Self::new();
    }
}

impl<K: Ord, V> SharedMap<K, V> {
    /// Returns the entry with the smallest key.
    #[must_use]
    pub fn first(&self) -> Option<(&K, &V)> {
        self.tree.as_ref()?.first()
    }

    /// Returns the entry with the largest key.
    #[must_use]
    pub fn last(&self) -> Option<(&K, &V)> {
        self.tree.as_ref()?.last()
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.tree.as_ref()?.get(key)
    }

    /// Returns true if the map has an entry for `key`.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Returns the number of entries that this version does not share with `earlier`.
    ///
    /// This is a diagnostic that visits every entry.
    #[must_use]
    pub fn copied_since(&self, earlier: &Self) -> usize {
        let is_shared = |key, value| earlier.get(key).is_some_and(|old| std::ptr::eq(old, value));
        self.iter()
            .filter(|&(key, value)| !is_shared(key, value))
            .count()
    }

    /// Returns all entries in key order.
    #[must_use]
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter(self.tree.as_ref().map(RedBlackTreeMapSync::iter))
    }

    /// Returns the entries with keys above `key`, in key order.
    pub fn after(&self, key: &K) -> impl Iterator<Item = (&K, &V)> {
        let above = (Bound::Excluded(key), Bound::Unbounded);
        self.tree
            .iter()
            .flat_map(move |tree| tree.range::<K, _>(above))
    }

    /// Returns all keys in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// Returns all values in key order.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Sets the value of `key` and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let tree = self.tree.get_or_insert_with(RedBlackTreeMapSync::new_sync);
        let previous = tree.get(&key).cloned();
        tree.insert_mut(key, value);
        self.len = tree.size();
        previous
    }

    /// Returns the value of `key` for modification, copying it first if it is shared.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        // Look first, so that a missing key copies no tree nodes.
        self.get(key)?;
        self.tree.as_mut()?.get_mut(key)
    }

    /// Removes and returns the entry with the smallest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let key = self.first()?.0.clone();
        let value = self.remove(&key)?;
        Some((key, value))
    }

    /// Removes `key` and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let tree = self.tree.as_mut()?;
        let value = tree.get(key)?.clone();
        tree.remove_mut(key);
        self.len = tree.size();
        Some(value)
    }
}

type TreeIter<'a, K, V> = <&'a RedBlackTreeMapSync<K, V> as IntoIterator>::IntoIter;

/// An iterator over the entries of a [`SharedMap`], in key order.
pub struct Iter<'a, K: Ord, V>(Option<TreeIter<'a, K, V>>);

impl<K: Ord, V> fmt::Debug for Iter<'_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Iter").finish_non_exhaustive()
    }
}

impl<'a, K: Ord, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        self.0.as_mut()?.next()
    }
}

impl<K: Ord, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.as_mut()?.next_back()
    }
}

impl<K: Ord, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self {
            tree: self.tree.clone(),
            len: self.len,
        }
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let same_root = matches!((&self.tree, &other.tree), (Some(a), Some(b)) if a.ptr_eq(b));
        same_root || (self.len == other.len && self.iter().eq(other.iter()))
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Ord, V> Index<&K> for SharedMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the map has an entry with this key")
    }
}

impl<'a, K: Ord, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord + Serialize, V: Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self)
    }
}

impl<'de, K, V> Deserialize<'de> for SharedMap<K, V>
where
    K: Ord + Clone + Deserialize<'de>,
    V: Clone + Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::deserialize(from)?.into_iter().collect())
    }
}

#[cfg(test)]
mod tests;
