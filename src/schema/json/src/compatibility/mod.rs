//! Compatibility of two schemas by the rules of Confluent's registry, under its default (strict)
//! policy.
//!
//! The question is whether the *reader*'s schema accepts the records that were valid under the
//! *writer*'s. Throughout, `written` is a part of the writer's schema and `read` is the reader's
//! counterpart.
//!
//! [`compare`] descends through both schemas together, one pair of [`View`]s at a time. A *view* is
//! a subschema classified as one kind of constraint, its *facet*: a type, an enumeration, an
//! `anyOf` and so on. The two facets select the rules, which are in the submodules. Results are
//! remembered, so that shared and recursive subschemas are not compared again. Work is counted in
//! *steps* of roughly constant CPU time, and limited.
//!
//! The rules compare structure, and are not a proof that one schema accepts all values of another.
//! As in Confluent's registry, changes to `format`, `if` and the schemas under `patternProperties`
//! are not reported, nor is a new `required` name that has no entry in `properties`.

mod combined;
mod constraints;
mod containers;
mod unevaluated;
mod view;

use std::collections::{HashMap, HashSet};

use jsonschema::JsonType;
use tailwater_schema_format::{INCOMPATIBILITIES_MAX, Incompatibility, SchemaError, check_limit};

pub(crate) use self::view::Facet;
use self::view::View;
use crate::budget::Budget;
use crate::graph::{Graph, Node, ROOT};

const STEPS_MAX: usize = 2_000_000;
const RECURSION_MAX: usize = 256;
/// The steps that comparing a pair costs, besides the work of its rules.
const PAIR_STEPS: usize = 4;

/// Returns the reasons why `reader` cannot read the records of `writer`.
pub(crate) fn compare(writer: &Graph, reader: &Graph) -> Result<Vec<Incompatibility>, SchemaError> {
    let mut comparison = Comparison {
        steps: Budget::new("the number of steps to compare the schemas", STEPS_MAX),
        depth: 0,
        compatible: HashSet::new(),
        assumptions: Vec::new(),
        incompatible: HashMap::new(),
    };
    let found = comparison.compare(View::new(writer, ROOT), View::new(reader, ROOT))?;
    let mut report = Report::default();
    report.nest("#", found);
    Ok(report.0)
}

/// The incompatibilities of a pair of subschemas, with paths relative to that pair.
#[derive(Clone, Default)]
struct Report(Vec<Incompatibility>);

impl Report {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add(&mut self, kind: &'static str, path: &str, description: impl Into<String>) {
        if self.0.len() < INCOMPATIBILITIES_MAX {
            self.0.push(Incompatibility {
                kind,
                path: path.to_owned(),
                description: description.into(),
            });
        }
    }

    /// Adds the report of the subschemas at `path`.
    fn nest(&mut self, path: &str, inner: Self) {
        for found in inner.0 {
            self.add(
                found.kind,
                &format!("{path}{}", found.path),
                found.description,
            );
        }
    }

    /// Returns the steps that keeping or copying the report costs, so that the step limit also
    /// limits memory.
    fn cost(&self) -> usize {
        self.0
            .iter()
            .map(|found| 4 + (found.path.len() + found.description.len()) / 32)
            .sum()
    }
}

/// The identity of a [`View`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ViewId {
    node: *const Node,
    facet: Facet,
}

/// A writer's and a reader's view, in that order.
type Pair = [ViewId; 2];

struct Comparison {
    steps: Budget,
    depth: usize,
    /// The pairs that are known or assumed to be compatible. A pair is assumed to be compatible
    /// while it is being compared, which ends the recursion of recursive schemas.
    compatible: HashSet<Pair>,
    /// The pairs of `compatible` in the order in which they were added, so that the results that
    /// rest on a wrong assumption can be removed.
    assumptions: Vec<Pair>,
    incompatible: HashMap<Pair, Report>,
}

impl Comparison {
    /// Returns the incompatibilities of one pair, from memory if the pair was compared before.
    fn compare(&mut self, writer: View<'_>, reader: View<'_>) -> Result<Report, SchemaError> {
        self.steps.spend(PAIR_STEPS)?;
        let pair = [writer, reader].map(|view| ViewId {
            node: std::ptr::from_ref(view.node),
            facet: view.facet,
        });
        if let Some(report) = self.incompatible.get(&pair) {
            self.steps.spend(report.cost())?;
            return Ok(report.clone());
        }

        // A writer that allows no value, or a reader that allows all, is always compatible.
        let mut report = Report::default();
        if writer.facet == Facet::Nothing || reader.facet == Facet::Anything {
            return Ok(report);
        }

        // Assume that the pair is compatible while it is being compared.
        if !self.compatible.insert(pair) {
            return Ok(report);
        }
        let earlier = self.assumptions.len();
        self.assumptions.push(pair);

        self.depth += 1;
        check_limit(
            "the recursion depth to compare the schemas",
            self.depth,
            RECURSION_MAX,
        )?;
        self.dispatch(writer, reader, &mut report)?;
        self.depth -= 1;

        if !report.is_empty() {
            // The assumption was wrong. Forget the results since this pair was entered, which may
            // rely on it.
            for assumed in self.assumptions.drain(earlier..) {
                self.compatible.remove(&assumed);
            }
            self.steps.spend(report.cost())?;
            self.incompatible.insert(pair, report.clone());
        }
        Ok(report)
    }

    /// Applies the rules for the kinds of the two views.
    fn dispatch(
        &mut self,
        writer: View<'_>,
        reader: View<'_>,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        use JsonType::{Array, Integer, Number, Object, String};
        if writer.facet.combinator().is_some() || reader.facet.combinator().is_some() {
            return self.combinations(writer, reader, report);
        }

        match (writer.facet, reader.facet) {
            (Facet::Type(Object), Facet::Type(Object)) => {
                return self.objects(writer, reader, report);
            }
            (Facet::Type(Array), Facet::Type(Array)) => return self.arrays(writer, reader, report),
            (Facet::Not, Facet::Not) => return self.negations(writer, reader, report),
            (Facet::Enum | Facet::Const, Facet::Enum | Facet::Const) => {
                return constraints::enumerations(writer, reader, report, &mut self.steps);
            }
            (Facet::Type(String), Facet::Type(String)) => {
                constraints::strings(writer.node, reader.node, report)
            }
            (Facet::Type(Integer | Number), Facet::Type(Integer | Number)) => {
                constraints::numbers(writer, reader, report)
            }
            (written, read) if written == read => {}
            _ => type_changed(writer, reader, report),
        }
        Ok(())
    }

    fn negations(
        &mut self,
        writer: View<'_>,
        reader: View<'_>,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        // The reader may exclude only what the writer excludes, so the roles are reversed.
        if let (Some(written), Some(read)) = (writer.node.not, reader.node.not)
            && !self
                .compare(reader.at(read), writer.at(written))?
                .is_empty()
        {
            report.add(
                "NOT_TYPE_EXTENDED",
                "/not",
                "the reader's not excludes values that the writer allows",
            );
        }
        Ok(())
    }
}

/// Reports that the two views are of different kinds.
fn type_changed(writer: View<'_>, reader: View<'_>, report: &mut Report) {
    // Accept a change of type if both sides are Kafka Connect's `bytes`. Connect has described byte
    // strings with different JSON types.
    let is_bytes = |view: View<'_>| {
        view.node
            .keywords
            .get("connect.type")
            .is_some_and(|name| name == "bytes")
    };
    if !(is_bytes(writer) && is_bytes(reader)) {
        let written = writer.facet.describe();
        let read = reader.facet.describe();
        report.add(
            "TYPE_CHANGED",
            "",
            format!("the reader has {read}, which does not cover the writer's schema ({written})"),
        );
    }
}
