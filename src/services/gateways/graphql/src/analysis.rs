//! Rejects GraphQL requests that would be too expensive, before they are parsed, validated and
//! executed.
//!
//! The GraphQL library, juniper, limits the tokens of a document and its validation of overlapping
//! fields, but not how lists, fragments and variables multiply the work. [`check_tokens`] runs
//! before parsing, and protects the recursive parser. [`measure`] then walks the parsed document
//! with its fragments expanded, and returns its [`Cost`].
//!
//! Aliases can select the same data many times. In `{ topics { a: name b: name } }` the path
//! `topics.name` is *repeated* twice, so the data that the resolvers return counts twice against
//! the operation's memory.

use std::collections::{HashMap, HashSet};

use juniper::parser::{Lexer, ScalarToken, StringLiteral, Token};
use juniper::{
    DefaultScalarValue, Definition, InputValue, OperationType, ScalarValue as _, Selection,
    Variables,
};
use tailwater_feed::api::error::ApiError;

use crate::context::VALUE_BYTES;
use crate::error::too_large;

/// The limit on nesting. The standard introspection query has about 20 levels with its fragments.
pub(crate) const DEPTH_MAX: usize = 32;
/// The limit on the fields and fragments of a document, with each fragment expanded wherever it is
/// spread.
pub(crate) const SELECTIONS_MAX: usize = 2000;
/// The limit on a name. It matters because an alias is copied for each item of a list.
const NAME_BYTES_MAX: usize = 128;
/// The limit on a document's operations. It matters because validation reports a fragment's errors
/// once for each operation.
const OPERATIONS_MAX: usize = 32;
/// The limit on the directives of one selection, which allows for `@skip` and `@include`.
const DIRECTIVES_MAX: usize = 2;
const ARGUMENT_BYTES_MAX: usize = 32 << 20;
/// The limit on the estimated size of an introspection result. The standard introspection query
/// reaches about half of it.
const INTROSPECTED_VALUES_MAX: usize = 500_000;
/// The memory that is charged for an estimated value. It is less than a real value needs, because
/// most lists are far shorter than [`introspected_items_max`] assumes.
const INTROSPECTED_VALUE_BYTES: usize = VALUE_BYTES / 8;

/// Returns an upper bound on the values in JSON text, without allocating.
pub(crate) fn count_json_values(json: &[u8]) -> usize {
    // Every value but the outermost follows a comma or an opening bracket.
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

/// Checks the nesting and the names of a document without recursion. Syntax errors are left to the
/// parser.
pub(crate) fn check_tokens(source: &str) -> Result<(), ApiError> {
    let mut depth = 0_usize;
    for token in Lexer::new(source).map_while(Result::ok) {
        match token.item {
            Token::CurlyOpen | Token::BracketOpen => depth += 1,
            Token::CurlyClose | Token::BracketClose => depth = depth.saturating_sub(1),
            Token::Name(name) => check_limit(name.len(), NAME_BYTES_MAX, "bytes in a name")?,
            Token::Scalar(ScalarToken::String(StringLiteral::Block(literal))) => {
                check_block_string(literal)?
            }
            _ => {}
        }
        check_limit(depth, DEPTH_MAX, "levels of nesting")?;
    }
    Ok(())
}

/// Rejects a block string whose value juniper gets wrong (GraphQL, October 2021, section 2.9.4).
///
/// juniper treats all Unicode white space as indentation, and either removes it or panics inside a
/// character. In text without indentation, it keeps carriage returns and the blank lines at both
/// ends.
fn check_block_string(literal: &str) -> Result<(), ApiError> {
    let has_plain_indent =
        |line: &str| line.trim_start().len() == line.trim_start_matches([' ', '\t']).len();
    let is_normalized = |value: &str| {
        let first_line = value.split('\n').next().unwrap_or_default();
        let last_line = value.rsplit('\n').next().unwrap_or_default();
        let has_blank_end = first_line.trim().is_empty() || last_line.trim().is_empty();
        value.is_empty() || (!value.contains('\r') && !has_blank_end)
    };

    // Check the indentation first, because parsing would panic on other white space.
    let text = literal.trim_start_matches('"');
    if text.lines().all(has_plain_indent)
        && let Ok(value) = StringLiteral::Block(literal).parse()
        && is_normalized(&value)
    {
        return Ok(());
    }
    Err(ApiError::bad_request(
        "unsupported block string: indent each line with spaces, or use a quoted string or a \
         variable",
    ))
}

/// What a document costs apart from the data that it reads.
#[derive(Debug)]
pub(crate) struct Cost {
    /// The most times that aliases and fragments select the same data below one root field. At
    /// least 1.
    pub(crate) repeats: usize,
    /// The memory for copies of arguments, and for introspection.
    pub(crate) bytes: usize,
    /// Whether the document selects a record's field `omitted`, which says that the record was too
    /// large and its contents were left out.
    pub(crate) selects_omitted: bool,
}

/// Checks the limits on all operations of a document, and returns its cost. The document need not
/// be valid.
pub(crate) fn measure<'a>(
    document: &'a [Definition<'a, DefaultScalarValue>],
    variables: &'a Variables,
) -> Result<Cost, ApiError> {
    let mut walk = Walk::default();
    let mut operations = Vec::new();
    for definition in document {
        match definition {
            Definition::Operation(operation) => operations.push(&operation.item),
            Definition::Fragment(fragment) => {
                let fragment = &fragment.item;
                walk.fragments
                    .insert(fragment.name.item, &fragment.selection_set);
            }
        }
    }
    check_limit(operations.len(), OPERATIONS_MAX, "operations")?;

    for operation in operations {
        // Give each declared variable its value from the request, or else its default.
        walk.variables.clear();
        let declared = operation
            .variables_definition
            .iter()
            .flat_map(|list| list.item.iter());
        for (name, definition) in declared {
            let default = definition.default_value.as_ref().map(|value| &value.item);
            if let Some(value) = variables.get(name.item).or(default) {
                walk.variables.insert(name.item, value);
            }
        }

        walk.mutations = None;
        match operation.operation_type {
            OperationType::Query => {}
            OperationType::Mutation => walk.mutations = Some(HashSet::new()),
            OperationType::Subscription => check_subscription(&operation.selection_set)?,
        }
        walk.visit(&operation.selection_set, Place::default())?;
    }

    Ok(Cost {
        selects_omitted: walk.paths.keys().any(|(_, name)| *name == "omitted"),
        repeats: walk
            .paths
            .values()
            .map(|path| path.repeats)
            .max()
            .unwrap_or(1),
        bytes: walk.argument_bytes + walk.introspected_values * INTROSPECTED_VALUE_BYTES,
    })
}

/// Checks that a subscription selects one field, which is not an introspection field.
fn check_subscription(selections: &[Selection<'_>]) -> Result<(), ApiError> {
    match selections {
        [Selection::Field(field)] if !field.item.name.item.starts_with("__") => Ok(()),
        _ => Err(ApiError::bad_request(
            "a subscription must select exactly one field, without a fragment around it",
        )),
    }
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

/// All selections that lead from one root field through the same field names, whatever their
/// aliases.
struct Path {
    id: usize,
    repeats: usize,
}

/// A traversal of a document that expands its fragments. The limits also end a cycle of fragments.
#[derive(Default)]
struct Walk<'a> {
    fragments: HashMap<&'a str, &'a [Selection<'a>]>,
    variables: HashMap<&'a str, &'a InputValue>,
    /// The response names that have been seen at the root, or `None` if the operation is no
    /// mutation.
    mutations: Option<HashSet<&'a str>>,
    /// The paths, by the ID of the parent's path and the field's name.
    paths: HashMap<(usize, &'a str), Path>,
    selections: usize,
    argument_bytes: usize,
    introspected_values: usize,
}

impl<'a> Walk<'a> {
    /// Counts a selection set and everything below it.
    fn visit(&mut self, selections: &'a [Selection<'a>], mut place: Place) -> Result<(), ApiError> {
        check_limit(place.depth, DEPTH_MAX, "levels of nesting")?;
        place.depth += 1;

        for selection in selections {
            // A field's children are below the field. A fragment's children take the fragment's
            // own place, as if they were written there.
            let mut children_place = place;
            let (children, directives) = match selection {
                Selection::Field(field) => {
                    let field = &field.item;
                    let name = field.name.item;
                    let alias = field.alias.as_ref().map_or(name, |alias| alias.item);
                    self.check_mutation(alias, name, place)?;
                    for (_, value) in field.arguments.iter().flat_map(|list| &list.item.items) {
                        self.count_argument(&value.item)?;
                    }
                    children_place = self.enter(name, place)?;
                    (field.selection_set.as_deref(), &field.directives)
                }
                Selection::FragmentSpread(spread) => {
                    // A fragment counts as a selection under the name `...`, which no field can
                    // have.
                    self.enter("...", place)?;
                    let children = self.fragments.get(spread.item.name.item).copied();
                    (children, &spread.item.directives)
                }
                Selection::InlineFragment(fragment) => {
                    self.enter("...", place)?;
                    (
                        Some(&fragment.item.selection_set[..]),
                        &fragment.item.directives,
                    )
                }
            };

            // Reject a null condition. juniper panics if a variable that has a default is set to
            // null in a directive.
            let directives = directives.as_deref().unwrap_or_default();
            check_limit(directives.len(), DIRECTIVES_MAX, "directives in one place")?;
            for arguments in directives
                .iter()
                .flat_map(|directive| &directive.item.arguments)
            {
                let mut arguments = arguments.item.items.iter();
                if arguments.any(|(_, value)| self.resolve(&value.item).is_null()) {
                    return Err(ApiError::bad_request(
                        "the condition of @skip or @include is null",
                    ));
                }
            }

            self.visit(children.unwrap_or_default(), children_place)?;
        }
        Ok(())
    }

    /// Counts a selection, and returns the place of its children.
    fn enter(&mut self, name: &'a str, place: Place) -> Result<Place, ApiError> {
        self.selections += 1;
        check_limit(self.selections, SELECTIONS_MAX, "selections")?;

        // Within introspection, each list multiplies the number of objects below it.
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

        // The selection's number is a fresh ID. A root field always starts a new path, and any
        // other selection repeats the path of the same name below its parent, if there is one.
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
        let is_root_field = place.path.is_none() && name != "__typename";
        if is_root_field
            && let Some(seen) = &mut self.mutations
            && !seen.insert(alias)
        {
            return Err(ApiError::bad_request(format!(
                "the mutation {alias} is repeated: select it once, or use aliases"
            )));
        }
        Ok(())
    }

    /// Returns the value of a variable, if `value` is a variable that has one. Otherwise returns
    /// `value`.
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
                InputValue::Scalar(scalar) => {
                    self.argument_bytes += scalar.try_as_str().map_or(0, str::len)
                }
                InputValue::List(items) => pending.extend(items.iter().map(|item| &item.item)),
                InputValue::Object(fields) => {
                    pending.extend(fields.iter().map(|(_, field)| &field.item))
                }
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
mod tests;
