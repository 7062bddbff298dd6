//! Parser for the schema notation of `messages.txt` and `responses.txt`.
//!
//! These files give the wire layout of each request and response. *Prevalidation* uses the parsed
//! schemas to check the lengths and counts of an untrusted body before it is decoded. The files are
//! compiled in and parsed on first use, so a parse error is a bug, which a test catches.
//!
//! `## KEY NAME` starts an API, `FIRST-LAST (...)` gives the schema for a range of its versions,
//! and `#` starts a comment.
//!
//! | notation | meaning |
//! |---|---|
//! | `(name:i32 other:str)` | a struct with two fields |
//! | `str`, `cstr` | a string with a fixed-width or a compact length |
//! | `records`, `crecords` | any bytes with a fixed-width or a compact length |
//! | `[...]`, `c[...]` | an array with a fixed-width or a compact count |
//! | `?` after a type | the type is nullable |
//! | `~`, `~{0=name:i32}` | a tagged-field section, without or with known tags |

use kafka_protocol::protocol::StrBytes;
use tailwater_codec::kafka::LengthEncoding;

use super::schema::{Array, Schema, SchemaTable, Struct, element_bytes};
use crate::api::ApiKey;

/// An error in a schema file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("schema line {line}, at {rest:?}: {what}")]
pub(super) struct ParseError {
    /// The line number, starting at 1.
    pub(super) line: usize,
    /// The unparsed remainder of the line.
    pub(super) rest: String,
    /// The defect.
    pub(super) what: SchemaDefect,
}

/// The reason why a line of a schema file cannot be parsed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SchemaDefect {
    #[error("unsupported API in heading")]
    UnsupportedApi,
    #[error("schema before the first API heading")]
    SchemaBeforeHeading,
    #[error("missing FIRST-LAST version range")]
    MissingVersions,
    #[error("duplicate schema for a version")]
    DuplicateVersion,
    #[error("trailing text after the schema")]
    TrailingText,
    #[error("unknown field type")]
    UnknownType,
    #[error("unterminated array")]
    UnterminatedArray,
    #[error("unknown in-memory size of array element")]
    UnknownElementSize,
    #[error("arrays of bytes or arrays are not supported")]
    UnsupportedElement,
    #[error(
        "array elements must take at least one byte, so that the frame size limits their count"
    )]
    EmptyElement,
    #[error("missing space between fields")]
    MissingSpace,
    #[error("missing field name")]
    MissingName,
    #[error("tag is not a number")]
    InvalidTag,
    #[error("missing field after tag")]
    MissingTaggedField,
}

/// A function that returns the in-memory size of an array's element struct, given the API and the
/// array's field path.
type ElementBytes = fn(ApiKey, &str) -> Option<usize>;

impl SchemaTable {
    /// Parses request schemas from `text`.
    pub(super) fn parse(text: &str) -> Result<SchemaTable, ParseError> {
        SchemaTable::parse_with(text, element_bytes)
    }

    /// Parses schemas from `text`, taking the in-memory sizes of array elements from
    /// `element_bytes`.
    pub(super) fn parse_with(
        text: &str,
        element_bytes: ElementBytes,
    ) -> Result<SchemaTable, ParseError> {
        let mut table = SchemaTable::default();
        let mut api = None;
        for (index, line) in text.lines().enumerate() {
            let error = |rest: &str, what| ParseError {
                line: index + 1,
                rest: rest.to_owned(),
                what,
            };

            if let Some(heading) = line.strip_prefix("## ") {
                api = Some(
                    heading_api(heading)
                        .ok_or_else(|| error(line, SchemaDefect::UnsupportedApi))?,
                );
            } else if !line.is_empty() && !line.starts_with('#') {
                let api = api.ok_or_else(|| error(line, SchemaDefect::SchemaBeforeHeading))?;
                let (versions, schema) =
                    versions(line).ok_or_else(|| error(line, SchemaDefect::MissingVersions))?;

                // Parse the rest of the line, which must be exactly one schema.
                let mut parser = Parser {
                    api,
                    element_bytes,
                    rest: schema,
                    path: Vec::new(),
                };
                let schema = parser
                    .schema()
                    .and_then(|schema| parser.end().map(|()| schema))
                    .map_err(|what| error(parser.rest, what))?;

                if !table.insert(api, versions, schema) {
                    return Err(error(line, SchemaDefect::DuplicateVersion));
                }
            }
        }
        Ok(table)
    }
}

/// Parses `KEY NAME`. Returns `None` unless the key is supported and has that name.
fn heading_api(heading: &str) -> Option<ApiKey> {
    let (key, name) = heading.split_once(' ')?;
    ApiKey::from_key(key.parse().ok()?).filter(|api| api.name() == name)
}

/// Splits a line into its version range and the text of its schema.
fn versions(line: &str) -> Option<(std::ops::RangeInclusive<i16>, &str)> {
    let (versions, schema) = line.split_once(' ')?;
    let (first, last) = versions.split_once('-')?;
    Some((first.parse().ok()?..=last.parse().ok()?, schema))
}

/// A recursive-descent parser for the schema on one line.
struct Parser<'a> {
    api: ApiKey,
    element_bytes: ElementBytes,
    rest: &'a str,
    /// The names of the enclosing fields, outermost first.
    path: Vec<&'a str>,
}

type Parsed<T> = Result<T, SchemaDefect>;

impl<'a> Parser<'a> {
    /// Consumes `token` if the input starts with it, and returns whether it did.
    fn eat(&mut self, token: &str) -> bool {
        match self.rest.strip_prefix(token) {
            Some(rest) => {
                self.rest = rest;
                true
            }
            None => false,
        }
    }

    /// Consumes letters, digits and underscores. The result may be empty.
    fn word(&mut self) -> &'a str {
        let end = self
            .rest
            .find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))
            .unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        word
    }

    fn end(&self) -> Parsed<()> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(SchemaDefect::TrailingText)
        }
    }

    /// Parses one type: a struct, an array or a primitive.
    fn schema(&mut self) -> Parsed<Schema> {
        if self.eat("(") {
            return self.fields();
        }
        if self.eat("c[") {
            return self.array(LengthEncoding::Compact);
        }
        if self.eat("[") {
            return self.array(LengthEncoding::Fixed);
        }

        let schema = match self.word() {
            "i8" | "bool" => Schema::Fixed(1),
            "i16" => Schema::Fixed(2),
            "i32" => Schema::Fixed(4),
            "i64" => Schema::Fixed(8),
            "uuid" => Schema::Fixed(16),
            "str" => Schema::Str {
                lengths: LengthEncoding::Fixed,
                nullable: self.eat("?"),
            },
            "cstr" => Schema::Str {
                lengths: LengthEncoding::Compact,
                nullable: self.eat("?"),
            },
            "records" => Schema::Bytes {
                lengths: LengthEncoding::Fixed,
                nullable: self.eat("?"),
            },
            "crecords" => Schema::Bytes {
                lengths: LengthEncoding::Compact,
                nullable: self.eat("?"),
            },
            _ => return Err(SchemaDefect::UnknownType),
        };
        Ok(schema)
    }

    /// Parses an array after its opening bracket.
    fn array(&mut self, lengths: LengthEncoding) -> Parsed<Schema> {
        let element = self.schema()?;
        if !self.eat("]") {
            return Err(SchemaDefect::UnterminatedArray);
        }

        // Find the memory that a decoded element takes, which prevalidation charges for each one.
        let path = self.path.join(".");
        let element_bytes = match &element {
            Schema::Fixed(bytes) => *bytes,
            Schema::Str { .. } => size_of::<StrBytes>(),
            Schema::Struct(_) => {
                (self.element_bytes)(self.api, &path).ok_or(SchemaDefect::UnknownElementSize)?
            }
            Schema::Bytes { .. } | Schema::Array(_) => {
                return Err(SchemaDefect::UnsupportedElement);
            }
        };

        let element_bytes_min = element.bytes_min();
        if element_bytes_min == 0 {
            return Err(SchemaDefect::EmptyElement);
        }

        let nullable = self.eat("?");
        Ok(Schema::Array(Box::new(Array {
            lengths,
            nullable,
            element,
            element_bytes_min,
            element_bytes,
            element_cost: super::cost::element_cost(self.api, &path),
        })))
    }

    /// Parses the fields of a struct, between `(` and `)`.
    fn fields(&mut self) -> Parsed<Schema> {
        let mut fields = Vec::new();
        let mut tagged = None;
        while !self.eat(")") {
            if self.eat("~") {
                tagged = Some(self.known_tags()?);
            } else {
                let field = self.named()?;

                // Merge adjacent fixed-size fields, so that prevalidation skips them in one step.
                match (fields.last_mut(), &field) {
                    (Some(Schema::Fixed(before)), Schema::Fixed(bytes)) => *before += bytes,
                    _ => fields.push(field),
                }
            }
            if !self.eat(" ") && !self.rest.starts_with(')') {
                return Err(SchemaDefect::MissingSpace);
            }
        }

        let nullable = self.eat("?");
        Ok(Schema::Struct(Struct {
            nullable,
            fields: fields.into(),
            tagged,
        }))
    }

    /// Parses `name:type`.
    fn named(&mut self) -> Parsed<Schema> {
        let name = self.word();
        if name.is_empty() || !self.eat(":") {
            return Err(SchemaDefect::MissingName);
        }
        self.path.push(name);
        let schema = self.schema();
        self.path.pop();
        schema
    }

    /// Parses the optional `{TAG=name:type ...}` after `~`.
    fn known_tags(&mut self) -> Parsed<Box<[(u32, Schema)]>> {
        let mut known = Vec::new();
        if self.eat("{") {
            while !self.eat("}") {
                let tag = self.word().parse().map_err(|_| SchemaDefect::InvalidTag)?;
                if !self.eat("=") {
                    return Err(SchemaDefect::MissingTaggedField);
                }
                known.push((tag, self.named()?));
                self.eat(" ");
            }
        }
        Ok(known.into())
    }
}
