//! An ordered map for numbered requests, which mostly arrive and end in the order of their numbers.

use std::collections::VecDeque;

/// Entries for which memory is kept while the map is empty.
const KEPT_ENTRIES: usize = 32;

/// A sorted ring buffer. Changes at either end allocate nothing while its size is steady. One in the middle
/// moves up to half of the entries, so the caller must limit their number.
#[derive(Clone, Debug)]
pub struct DequeMap<K, V>(VecDeque<(K, V)>);

impl<K, V> Default for DequeMap<K, V> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K: Ord, V> DequeMap<K, V> {
    /// Returns the value that it replaces.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(index) => return Some(core::mem::replace(&mut self.0[index].1, value)),
            Err(index) if index == self.0.len() => self.0.push_back((key, value)),
            Err(index) => self.0.insert(index, (key, value)),
        }
        None
    }

    /// Removes and returns the key's value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.remove_at(self.search(key).ok()?)
    }

    /// Removes and returns the first value, if its key is below `end`.
    pub fn pop_below(&mut self, end: &K) -> Option<V> {
        self.keys().next().filter(|first| *first < end)?;
        self.remove_at(0)
    }

    /// The key's value.
    pub fn get(&self, key: &K) -> Option<&V> {
        Some(&self.0[self.search(key).ok()?].1)
    }

    /// The key's value.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.search(key).ok().map(|index| &mut self.0[index].1)
    }

    /// Whether the key has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.search(key).is_ok()
    }

    /// The number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The entries, ascending.
    pub fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.0.iter()
    }

    /// The keys, ascending.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.0.iter().map(|(key, _)| key)
    }

    /// The values, in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    #[inline]
    fn search(&self, key: &K) -> Result<usize, usize> {
        match self.0.front().zip(self.0.back()) {
            Some(((first, _), _)) if first == key => Ok(0),
            Some((_, (last, _))) if last == key => Ok(self.len() - 1),
            Some((_, (last, _))) if last > key => {
                self.0.binary_search_by(|(other, _)| other.cmp(key))
            }
            _ => Err(self.len()),
        }
    }

    fn remove_at(&mut self, index: usize) -> Option<V> {
        if self.0.capacity() > KEPT_ENTRIES.max(self.len() * 9 / 4) {
            self.0.shrink_to(KEPT_ENTRIES.max(self.len() * 3 / 2));
        }
        if index == 0 { self.0.pop_front() } else { self.0.remove(index) }.map(|(_, value)| value)
    }
}

impl<K: Ord, V> core::ops::Index<&K> for DequeMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key has a value")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::Prng;

    #[test]
    fn it_behaves_like_a_btree_map_and_frees_its_memory() {
        for keys in [3, 500] {
            let (mut map, mut model, mut rng) =
                (DequeMap::default(), BTreeMap::new(), Prng::new(1));
            for value in 0..5000 {
                let key = rng.below(keys);
                assert_eq!(map.get(&key), model.get(&key));
                let (found, expected) = match rng.below(5) {
                    0 => (map.remove(&key), model.remove(&key)),
                    1 => {
                        (map.pop_below(&key), model.extract_if(..key, |_, _| true).next().unzip().1)
                    }
                    _ => (map.insert(key, value), model.insert(key, value)),
                };
                assert_eq!(found, expected);
            }
            assert!(map.iter().copied().eq(model));
            while map.pop_below(&keys).is_some() {}
            assert!(map.is_empty() && map.0.capacity() <= KEPT_ENTRIES);
        }
    }
}
