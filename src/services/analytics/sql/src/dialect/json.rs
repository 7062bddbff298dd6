//! PostgreSQL's operators and functions for JSON.
//!
//! [`define`] registers each of them as a Rust closure, which is called for every row. A JSON value
//! is kept as its text. Each operator scans that text and returns slices of it, so members keep
//! their original form. Text that is not valid JSON has no members, so a query can skip such
//! records.
//!
//! Two kinds of names start with `#`:
//!
//! - `#>` and `#>>` are PostgreSQL's own path operators, which users write.
//! - `#` followed by a word, such as `#field`, is an *internal* function. Users do not write it.
//!   The planner generates its calls in place of other syntax, which its comment shows.
//!
//! A value can be JSON for two reasons: the query has asked for JSON, or the value is from a *mixed
//! field*. That is a field whose type differs between records, so that only a JSON column can hold
//! it.

use std::collections::BTreeMap;
use std::rc::Rc;

use datafusion::common::{Result, exec_datafusion_err, exec_err};
use jiter::{Jiter, Peek};

use super::cast::parse_numeric;
use super::function::Functions;
use super::value::{Json, Text, Value};

/// Like `->`, but fails if the user has forgotten to quote a name with capitals.
pub(super) const FIELD: &str = "#field";
/// Converts a subscript that counts from 1, as for an SQL array, to an index that counts from 0.
pub(super) const FROM_ONE: &str = "#from_one";
/// Wraps the JSON operands of `=`, `GROUP BY` and joins, so that DataFusion can compare them as
/// text.
pub(super) const NORMALIZED: &str = "#normalized";
/// Turns JSON's `null` into SQL's null.
pub(super) const PRESENT: &str = "#present";

pub(crate) fn is_valid(text: &str) -> bool {
    serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok()
}

/// Returns the content of a string, a number, a boolean or null. Returns `None` for an object or an
/// array.
pub(super) fn scalar(json: &Json) -> Option<Value> {
    match json.0.trim_ascii() {
        "null" => Some(Value::Null),
        "true" => Some(Value::Bool(true)),
        "false" => Some(Value::Bool(false)),
        text if text.starts_with('"') => Some(Value::Text(
            Jiter::new(text.as_bytes()).next_str().ok()?.into(),
        )),
        text => parse_numeric(text).map(Value::Numeric),
    }
}

/// Implements `to_json`.
pub(crate) fn from_value(value: &Value) -> Json {
    let quoted = |text: String| serde_json::Value::from(text).to_string();
    Json(Text::from(match value {
        Value::Null => "null".to_owned(),
        Value::Bool(flag) => flag.to_string(),
        Value::Int(_) | Value::Numeric(_) | Value::Json(_) => value.to_string(),
        // NaN and the infinities are not JSON numbers, so they become strings below.
        Value::Real(_) | Value::Float(_) if is_valid(&value.to_string()) => value.to_string(),
        // PostgreSQL writes timestamps in JSON as ISO 8601. The ordinary text `2024-01-31
        // 10:00:00+00` gets a `T` for its space, and `:00` for the minutes of its UTC offset:
        // `2024-01-31T10:00:00+00:00`.
        Value::Timestamp(_) => quoted(value.to_string().replace(' ', "T")),
        Value::Timestamptz(_) => quoted(value.to_string().replace(' ', "T") + ":00"),
        Value::Array(items) => format!(
            "[{}]",
            Vec::from_iter(items.iter().map(|item| from_value(item).0)).join(",")
        ),
        _ => quoted(value.to_string()),
    }))
}

/// Skips the next value, and returns its text.
fn next_value<'a>(json: &'a str, parser: &mut Jiter<'_>) -> Option<&'a str> {
    let peek = parser.peek().ok()?;
    let start = parser.current_index();
    parser.known_skip(peek).ok()?;
    json.get(start..parser.current_index())
}

/// Returns an object's last member with this name.
fn member<'a>(json: &'a str, name: &str) -> Option<&'a str> {
    let mut parser = Jiter::new(json.as_bytes());
    let mut found = None;
    let mut next = parser.next_object().ok()?;
    while let Some(key) = next {
        let is_wanted = key == name;
        let value = next_value(json, &mut parser)?;
        if is_wanted {
            found = Some(value);
        }
        next = parser.next_key().ok()?;
    }
    found
}

/// Implements `x.name` for a mixed field. A missing member gives null, with one exception. SQL
/// turns the unquoted `x.userId` into `x.userid`. If the object has `userId` instead, the user has
/// forgotten the quotes, so this fails as it would for a struct.
fn field(json: Json, name: Text) -> Result<Option<Json>> {
    let found = member(&json.0, &name);
    if found.is_none()
        && let Some(all) = members(&json.0)
        && let Some((other, _)) = all.iter().find(|(other, _)| other.to_lowercase() == *name)
    {
        return exec_err!(
            "a value has the field \"{other}\" but not {name}: put a name with capitals in double \
             quotes, or use ->'{name}'"
        );
    }
    Ok(as_json(found))
}

/// Returns the text of each item of an array, or `None` if `json` is not an array.
pub(super) fn items(json: &str) -> Option<Vec<&str>> {
    let mut parser = Jiter::new(json.as_bytes());
    let mut items = Vec::new();
    let mut next = parser.next_array().ok()?;
    while next.is_some() {
        items.push(next_value(json, &mut parser)?);
        next = parser.array_step().ok()?;
    }
    Some(items)
}

/// Returns an array's item. The first has index 0, and the last -1.
fn item(json: &str, index: i64) -> Option<&str> {
    let items = items(json)?;
    let index = if index < 0 {
        index + items.len() as i64
    } else {
        index
    };
    items.get(usize::try_from(index).ok()?).copied()
}

/// Follows a path of member names and array indexes.
fn at_path<'a>(json: &'a str, path: &[Value]) -> Option<&'a str> {
    path.iter().try_fold(json, |json, step| {
        if *step == Value::Null {
            return None;
        }
        let step = step.to_string();
        member(json, &step).or_else(|| item(json, step.parse().ok()?))
    })
}

fn as_json(found: Option<&str>) -> Option<Json> {
    found.map(|text| Json(text.into()))
}

/// Converts a value to text as `->>` does. A string loses its quotes, JSON's `null` becomes SQL's
/// null, and any other value keeps its JSON text.
fn as_text(found: Option<&str>) -> Option<Text> {
    let mut parser = Jiter::new(found?.as_bytes());
    match parser.peek().ok()? {
        Peek::Null => None,
        Peek::String => parser.known_str().ok().map(Text::from),
        _ => found.map(Text::from),
    }
}

/// Returns the text of an argument that can hold a JSON document.
fn document(value: &Value) -> Option<Text> {
    match value {
        Value::Text(text) | Value::Json(Json(text)) => Some(Rc::clone(text)),
        _ => None,
    }
}

/// Implements `json_typeof`.
fn type_name(json: Json) -> Option<String> {
    if !is_valid(&json.0) {
        return None;
    }

    let name = match Jiter::new(json.0.as_bytes()).peek().ok()? {
        Peek::Null => "null",
        Peek::True | Peek::False => "boolean",
        Peek::String => "string",
        Peek::Array => "array",
        Peek::Object => "object",
        _ => "number",
    };
    Some(name.to_owned())
}

/// Registers all operators and functions of this module. A name that is added several times has an
/// overload for each list of argument types. A result of `None` is SQL's null.
pub(super) fn define(functions: &mut Functions) {
    // On a mixed field, `x.name` is planned as `#field(x, 'name')`, and `x[1]` as
    // `#field(x, #from_one(1))`.
    functions.add(FROM_ONE, |index: i64| (index > 0).then(|| index - 1));

    functions.add("->", |json: Json, name: Text| {
        as_json(member(&json.0, &name))
    });
    functions.add(FIELD, field);
    for name in ["->", FIELD] {
        functions.add(name, |json: Json, index: i64| as_json(item(&json.0, index)));
    }
    functions.add("->>", |json: Json, name: Text| {
        as_text(member(&json.0, &name))
    });
    functions.add("->>", |json: Json, index: i64| {
        as_text(item(&json.0, index))
    });

    // The path operators, as in `x #> '{a,0}'`.
    functions.add("#>", |json: Json, path: Rc<[Value]>| {
        as_json(at_path(&json.0, &path))
    });
    functions.add("#>>", |json: Json, path: Rc<[Value]>| {
        as_text(at_path(&json.0, &path))
    });

    define_comparisons(functions);
    define_conversions(functions);
    define_functions(functions);
}

/// Defines the functions that have a name for `json` and another for `jsonb`.
fn define_functions(functions: &mut Functions) {
    for name in ["json_typeof", "jsonb_typeof"] {
        functions.add(name, type_name);
    }
    for name in ["json_array_length", "jsonb_array_length"] {
        functions.add(name, |json: Json| match items(&json.0) {
            Some(items) => Ok(items.len() as i64),
            None => exec_err!("cannot get the array length of {:.80}", json.0),
        });
    }
    for name in ["json_extract_path", "jsonb_extract_path"] {
        functions.add_variadic(name, |values| {
            as_json(at_path(&document(&values[0])?, &values[1..]))
        });
    }
    for name in ["json_extract_path_text", "jsonb_extract_path_text"] {
        functions.add_variadic(name, |values| {
            as_text(at_path(&document(&values[0])?, &values[1..]))
        });
    }
    for name in ["to_json", "to_jsonb"] {
        functions.add(name, |value: Value| from_value(&value));
    }
}

/// Returns an object's members in the order of `jsonb`: by the length of the name, and then by the
/// name.
fn members(json: &str) -> Option<Vec<(String, &str)>> {
    let mut parser = Jiter::new(json.as_bytes());
    let mut members = BTreeMap::new();
    let mut next = parser.next_object().ok()?;
    while let Some(name) = next {
        members.insert(
            (name.len(), name.to_owned()),
            next_value(json, &mut parser)?,
        );
        next = parser.next_key().ok()?;
    }
    Some(
        members
            .into_iter()
            .map(|((_, name), value)| (name, value))
            .collect(),
    )
}

/// Returns the text of an object, given each member's name and JSON text.
fn object(members: impl Iterator<Item = (String, Text)>) -> Text {
    let member = |(name, value)| format!("{}:{value}", serde_json::Value::String(name));
    format!("{{{}}}", Vec::from_iter(members.map(member)).join(",")).into()
}

/// Returns a canonical text, which is the same for equal values. For example, `{"b": 1.0, "a": 2}`
/// and `{"a":2,"b":1}` both give `{"a":2,"b":1}`.
fn normalized(json: &str) -> Option<Text> {
    if let Some(members) = members(json) {
        let members = members
            .into_iter()
            .map(|(name, value)| Some((name, normalized(value)?)));
        return Some(object(members.collect::<Option<Vec<_>>>()?.into_iter()));
    }

    let value = match items(json) {
        Some(items) => Value::Array(
            items
                .into_iter()
                .map(|item| Some(Value::Json(Json(normalized(item)?))))
                .collect::<Option<_>>()?,
        ),
        None => match scalar(&Json(json.into()))? {
            Value::Numeric(number) => Value::Numeric(number.normalized()),
            other => other,
        },
    };
    Some(from_value(&value).0)
}

/// Implements `whole @> part`, without the special case for the top level. An object must contain
/// each member of `part`, an array must contain each of its items, and scalars must be equal.
fn contains(whole: &str, part: &str) -> bool {
    if let (Some(_), Some(wanted)) = (members(whole), members(part)) {
        wanted
            .iter()
            .all(|(name, part)| member(whole, name).is_some_and(|value| contains(value, part)))
    } else if let (Some(all), Some(wanted)) = (items(whole), items(part)) {
        wanted
            .iter()
            .all(|part| all.iter().any(|item| contains(item, part)))
    } else {
        normalized(whole).is_some_and(|text| Some(text) == normalized(part))
    }
}

/// Implements `?`: whether `name` is a key of an object, a string in an array, or the string that
/// `json` is.
fn has_key(json: &Json, name: &str) -> bool {
    let mut strings = items(&json.0).unwrap_or_else(|| vec![&json.0]).into_iter();
    member(&json.0, name).is_some()
        || strings.any(|item| is_string(item) && as_text(Some(item)).as_deref() == Some(name))
}

fn is_string(json: &str) -> bool {
    json.trim_ascii_start().starts_with('"')
}

/// Registers the tests for equality, containment and keys.
fn define_comparisons(functions: &mut Functions) {
    let normalize = |json: Json| {
        let text = normalized(&json.0).filter(|_| is_valid(&json.0));
        text.map(Json).ok_or_else(|| {
            exec_datafusion_err!(
                "{:.80} is not valid JSON; to compare text, use ->> instead of ->",
                json.0
            )
        })
    };

    functions.add(NORMALIZED, normalize);

    // `a @> b` and `b <@ a` are planned as `#contains(a, b)`, unless an operand is an SQL array.
    functions.add("#contains", move |whole: Json, part: Json| -> Result<_> {
        let part = normalize(part)?;

        // At the top level, an array also contains each of its scalar elements.
        let is_element = scalar(&part).is_some() && contains(&whole.0, &format!("[{}]", part.0));
        Ok(is_element || contains(&whole.0, &part.0))
    });

    // `?` tests one key, `?|` whether any key of an array exists, and `?&` whether all do.
    let found = |json: &Json, names: &[Value]| {
        let names = names.iter().filter(|name| **name != Value::Null);
        Vec::from_iter(names.map(|name| has_key(json, &name.to_string())))
    };
    functions.add("?", |json: Json, name: Text| has_key(&json, &name));
    functions.add("?|", move |json: Json, names: Rc<[Value]>| {
        found(&json, &names).contains(&true)
    });
    functions.add("?&", move |json: Json, names: Rc<[Value]>| {
        !found(&json, &names).contains(&false)
    });
}

/// Returns the items of an array, each converted by `text`.
fn elements(json: &Json, text: fn(&str) -> Option<Text>) -> Result<Rc<[Value]>> {
    let items = items(&json.0)
        .ok_or_else(|| exec_datafusion_err!("cannot extract elements from {:.80}", json.0))?;
    Ok(items
        .into_iter()
        .map(|item| text(item).map_or(Value::Null, Value::Text))
        .collect())
}

/// Fails if `json` is a string, and returns any other value unchanged.
///
/// This guards the conversion of a mixed field to text, as in `x::text`. For the string `"a"`, the
/// user could want `a` or `"a"`, so the error says how to ask for each.
fn reject_string(json: Json) -> Result<Json> {
    if is_string(&json.0) {
        return exec_err!(
            "{:.80} is a JSON string, as in a field whose values differ in type: use x #>> '{{}}' \
             for its content, or x::json::text to keep its quotes",
            json.0
        );
    }
    Ok(json)
}

/// Registers the functions that convert between JSON and other types.
fn define_conversions(functions: &mut Functions) {
    // `s->'a'` on a struct is planned as `#present(s->'a')`. A struct has a null for each field
    // that its record lacks, and `->` must return SQL's null for a missing member.
    functions.add(PRESENT, |json: Json| (&*json.0 != "null").then_some(json));
    functions.add("#no_string", reject_string);

    // `json_array_elements`, `json_array_elements_text` and `json_object_keys` return several rows.
    // They are planned as `unnest` of the arrays that these three functions return.
    functions.add("#elements", |json: Json| {
        elements(&json, |item| Some(item.into()))
    });
    functions.add("#elements_text", |json: Json| {
        elements(&json, |item| as_text(Some(item)))
    });
    functions.add("#object_keys", |json: Json| match members(&json.0) {
        Some(all) => Ok(Rc::from_iter(
            all.into_iter().map(|(name, _)| Value::Text(name.into())),
        )),
        None => exec_err!("cannot list the keys of {:.80}", json.0),
    });

    for name in ["json_build_array", "jsonb_build_array"] {
        functions.add_variadic(name, |items| from_value(&Value::Array(items.into())));
    }

    // The arguments alternate between names and values.
    for name in ["json_build_object", "jsonb_build_object"] {
        functions.add_variadic(name, |arguments| match arguments.as_chunks() {
            (pairs, []) if pairs.iter().all(|[name, _]| *name != Value::Null) => {
                Ok(Json(object(pairs.iter().map(|[name, value]| {
                    (name.to_string(), from_value(value).0)
                }))))
            }
            _ => exec_err!("an object needs pairs of a name that is not null and a value"),
        });
    }
}
