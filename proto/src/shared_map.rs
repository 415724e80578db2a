//! A persistent sorted map, whose versions share their unchanged parts.
//!
//! Many readers hold their own version of the cluster state while it changes. With a `BTreeMap`,
//! each change would copy the whole map. Here a clone is `O(1)` and a change is `O(log n)`.
//!
//! The tree is `rpds`'s red-black tree. This wrapper gives it the methods and the serde form of a
//! `BTreeMap`, and keeps `rpds` out of the public API. Every method of `rpds` needs `K: Ord`, which
//! `clone`, `first` and `last` must not, so the first and the last entry are kept outside the tree.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::{Bound, Index};
use std::sync::Arc;
use std::{fmt, mem, option};

use archery::ArcTK;
use rpds::RedBlackTreeMapSync;
use rpds::map::red_black_tree_map;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A sorted map from `K` to `V` that is cloned in constant time.
pub struct SharedMap<K, V> {
    /// The entry with the smallest key; `None` only if the map is empty.
    first: End<K, V>,
    /// The entries between `first` and `last`; `None` until there has been one.
    middle: Option<Arc<RedBlackTreeMapSync<K, V>>>,
    /// The entry with the largest key; `None` only if the map has fewer than two.
    last: End<K, V>,
    len: usize,
}

type End<K, V> = Option<Arc<(K, V)>>;

fn entry<K, V>(end: &End<K, V>) -> Option<(&K, &V)> {
    end.as_deref().map(|(key, value)| (key, value))
}

fn has_key<K: Ord, V>(end: &End<K, V>, key: &K) -> bool {
    end.as_ref().is_some_and(|entry| entry.0 == *key)
}

impl<K, V> SharedMap<K, V> {
    /// Creates an empty map.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            first: None,
            middle: None,
            last: None,
            len: 0,
        }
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

    /// Returns the entry with the smallest key.
    #[must_use]
    pub fn first(&self) -> Option<(&K, &V)> {
        entry(&self.first)
    }

    /// Returns the entry with the largest key.
    #[must_use]
    pub fn last(&self) -> Option<(&K, &V)> {
        entry(&self.last).or_else(|| self.first())
    }
}

impl<K: Ord, V> SharedMap<K, V> {
    /// Returns the value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        let mut ends = [&self.first, &self.last].into_iter();
        match ends.find(|end| has_key(end, key)) {
            Some(end) => entry(end).map(|(_, value)| value),
            None => self.middle.as_ref()?.get(key),
        }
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
        Iter {
            first: self.first().into_iter(),
            middle: self.middle.as_deref().map(RedBlackTreeMapSync::iter),
            last: entry(&self.last).into_iter(),
        }
    }

    /// Returns the entries with keys above `key`, in key order.
    pub fn after(&self, key: &K) -> impl Iterator<Item = (&K, &V)> {
        let above = (Bound::Excluded(key), Bound::Unbounded);
        let middle = self.middle.iter();
        let middle = middle.flat_map(move |tree| tree.range::<K, _>(above));
        let if_above = |end| entry(end).filter(|(held, _)| *held > key);
        let entries = if_above(&self.first).into_iter().chain(middle);
        entries.chain(if_above(&self.last))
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
        if let Some(held) = self.get_mut(&key) {
            return Some(mem::replace(held, value));
        }
        self.len += 1;
        let mut new = (key, value);
        for (end, beyond) in [
            (&mut self.first, Ordering::Less),
            (&mut self.last, Ordering::Greater),
        ] {
            let Some(held) = end else {
                *end = Some(Arc::new(new));
                return None;
            };
            if new.0.cmp(&held.0) == beyond {
                new = Arc::unwrap_or_clone(mem::replace(held, Arc::new(new)));
            }
        }
        Arc::make_mut(self.middle.get_or_insert_default()).insert_mut(new.0, new.1);
        None
    }

    /// Returns the value of `key` for modification, copying it first if it is shared.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        // Look first, so that a missing key copies no tree nodes.
        self.get(key)?;
        let mut ends = [&mut self.first, &mut self.last].into_iter();
        match ends.find(|end| has_key(end, key)) {
            Some(end) => Some(&mut Arc::make_mut(end.as_mut()?).1),
            None => Arc::make_mut(self.middle.as_mut()?).get_mut(key),
        }
    }

    /// Removes and returns the entry with the smallest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let key = self.first()?.0.clone();
        let value = self.remove(&key)?;
        Some((key, value))
    }

    /// Removes `key` and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let value = self.get(key)?.clone();
        self.len -= 1;
        if has_key(&self.first, key) {
            let next = self.take_from_middle(RedBlackTreeMapSync::first);
            self.first = next.or_else(|| self.last.take());
        } else if has_key(&self.last, key) {
            self.last = self.take_from_middle(RedBlackTreeMapSync::last);
        } else if let Some(middle) = &mut self.middle {
            Arc::make_mut(middle).remove_mut(key);
        }
        Some(value)
    }

    /// Removes the entry that `choose` finds in the tree, and returns it as a new end of the map.
    fn take_from_middle(
        &mut self,
        choose: impl Fn(&RedBlackTreeMapSync<K, V>) -> Option<(&K, &V)>,
    ) -> End<K, V> {
        let middle = self.middle.as_mut()?;
        let (key, value) = choose(middle)?;
        let taken = (key.clone(), value.clone());
        Arc::make_mut(middle).remove_mut(&taken.0);
        Some(Arc::new(taken))
    }
}

type EndIter<'a, K, V> = option::IntoIter<(&'a K, &'a V)>;
type TreeIter<'a, K, V> = red_black_tree_map::Iter<'a, K, V, ArcTK>;

/// An iterator over the entries of a [`SharedMap`], in key order.
pub struct Iter<'a, K, V> {
    first: EndIter<'a, K, V>,
    middle: Option<TreeIter<'a, K, V>>,
    last: EndIter<'a, K, V>,
}

impl<K, V> fmt::Debug for Iter<'_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Iter").finish_non_exhaustive()
    }
}

impl<'a, K: Ord, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        let early = self.first.next().or_else(|| self.middle.as_mut()?.next());
        early.or_else(|| self.last.next())
    }
}

impl<K: Ord, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let late = self.last.next();
        let late = late.or_else(|| self.middle.as_mut()?.next_back());
        late.or_else(|| self.first.next())
    }
}

impl<K, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self {
            first: self.first.clone(),
            middle: self.middle.clone(),
            last: self.last.clone(),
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
        let same_middle =
            matches!((&self.middle, &other.middle), (Some(a), Some(b)) if a.ptr_eq(b));
        if same_middle {
            return self.first == other.first && self.last == other.last;
        }
        self.len == other.len && self.iter().eq(other.iter())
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
