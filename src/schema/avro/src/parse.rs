//! Parsing of schema text, after Java's `Schema.Parser`.
//!
//! [`Parser::parse`] descends through the JSON and adds each type to a [`TypeTable`]. A name that
//! is used before its definition gets a placeholder in the table, which the definition later fills
//! in.
//!
//! The parser also accepts what only some versions of Java do, because existing registries may hold
//! such schemas: any characters in a namespace or alias, `{"type": "Name"}` as a reference, an
//! equal second definition of a type, and a reference from inside a namespace to an enclosing
//! record that has no namespace.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, HashSet};

use serde_json::Number;
use tailwater_schema_format::{DEPTH_MAX, Json, SchemaError, check_limit};

use crate::types::{
    Enum, Field, Kind, NameParts, Properties, Record, Type, TypeId, TypeName, TypeTable, quote,
    split_name,
};

/// Maximum size of a full name, field name, alias or symbol. It bounds the cost of comparing two of
/// them.
const NAME_BYTES_MAX: usize = 1024;
/// Maximum total size of all full names. A schema may write a long namespace once, and every name
/// inside that namespace then stores a copy.
const FULL_NAMES_BYTES_MAX: usize = 32 << 20;

/// The members of a type's object that Avro defines. Any other member is kept as a custom property.
const TYPE_ATTRIBUTES: &[&str] = &[
    "type",
    "name",
    "namespace",
    "doc",
    "aliases",
    "fields",
    "symbols",
    "items",
    "values",
    "size",
];
const FIELD_ATTRIBUTES: &[&str] = &["name", "type", "doc", "default", "order", "aliases"];

type Result<T> = std::result::Result<T, SchemaError>;

/// A parser of several schemas, each of which can use the named types of those before it.
#[derive(Default)]
pub(crate) struct Parser {
    pub(crate) types: TypeTable,
    /// Whether the last schema used a name before its definition.
    pub(crate) has_forward_references: bool,
    names: HashMap<String, TypeId>,
    /// Names that have been used but not yet defined. Their types are placeholders.
    undefined: BTreeSet<TypeId>,
    full_names_bytes: usize,
}

impl Parser {
    /// Parses one schema and returns its root type. Fails if the schema uses a name that is never
    /// defined.
    pub(crate) fn parse(&mut self, text: &str) -> Result<TypeId> {
        let json = Json::parse(&strip_comments(text))
            .map_err(|error| SchemaError::InvalidSchema(format!("malformed JSON: {error}")))?;

        self.has_forward_references = false;
        let root = self.parse_type(&json, "", 0)?;

        match self.undefined.first() {
            Some(&id) => invalid(format!(
                "the type {} is not defined; define it, or add a reference to its schema",
                quote(self.types[id].full_name())
            )),
            None => Ok(root),
        }
    }

    /// Parses a type and returns its position in the table. `namespace` is the enclosing namespace,
    /// in which names without a dot are resolved.
    fn parse_type(&mut self, json: &Json, namespace: &str, depth: usize) -> Result<TypeId> {
        check_limit("the schema's nesting depth", depth, DEPTH_MAX)?;

        // A type is a name, an array (a union), or an object whose `type` says what it is.
        let keyword = match json {
            Json::String(name) => return self.resolve(name, namespace),
            Json::Array(branches) => return self.parse_union(branches, namespace, depth),
            Json::Object(_) => required_text(json, "type", "a type")?,
            _ => {
                return invalid(format!(
                    "{json} is not a type: expected a string, object or array"
                ));
            }
        };

        let mut nested = |key| self.parse_type(required(json, key, keyword)?, namespace, depth + 1);
        let kind = match keyword {
            "record" | "error" | "enum" | "fixed" => {
                return self.parse_named(json, keyword, namespace, depth);
            }
            "array" => Kind::Array(nested("items")?),
            "map" => Kind::Map(nested("values")?),
            _ => match Kind::primitive(keyword) {
                Some(kind) => kind,
                None => return self.resolve(keyword, namespace),
            },
        };
        Ok(self.types.push(kind, properties(json, TYPE_ATTRIBUTES)))
    }

    /// Looks a name up in the enclosing namespace, and then in the empty one.
    fn resolve(&mut self, name: &str, namespace: &str) -> Result<TypeId> {
        if let Some(kind) = Kind::primitive(name) {
            return Ok(self.types.push(kind, Vec::new()));
        }
        let full = self.qualify(name, namespace)?;
        if let Some(id) = self.defined(&full).or_else(|| self.defined(name)) {
            return Ok(id);
        }

        // The definition may still follow.
        self.has_forward_references = true;
        Ok(self.declare(&full))
    }

    /// Returns the type with this full name, unless it is unknown or only a placeholder.
    fn defined(&self, full: &str) -> Option<TypeId> {
        let id = self.names.get(full).copied();
        id.filter(|id| !self.undefined.contains(id))
    }

    /// Returns the type with this name, which is a placeholder until it is defined.
    fn declare(&mut self, full: &str) -> TypeId {
        if let Some(&id) = self.names.get(full) {
            return id;
        }

        // `Kind::Null` only stands in until the definition replaces it.
        let id = self.types.push(Kind::Null, Vec::new());
        self.types[id].name = Some(Box::new(TypeName {
            full: full.to_owned(),
            ..TypeName::default()
        }));
        self.names.insert(full.to_owned(), id);
        self.undefined.insert(id);
        id
    }

    /// Returns the full name of `name`, which is in the namespace `enclosing` unless it has a dot.
    fn qualify(&mut self, name: &str, enclosing: &str) -> Result<String> {
        let full = match name.rsplit_once('.').unwrap_or((enclosing, name)) {
            ("", simple) => simple.to_owned(),
            (namespace, simple) => format!("{namespace}.{simple}"),
        };
        check_name_size(&full)?;

        self.full_names_bytes += full.len();
        let what = "the total size of full names in bytes";
        check_limit(what, self.full_names_bytes, FULL_NAMES_BYTES_MAX)?;
        Ok(full)
    }

    fn parse_union(&mut self, branches: &[Json], namespace: &str, depth: usize) -> Result<TypeId> {
        let mut ids = Vec::new();
        let mut names = HashSet::new();
        for branch in branches {
            if matches!(branch, Json::Array(_)) {
                return invalid("a union directly contains another union".to_owned());
            }
            let id = self.parse_type(branch, namespace, depth + 1)?;
            let name = self.types[id].full_name();
            if !names.insert(name.to_owned()) {
                return invalid(format!("a union contains {} twice", quote(name)));
            }
            ids.push(id);
        }
        Ok(self.types.push(Kind::Union(ids), Vec::new()))
    }

    /// Parses the name, aliases and documentation of a record, enum or fixed type.
    fn parse_name(&mut self, json: &Json, keyword: &str, enclosing: &str) -> Result<TypeName> {
        let namespace = text(json, "namespace").unwrap_or(enclosing);
        let full = self.qualify(required_text(json, "name", keyword)?, namespace)?;
        let NameParts { namespace, simple } = split_name(&full);
        check_identifier(simple, "type name")?;
        if Kind::primitive(&full).is_some() {
            return invalid(format!("the primitive type {full} cannot be redefined"));
        }

        let aliases = strings(json, "aliases")?.into_iter();
        let aliases = aliases.map(|alias| self.qualify(alias, namespace));
        Ok(TypeName {
            aliases: distinct(aliases.collect::<Result<_>>()?),
            doc: text(json, "doc").map(str::to_owned),
            full,
        })
    }

    /// Parses the definition of a record, enum or fixed type.
    fn parse_named(
        &mut self,
        json: &Json,
        keyword: &str,
        enclosing: &str,
        depth: usize,
    ) -> Result<TypeId> {
        let name = self.parse_name(json, keyword, enclosing)?;
        let full = name.full.clone();
        let mut properties = properties(json, TYPE_ATTRIBUTES);

        // Mark the name as defined before parsing the body, so that a record can refer to itself.
        let id = self.declare(&full);
        let is_first = self.undefined.remove(&id);
        let kind = match keyword {
            "enum" => {
                // An enum's `default` is a standard attribute, and not a custom property.
                properties.retain(|(key, _)| key != "default");
                parse_enum(json, &full)?
            }
            "fixed" => parse_fixed(json, &full)?,
            // A record's table entry stays a placeholder while its fields are parsed. A second
            // definition of the record inside its own fields is therefore rejected as different.
            _ => Kind::Record(Box::new(Record {
                is_error: keyword == "error",
                ..self.parse_record(json, &full, depth)?
            })),
        };

        // The first definition fills the placeholder. A later definition must equal the first.
        let slot = &self.types[id];
        if is_first {
            let name = Some(Box::new(name));
            self.types[id] = Type {
                kind,
                name,
                properties,
            };
        } else if slot.properties != properties || !self.types.are_equal(&slot.kind, &kind) {
            return invalid(format!(
                "the type {} is defined twice, in different ways",
                quote(&full)
            ));
        }
        Ok(id)
    }

    fn parse_record(&mut self, json: &Json, full: &str, depth: usize) -> Result<Record> {
        let Some(Json::Array(fields)) = json.get("fields") else {
            return invalid(format!("record {full} needs an array \"fields\""));
        };

        let mut record = Record::default();
        for (position, field) in fields.iter().enumerate() {
            let field = self.parse_field(field, full, depth)?;
            if record
                .positions
                .insert(field.name.clone(), position)
                .is_some()
            {
                return invalid(format!("record {full} has the field {} twice", field.name));
            }
            record.fields.push(field);
        }
        Ok(record)
    }

    fn parse_field(&mut self, json: &Json, record: &str, depth: usize) -> Result<Field> {
        let Some(name) = text(json, "name") else {
            return invalid(format!(
                "a field of record {record} needs a string \"name\""
            ));
        };
        check_identifier(name, "field name")?;
        let Some(field_type) = json.get("type") else {
            return invalid(format!("field {record}.{name} needs \"type\""));
        };
        let type_id = self.parse_type(field_type, split_name(record).namespace, depth + 1)?;

        // Ascending is the default order, and is stored as `None`.
        let order = match json.get("order").map(Json::as_str) {
            None => None,
            Some(Some(order)) if order.eq_ignore_ascii_case("ascending") => None,
            Some(Some(order)) if order.eq_ignore_ascii_case("descending") => Some("descending"),
            Some(Some(order)) if order.eq_ignore_ascii_case("ignore") => Some("ignore"),
            Some(_) => {
                return invalid(format!(
                    "the order of field {record}.{name} must be ascending, descending or ignore"
                ));
            }
        };

        let default = match (json.get("default"), &self.types[type_id].kind) {
            (Some(Json::String(number)), Kind::Float | Kind::Double) => {
                Some(float_default(number)?)
            }
            (default, _) => default.cloned(),
        };
        let aliases = strings(json, "aliases")?;

        Ok(Field {
            name: name.to_owned(),
            type_id,
            doc: text(json, "doc").map(str::to_owned),
            default,
            order,
            aliases: distinct(aliases.into_iter().map(str::to_owned).collect()),
            properties: properties(json, FIELD_ATTRIBUTES),
        })
    }
}

fn parse_enum(json: &Json, full: &str) -> Result<Kind> {
    required(json, "symbols", "enum")?;
    let symbols = strings(json, "symbols")?;
    let mut positions = HashMap::new();
    for (position, &symbol) in symbols.iter().enumerate() {
        check_identifier(symbol, "symbol")?;
        if positions.insert(symbol.to_owned(), position).is_some() {
            return invalid(format!("enum {full} has the symbol {symbol} twice"));
        }
    }

    let default = text(json, "default");
    if let Some(default) = default.filter(|&symbol| !positions.contains_key(symbol)) {
        let default = quote(default);
        return invalid(format!(
            "the default {default} is not a symbol of enum {full}"
        ));
    }

    Ok(Kind::Enum(Box::new(Enum {
        symbols: symbols.into_iter().map(str::to_owned).collect(),
        positions,
        default: default.map(str::to_owned),
    })))
}

fn parse_fixed(json: &Json, full: &str) -> Result<Kind> {
    let size = match json.get("size") {
        Some(Json::Number(size)) => size.as_u64().filter(|&size| size <= i32::MAX as u64),
        _ => None,
    };
    match size {
        Some(size) => Ok(Kind::Fixed(size as usize)),
        None => invalid(format!(
            "fixed {full} needs a \"size\" from 0 to {}",
            i32::MAX
        )),
    }
}

/// Converts a floating-point field's default that is written as a string, as Java does.
fn float_default(text: &str) -> Result<Json> {
    if matches!(text, "NaN" | "Infinity" | "-Infinity") {
        return Ok(Json::String(text.to_owned()));
    }

    // Java's number syntax allows a type suffix, as in `1.5f`.
    let digits = text.trim();
    let digits = digits.strip_suffix(['f', 'F', 'd', 'D']).unwrap_or(digits);
    match digits.parse().ok().and_then(Number::from_f64) {
        Some(number) => Ok(Json::Number(number)),
        None => invalid(format!("the default {} is not a number", quote(text))),
    }
}

fn invalid<T>(reason: String) -> Result<T> {
    Err(SchemaError::InvalidSchema(reason))
}

/// Returns the member `key` if it is a string.
fn text<'a>(json: &'a Json, key: &str) -> Option<&'a str> {
    json.get(key)?.as_str()
}

fn required<'a>(json: &'a Json, key: &str, owner: &str) -> Result<&'a Json> {
    match json.get(key) {
        Some(value) => Ok(value),
        None => invalid(format!("{owner} needs \"{key}\"")),
    }
}

fn required_text<'a>(json: &'a Json, key: &str, owner: &str) -> Result<&'a str> {
    text(json, key).map_or_else(|| invalid(format!("{owner} needs a string \"{key}\"")), Ok)
}

/// Returns an optional array of names.
fn strings<'a>(json: &'a Json, key: &str) -> Result<Vec<&'a str>> {
    let names: Option<Vec<_>> = match json.get(key) {
        None => Some(Vec::new()),
        Some(Json::Array(items)) => items.iter().map(Json::as_str).collect(),
        Some(_) => None,
    };
    let Some(names) = names else {
        return invalid(format!("\"{key}\" must be an array of strings"));
    };
    names.iter().copied().try_for_each(check_name_size)?;
    Ok(names)
}

/// Removes duplicates, keeping the first occurrence of each name.
fn distinct(mut names: Vec<String>) -> Vec<String> {
    let mut seen = HashSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}

/// Returns the members of an object whose names are not `reserved`.
fn properties(json: &Json, reserved: &[&str]) -> Properties {
    let Json::Object(members) = json else {
        return Vec::new();
    };
    let custom = members
        .iter()
        .filter(|(key, _)| !reserved.contains(&key.as_str()));
    custom.cloned().collect()
}

fn check_name_size(name: &str) -> Result<()> {
    check_limit("the size of a name in bytes", name.len(), NAME_BYTES_MAX)
}

fn check_identifier(name: &str, what: &str) -> Result<()> {
    check_name_size(name)?;
    let starts_well = name.starts_with(|first: char| first.is_alphabetic() || first == '_');
    if starts_well
        && name
            .chars()
            .all(|character| character.is_alphanumeric() || character == '_')
    {
        Ok(())
    } else {
        invalid(format!(
            "the {what} {} must consist of letters, digits and underscores, and not start with a \
             digit",
            quote(name)
        ))
    }
}

/// Replaces `//` and `/* */` comments, which Java allows, with spaces, so that errors keep their
/// positions.
fn strip_comments(text: &str) -> Cow<'_, str> {
    if !text.contains('/') {
        return Cow::Borrowed(text);
    }

    // `stripped` holds the result for `text[..copied]`, and grows only when a comment is found.
    let mut stripped = String::new();
    let mut copied = 0;
    let mut position = 0;
    let mut in_string = false;
    while let Some(rest @ [_, ..]) = text.as_bytes().get(position..) {
        let comment_bytes = match rest {
            [b'/', b'/', ..] if !in_string => text[position..].find('\n').or(Some(rest.len())),
            [b'/', b'*', ..] if !in_string => match text[position + 2..].find("*/") {
                Some(length) => Some(length + 4),
                // Leave an unterminated comment for the JSON parser to reject.
                None => break,
            },
            _ => None,
        };

        if let Some(length) = comment_bytes {
            stripped.push_str(&text[copied..position]);
            let blank = |&byte| if byte == b'\n' { '\n' } else { ' ' };
            stripped.extend(rest[..length].iter().map(blank));
            position += length;
            copied = position;
        } else {
            // A backslash skips the next byte, so an escaped quote does not end a string.
            in_string ^= rest[0] == b'"';
            position += if rest[0] == b'\\' { 2 } else { 1 };
        }
    }

    match copied {
        0 => Cow::Borrowed(text),
        _ => Cow::Owned(stripped + &text[copied..]),
    }
}
