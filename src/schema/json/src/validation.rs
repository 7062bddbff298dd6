//! Validation of a record, in a number of steps that is linear in its size.
//!
//! [`validate`] applies the root subschema to the record. Applying a subschema checks its own
//! keywords, then the subschemas that apply to the same value (`$ref`, `allOf` and so on), and then
//! the members or items. A *trial* is an application whose mismatch is only a result and not an
//! error, as under `anyOf` or `not`.
//!
//! A member or item is *evaluated* once a subschema has been applied to it. The keywords
//! `unevaluatedProperties` and `unevaluatedItems` apply only to the rest, so [`Evaluated`] tracks
//! the positions. All work is charged in *steps* of roughly constant CPU time, and validation fails
//! when a record has used up its steps.

use std::collections::{BTreeSet, HashSet};

use jsonschema::{Draft, JsonType, Validator};
use serde_json::{Map, Value};
use tailwater_schema_format::{SchemaError, check_limit};

use crate::budget::Budget;
use crate::graph::{Graph, Node, NodeId, ROOT};
use crate::text::{equality_key, excerpt, quote, segment};

/// The steps that any record may take, in addition to those for its size.
const STEPS_BASE: usize = 500_000;
const STEPS_PER_RECORD_BYTE: usize = 16;
const RECURSION_MAX: usize = 512;
/// The bytes of a value that are scanned or copied in one step.
const VALUE_BYTES_PER_STEP: usize = 4;
/// The bytes of a property's name or an equality key that are compared in one step.
pub(crate) const NAME_BYTES_PER_STEP: usize = 64;
/// The members or items that are iterated over in one step.
const ELEMENTS_PER_STEP: usize = 4;

/// The keywords that `jsonschema` evaluates. None has subschemas.
const ASSERTIONS: [&str; 12] = [
    "maximum",
    "minimum",
    "exclusiveMaximum",
    "exclusiveMinimum",
    "multipleOf",
    "maxLength",
    "minLength",
    "format",
    "maxItems",
    "minItems",
    "maxProperties",
    "minProperties",
];

/// Checks `record` against the root of `graph`. `record_bytes`, the size of its text, sets the work
/// limit.
pub(crate) fn validate(
    graph: &Graph,
    record: &Value,
    record_bytes: usize,
) -> Result<(), SchemaError> {
    let limit = STEPS_BASE + STEPS_PER_RECORD_BYTE * record_bytes;
    let steps = Budget::new("the number of steps to validate the record", limit);
    let mut validation = Validation {
        graph,
        steps,
        depth: 0,
        trials: 0,
    };

    match validation.apply(ROOT, record, &mut Evaluated::untracked()) {
        Ok(()) => Ok(()),
        Err(stop) => Err(match *stop {
            Stop::Mismatch { path, message } => {
                SchemaError::InvalidRecord(format!("at #{path}: {message}"))
            }
            Stop::Error(error) => error,
        }),
    }
}

/// The reason why the evaluation of a subschema ended early.
enum Stop {
    Mismatch { path: String, message: String },
    Error(SchemaError),
}

impl From<SchemaError> for Box<Stop> {
    fn from(error: SchemaError) -> Self {
        Self::new(Stop::Error(error))
    }
}

/// The error is boxed to keep the frames of the recursion small.
type Outcome<T = ()> = Result<T, Box<Stop>>;

/// The positions of the members or items that a subschema evaluated.
struct Evaluated {
    /// `None` if no `unevaluated*` keyword needs the positions.
    positions: Option<BTreeSet<usize>>,
}

impl Evaluated {
    fn untracked() -> Self {
        Self { positions: None }
    }

    fn is_tracked(&self) -> bool {
        self.positions.is_some()
    }

    fn mark(&mut self, position: usize) {
        if let Some(positions) = &mut self.positions {
            positions.insert(position);
        }
    }

    fn contains(&self, position: usize) -> bool {
        self.positions
            .as_ref()
            .is_some_and(|positions| positions.contains(&position))
    }
}

struct Validation<'a> {
    graph: &'a Graph,
    steps: Budget,
    depth: usize,
    /// The number of enclosing trials. Inside a trial, a mismatch is not reported and needs no
    /// message.
    trials: usize,
}

impl Validation<'_> {
    /// Applies a subschema. On success, adds what it evaluated to `outer`.
    fn apply(&mut self, id: NodeId, value: &Value, outer: &mut Evaluated) -> Outcome {
        let node = &self.graph.nodes[id];
        self.assertions(node, value)?;

        // Track what is evaluated only if this subschema or an enclosing one has an `unevaluated*`
        // keyword.
        let needs_positions = outer.is_tracked()
            || node.unevaluated_items.is_some()
            || node.unevaluated_properties.is_some();
        let mut evaluated = Evaluated {
            positions: needs_positions.then(BTreeSet::new),
        };

        // Restore the depth even after a mismatch, because an enclosing trial continues.
        self.depth += 1;
        let outcome = self
            .in_place(node, value, &mut evaluated)
            .and_then(|()| match value {
                Value::Object(members) => self.members(node, members, &mut evaluated),
                Value::Array(items) => self.items(node, items, &mut evaluated),
                _ => Ok(()),
            });
        self.depth -= 1;
        outcome?;

        if let (Some(outer), Some(positions)) = (&mut outer.positions, evaluated.positions) {
            self.steps.spend(positions.len())?;
            outer.extend(positions);
        }
        Ok(())
    }

    /// Returns whether a subschema matches.
    fn matches(&mut self, id: NodeId, value: &Value, evaluated: &mut Evaluated) -> Outcome<bool> {
        self.trials += 1;
        let outcome = self.apply(id, value, evaluated);
        self.trials -= 1;
        match outcome {
            Ok(()) => Ok(true),
            Err(stop) if matches!(*stop, Stop::Mismatch { .. }) => Ok(false),
            Err(stop) => Err(stop),
        }
    }

    /// Applies a subschema to a member or an item. `path_segment` returns its part of the path,
    /// which is prepended to a reported mismatch.
    fn descend(&mut self, id: NodeId, value: &Value, path_segment: &dyn Fn() -> String) -> Outcome {
        let mut outcome = self.apply(id, value, &mut Evaluated::untracked());
        if self.trials == 0
            && let Err(stop) = &mut outcome
            && let Stop::Mismatch { path, .. } = &mut **stop
        {
            path.insert_str(0, &path_segment());
        }
        outcome
    }

    /// Fails with a mismatch unless the condition `holds`. The message is built only outside
    /// trials.
    fn require(&self, holds: bool, message: impl FnOnce() -> String) -> Outcome {
        if holds {
            return Ok(());
        }

        let message = if self.trials == 0 {
            message()
        } else {
            String::new()
        };
        Err(Box::new(Stop::Mismatch {
            path: String::new(),
            message,
        }))
    }

    /// Checks the keywords that have no subschemas.
    fn assertions(&mut self, node: &Node, value: &Value) -> Outcome {
        check_limit(
            "the recursion depth to validate the record",
            self.depth,
            RECURSION_MAX,
        )?;
        self.steps.spend(1)?;

        self.require(node.boolean != Some(false), || {
            "the schema allows no value here".to_owned()
        })?;

        let typed = node.types.is_empty()
            || node
                .types
                .iter()
                .any(|&expected| has_type(value, expected, node.draft));
        self.require(typed, || {
            let names: Vec<_> = node.types.iter().map(ToString::to_string).collect();
            format!(
                "{} is not of type {}",
                excerpt(&value.to_string()),
                names.join(" or ")
            )
        })?;

        for (keyword, allowed) in [("enum", &node.enumeration), ("const", &node.constant)] {
            if let Some(allowed) = allowed {
                let key = self.key(value)?;
                self.require(allowed.contains(&key), || {
                    format!("{} is not allowed by {keyword}", excerpt(&key))
                })?;
            }
        }

        if let (Some(pattern), Value::String(text)) = (&node.pattern, value) {
            let found = pattern.is_match(text, &mut self.steps)?;
            self.require(found, || {
                format!(
                    "{} does not match the pattern {}",
                    quote(text),
                    quote(&pattern.text)
                )
            })?;
        }

        // The `jsonschema` crate evaluates the bounds and the format.
        let compiled = node.assertions.get_or_init(|| compile_assertions(node));
        if let Some(validator) = compiled.as_ref().map_err(Clone::clone)? {
            self.steps
                .spend(1 + value.as_str().map_or(0, str::len) / VALUE_BYTES_PER_STEP)?;
            self.require(validator.is_valid(value), || {
                let error = validator.validate(value).err();
                error
                    .map(|error| error.masked().to_string())
                    .unwrap_or_default()
            })?;
        }

        match value {
            Value::Object(members) => self.required(node, members),
            Value::Array(items) if node.has_unique_items() => self.unique(items),
            _ => Ok(()),
        }
    }

    /// Returns the [`equality_key`] of `value`, and charges for building it.
    fn key(&mut self, value: &Value) -> Outcome<String> {
        let key = equality_key(value);
        self.steps.spend(1 + key.len() / VALUE_BYTES_PER_STEP)?;
        Ok(key)
    }

    fn unique(&mut self, items: &[Value]) -> Outcome {
        let mut seen = HashSet::new();
        for (index, item) in items.iter().enumerate() {
            let is_new = seen.insert(self.key(item)?);
            self.require(is_new, || {
                format!("item {index} repeats an earlier item, but uniqueItems is set")
            })?;
        }
        Ok(())
    }

    fn has_member(&mut self, value: &Map<String, Value>, name: &str) -> Outcome<bool> {
        self.steps.spend(1 + name.len() / NAME_BYTES_PER_STEP)?;
        Ok(value.contains_key(name))
    }

    /// Checks `required` and `dependentRequired`.
    fn required(&mut self, node: &Node, members: &Map<String, Value>) -> Outcome {
        for name in &node.required {
            let present = self.has_member(members, name)?;
            self.require(present, || {
                format!("the required property {} is missing", quote(name))
            })?;
        }

        for (trigger, names) in &node.dependent_required {
            if self.has_member(members, trigger)? {
                for name in names {
                    let present = self.has_member(members, name)?;
                    self.require(present, || {
                        format!("the property {} requires {}", quote(trigger), quote(name))
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Applies the subschemas that concern the value itself.
    fn in_place(&mut self, node: &Node, value: &Value, evaluated: &mut Evaluated) -> Outcome {
        for &id in node.references.iter().chain(&node.all_of) {
            self.apply(id, value, evaluated)?;
        }
        self.alternatives(node, value, evaluated)?;

        if let Some(id) = node.not {
            let matched = self.matches(id, value, &mut Evaluated::untracked())?;
            self.require(!matched, || {
                "the value matches the schema under not".to_owned()
            })?;
        }

        if let Some(id) = node.condition {
            let matched = self.matches(id, value, evaluated)?;
            if let Some(id) = if matched { node.then } else { node.otherwise } {
                self.apply(id, value, evaluated)?;
            }
        }

        if let Value::Object(members) = value {
            for (trigger, ids) in &node.dependent_schemas {
                if self.has_member(members, trigger)? {
                    for &id in ids {
                        self.apply(id, value, evaluated)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks `anyOf` and `oneOf`.
    fn alternatives(&mut self, node: &Node, value: &Value, evaluated: &mut Evaluated) -> Outcome {
        let mut any = node.any_of.is_empty();
        for &id in &node.any_of {
            any |= self.matches(id, value, evaluated)?;
            // Every matching branch adds evaluated positions, so stop early only if none are
            // tracked.
            if any && !evaluated.is_tracked() {
                break;
            }
        }
        self.require(any, || "the value matches no subschema of anyOf".to_owned())?;

        let mut count = 0;
        for &id in &node.one_of {
            if self.matches(id, value, evaluated)? {
                count += 1;
            }
        }
        self.require(node.one_of.is_empty() || count == 1, || {
            format!("the value matches {count} subschemas of oneOf instead of one")
        })
    }

    /// Validates an object's members, and marks those to which a subschema applied.
    fn members(
        &mut self,
        node: &Node,
        members: &Map<String, Value>,
        evaluated: &mut Evaluated,
    ) -> Outcome {
        // Validate the scalars in a first pass, and objects and arrays in a second. Alternatives
        // often differ in a scalar such as `"kind": "circle"`. A wrong alternative then fails
        // before it descends into nested values.
        for is_container_pass in [false, true] {
            self.steps.spend(members.len() / ELEMENTS_PER_STEP)?;
            for (position, (name, value)) in members.iter().enumerate() {
                let is_container = value.is_object() || value.is_array();
                if is_container != is_container_pass {
                    continue;
                }
                if self.member(node, name, value, evaluated.contains(position))? {
                    evaluated.mark(position);
                }
            }
        }
        Ok(())
    }

    /// Validates one member, and returns whether a subschema applied to it. `was_evaluated` says
    /// whether a subschema under `$ref`, `allOf` or the like has already evaluated the member.
    fn member(
        &mut self,
        node: &Node,
        name: &str,
        value: &Value,
        was_evaluated: bool,
    ) -> Outcome<bool> {
        self.steps.spend(name.len() / NAME_BYTES_PER_STEP)?;
        if let Some(id) = node.property_names {
            let allowed = self.matches(id, &Value::from(name), &mut Evaluated::untracked())?;
            self.require(allowed, || {
                format!("the name {} does not match propertyNames", quote(name))
            })?;
        }

        // Collect the subschemas for this name. The fallbacks apply only if there are none.
        let mut schemas = Vec::from_iter(node.properties.get(name).copied());
        for (pattern, id) in &node.pattern_properties {
            if pattern.is_match(name, &mut self.steps)? {
                schemas.push(*id);
            }
        }
        if schemas.is_empty() {
            if let Some(id) = node.additional_properties {
                schemas.push(id);
            } else if !was_evaluated && let Some(id) = node.unevaluated_properties {
                schemas.push(id);
            }
        }

        for &id in &schemas {
            self.descend(id, value, &|| segment(name))?;
        }
        Ok(!schemas.is_empty())
    }

    /// Validates an array's items, and marks those to which a subschema applied.
    fn items(&mut self, node: &Node, items: &[Value], evaluated: &mut Evaluated) -> Outcome {
        if let Some(id) = node.contains {
            self.contains(node, id, items, evaluated)?;
        }

        self.steps.spend(items.len() / ELEMENTS_PER_STEP)?;
        for (index, item) in items.iter().enumerate() {
            // `unevaluatedItems` is the last resort, for an item that nothing else has evaluated.
            let mut schema = node
                .tuple
                .get(index)
                .copied()
                .or(node.additional_items)
                .or(node.items);
            if schema.is_none() && !evaluated.contains(index) {
                schema = node.unevaluated_items;
            }

            if let Some(id) = schema {
                self.descend(id, item, &|| format!("/{index}"))?;
                evaluated.mark(index);
            }
        }
        Ok(())
    }

    /// Checks that the number of items that match the subschema `id` is within the bounds.
    fn contains(
        &mut self,
        node: &Node,
        id: NodeId,
        items: &[Value],
        evaluated: &mut Evaluated,
    ) -> Outcome {
        let mut count = 0.0;
        for (index, item) in items.iter().enumerate() {
            if self.matches(id, item, &mut Evaluated::untracked())? {
                count += 1.0;

                // Only since draft 2020-12 does `contains` count as evaluating an item.
                if node.draft >= Draft::Draft202012 {
                    evaluated.mark(index);
                }
            }
        }

        // Before draft 2019-09 the bounds have no effect, and one matching item is enough.
        let bound = |keyword| {
            if node.draft < Draft::Draft201909 {
                return None;
            }
            node.keywords.get(keyword)?.as_f64()
        };
        let min = bound("minContains").unwrap_or(1.0);
        let max = bound("maxContains").unwrap_or(f64::INFINITY);
        self.require(count >= min, || {
            format!("{count} items match contains, but at least {min} must")
        })?;
        self.require(count <= max, || {
            format!("{count} items match contains, but at most {max} may")
        })
    }
}

fn has_type(value: &Value, expected: JsonType, draft: Draft) -> bool {
    match expected {
        JsonType::Null => value.is_null(),
        JsonType::Boolean => value.is_boolean(),
        JsonType::String => value.is_string(),
        JsonType::Array => value.is_array(),
        JsonType::Object => value.is_object(),
        JsonType::Number => value.is_number(),
        // Draft 4 does not count `1.0` as an integer, but the later drafts do.
        JsonType::Integer if draft == Draft::Draft4 => value.is_i64() || value.is_u64(),
        JsonType::Integer => value.as_f64().is_some_and(|number| number.fract() == 0.0),
    }
}

/// Builds a validator for the [`ASSERTIONS`] that `node` has. Returns `None` if there is nothing to
/// check.
fn compile_assertions(node: &Node) -> Result<Option<Box<Validator>>, SchemaError> {
    let present = ASSERTIONS
        .iter()
        .filter_map(|&keyword| node.keywords.get_key_value(keyword));
    // Leave out `"format": "regex"`. It would parse the record's string as a pattern, and that cost
    // is not limited.
    let wanted = present.filter(|(_, value)| *value != "regex");
    let schema: Map<_, _> = wanted
        .map(|(keyword, value)| (keyword.clone(), value.clone()))
        .collect();
    if schema.is_empty() || node.is_only_reference() {
        return Ok(None);
    }

    match jsonschema::options()
        .with_draft(node.draft)
        .build(&Value::Object(schema))
    {
        Ok(validator) => Ok(Some(Box::new(validator))),
        Err(error) => Err(SchemaError::InvalidSchema(excerpt(&error.to_string()))),
    }
}
