//! A schema and its dependencies as a graph of subschemas, in one form for all drafts.
//!
//! Each subschema is a [`Node`], whose fields are its keywords with subschemas replaced by their
//! [`NodeId`]. The `loader` module builds the graph, and validation and comparison only read it.
//!
//! A subschema applies *in place* if it applies to the same value as its parent, as under `$ref` or
//! `allOf`. The other subschemas descend to a member or an item, as under `properties`. An
//! *equality key* is normalized JSON text, which is the same for equal values such as `1` and
//! `1.0`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use jsonschema::{Draft, JsonType, Validator};
use serde_json::{Map, Value};
use tailwater_schema_format::{SchemaError, check_limit};

use crate::compatibility::Facet;
use crate::pattern::Pattern;

/// An index into [`Graph::nodes`].
pub(crate) type NodeId = usize;

pub(crate) const ROOT: NodeId = 0;
/// Maximum length of a chain of subschemas that apply to the same value.
const CHAIN_LENGTH_MAX: usize = 100;

/// All subschemas of a schema and its dependencies.
#[derive(Debug)]
pub(crate) struct Graph {
    pub(crate) nodes: Vec<Node>,
    /// An upper bound of the compiled patterns' size.
    pub(crate) pattern_bytes: usize,
}

/// One subschema.
#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(crate) draft: Draft,
    /// A hash of the subschema's JSON and base URI, to recognize duplicates.
    pub(crate) fingerprint: u64,
    /// The value of a schema that is `true` or `false`.
    pub(crate) boolean: Option<bool>,
    /// The keywords as written, with a placeholder for each subschema.
    pub(crate) keywords: Map<String, Value>,
    /// The validator of the bounds and the format, if there are any. It is compiled on first use.
    pub(crate) assertions: OnceLock<Result<Option<Box<Validator>>, SchemaError>>,
    /// The subschema that represents this node in a comparison, and its kind. It is computed on
    /// first use.
    pub(crate) classification: OnceLock<(NodeId, Facet)>,
    /// The targets of `$ref`, `$recursiveRef` and `$dynamicRef`.
    pub(crate) references: Vec<NodeId>,
    pub(crate) types: Vec<JsonType>,
    /// The equality keys of the values of `enum`.
    pub(crate) enumeration: Option<BTreeSet<String>>,
    /// The equality key of `const`, as a set of one.
    pub(crate) constant: Option<BTreeSet<String>>,
    pub(crate) pattern: Option<Arc<Pattern>>,
    pub(crate) all_of: Vec<NodeId>,
    pub(crate) any_of: Vec<NodeId>,
    pub(crate) one_of: Vec<NodeId>,
    pub(crate) not: Option<NodeId>,
    /// The subschema of `if`.
    pub(crate) condition: Option<NodeId>,
    pub(crate) then: Option<NodeId>,
    /// The subschema of `else`.
    pub(crate) otherwise: Option<NodeId>,
    pub(crate) properties: BTreeMap<String, NodeId>,
    pub(crate) pattern_properties: Vec<(Arc<Pattern>, NodeId)>,
    pub(crate) additional_properties: Option<NodeId>,
    pub(crate) unevaluated_properties: Option<NodeId>,
    pub(crate) property_names: Option<NodeId>,
    pub(crate) required: BTreeSet<String>,
    pub(crate) dependent_required: BTreeMap<String, BTreeSet<String>>,
    /// A property has two schemas if both `dependencies` and `dependentSchemas` name it.
    pub(crate) dependent_schemas: BTreeMap<String, Vec<NodeId>>,
    /// The schema of every item of an array that is not a tuple.
    pub(crate) items: Option<NodeId>,
    /// `prefixItems`, or before 2020-12 the array form of `items`.
    pub(crate) tuple: Vec<NodeId>,
    /// The schema of the items that follow the tuple.
    pub(crate) additional_items: Option<NodeId>,
    pub(crate) unevaluated_items: Option<NodeId>,
    pub(crate) contains: Option<NodeId>,
}

impl Node {
    /// Returns the subschemas that apply to the same value as this node, instead of to a member or
    /// an item.
    pub(crate) fn in_place(&self) -> impl Iterator<Item = NodeId> {
        let lists = [&self.references, &self.all_of, &self.any_of, &self.one_of];
        let single = [self.not, self.condition, self.then, self.otherwise];
        let several = lists
            .into_iter()
            .flatten()
            .chain(self.dependent_schemas.values().flatten());
        several.copied().chain(single.into_iter().flatten())
    }

    /// Returns whether the keywords beside a `$ref` have no effect, as in drafts before 2019-09.
    pub(crate) fn is_only_reference(&self) -> bool {
        self.draft < Draft::Draft201909 && self.keywords.contains_key("$ref")
    }

    pub(crate) fn has_unique_items(&self) -> bool {
        self.keywords.get("uniqueItems") == Some(&Value::Bool(true))
    }
}

impl Graph {
    /// Returns whether both graphs were loaded from the same JSON.
    pub(crate) fn has_same_nodes(&self, other: &Self) -> bool {
        let same = |(left, right): (&Node, &Node)| {
            left.fingerprint == right.fingerprint
                && left.keywords == right.keywords
                && left.references == right.references
        };
        self.nodes.len() == other.nodes.len() && self.nodes.iter().zip(&other.nodes).all(same)
    }

    /// Rejects cycles and long chains of in-place subschemas, by a topological sort.
    ///
    /// A cycle such as `{"$ref": "#"}` would be applied to the same value forever. A cycle through
    /// `properties` is allowed, because it ends with the record's nesting.
    pub(crate) fn check_chains(&self) -> Result<(), SchemaError> {
        // Count the in-place edges that lead to each node.
        let mut incoming = vec![0_usize; self.nodes.len()];
        for target in self.nodes.iter().flat_map(Node::in_place) {
            incoming[target] += 1;
        }

        // Visit each node after all of its predecessors, computing the longest chain that ends in
        // it.
        let mut lengths = vec![0; self.nodes.len()];
        let mut ready: Vec<_> = (0..self.nodes.len())
            .filter(|&id| incoming[id] == 0)
            .collect();
        while let Some(id) = ready.pop() {
            check_limit(
                "the length of a chain of references and combined schemas",
                lengths[id],
                CHAIN_LENGTH_MAX,
            )?;
            for target in self.nodes[id].in_place() {
                lengths[target] = lengths[target].max(lengths[id] + 1);
                incoming[target] -= 1;
                if incoming[target] == 0 {
                    ready.push(target);
                }
            }
        }

        // A node that was never visited is on a cycle, or is reachable from a cycle.
        if incoming.iter().any(|&count| count > 0) {
            let message =
                "a $ref leads back to itself without descending into a property or an item";
            return Err(SchemaError::InvalidSchema(message.to_owned()));
        }
        Ok(())
    }
}
