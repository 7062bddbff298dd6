//! The compatibility rule for `unevaluatedProperties` and `unevaluatedItems`.
//!
//! These keywords apply to the properties or items that no other keyword *evaluates*, including the
//! keywords under `allOf`, `$ref` and the like. A reader that evaluates less than the writer
//! therefore applies them to more values, and may reject what the writer allows.
//!
//! For example, the writer's schema declares the property `a` under `allOf`. The reader's schema
//! drops that declaration and has `"unevaluatedProperties": false`, so it rejects `{"a": 1}`.

use std::collections::{BTreeSet, HashSet};

use tailwater_schema_format::SchemaError;

use super::view::View;
use super::{Comparison, Report};
use crate::graph::Node;
use crate::text::segment;

/// The properties or items that one keyword evaluates.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evaluated<'a> {
    All,
    Name(&'a str),
    Pattern(&'a str),
    Index(usize),
    Contained,
}

/// Returns the properties that the node's own keywords evaluate.
pub(super) fn properties(node: &Node) -> Vec<Evaluated<'_>> {
    let names = node.properties.keys().map(|name| Evaluated::Name(name));
    let patterns = node
        .pattern_properties
        .iter()
        .map(|(pattern, _)| Evaluated::Pattern(&pattern.text));
    let all = node.additional_properties.map(|_| Evaluated::All);
    names.chain(patterns).chain(all).collect()
}

/// Returns the items that the node's own keywords evaluate.
pub(super) fn items(node: &Node) -> Vec<Evaluated<'_>> {
    let all = node.items.or(node.additional_items).map(|_| Evaluated::All);
    let contained = node.contains.map(|_| Evaluated::Contained);
    let indexes = (0..node.tuple.len()).map(Evaluated::Index);
    indexes.chain(all).chain(contained).collect()
}

impl Comparison {
    /// Checks that the reader evaluates all that the writer does. `keyword` is the reader's
    /// `unevaluated*` keyword, and `evaluated` is [`properties`] or [`items`].
    pub(super) fn still_evaluated(
        &mut self,
        keyword: &str,
        evaluated: fn(&Node) -> Vec<Evaluated<'_>>,
        writer: View<'_>,
        reader: View<'_>,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        let mut written = self.evaluated_in_place(writer, evaluated)?;
        // Leave out the properties and tuple items that the writer declares directly. The caller
        // has already compared those with what the reader allows.
        for own in evaluated(writer.node) {
            if matches!(own, Evaluated::Name(_) | Evaluated::Index(_)) {
                written.remove(&own);
            }
        }

        // Whatever remains must be evaluated by the reader too.
        let read = self.evaluated_in_place(reader, evaluated)?;
        if !read.contains(&Evaluated::All) && !written.is_subset(&read) {
            let description =
                format!("the reader's {keyword} applies to values that the writer declares");
            report.add("EVALUATED_VALUES_REMOVED", &segment(keyword), description);
        }
        Ok(())
    }

    /// Returns what is evaluated by a subschema and by all subschemas that apply to the same value.
    fn evaluated_in_place<'a>(
        &mut self,
        view: View<'a>,
        evaluated: fn(&Node) -> Vec<Evaluated<'_>>,
    ) -> Result<BTreeSet<Evaluated<'a>>, SchemaError> {
        let mut all = BTreeSet::new();
        let mut seen = HashSet::new();
        let mut pending = vec![view.node];
        while let Some(node) = pending.pop() {
            let own = evaluated(node);
            self.steps.spend(1 + own.len() + node.in_place().count())?;
            all.extend(own);
            let unseen = node.in_place().filter(|id| seen.insert(*id));
            pending.extend(unseen.map(|id| &view.graph.nodes[id]));
        }
        Ok(all)
    }
}
