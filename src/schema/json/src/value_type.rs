//! Derives the [`ValueType`] of the records that a schema accepts. The analytics service uses it
//! for the types of a topic's columns.
//!
//! The result is an approximation. [`value_type`] starts from a subschema's `type` keyword, and
//! refines the type with `$ref`, `allOf`, `oneOf` and `anyOf`. Values that have no single type,
//! such as "a string or a number", are [`ValueType::Any`].

use jsonschema::JsonType;
use serde_json::Value;
use tailwater_schema_format::{TypeExpansion, ValueType};

use crate::graph::{Graph, Node, NodeId};

/// Returns the type of the values that the subschema `id` accepts.
pub(crate) fn value_type(
    graph: &Graph,
    id: NodeId,
    expansion: &mut TypeExpansion<NodeId>,
) -> ValueType {
    expansion.visit(id, |expansion| {
        let node = &graph.nodes[id];
        let mut child = |id: &NodeId| value_type(graph, *id, expansion);

        // Start with the type that the node's own keywords give.
        let own = match node.types.as_slice() {
            _ if node.is_only_reference() => ValueType::Any,
            [] if !node.properties.is_empty() => named_type(node, JsonType::Object, &mut child),
            [] => ValueType::Any,
            types => ValueType::union(types.iter().map(|name| named_type(node, *name, &mut child))),
        };

        // Refine it with the subschemas that apply to the same value.
        let mut combined = own;
        for id in node.references.iter().chain(&node.all_of) {
            combined = intersect(combined, child(id));
        }
        for branches in [&node.one_of, &node.any_of] {
            if !branches.is_empty() {
                let union = ValueType::union(branches.iter().map(&mut child));
                combined = intersect(combined, union);
            }
        }
        combined
    })
}

/// Returns the type for one name in the `type` keyword.
fn named_type(
    node: &Node,
    name: JsonType,
    child: &mut dyn FnMut(&NodeId) -> ValueType,
) -> ValueType {
    match name {
        JsonType::Null => ValueType::Null,
        JsonType::Boolean => ValueType::Boolean,
        JsonType::Integer => ValueType::Int64,
        JsonType::Number => ValueType::Float64,
        JsonType::String => match node.keywords.get("format").and_then(Value::as_str) {
            Some("date") => ValueType::Date,
            Some("date-time") => ValueType::Timestamp,
            _ => ValueType::String,
        },
        JsonType::Array => {
            ValueType::List(node.items.as_ref().map_or(ValueType::Any, child).into())
        }
        JsonType::Object if !node.properties.is_empty() => {
            ValueType::from_fields(node.properties.iter().map(|(name, id)| (name, child(id))))
        }
        JsonType::Object => match &node.additional_properties {
            Some(id) if node.pattern_properties.is_empty() => ValueType::Map(child(id).into()),
            _ => ValueType::Any,
        },
    }
}

/// Returns a type for values that have both types. Structs are merged; otherwise the first type
/// wins unless it is `Any`.
fn intersect(first: ValueType, second: ValueType) -> ValueType {
    match (first, second) {
        (ValueType::Struct(mut fields), ValueType::Struct(more)) => {
            // Keep the fields sorted by name.
            for (name, field_type) in more {
                if let Err(position) = fields.binary_search_by(|(known, _)| known.cmp(&name))
                    && fields.len() < ValueType::FIELDS_MAX
                {
                    fields.insert(position, (name, field_type));
                }
            }
            ValueType::Struct(fields)
        }
        (ValueType::Any, other) | (other, _) => other,
    }
}
