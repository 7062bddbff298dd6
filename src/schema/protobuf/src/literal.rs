//! Formats the names, strings, defaults and option values that the printer writes as `.proto` text.
//!
//! A descriptor comes from a client and is untrusted. A field named `a = 1; int32 b`, for example,
//! would change the meaning of the printed text. Everything that the printer takes from a
//! descriptor is therefore validated or escaped here. A [`Node`] is one message of the descriptor,
//! read by field name.

use std::collections::BTreeMap;
use std::fmt::Write;

use prost_reflect::prost_types::field_descriptor_proto::Type;
use prost_reflect::{DynamicMessage, EnumDescriptor, Kind, Value};
use tailwater_schema_format::{SCHEMA_BYTES_MAX, SchemaError, check_limit};

use crate::invalid_schema;
use crate::node::Node;

/// The words that would change a statement's meaning in the place of a relative type name.
const KEYWORDS: &str = "bool bytes double enum extend extensions fixed32 fixed64 float group \
                        int32 int64 map message oneof option optional repeated required reserved \
                        sfixed32 sfixed64 sint32 sint64 stream string uint32 uint64";

pub(crate) fn check_text_size(bytes: usize) -> Result<(), SchemaError> {
    check_limit(
        "the size of the schema's canonical text in bytes",
        bytes,
        SCHEMA_BYTES_MAX,
    )
}

/// Returns `name` if it is a valid identifier.
pub(crate) fn identifier(name: &str) -> Result<&str, SchemaError> {
    let is_valid = name.starts_with(|c: char| !c.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if is_valid {
        Ok(name)
    } else {
        Err(invalid_schema(format!("{name:?} is not a valid name")))
    }
}

/// Returns `name` if it consists of identifiers separated by dots.
pub(crate) fn dotted_name(name: &str) -> Result<&str, SchemaError> {
    name.split('.')
        .try_for_each(|part| identifier(part).map(drop))?;
    Ok(name)
}

/// Returns `name` if it can be printed as a type without being read as a keyword.
pub(crate) fn type_name(name: &str) -> Result<&str, SchemaError> {
    dotted_name(name.strip_prefix('.').unwrap_or(name))?;
    if KEYWORDS
        .split(' ')
        .any(|keyword| name.split('.').next() == Some(keyword))
    {
        Err(invalid_schema(format!(
            "the type name '{name}' must be fully qualified"
        )))
    } else {
        Ok(name)
    }
}

/// Returns a field's type: a scalar's keyword, or the name of a message or enum.
pub(crate) fn field_type(field: Node<'_>) -> Result<String, SchemaError> {
    match Type::try_from(field.int("type")) {
        Ok(Type::Message | Type::Enum | Type::Group) | Err(_) => {
            Ok(type_name(field.string("type_name"))?.to_owned())
        }
        Ok(scalar) => Ok(scalar
            .as_str_name()
            .trim_start_matches("TYPE_")
            .to_ascii_lowercase()),
    }
}

/// Returns a string literal in which only printable ASCII, letters and digits are left unescaped.
pub(crate) fn quote(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::from('"');
    let escape = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            _ = write!(text, "\\{byte:03o}");
        }
    };

    for chunk in bytes.as_ref().utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' => text.extend(['\\', c]),
                '\n' => text.push_str("\\n"),
                c if c.is_alphanumeric() || matches!(c, ' '..='~') => text.push(c),
                c => escape(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text + "\""
}

/// Returns a field's default value, in one spelling for each value.
pub(crate) fn default_value(field: Node<'_>) -> Result<String, SchemaError> {
    let text = field.string("default_value");
    let value = match Type::try_from(field.int("type")) {
        Ok(Type::String) => Some(quote(text)),
        Ok(Type::Bytes) => unescape(text.as_bytes()).map(quote),
        Ok(Type::Float) => text.parse::<f32>().ok().map(float),
        Ok(Type::Double) => text.parse::<f64>().ok().map(float),
        Ok(Type::Bool | Type::Enum) | Err(_) => identifier(text).ok().map(str::to_owned),
        Ok(_) => text.parse::<i128>().ok().map(|number| number.to_string()),
    };
    value.ok_or_else(|| {
        invalid_schema(format!(
            "the field {:?} has the invalid default {text:?}",
            field.name()
        ))
    })
}

/// Formats a float as in `.proto` text, with `inf` and `nan` in lower case.
pub(crate) fn float(number: impl std::fmt::Debug) -> String {
    format!("{number:?}").to_ascii_lowercase()
}

/// Reverses the C escapes with which descriptors store the defaults of `bytes` fields.
fn unescape(mut text: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(&byte) = text.split_off_first() {
        if byte != b'\\' {
            bytes.push(byte);
        // A one-letter escape such as `\t`. The two byte strings list the letters and their values
        // in the same order.
        } else if let Some(index) = b"abfnrtv?\\'\""
            .iter()
            .position(|known| Some(known) == text.first())
        {
            bytes.push(b"\x07\x08\x0c\n\r\t\x0b?\\'\""[index]);
            text = &text[1..];
        } else {
            // A numeric escape has up to two hex digits after `x`, or up to three octal digits.
            let (radix, width, rest) = match text {
                [b'x' | b'X', rest @ ..] => (16, 2, rest),
                _ => (8, 3, text),
            };
            let length = rest
                .iter()
                .take(width)
                .take_while(|&&digit| char::from(digit).is_digit(radix))
                .count();
            bytes.push(u8::from_str_radix(str::from_utf8(&rest[..length]).ok()?, radix).ok()?);
            text = &rest[length..];
        }
    }
    Some(bytes)
}

/// A cache of the names of enum values in options, by enum and number. If a number has aliases, it
/// gets the name that sorts first, whatever the order of declaration.
#[derive(Default)]
pub(crate) struct EnumNames(BTreeMap<String, BTreeMap<i32, String>>);

impl EnumNames {
    fn get(&mut self, kind: &EnumDescriptor, number: i32) -> Option<String> {
        let names = self
            .0
            .entry(kind.full_name().to_owned())
            .or_insert_with(|| {
                let mut values: Vec<_> = kind
                    .values()
                    .map(|value| (value.number(), value.name().to_owned()))
                    .collect();

                // Collect in reverse, because the last entry for a number wins.
                values.sort_unstable();
                values.into_iter().rev().collect()
            });
        names.get(&number).cloned()
    }
}

/// Returns the names and values of a definition's options. The standard options come first and the
/// custom options next, each by field number. Custom options that no file declares come last.
pub(crate) fn options(
    definition: Node<'_>,
    names: &mut EnumNames,
) -> Result<Vec<(String, String)>, SchemaError> {
    let Some(options) = definition.options() else {
        return Ok(Vec::new());
    };

    let standard = options
        .0
        .fields()
        .filter(|(field, _)| field.name() != "uninterpreted_option")
        .map(|(field, value)| (field.name().to_owned(), field.kind(), value));

    let custom = options.0.extensions().map(|(extension, value)| {
        // Print an imported option without a leading dot, as in `(confluent.field_meta)`, because
        // Confluent's clients expect that form. `Preparation` makes such a name absolute again when
        // the text is parsed. Only the schema's own file has an empty name.
        let is_imported =
            !extension.parent_file().name().is_empty() && extension.full_name().contains('.');
        let dot = if is_imported { "" } else { "." };
        (
            format!("({dot}{})", extension.full_name()),
            extension.kind(),
            value,
        )
    });

    // A repeated option is printed once for each element.
    let mut printed = Vec::new();
    let mut bytes = 0;
    for (name, kind, value) in standard.chain(custom) {
        for element in elements(value, &kind, names)? {
            bytes += name.len() + element.len();
            check_text_size(bytes)?;
            printed.push((name.clone(), element));
        }
    }

    for option in options.nodes("uninterpreted_option") {
        printed.push(uninterpreted(option, names)?);
    }
    Ok(printed)
}

/// Returns the name and value of an [undeclared](crate::undeclared) option.
fn uninterpreted(option: Node<'_>, names: &mut EnumNames) -> Result<(String, String), SchemaError> {
    let part = |part: Node<'_>| {
        let name = part.string("name_part");
        dotted_name(name.strip_prefix('.').unwrap_or(name))?;
        Ok(if part.flag("is_extension") {
            format!("({name})")
        } else {
            name.to_owned()
        })
    };

    let parts: Vec<_> = option
        .nodes("name")
        .map(part)
        .collect::<Result<_, SchemaError>>()?;

    // The value is in whichever field other than `name` is set.
    let value = match option.0.fields().find(|(field, _)| field.name() != "name") {
        // This text is checked when the printed schema is compiled.
        Some((field, Value::String(text))) if field.name() == "aggregate_value" => {
            format!("{{ {} }}", text.trim())
        }
        Some((_, Value::String(word))) => {
            identifier(word.strip_prefix('-').unwrap_or(word))?;
            word.clone()
        }
        Some((field, value)) => single(value, &field.kind(), names)?,
        None => return Err(invalid_schema("an option has no value")),
    };
    Ok((parts.join("."), value))
}

/// Returns each element of a repeated field or map, or the one value of another field, in the text
/// format.
fn elements(value: &Value, kind: &Kind, names: &mut EnumNames) -> Result<Vec<String>, SchemaError> {
    let mut printed = Vec::new();
    let mut bytes = 0;
    let mut push = |element: String| {
        bytes += element.len();
        printed.push(element);
        check_text_size(bytes)
    };

    match (value, kind) {
        (Value::List(list), _) => {
            for element in list {
                push(single(element, kind, names)?)?;
            }
        }
        (Value::Map(map), Kind::Message(entry)) => {
            let mut entries: Vec<_> = map.iter().collect();
            entries.sort_by_key(|&(key, _)| key);
            for (key, value) in entries {
                let key = single(&key.clone().into(), kind, names)?;
                let value = single(value, &entry.map_entry_value_field().kind(), names)?;
                push(format!("{{ key: {key}, value: {value} }}"))?;
            }
        }
        _ => push(single(value, kind, names)?)?,
    }
    Ok(printed)
}

/// Returns a value that is not repeated, in the text format.
fn single(value: &Value, kind: &Kind, names: &mut EnumNames) -> Result<String, SchemaError> {
    Ok(match value {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        Value::F32(value) => float(value),
        Value::F64(value) => float(value),
        Value::String(value) => quote(value),
        Value::Bytes(value) => quote(value),
        Value::EnumNumber(number) => {
            let known = kind.as_enum().and_then(|kind| names.get(kind, *number));
            known.unwrap_or_else(|| number.to_string())
        }
        Value::Message(message) => aggregate(message, names)?,
        Value::List(_) | Value::Map(_) => {
            return Err(invalid_schema("an option has nested repeated values"));
        }
    })
}

/// Returns a message in the text format, such as `{ a: 1, b: [2, 3] }`.
fn aggregate(message: &DynamicMessage, names: &mut EnumNames) -> Result<String, SchemaError> {
    let fields = message.fields().map(|(field, value)| {
        let name = match field.kind() {
            Kind::Message(group) if field.is_group() => group.name().to_owned(),
            _ => field.name().to_owned(),
        };
        (name, field.kind(), value)
    });
    let extensions = message.extensions().map(|(extension, value)| {
        (
            format!("[{}]", extension.full_name()),
            extension.kind(),
            value,
        )
    });

    let mut text = String::from("{");
    for (name, kind, value) in fields.chain(extensions) {
        let separator = if text.len() == 1 { "" } else { "," };
        let joined = elements(value, &kind, names)?.join(", ");
        _ = match value {
            Value::List(_) | Value::Map(_) => write!(text, "{separator} {name}: [{joined}]"),
            _ => write!(text, "{separator} {name}: {joined}"),
        };
        check_text_size(text.len())?;
    }
    Ok(text + " }")
}
