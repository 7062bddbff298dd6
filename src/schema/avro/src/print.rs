//! Prints a parsed schema as its *canonical text*, which a registry stores and compares to
//! recognize a schema. The text equals that of Java's `Schema.toString()`, so that schemas taken
//! over from another registry keep their identity.
//!
//! [`print()`] writes compact JSON with attributes in Java's order. A named type is defined at its
//! first use, and later uses are written as its name.

use std::collections::HashSet;

use tailwater_schema_format::{DEPTH_MAX, Json, SCHEMA_BYTES_MAX, SchemaError, check_limit};

use crate::AvroSchema;
use crate::types::{Field, Kind, NameParts, Type, TypeId, TypeName, split_name};

/// The order of aliases, properties, and the members of objects in properties and defaults.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberOrder {
    Written,
    Sorted,
}

/// Returns the text of `schema`. Fails if the text is too large or too deeply nested.
pub(crate) fn print(schema: &AvroSchema, order: MemberOrder) -> Result<String, SchemaError> {
    // The types of dependencies count as defined, so they are written as names.
    let names = schema.types.before(schema.first_own);
    let names = names.iter().filter_map(|avro_type| avro_type.name.as_ref());
    let mut printer = Printer {
        schema,
        order,
        defined: names.map(|name| split_name(&name.full)).collect(),
        out: String::new(),
    };
    printer.write_type(schema.root, "", 0)?;
    Ok(printer.out)
}

struct Printer<'a> {
    schema: &'a AvroSchema,
    order: MemberOrder,
    /// The namespaces and simple names of the types that a dependency or the text so far defines.
    defined: HashSet<NameParts<'a>>,
    out: String,
}

impl<'a> Printer<'a> {
    fn write_type(&mut self, id: TypeId, namespace: &str, depth: usize) -> Result<(), SchemaError> {
        check_limit("the schema's nesting depth", depth, DEPTH_MAX)?;
        let avro_type = &self.schema.types[id];
        match (&avro_type.name, &avro_type.kind) {
            // The first use of a name defines it.
            (Some(name), _) if self.defined.insert(split_name(&name.full)) => {
                self.write_definition(avro_type, name, namespace, depth)?;
            }
            (Some(name), _) => {
                // A later use is written as a name. A type `T` without a namespace is shadowed if
                // the current namespace also defines a `T`.
                let is_shadowed = self.defined.contains(&NameParts {
                    namespace,
                    simple: &name.full,
                });
                let reference = relative_name(&name.full, namespace, is_shadowed);
                write_string(&mut self.out, &reference);
            }
            (None, Kind::Union(branches)) => {
                self.out.push('[');
                for &branch in branches {
                    self.separate();
                    self.write_type(branch, namespace, depth + 1)?;
                }
                self.out.push(']');
            }
            (None, kind @ (Kind::Array(item) | Kind::Map(item))) => {
                self.open("type", kind.keyword());
                let is_array = matches!(kind, Kind::Array(_));
                self.key(if is_array { "items" } else { "values" });
                self.write_type(*item, namespace, depth + 1)?;
                self.write_members(&avro_type.properties);
                self.out.push('}');
            }
            // A primitive type needs an object only for its properties.
            (None, kind) if avro_type.properties.is_empty() => {
                write_string(&mut self.out, kind.keyword())
            }
            (None, kind) => {
                self.open("type", kind.keyword());
                self.write_members(&avro_type.properties);
                self.out.push('}');
            }
        }

        let what = "the canonical schema's size in bytes";
        check_limit(what, self.out.len(), SCHEMA_BYTES_MAX)
    }

    /// Writes the definition of a named type inside the namespace `enclosing`.
    fn write_definition(
        &mut self,
        avro_type: &'a Type,
        name: &TypeName,
        enclosing: &str,
        depth: usize,
    ) -> Result<(), SchemaError> {
        let NameParts { namespace, simple } = split_name(&name.full);
        self.open("type", avro_type.kind.keyword());
        self.attribute("name", Some(simple));
        self.attribute("namespace", (namespace != enclosing).then_some(namespace));
        self.attribute("doc", name.doc.as_deref());

        match &avro_type.kind {
            Kind::Record(record) => {
                self.key("fields");
                self.out.push('[');
                for field in &record.fields {
                    self.separate();
                    self.write_field(field, namespace, depth)?;
                }
                self.out.push(']');
            }
            Kind::Enum(symbols) => {
                self.write_strings("symbols", &symbols.symbols);
                self.attribute("default", symbols.default.as_deref());
            }
            Kind::Fixed(size) => {
                self.key("size");
                self.out.push_str(&size.to_string());
            }
            _ => unreachable!("only records, enums and fixed types have names"),
        }

        self.write_members(&avro_type.properties);

        // Always pass `is_shadowed`, because the parser puts an alias without a dot in the type's
        // namespace.
        self.write_aliases(&name.aliases, |alias| relative_name(alias, namespace, true));
        self.out.push('}');
        Ok(())
    }

    fn write_field(
        &mut self,
        field: &Field,
        namespace: &str,
        depth: usize,
    ) -> Result<(), SchemaError> {
        self.open("name", &field.name);
        self.key("type");
        self.write_type(field.type_id, namespace, depth + 1)?;
        self.attribute("doc", field.doc.as_deref());
        if let Some(default) = &field.default {
            self.key("default");
            self.write_value(default);
        }
        self.attribute("order", field.order);
        self.write_aliases(&field.aliases, str::to_owned);
        self.write_members(&field.properties);
        self.out.push('}');
        Ok(())
    }

    fn write_aliases(&mut self, aliases: &[String], shorten: impl Fn(&str) -> String) {
        let mut aliases: Vec<&str> = aliases.iter().map(String::as_str).collect();
        if self.order == MemberOrder::Sorted {
            aliases.sort_unstable();
        }
        if !aliases.is_empty() {
            let aliases: Vec<_> = aliases.into_iter().map(shorten).collect();
            self.write_strings("aliases", &aliases);
        }
    }

    fn write_strings(&mut self, key: &str, items: &[String]) {
        self.key(key);
        self.out.push('[');
        for item in items {
            self.separate();
            write_string(&mut self.out, item);
        }
        self.out.push(']');
    }

    fn write_members(&mut self, members: &[(String, Json)]) {
        let mut members: Vec<_> = members.iter().collect();
        if self.order == MemberOrder::Sorted {
            members.sort_unstable_by_key(|member| &member.0);
        }
        for (key, value) in members {
            self.key(key);
            self.write_value(value);
        }
    }

    fn write_value(&mut self, value: &Json) {
        match value {
            Json::String(text) => write_string(&mut self.out, text),
            Json::Number(number) => match number.as_f64() {
                Some(float) if number.is_f64() => self.out.push_str(&java_double(float)),
                _ => self.out.push_str(&number.to_string()),
            },
            Json::Array(items) => {
                self.out.push('[');
                for item in items {
                    self.separate();
                    self.write_value(item);
                }
                self.out.push(']');
            }
            Json::Object(members) => {
                self.out.push('{');
                self.write_members(members);
                self.out.push('}');
            }
            Json::Null | Json::Bool(_) => self.out.push_str(&value.to_string()),
        }
    }

    /// Opens an object and writes its first member.
    fn open(&mut self, key: &str, value: &str) {
        self.out.push('{');
        self.attribute(key, Some(value));
    }

    /// Writes a member with a string value, or nothing if the value is absent.
    fn attribute(&mut self, key: &str, value: Option<&str>) {
        if let Some(value) = value {
            self.key(key);
            write_string(&mut self.out, value);
        }
    }

    fn key(&mut self, key: &str) {
        self.separate();
        write_string(&mut self.out, key);
        self.out.push(':');
    }

    /// Writes a comma, unless the enclosing array or object is still empty.
    fn separate(&mut self) {
        if !self.out.ends_with(['[', '{']) {
            self.out.push(',');
        }
    }
}

/// Returns the shortest way to write a full name inside the namespace `enclosing`.
///
/// `is_shadowed` says that a name without a namespace would be misread as a name in `enclosing`.
/// For example, `T` inside the namespace `a` would mean `a.T`, so it is written as `.T`. Java omits
/// this dot, which changes the schema's meaning.
fn relative_name(full: &str, enclosing: &str, is_shadowed: bool) -> String {
    let NameParts { namespace, simple } = split_name(full);
    let is_keyword = Kind::primitive(simple).is_some()
        || matches!(
            simple,
            "record" | "enum" | "array" | "map" | "union" | "fixed"
        );
    if namespace == enclosing && !is_keyword {
        simple.to_owned()
    } else if namespace.is_empty() && !enclosing.is_empty() && is_shadowed {
        format!(".{simple}")
    } else {
        full.to_owned()
    }
}

/// Formats a finite number as Java's `Double.toString()`.
fn java_double(value: f64) -> String {
    if value == 0.0 || (1e-3..1e7).contains(&value.abs()) {
        return format!("{value:?}");
    }

    // Java uses scientific notation outside that range, always with a fraction: `1.0E7`.
    let text = format!("{value:E}");
    if text.contains('.') {
        text
    } else {
        text.replace('E', ".0E")
    }
}

/// Appends a JSON string, with the escapes that Java writes.
pub(crate) fn write_string(out: &mut String, text: &str) {
    out.push('"');
    for character in text.chars() {
        write_char(out, character);
    }
    out.push('"');
}

/// Appends one character of a JSON string.
pub(crate) fn write_char(out: &mut String, character: char) {
    match character {
        '"' => out.push_str("\\\""),
        '\\' => out.push_str("\\\\"),
        '\u{8}' => out.push_str("\\b"),
        '\u{c}' => out.push_str("\\f"),
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        '\0'..' ' => {
            let code = character as usize;
            out.push_str(if code < 16 { "\\u000" } else { "\\u001" });
            out.push(char::from(b"0123456789ABCDEF"[code % 16]));
        }
        _ => out.push(character),
    }
}
