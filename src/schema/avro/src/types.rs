//! The parsed form of an Avro schema, which the parser builds and the other modules read.
//!
//! All types are in one flat [`TypeTable`], and refer to each other by [`TypeId`]. A recursive type
//! therefore needs no cycle of pointers, and a long chain of references cannot make `Drop` or
//! `Debug` overflow the stack.

use std::collections::HashMap;
use std::fmt;
use std::iter::zip;
use std::ops::{Index, IndexMut};

use tailwater_schema_format::Json;

/// A position in a [`TypeTable`]. A named type has a single position; any other type has one for
/// each occurrence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TypeId(usize);

/// The types of a schema and its dependencies.
#[derive(Debug, Default)]
pub(crate) struct TypeTable(Vec<Type>);

impl TypeTable {
    pub(crate) fn next_id(&self) -> TypeId {
        TypeId(self.0.len())
    }

    pub(crate) fn before(&self, end: TypeId) -> &[Type] {
        &self.0[..end.0]
    }

    pub(crate) fn starting_at(&self, first: TypeId) -> &[Type] {
        &self.0[first.0..]
    }

    pub(crate) fn push(&mut self, kind: Kind, properties: Properties) -> TypeId {
        let id = self.next_id();
        self.0.push(Type {
            kind,
            name: None,
            properties,
        });
        id
    }

    /// Returns whether two definitions are equal by Java's `Schema.equals`, which ignores
    /// documentation and aliases. It does not follow named types, so the parser's depth limit
    /// bounds the recursion.
    pub(crate) fn are_equal(&self, left: &Kind, right: &Kind) -> bool {
        match (left, right) {
            (&Kind::Array(left), &Kind::Array(right)) | (&Kind::Map(left), &Kind::Map(right)) => {
                self.are_same_type(left, right)
            }
            (Kind::Union(left), Kind::Union(right)) => {
                left.len() == right.len()
                    && zip(left, right).all(|(&left, &right)| self.are_same_type(left, right))
            }
            (Kind::Record(left), Kind::Record(right)) => {
                left.fields.len() == right.fields.len()
                    && zip(&left.fields, &right.fields)
                        .all(|(left, right)| self.are_same_field(left, right))
            }
            (Kind::Enum(left), Kind::Enum(right)) => left.symbols == right.symbols,
            (Kind::Fixed(left), Kind::Fixed(right)) => left == right,
            _ => left.keyword() == right.keyword(),
        }
    }

    /// Compares named types by identity, and other types by their structure.
    fn are_same_type(&self, left_id: TypeId, right_id: TypeId) -> bool {
        let left = &self[left_id];
        let right = &self[right_id];
        if left.name.is_some() || right.name.is_some() {
            return left_id == right_id;
        }
        left.properties == right.properties && self.are_equal(&left.kind, &right.kind)
    }

    fn are_same_field(&self, left: &Field, right: &Field) -> bool {
        left.name == right.name
            && left.default == right.default
            && left.order == right.order
            && left.properties == right.properties
            && self.are_same_type(left.type_id, right.type_id)
    }
}

impl Index<TypeId> for TypeTable {
    type Output = Type;

    fn index(&self, id: TypeId) -> &Type {
        &self.0[id.0]
    }
}

impl IndexMut<TypeId> for TypeTable {
    fn index_mut(&mut self, id: TypeId) -> &mut Type {
        &mut self.0[id.0]
    }
}

/// Attributes that Avro's type system does not interpret, including `logicalType`, in the order
/// written.
pub(crate) type Properties = Vec<(String, Json)>;

/// An Avro type.
#[derive(Debug)]
pub(crate) struct Type {
    pub(crate) kind: Kind,
    /// Present for records, enums and fixed types.
    pub(crate) name: Option<Box<TypeName>>,
    pub(crate) properties: Properties,
}

impl Type {
    /// Returns the name that identifies the type in a union.
    pub(crate) fn full_name(&self) -> &str {
        self.name
            .as_ref()
            .map_or(self.kind.keyword(), |name| &name.full)
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.keyword())?;
        if let Some(name) = &self.name {
            write!(f, " {}", name.full)?;
        }
        Ok(())
    }
}

/// The attributes that all named types have.
#[derive(Debug, Default)]
pub(crate) struct TypeName {
    pub(crate) full: String,
    /// Full names, without duplicates.
    pub(crate) aliases: Vec<String>,
    pub(crate) doc: Option<String>,
}

/// The parts of a full name.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct NameParts<'a> {
    /// Empty if the name has no namespace.
    pub(crate) namespace: &'a str,
    pub(crate) simple: &'a str,
}

/// Splits a full name into its namespace and its simple name.
pub(crate) fn split_name(full: &str) -> NameParts<'_> {
    let (namespace, simple) = full.rsplit_once('.').unwrap_or(("", full));
    NameParts { namespace, simple }
}

/// The structure of a type. Nested types are positions in the same [`TypeTable`].
#[derive(Debug)]
pub(crate) enum Kind {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
    Array(TypeId),
    Map(TypeId),
    Union(Vec<TypeId>),
    Record(Box<Record>),
    Enum(Box<Enum>),
    Fixed(usize),
}

impl Kind {
    pub(crate) fn primitive(keyword: &str) -> Option<Self> {
        Some(match keyword {
            "null" => Self::Null,
            "boolean" => Self::Boolean,
            "int" => Self::Int,
            "long" => Self::Long,
            "float" => Self::Float,
            "double" => Self::Double,
            "bytes" => Self::Bytes,
            "string" => Self::String,
            _ => return None,
        })
    }

    pub(crate) fn keyword(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Int => "int",
            Self::Long => "long",
            Self::Float => "float",
            Self::Double => "double",
            Self::Bytes => "bytes",
            Self::String => "string",
            Self::Array(_) => "array",
            Self::Map(_) => "map",
            Self::Union(_) => "union",
            Self::Record(record) if record.is_error => "error",
            Self::Record(_) => "record",
            Self::Enum(_) => "enum",
            Self::Fixed(_) => "fixed",
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Record {
    /// Whether the record was declared with the keyword `error`.
    pub(crate) is_error: bool,
    pub(crate) fields: Vec<Field>,
    /// Indexes into `fields`, by name.
    pub(crate) positions: HashMap<String, usize>,
}

#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) name: String,
    pub(crate) type_id: TypeId,
    pub(crate) doc: Option<String>,
    pub(crate) default: Option<Json>,
    /// The sort order, unless it is ascending.
    pub(crate) order: Option<&'static str>,
    pub(crate) aliases: Vec<String>,
    pub(crate) properties: Properties,
}

#[derive(Debug)]
pub(crate) struct Enum {
    pub(crate) symbols: Vec<String>,
    /// Indexes into `symbols`.
    pub(crate) positions: HashMap<String, usize>,
    pub(crate) default: Option<String>,
}

/// The number of characters of untrusted text that an error message shows.
const QUOTED_CHARS_MAX: usize = 100;

/// Quotes untrusted text for an error message, shortened if it is long.
pub(crate) fn quote(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}
