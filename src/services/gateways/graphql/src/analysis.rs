//! The limits that a request must keep before it is parsed, validated and executed.
//!
//! juniper limits the tokens of a document and its validation of overlapping fields. It does not limit what lists and
//! variables multiply.

use std::collections::{HashMap, HashSet};

use juniper::parser::{Lexer, ScalarToken, StringLiteral, Token};
use juniper::{
    DefaultScalarValue, Definition, InputValue, OperationType, ScalarValue as _, Selection,
    Variables,
};
use tailwater_feed::api::error::ApiError;

use crate::context::VALUE_BYTES;
use crate::error::too_large;

/// The standard introspection query has about 20 levels with its fragments.
pub(crate) const DEPTH_MAX: usize = 32;
/// The fields and fragments of a document, with each fragment expanded wherever it is spread.
pub(crate) const SELECTIONS_MAX: usize = 2000;
/// An alias is copied for each item of a list.
const NAME_BYTES_MAX: usize = 128;
/// Validation reports a fragment's errors for each operation.
const OPERATIONS_MAX: usize = 32;
const ARGUMENT_BYTES_MAX: usize = 32 << 20;
/// The standard introspection query is estimated at about half of this.
const INTROSPECTED_VALUES_MAX: usize = 500_000;
/// Most lists are far shorter than [`introspected_items_max`] assumes.
const INTROSPECTED_VALUE_BYTES: usize = VALUE_BYTES / 8;

/// Returns an upper bound on the values in JSON text, without allocating.
pub(crate) fn count_json_values(json: &[u8]) -> usize {
    let mut values = 1;
    let mut in_string = false;
    let mut is_escaped = false;
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => values += 1,
            _ => {}
        }
    }
    values
}

pub(crate) fn check_limit(value: usize, max: usize, what: &str) -> Result<(), ApiError> {
    if value > max {
        Err(too_large(max, what))
    } else {
        Ok(())
    }
}

/// Checks the nesting and the names of a document without recursion. Syntax errors are left to the parser.
pub(crate) fn check_tokens(source: &str) -> Result<(), ApiError> {
    let mut depth = 0_usize;
    for token in Lexer::new(source).map_while(Result::ok) {
        match token.item {
            Token::CurlyOpen | Token::BracketOpen => depth += 1,
            Token::CurlyClose | Token::BracketClose => depth = depth.saturating_sub(1),
            Token::Name(name) => check_limit(name.len(), NAME_BYTES_MAX, "bytes in a name")?,
            Token::Scalar(ScalarToken::String(StringLiteral::Block(it))) => check_block_string(it)?,
            _ => {}
        }
        check_limit(depth, DEPTH_MAX, "levels of nesting")?;
    }
    Ok(())
}

/// Rejects a block string whose value juniper gets wrong (GraphQL, October 2021, section 2.9.4).
///
/// It takes all Unicode white space for indentation, and removes it or panics inside a character. In text without
/// indentation it keeps carriage returns and the blank lines at both ends.
fn check_block_string(literal: &str) -> Result<(), ApiError> {
    let has_plain_indent =
        |line: &str| line.trim_start().len() == line.trim_start_matches([' ', '\t']).len();
    let is_normalized = |value: &str| {
        let mut ends = value.split('\n').take(1).chain(value.rsplit('\n').take(1));
        value.is_empty() || !value.contains('\r') && ends.all(|it| !it.trim().is_empty())
    };
    let text = literal.trim_start_matches('"');
    if text.lines().all(has_plain_indent)
        && StringLiteral::Block(literal)
            .parse()
            .is_ok_and(|it| is_normalized(&it))
    {
        return Ok(());
    }
    Err(ApiError::bad_request(
        "unsupported block string: indent each line with spaces, or use a quoted string or a variable",
    ))
}

/// What a document costs apart from the data that it reads.
#[derive(Debug)]
pub(crate) struct Cost {
    /// The most times that aliases and fragments select the same data below one root field. At least 1.
    pub(crate) repeats: usize,
    /// The memory for copies of arguments, and for introspection.
    pub(crate) bytes: usize,
    /// Whether the client can tell that a record's contents were left out.
    pub(crate) selects_omitted: bool,
}

/// Measures all operations of a document, which need not be valid.
pub(crate) fn measure<'a>(
    document: &'a [Definition<'a, DefaultScalarValue>],
    variables: &'a Variables,
) -> Result<Cost, ApiError> {
    let mut walk = Walk::default();
    let mut operations = Vec::new();
    for definition in document {
        match definition {
            Definition::Operation(it) => operations.push(&it.item),
            Definition::Fragment(it) => {
                _ = walk
                    .fragments
                    .insert(it.item.name.item, &it.item.selection_set)
            }
        }
    }
    check_limit(operations.len(), OPERATIONS_MAX, "operations")?;
    for operation in operations {
        let declared = operation
            .variables_definition
            .iter()
            .flat_map(|it| it.item.iter());
        walk.variables = HashMap::from_iter(declared.filter_map(|(name, definition)| {
            let default = definition.default_value.as_ref().map(|it| &it.item);
            Some((name.item, variables.get(name.item).or(default)?))
        }));
        walk.mutations = (operation.operation_type == OperationType::Mutation).then(HashSet::new);
        let has_one_field = matches!(&operation.selection_set[..], [Selection::Field(it)] if !it.item.name.item.starts_with("__"));
        if operation.operation_type == OperationType::Subscription && !has_one_field {
            return Err(ApiError::bad_request(
                "a subscription must select exactly one field, without a fragment around it",
            ));
        }
        walk.visit(&operation.selection_set, Place::default())?;
    }
    Ok(Cost {
        selects_omitted: walk.paths.keys().any(|(_, name)| *name == "omitted"),
        repeats: walk.paths.values().map(|it| it.repeats).max().unwrap_or(1),
        bytes: walk.argument_bytes + walk.introspected_values * INTROSPECTED_VALUE_BYTES,
    })
}

/// Returns the most items that a field of the introspection schema has.
fn introspected_items_max(field: &str) -> usize {
    match field {
        "types" => 48,
        "enumValues" => 24,
        "fields" => 12,
        "args" | "inputFields" | "directives" | "locations" => 8,
        _ => 1,
    }
}

/// The place of a selection set in the expanded document.
#[derive(Clone, Copy, Default)]
struct Place {
    depth: usize,
    /// The ID of the parent field's path, or `None` at the root.
    path: Option<usize>,
    /// The number of introspection objects that the set applies to, or 0 outside of introspection.
    introspected: usize,
}

/// The selections with the same field names from one root field on, whatever their aliases.
struct Path {
    id: usize,
    repeats: usize,
}

/// A traversal that expands fragments. Its limits also end cycles.
#[derive(Default)]
struct Walk<'a> {
    fragments: HashMap<&'a str, &'a [Selection<'a>]>,
    variables: HashMap<&'a str, &'a InputValue>,
    /// The response names at the root of a mutation.
    mutations: Option<HashSet<&'a str>>,
    /// By the parent's path and the field's name.
    paths: HashMap<(usize, &'a str), Path>,
    selections: usize,
    argument_bytes: usize,
    introspected_values: usize,
}

impl<'a> Walk<'a> {
    fn visit(&mut self, selections: &'a [Selection<'a>], mut place: Place) -> Result<(), ApiError> {
        check_limit(place.depth, DEPTH_MAX, "levels of nesting")?;
        place.depth += 1;
        for selection in selections {
            let (children, inner, directives) = match selection {
                Selection::Field(field) => {
                    let (field, name) = (&field.item, field.item.name.item);
                    self.check_mutation(
                        field.alias.as_ref().map_or(name, |it| it.item),
                        name,
                        place,
                    )?;
                    for (_, value) in field.arguments.iter().flat_map(|it| &it.item.items) {
                        self.count_argument(&value.item)?;
                    }
                    (
                        field.selection_set.as_deref(),
                        self.enter(name, place)?,
                        &field.directives,
                    )
                }
                Selection::FragmentSpread(spread) => {
                    self.enter("...", place)?;
                    (
                        self.fragments.get(spread.item.name.item).copied(),
                        place,
                        &spread.item.directives,
                    )
                }
                Selection::InlineFragment(fragment) => {
                    self.enter("...", place)?;
                    (
                        Some(&fragment.item.selection_set[..]),
                        place,
                        &fragment.item.directives,
                    )
                }
            };
            check_limit(
                directives.as_ref().map_or(0, Vec::len),
                2,
                "directives in one place",
            )?;
            let arguments = directives
                .iter()
                .flatten()
                .flat_map(|it| &it.item.arguments);
            // juniper panics if a variable with a default is set to null here.
            if arguments
                .flat_map(|it| &it.item.items)
                .any(|(_, it)| self.resolve(&it.item).is_null())
            {
                return Err(ApiError::bad_request(
                    "the condition of @skip or @include is null",
                ));
            }
            self.visit(children.unwrap_or_default(), inner)?;
        }
        Ok(())
    }

    /// Counts a selection, and returns the place of its children.
    fn enter(&mut self, name: &'a str, place: Place) -> Result<Place, ApiError> {
        self.selections += 1;
        check_limit(self.selections, SELECTIONS_MAX, "selections")?;
        let introspected = match name {
            "__schema" | "__type" => 1,
            _ => place.introspected * introspected_items_max(name),
        };
        self.introspected_values += introspected;
        check_limit(
            self.introspected_values,
            INTROSPECTED_VALUES_MAX,
            "introspected values",
        )?;
        let mut id = self.selections;
        if let Some(parent) = place.path {
            let path = self
                .paths
                .entry((parent, name))
                .or_insert(Path { id, repeats: 0 });
            path.repeats += 1;
            id = path.id;
        }
        Ok(Place {
            path: Some(id),
            introspected,
            ..place
        })
    }

    /// Rejects a repeated mutation, which juniper would execute twice instead of merging it.
    fn check_mutation(&mut self, alias: &'a str, name: &str, place: Place) -> Result<(), ApiError> {
        let seen = self
            .mutations
            .as_mut()
            .filter(|_| place.path.is_none() && name != "__typename");
        if seen.is_none_or(|seen| seen.insert(alias)) {
            Ok(())
        } else {
            Err(ApiError::bad_request(format!(
                "the mutation {alias} is repeated: select it once, or use aliases"
            )))
        }
    }

    fn resolve(&self, value: &'a InputValue) -> &'a InputValue {
        match value {
            InputValue::Variable(name) => {
                self.variables.get(name.as_str()).copied().unwrap_or(value)
            }
            _ => value,
        }
    }

    /// Counts an argument with its variables, which juniper copies for each use.
    fn count_argument(&mut self, value: &'a InputValue) -> Result<(), ApiError> {
        let mut pending = vec![value];
        while let Some(value) = pending.pop() {
            self.argument_bytes += VALUE_BYTES;
            match self.resolve(value) {
                InputValue::Scalar(it) => {
                    self.argument_bytes += it.try_as_str().map_or(0, str::len)
                }
                InputValue::List(items) => pending.extend(items.iter().map(|it| &it.item)),
                InputValue::Object(fields) => pending.extend(fields.iter().map(|(_, it)| &it.item)),
                _ => {}
            }
            check_limit(
                self.argument_bytes,
                ARGUMENT_BYTES_MAX,
                "bytes in its arguments",
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use juniper::meta::MetaType;
    use juniper::parser::parse_document_source;

    use super::*;
    use crate::schema::SCHEMA;

    #[test]
    fn repeats_multiply_within_a_root_field_only() {
        let repeats = |source| {
            let document = parse_document_source(source, &SCHEMA.schema).unwrap();
            measure(&document, &Variables::new()).unwrap().repeats
        };
        assert_eq!(repeats("{ a: topics { name id } b: topics { name } }"), 1);
        assert_eq!(
            repeats(
                "{ topics { a: partitions { ...F } b: partitions { ...F } } } fragment F on Partition { isr isr c: isr }"
            ),
            6
        );
    }

    #[test]
    fn schema_is_within_the_estimates_for_introspection() {
        let check =
            |field, len: usize| assert!(len <= introspected_items_max(field), "{len} {field}");
        check("types", SCHEMA.schema.concrete_type_list().len());
        check("directives", SCHEMA.schema.directive_list().len());
        for each in SCHEMA.schema.concrete_type_list() {
            match each {
                MetaType::Object(object) => {
                    check(
                        "fields",
                        object.fields.iter().filter(|it| !it.is_builtin()).count(),
                    );
                    object
                        .fields
                        .iter()
                        .flat_map(|it| &it.arguments)
                        .for_each(|it| check("args", it.len()));
                }
                MetaType::InputObject(input) => check("inputFields", input.input_fields.len()),
                MetaType::Enum(it) => check("enumValues", it.values.len()),
                _ => assert!(!each.is_abstract()),
            }
        }
    }
}
