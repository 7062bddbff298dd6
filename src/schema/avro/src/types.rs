//! The types of a schema, in a flat table so that no chain of references makes `Drop` or `Debug` recurse.

use std::collections::HashMap;
use std::fmt;
use std::iter::zip;
use std::ops::{Index, IndexMut};

use tailwater_schema_format::Json;

/// A position in a [`TypeTable`]. A named type has one; any other type has one per occurrence.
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

    /// Returns whether two definitions are equal by Java's `Schema.equals`, which ignores documentation and aliases.
    /// It does not follow named types, so the parser's depth limit bounds the recursion.
    pub(crate) fn are_equal(&self, one: &Kind, other: &Kind) -> bool {
        let same = |one: TypeId, other: TypeId| match (&self[one], &self[other]) {
            (one @ Type { name: None, .. }, other @ Type { name: None, .. }) => {
                one.properties == other.properties && self.are_equal(&one.kind, &other.kind)
            }
            _ => one == other,
        };
        let same_field = |(one, other): (&Field, &Field)| {
            (&one.name, &one.default, one.order) == (&other.name, &other.default, other.order)
                && one.properties == other.properties
                && same(one.type_id, other.type_id)
        };
        match (one, other) {
            (&Kind::Array(one), &Kind::Array(other)) | (&Kind::Map(one), &Kind::Map(other)) => {
                same(one, other)
            }
            (Kind::Union(one), Kind::Union(other)) => {
                one.len() == other.len() && zip(one, other).all(|(&one, &other)| same(one, other))
            }
            (Kind::Record(one), Kind::Record(other)) => {
                one.fields.len() == other.fields.len()
                    && zip(&one.fields, &other.fields).all(same_field)
            }
            (Kind::Enum(one), Kind::Enum(other)) => one.symbols == other.symbols,
            (Kind::Fixed(one), Kind::Fixed(other)) => one == other,
            _ => one.keyword() == other.keyword(),
        }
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

/// Attributes that Avro's type system does not interpret, including `logicalType`, in the order written.
pub(crate) type Properties = Vec<(String, Json)>;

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
        (self.name.as_ref()).map_or(self.kind.keyword(), |name| &name.full)
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.keyword())?;
        (self.name.iter()).try_for_each(|name| write!(f, " {}", name.full))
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

/// Splits a full name into its namespace, which may be empty, and its simple name.
pub(crate) fn split_name(full: &str) -> (&str, &str) {
    full.rsplit_once('.').unwrap_or(("", full))
}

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

/// Quotes untrusted text for an error message, shortened if it is long.
pub(crate) fn quote(text: &str) -> String {
    match text.char_indices().nth(100) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}
