//! The order in which connections, buffers and cache entries are evicted: the oldest item of the
//! owner that holds the most.
//!
//! Without eviction, a client that keeps its buffers on purpose would leave little for a latecomer.
//! An eviction fails the socket instead of cancelling its task, so that an MQTT session still
//! publishes its will.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Items that can be evicted, by owner. An item has a size in units, and a *sequence number*, which
/// is unique and orders the items by age. Every operation takes logarithmic time, unless it says
/// otherwise.
#[derive(Debug)]
pub(crate) struct Holdings<K, V> {
    items: BTreeMap<(K, u64), Item<V>>,
    ranks: BTreeMap<K, Rank>,
    by_rank: BTreeMap<Rank, K>,
    total: usize,
}

#[derive(Debug)]
struct Item<V> {
    units: usize,
    value: V,
}

/// What an owner holds. The greatest rank is evicted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    units: usize,
    oldest: Reverse<u64>,
}

/// An owner's oldest item.
pub(crate) struct Candidate<K, V> {
    pub(crate) owner: K,
    /// What the owner holds in all.
    pub(crate) owner_units: usize,
    pub(crate) sequence: u64,
    pub(crate) units: usize,
    pub(crate) value: V,
}

impl<K: Ord + Clone, V: Clone> Holdings<K, V> {
    pub(crate) const fn new() -> Self {
        Self {
            items: BTreeMap::new(),
            ranks: BTreeMap::new(),
            by_rank: BTreeMap::new(),
            total: 0,
        }
    }

    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn held_by(&self, owner: &K) -> usize {
        self.ranks.get(owner).map_or(0, |rank| rank.units)
    }

    /// Adds an item under a sequence number that is not in use.
    pub(crate) fn insert(&mut self, owner: &K, sequence: u64, units: usize, value: V) {
        self.items
            .insert((owner.clone(), sequence), Item { units, value });
        self.total += units;
        self.update_rank(owner, self.held_by(owner) + units);
    }

    /// Removes an item. Returns `None` if it has been removed before.
    pub(crate) fn remove(&mut self, owner: &K, sequence: u64) -> Option<V> {
        let item = self.items.remove(&(owner.clone(), sequence))?;
        self.total -= item.units;
        self.update_rank(owner, self.held_by(owner) - item.units);
        Some(item.value)
    }

    fn update_rank(&mut self, owner: &K, units: usize) {
        if let Some(rank) = self.ranks.remove(owner) {
            self.by_rank.remove(&rank);
        }

        let first = self.items.range((owner.clone(), 0)..).next();
        if let Some(((first_owner, sequence), _)) = first
            && first_owner == owner
        {
            let oldest = Reverse(*sequence);
            let rank = Rank { units, oldest };
            self.ranks.insert(owner.clone(), rank);
            self.by_rank.insert(rank, owner.clone());
        }
    }

    pub(crate) fn oldest_of(&self, owner: &K) -> Option<Candidate<K, V>> {
        let rank = self.ranks.get(owner)?;
        let Reverse(sequence) = rank.oldest;
        let item = &self.items[&(owner.clone(), sequence)];
        Some(Candidate {
            owner: owner.clone(),
            owner_units: rank.units,
            sequence,
            units: item.units,
            value: item.value.clone(),
        })
    }

    /// Returns the item to evict: the oldest of the largest owner.
    pub(crate) fn victim(&self) -> Option<Candidate<K, V>> {
        let (_, owner) = self.by_rank.last_key_value()?;
        self.oldest_of(owner)
    }

    /// Like [`Self::victim`], but considers only the owners from `first` for as long as they are
    /// `is_included`. This visits each of those owners.
    pub(crate) fn victim_among(
        &self,
        first: &K,
        is_included: impl Fn(&K) -> bool,
    ) -> Option<Candidate<K, V>> {
        let owners = self.ranks.range(first..);
        let included = owners.take_while(|(owner, _)| is_included(owner));
        let (owner, _) = included.max_by_key(|(_, rank)| **rank)?;
        self.oldest_of(owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_the_oldest_item_of_the_largest_owner() {
        let mut holdings = Holdings::new();
        let items = [("b", 2), ("a", 1), ("c", 2), ("a", 2)];
        for (sequence, (owner, units)) in (0..).zip(items) {
            holdings.insert(&owner, sequence, units, ());
        }
        let among_later = holdings.victim_among(&"b", |_| true).unwrap();
        assert_eq!(among_later.owner, "b");

        let mut evicted = Vec::new();
        while let Some(victim) = holdings.victim() {
            holdings.remove(&victim.owner, victim.sequence).unwrap();
            evicted.push(victim.sequence);
        }
        assert_eq!(evicted, [1, 0, 2, 3]);
        assert!(holdings.total() == 0 && holdings.ranks.is_empty());
    }
}
