//! An index that finds the MQTT topic filters that may match a topic name. The reader of a Kafka
//! topic looks up every record in it, to find the *listeners* (connections, known by an ID) that
//! may want the record.
//!
//! The tree has a node for each level of a filter. A long or complex filter is indexed by its
//! beginning only, as if `#` followed: `+/+/+/+/a` has the *path* `+/+/+/#`. A name therefore
//! visits at most 561 nodes, whatever the filters are. The subscriber's own task compares the rest
//! of the filter.

use std::collections::{BTreeMap, HashMap};

use crate::session::Filter;

/// The most levels of a filter that are indexed.
const DEPTH_MAX: usize = 10;
/// The most `+` among the indexed levels.
const WILDCARDS_MAX: usize = 3;
/// The longest level that is indexed.
const LEVEL_BYTES_MAX: usize = 256;

/// Returns the levels under which a filter is indexed.
pub(super) fn path_of(filter: &Filter) -> Vec<&str> {
    let mut path = Vec::new();
    let mut wildcards = 0;
    for level in filter.pattern().split('/') {
        if level == "+" {
            wildcards += 1;
        }
        if path.len() == DEPTH_MAX || wildcards > WILDCARDS_MAX || level.len() > LEVEL_BYTES_MAX {
            path.push("#");
            break;
        }
        path.push(level);
    }
    path
}

/// Returns [`path_of`] as a filter, which matches at least the names that `filter` does.
pub(super) fn path_filter(filter: &Filter) -> Filter {
    let path = path_of(filter).join("/");
    if path == filter.text() {
        return filter.clone();
    }
    Filter::parse(&path).expect("the path of an unshared filter is a filter")
}

/// A tree with a node for each level of a path.
#[derive(Default)]
pub(super) struct FilterTree {
    children: HashMap<Box<str>, Box<Self>>,
    /// The listeners with a path that ends here, each with one of its filters that has this path.
    listeners: BTreeMap<u64, Filter>,
}

impl FilterTree {
    pub(super) fn insert(&mut self, filter: &Filter, listener: u64) {
        let mut node = self;
        for level in path_of(filter) {
            node = node.children.entry(level.into()).or_default();
        }
        node.listeners.insert(listener, filter.clone());
    }

    /// Removes a listener's entry at a path, and the nodes that become empty.
    pub(super) fn remove(&mut self, path: &[&str], listener: u64) {
        let Some((level, rest)) = path.split_first() else {
            self.listeners.remove(&listener);
            return;
        };
        if let Some(child) = self.children.get_mut(*level) {
            child.remove(rest, listener);
            if child.children.is_empty() && child.listeners.is_empty() {
                self.children.remove(*level);
            }
        }
    }

    /// Calls `keep` for each entry that may match, and removes the entries for which it returns
    /// `false`. Their nodes remain.
    pub(super) fn retain_matches(
        &mut self,
        name: &str,
        keep: &mut impl FnMut(u64, &Filter) -> bool,
    ) {
        self.visit(&Vec::from_iter(name.splitn(DEPTH_MAX + 1, '/')), keep);
    }

    /// Visits the entries below this node that match the remaining `levels` of a name.
    fn visit(&mut self, levels: &[&str], keep: &mut impl FnMut(u64, &Filter) -> bool) {
        // `#` matches the remaining levels, even if there are none.
        if let Some(child) = self.children.get_mut("#") {
            child.visit(&[], keep);
        }

        let Some((level, rest)) = levels.split_first() else {
            self.listeners.retain(|id, filter| keep(*id, filter));
            return;
        };

        for key in [*level, "+"] {
            if key.len() <= LEVEL_BYTES_MAX
                && let Some(child) = self.children.get_mut(key)
            {
                child.visit(rest, keep);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;
    use tailwater_feed::matches;

    use super::*;

    proptest! {
        #[test]
        fn finds_every_match_and_only_matching_paths(
            filters in prop::collection::vec("(a/){0,10}([ab+]?/){0,5}([ab+#]|x{257})", 0..60),
            name in "(a/){0,10}([ab]?/){0,3}(a|b|x{257})",
        ) {
            let filters = Vec::from_iter(filters.iter().chain([&name]).map(|text| Filter::parse(text).unwrap()).zip(0..));
            let mut tree = FilterTree::default();
            let mut found = HashSet::new();
            for (filter, id) in &filters {
                tree.insert(filter, *id);
            }
            tree.retain_matches(&name, &mut |id, _| found.insert(id));
            for (filter, id) in &filters {
                assert!(found.contains(id) || !matches(filter.pattern(), &name));
                assert_eq!(found.contains(id), matches(&path_of(filter).join("/"), &name));
                tree.remove(&path_of(filter), *id);
            }
            assert!(tree.children.is_empty());
        }
    }

    #[test]
    fn all_placements_of_wildcards_share_few_nodes() {
        fn nodes(tree: &FilterTree) -> usize {
            let inner = tree.children.iter().filter(|(level, _)| ***level != *"#");
            1 + inner.map(|(_, child)| nodes(child)).sum::<usize>()
        }
        let mut tree = FilterTree::default();
        for bits in 0..1_usize << 12 {
            let levels = Vec::from_iter((0..12).map(|at| ["a", "+"][(bits >> at) & 1]));
            tree.insert(&Filter::parse(&levels.join("/")).unwrap(), bits as u64);
        }
        assert_eq!(nodes(&tree), 561);
    }
}
