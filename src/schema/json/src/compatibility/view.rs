//! Classifies subschemas for the compatibility check, because Confluent's rules compare one kind of
//! constraint at a time.
//!
//! Such a kind is a *facet*: a type, an enumeration, a `not`, or a combination such as `anyOf`. A
//! [`View`] is a subschema together with the facet that is being compared. A subschema with several
//! facets, such as `{"type": "string", "enum": ["a"]}`, counts as an `allOf` with one branch for
//! each facet. A list of types counts as an `anyOf`.

use std::collections::HashSet;

use jsonschema::JsonType;

use crate::graph::{Graph, Node, NodeId};

/// The keywords that imply a type in a schema without `type`.
const IMPLIED_TYPES: [(JsonType, &[&str]); 4] = [
    (
        JsonType::Array,
        &[
            "items",
            "prefixItems",
            "additionalItems",
            "minItems",
            "maxItems",
            "uniqueItems",
            "contains",
            "unevaluatedItems",
        ],
    ),
    (
        JsonType::Object,
        &[
            "properties",
            "patternProperties",
            "additionalProperties",
            "unevaluatedProperties",
            "propertyNames",
            "required",
            "minProperties",
            "maxProperties",
            "dependencies",
            "dependentRequired",
            "dependentSchemas",
        ],
    ),
    (
        JsonType::Number,
        &[
            "minimum",
            "maximum",
            "exclusiveMinimum",
            "exclusiveMaximum",
            "multipleOf",
        ],
    ),
    (
        JsonType::String,
        &["minLength", "maxLength", "pattern", "format"],
    ),
];

/// The part of a subschema that is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Facet {
    Anything,
    Nothing,
    Type(JsonType),
    Enum,
    Const,
    Not,
    Conditional,
    /// All facets of a subschema that has several.
    Several,
    /// A list of types.
    Types,
    AllOf,
    AnyOf,
    OneOf,
}

impl Facet {
    /// Returns the keyword that the facet is equivalent to, if it has branches.
    pub(super) fn combinator(self) -> Option<&'static str> {
        match self {
            Self::Several | Self::AllOf => Some("allOf"),
            Self::Types | Self::AnyOf => Some("anyOf"),
            Self::OneOf => Some("oneOf"),
            _ => None,
        }
    }

    pub(super) fn describe(self) -> String {
        let text = match self {
            Self::Type(name) => return format!("type {name}"),
            Self::Anything => "a schema that allows any value",
            Self::Nothing => "a schema that allows no value",
            Self::Enum => "an enum",
            Self::Const => "a const",
            Self::Not => "a not",
            Self::Conditional => "an if",
            Self::Several => "several constraints that count as an allOf",
            Self::Types => "a list of types",
            Self::AllOf => "an allOf",
            Self::AnyOf => "an anyOf",
            Self::OneOf => "a oneOf",
        };
        text.to_owned()
    }
}

/// One facet of one subschema.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) graph: &'a Graph,
    pub(super) node: &'a Node,
    pub(super) facet: Facet,
}

impl<'a> View<'a> {
    /// Classifies a subschema, or its target if it is only a reference.
    pub(super) fn new(graph: &'a Graph, id: NodeId) -> Self {
        let &(id, facet) = graph.nodes[id]
            .classification
            .get_or_init(|| classify(graph, id));
        Self {
            graph,
            node: &graph.nodes[id],
            facet,
        }
    }

    /// Classifies another subschema of the same schema.
    pub(super) fn at(self, id: NodeId) -> Self {
        Self::new(self.graph, id)
    }

    /// Returns the distinct branches of a combination.
    pub(super) fn branches(self) -> Vec<Self> {
        let node = self.node;

        // A branch is either another facet of this subschema, or another subschema.
        let (facets, ids): (_, &[NodeId]) = match self.facet {
            Facet::Several => (facets(node), &node.references),
            Facet::Types => (node.types.iter().copied().map(Facet::Type).collect(), &[]),
            Facet::AllOf => (Vec::new(), &node.all_of),
            Facet::AnyOf => (Vec::new(), &node.any_of),
            Facet::OneOf => (Vec::new(), &node.one_of),
            _ => (Vec::new(), &[]),
        };

        let mut seen = HashSet::new();
        let distinct = ids
            .iter()
            .filter(|&&id| seen.insert(self.graph.nodes[id].fingerprint));
        let own = facets.into_iter().map(|facet| Self { facet, ..self });
        own.chain(distinct.map(|&id| self.at(id))).collect()
    }
}

/// Returns the subschema that represents `id` in a comparison, and its kind.
fn classify(graph: &Graph, id: NodeId) -> (NodeId, Facet) {
    let node = &graph.nodes[id];
    match (facets(node).as_slice(), node.references.as_slice()) {
        // A plain reference is represented by its target. The loader limits the length of this
        // chain.
        (&[], &[target]) => *graph.nodes[target]
            .classification
            .get_or_init(|| classify(graph, target)),
        ([], []) if node.boolean == Some(false) => (id, Facet::Nothing),
        ([], []) => (id, Facet::Anything),
        ([only], []) => (id, *only),
        _ => (id, Facet::Several),
    }
}

/// Returns the facets that the node's own keywords give it, apart from its references.
fn facets(node: &Node) -> Vec<Facet> {
    if node.is_only_reference() {
        return Vec::new();
    }

    let mut facets = match node.types.as_slice() {
        [] => IMPLIED_TYPES
            .iter()
            .filter(|(_, keywords)| {
                keywords
                    .iter()
                    .any(|&keyword| node.keywords.contains_key(keyword))
            })
            .map(|(implied, _)| Facet::Type(*implied))
            .collect(),
        [only] => vec![Facet::Type(*only)],
        _ => vec![Facet::Types],
    };

    if node.enumeration.is_some() {
        facets.push(Facet::Enum);
    }
    if node.constant.is_some() {
        facets.push(Facet::Const);
    }
    if !node.all_of.is_empty() {
        facets.push(Facet::AllOf);
    }
    if !node.any_of.is_empty() {
        facets.push(Facet::AnyOf);
    }
    if !node.one_of.is_empty() {
        facets.push(Facet::OneOf);
    }
    if node.not.is_some() {
        facets.push(Facet::Not);
    }
    if node.condition.is_some() {
        facets.push(Facet::Conditional);
    }
    facets
}
