//! An index that finds the filters that match a name.

use std::collections::{HashMap, HashSet};

/// A tree with a node for each level of a filter. Its depth, and so the recursion, is limited by the sessions.
#[derive(Default)]
pub(super) struct FilterTree {
    children: HashMap<Box<str>, Box<Self>>,
    /// The listeners whose filter ends here.
    listeners: HashSet<u64>,
}

fn split_level(text: &str) -> (&str, Option<&str>) {
    text.split_once('/')
        .map_or((text, None), |(level, rest)| (level, Some(rest)))
}

impl FilterTree {
    pub(super) fn insert(&mut self, filter: &str, listener: u64) {
        let mut node = self;
        for level in filter.split('/') {
            node = node.children.entry(level.into()).or_default();
        }
        node.listeners.insert(listener);
    }

    pub(super) fn remove(&mut self, filter: &str, listener: u64) {
        let (level, rest) = split_level(filter);
        let Some(child) = self.children.get_mut(level) else {
            return;
        };
        match rest {
            Some(rest) => child.remove(rest, listener),
            None => _ = child.listeners.remove(&listener),
        }
        if child.children.is_empty() && child.listeners.is_empty() {
            self.children.remove(level);
        }
    }

    /// Calls `visit` for each matching filter. Wildcards also match a leading `$`, which the session then excludes.
    pub(super) fn for_each_match(&self, name: Option<&str>, visit: &mut impl FnMut(u64)) {
        let complete = self
            .children
            .get("#")
            .map(|it| &**it)
            .into_iter()
            .chain(name.is_none().then_some(self));
        complete
            .flat_map(|it| &it.listeners)
            .for_each(|it| visit(*it));
        if let Some((level, rest)) = name.map(split_level) {
            for child in [level, "+"]
                .into_iter()
                .filter_map(|it| self.children.get(it))
            {
                child.for_each_match(rest, visit);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_matching_each_filter(
            filters in prop::collection::vec(prop::collection::vec(prop::sample::select(vec!["a", "b", "", "+", "#"]), 1..4), 0..30),
            name in prop::collection::vec(prop::sample::select(vec!["a", "b", ""]), 1..4),
        ) {
            let filters = filters.iter().map(|it| it.join("/")).filter(|it| tailwater_feed::is_valid_filter(it));
            let (filters, name) = (Vec::from_iter(filters.zip(0..)), name.join("/"));
            let (mut tree, mut found) = (FilterTree::default(), HashSet::new());
            filters.iter().for_each(|(filter, id)| tree.insert(filter, *id));
            tree.for_each_match(Some(&name), &mut |id| assert!(found.insert(id)));
            for (filter, id) in &filters {
                assert_eq!(found.contains(id), tailwater_feed::matches(filter, &name));
                tree.remove(filter, *id);
            }
            assert!(tree.children.is_empty());
        }
    }
}
