//! Scans of a store, which merge its layers in the order of their keys.

use std::ops::Range;

use super::{Layer, StateStore, successor};
use crate::Result;

/// A function that gets each entry of a scan, and returns whether the scan should continue.
type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<bool>;

impl Layer {
    /// Visits the entries that result from applying this layer to those that `scan_below` visits.
    /// Like `scan_below`, it returns whether it has visited all.
    fn scan_over(
        &self,
        range: &Range<Vec<u8>>,
        is_reverse: bool,
        scan_below: impl FnOnce(Visitor<'_>) -> Result<bool>,
        visit: Visitor<'_>,
    ) -> Result<bool> {
        let mut changes = self.entries.range::<Vec<u8>, _>(&range.start..&range.end);
        let mut changes = std::iter::from_fn(|| {
            if is_reverse {
                changes.next_back()
            } else {
                changes.next()
            }
        })
        .peekable();

        // Before each entry from below, visit the changes up to its key.
        let is_complete = scan_below(&mut |lower_key, lower_value| {
            let is_reached = |key: &[u8]| key == lower_key || (key > lower_key) == is_reverse;
            let mut is_replaced = false;
            while let Some((key, value)) = changes.next_if(|(key, _)| is_reached(key)) {
                is_replaced = key[..] == *lower_key;
                if let Some(value) = value
                    && !visit(key, value)?
                {
                    return Ok(false);
                }
            }
            Ok(is_replaced || visit(lower_key, lower_value)?)
        })?;
        if !is_complete {
            return Ok(false);
        }

        for (key, value) in changes {
            if let Some(value) = value
                && !visit(key, value)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl StateStore {
    /// Visits the entries in a range while `visit` returns true: in ascending order, or with
    /// `is_reverse` in descending order.
    pub(crate) fn scan_in(
        &self,
        range: Range<Vec<u8>>,
        is_reverse: bool,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<()> {
        let mut empty = range;
        empty.start.insert(0, self.namespace.0);
        empty.end.insert(0, self.namespace.0);
        let mut rest = empty.clone();

        // `empty` becomes the part of the range before the first entry.
        let mut has_entry = false;
        let mut visit_full = |key: &[u8], value: &[u8]| {
            if !has_entry && is_reverse {
                empty.start = successor(key);
            } else if !has_entry {
                empty.end = key.to_vec();
            }
            has_entry = true;
            visit(&key[1..], value)
        };

        // Release the empty ranges during each part, because `visit` may start another scan.
        let mut next_part = || self.empty_ranges.borrow().take_part(&mut rest, is_reverse);
        while let Some(part) = next_part() {
            if !self.scan_layers(&part, is_reverse, &mut visit_full)? {
                break;
            }
        }

        self.empty_ranges.borrow_mut().insert(empty);
        Ok(())
    }

    fn scan_layers(
        &self,
        range: &Range<Vec<u8>>,
        is_reverse: bool,
        visit: Visitor<'_>,
    ) -> Result<bool> {
        let committed = self.committed.snapshot();
        let scan_tree = |visit: Visitor<'_>| match committed.tree {
            Some(tree) => tree.scan(range, is_reverse, visit),
            None => Ok(true),
        };
        let scan_committed = |visit: Visitor<'_>| {
            let buffer = &committed.buffer.layer;
            buffer.scan_over(range, is_reverse, scan_tree, visit)
        };
        self.pending
            .scan_over(range, is_reverse, scan_committed, visit)
    }
}
