//! The compatibility rules for subschemas with `allOf`, `anyOf` or `oneOf`. They check that the
//! schema which must accept the records (`read`) is compatible with the schema that wrote them
//! (`written`).
//!
//! - A *combinator* is one of those three keywords.
//! - A *combination* is a subschema with a combinator.
//! - Its *branches* are the subschemas under the combinator.
//! - An *implicit* combination has no keyword: a list of types counts as an `anyOf`, and several
//!   kinds of constraint in one subschema count as an `allOf`.
//! - A [`View`] is a subschema with its kind, or *facet*.
//!
//! If both subschemas are combinations, each branch of the shorter list needs a compatible branch
//! of its own in the other list. That is a bipartite matching, which is found with augmenting
//! paths. For example, if writer branch 0 is matched with reader branch 0, and writer branch 1 fits
//! only reader branch 0, the search moves writer branch 0 to another reader branch that fits it.
//!
//! If only one subschema is a combination, one compatible branch is enough where the keyword allows
//! it.

use std::collections::VecDeque;

use tailwater_schema_format::SchemaError;

use super::view::{Facet, View};
use super::{Comparison, Report, type_changed};
use crate::budget::Budget;

impl Comparison {
    /// Compares two subschemas of which at least one is a combination.
    pub(super) fn combinations(
        &mut self,
        writer: View<'_>,
        reader: View<'_>,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        let written = self.branches(writer)?;
        let read = self.branches(reader)?;

        // If only one side is a combination, collect candidate pairs. One compatible candidate is
        // enough.
        let candidates: Vec<_> = match (writer.facet.combinator(), reader.facet.combinator()) {
            (Some(_), Some(_)) => {
                if check_combinators(writer, reader, written.len(), read.len(), report) {
                    self.match_branches(writer, &written, &read, report)?;
                }
                return Ok(());
            }
            // The reader offers alternatives, so any of them may accept the writer's values.
            (None, Some(keyword)) if keyword != "allOf" || read.len() == 1 => {
                read.iter().map(|&branch| (writer, branch)).collect()
            }
            // The writer's values match all of its branches, so the reader need accept only one
            // branch.
            (Some(keyword), None) if keyword == "allOf" || written.len() == 1 => {
                written.iter().map(|&branch| (branch, reader)).collect()
            }
            _ => Vec::new(),
        };

        // Keep the differences of the first pair of the same kind, which best explain a failure.
        let mut closest = Report::default();
        for (written, read) in candidates {
            let found = self.compare(written, read)?;
            if found.is_empty() {
                return Ok(());
            }
            if closest.is_empty() && written.facet == read.facet {
                closest = found;
            }
        }

        type_changed(writer, reader, report);

        // `type_changed` reports nothing for Kafka Connect's `bytes`, and then no details are added
        // either.
        if !report.is_empty() {
            report.nest("", closest);
        }
        Ok(())
    }

    fn branches<'a>(&mut self, view: View<'a>) -> Result<Vec<View<'a>>, SchemaError> {
        self.steps
            .spend(view.node.all_of.len() + view.node.any_of.len() + view.node.one_of.len())?;
        Ok(view.branches())
    }

    /// Requires that each branch of the shorter list has a compatible branch of its own in the
    /// other.
    fn match_branches(
        &mut self,
        writer: View<'_>,
        written: &[View<'_>],
        read: &[View<'_>],
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        let mut matching = Matching {
            owners: vec![None; read.len()],
            partners: vec![None; written.len()],
        };
        // First match the branches that have the same index. Branches usually keep their order, so
        // this avoids comparing every pair of two long lists.
        for index in 0..written.len().min(read.len()) {
            if self.compare(written[index], read[index])?.is_empty() {
                matching.owners[index] = Some(index);
                matching.partners[index] = Some(index);
            }
        }

        // Search for a partner for each remaining branch of the writer.
        let mut edges = vec![None; written.len()];
        for start in 0..written.len() {
            if matching.partners[start].is_none() && !matching.is_complete(&mut self.steps)? {
                self.augment(start, written, read, &mut edges, &mut matching)?;
            }
        }
        if matching.is_complete(&mut self.steps)? {
            return Ok(());
        }

        let description =
            "not every subschema of the writer has a compatible subschema of its own in the reader";
        report.add("COMBINED_TYPE_SUBSCHEMAS_CHANGED", "", description);
        self.explain(writer, written, read, &matching, report)
    }

    /// Tries to match the writer's branch `start`, by a breadth-first search for an augmenting
    /// path. `edges[i]` caches the indexes of the reader's branches that are compatible with the
    /// writer's branch `i`, and is `None` until they are needed.
    fn augment(
        &mut self,
        start: usize,
        written: &[View<'_>],
        read: &[View<'_>],
        edges: &mut [Option<Vec<usize>>],
        matching: &mut Matching,
    ) -> Result<(), SchemaError> {
        // For each of the reader's branches, the writer's branch from which the search reached it.
        let mut reached_from = vec![None; read.len()];
        let mut queue = VecDeque::from([start]);
        while let Some(from) = queue.pop_front() {
            // Compare this branch with all of the reader's when the search first reaches it.
            if edges[from].is_none() {
                let mut compatible = Vec::new();
                for (index, &branch) in read.iter().enumerate() {
                    if self.compare(written[from], branch)?.is_empty() {
                        compatible.push(index);
                    }
                }
                edges[from] = Some(compatible);
            }

            // A free branch ends the path. For a taken branch, try to move its owner elsewhere.
            for &to in edges[from].iter().flatten() {
                self.steps.spend(1)?;
                if reached_from[to].is_some() {
                    continue;
                }
                reached_from[to] = Some(from);
                let Some(owner) = matching.owners[to] else {
                    matching.flip(to, &reached_from);
                    return Ok(());
                };
                queue.push_back(owner);
            }
        }
        Ok(())
    }

    /// Reports how the first unmatched branch of the writer differs from an unmatched branch of the
    /// same kind.
    fn explain(
        &mut self,
        writer: View<'_>,
        written: &[View<'_>],
        read: &[View<'_>],
        matching: &Matching,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        let Some(index) = matching.partners.iter().position(Option::is_none) else {
            return Ok(());
        };
        let mut unmatched = read
            .iter()
            .zip(&matching.owners)
            .filter(|(_, owner)| owner.is_none());
        if let Some((&similar, _)) =
            unmatched.find(|(branch, _)| branch.facet == written[index].facet)
        {
            // The branches of an implicit combination have no place of their own in the schema.
            let path = match (writer.facet, writer.facet.combinator()) {
                (Facet::Several | Facet::Types, _) | (_, None) => String::new(),
                (_, Some(keyword)) => format!("/{keyword}/{index}"),
            };
            report.nest(&path, self.compare(written[index], similar)?);
        }
        Ok(())
    }
}

/// Checks the keywords and the numbers of branches. Returns whether the branches can be compared.
fn check_combinators(
    writer: View<'_>,
    reader: View<'_>,
    written: usize,
    read: usize,
    report: &mut Report,
) -> bool {
    let from = writer.facet.combinator().unwrap_or_default();
    let to = reader.facet.combinator().unwrap_or_default();
    let writer_has = writer.facet.describe();
    let reader_has = reader.facet.describe();

    // The keyword may change only in a way that cannot exclude values: to `anyOf`, from a single
    // branch to a single branch or a `oneOf`, or from an `allOf` to a single branch.
    let widened = to == "anyOf"
        || (written == 1 && (read == 1 || to == "oneOf"))
        || (read == 1 && from == "allOf");
    if from != to && !widened {
        report.add(
            "COMBINED_TYPE_CHANGED",
            "",
            format!("the reader has {reader_has} where the writer has {writer_has}"),
        );
        return false;
    }

    // More conditions, or fewer alternatives, exclude values.
    if read > written && to == "allOf" {
        let description = format!(
            "the reader requires {read} subschemas to match, and the writer only {written}"
        );
        report.add("PRODUCT_TYPE_EXTENDED", "", description);
    } else if read < written && from != "allOf" {
        let description =
            format!("the writer allows {written} alternatives, and the reader only {read}");
        report.add("SUM_TYPE_NARROWED", "", description);
    }
    true
}

/// A bipartite matching of branches.
struct Matching {
    /// The writer's branch for each of the reader's.
    owners: Vec<Option<usize>>,
    /// The reader's branch for each of the writer's.
    partners: Vec<Option<usize>>,
}

impl Matching {
    /// Returns whether all branches of at least one side are matched.
    fn is_complete(&self, steps: &mut Budget) -> Result<bool, SchemaError> {
        steps.spend((self.owners.len() + self.partners.len()) / 16)?;
        Ok(self.owners.iter().all(Option::is_some) || self.partners.iter().all(Option::is_some))
    }

    /// Swaps the matched and unmatched edges of the augmenting path that ends at the reader's
    /// branch `end`.
    fn flip(&mut self, end: usize, reached_from: &[Option<usize>]) {
        let mut next = Some(end);
        while let Some(to) = next
            && let Some(from) = reached_from[to]
        {
            self.owners[to] = Some(from);
            next = self.partners[from].replace(to);
        }
    }
}
