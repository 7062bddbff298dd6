//! The type of a decoded record, independent of the schema format. The analytics service derives
//! the types of a topic's columns from it.
//!
//! A schema is a graph that may have cycles, but a [`ValueType`] is a finite tree. Each format's
//! crate *expands* its graph into the tree by calling [`TypeExpansion::visit`] for every type. That
//! method cuts off recursive and oversized parts, which become [`ValueType::Any`].

/// Maximum number of types and references on a path from the root.
const PATH_LENGTH_MAX: usize = 48;
/// Maximum number of types that are visited. Shared definitions can make the tree exponentially
/// large.
const STEPS_MAX: usize = 20_000;

/// The type of the JSON to which records are decoded, as a finite tree. Every value may also be
/// null.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ValueType {
    /// Only null.
    #[default]
    Null,
    /// `true` or `false`.
    Boolean,
    /// A signed 32-bit integer.
    Int32,
    /// A signed 64-bit integer.
    Int64,
    /// A single-precision number.
    Float32,
    /// A double-precision number.
    Float64,
    /// A decimal number.
    Decimal {
        /// The number of digits, from 1 to [`ValueType::PRECISION_MAX`].
        precision: u8,
        /// The number of those digits that follow the point.
        scale: u8,
    },
    /// An RFC 3339 date.
    Date,
    /// An RFC 3339 date and time with an offset.
    Timestamp,
    /// Bytes in Base64.
    Bytes,
    /// A string.
    String,
    /// An array.
    List(Box<Self>),
    /// An object with arbitrary names.
    Map(Box<Self>),
    /// An object with known names.
    Struct(Vec<(String, Self)>),
    /// Any JSON: a union, a recursive type, or a type that exceeds a limit.
    Any,
}

impl ValueType {
    /// Maximum number of digits of a decimal.
    pub const PRECISION_MAX: u8 = 38;
    /// Maximum number of fields of a struct. Further fields are left out.
    pub const FIELDS_MAX: usize = 1000;
    /// Maximum length of a field's name. Fields with longer names are left out.
    pub const NAME_BYTES_MAX: usize = 255;

    /// Returns the type of a union. If all branches other than null have the same type, it is that
    /// type, and otherwise `Any`.
    pub fn union(branches: impl Iterator<Item = Self>) -> Self {
        let mut branches = branches.filter(|branch| *branch != Self::Null);
        let first = branches.next().unwrap_or_default();
        if branches.all(|branch| branch == first) {
            first
        } else {
            Self::Any
        }
    }

    /// Returns a struct of those `fields` that are within the limits.
    pub fn from_fields(fields: impl Iterator<Item = (impl AsRef<str>, Self)>) -> Self {
        let fields = fields
            .take(Self::FIELDS_MAX)
            .filter(|(name, _)| name.as_ref().len() <= Self::NAME_BYTES_MAX);
        Self::Struct(
            fields
                .map(|(name, field)| (name.as_ref().to_owned(), field))
                .collect(),
        )
    }
}

/// The state of expanding a schema, which is a graph of types identified by `Id`, into a
/// [`ValueType`].
#[derive(Debug)]
pub struct TypeExpansion<Id> {
    /// The types that are being expanded, outermost first.
    path: Vec<Id>,
    steps: usize,
}

impl<Id> Default for TypeExpansion<Id> {
    fn default() -> Self {
        Self {
            path: Vec::new(),
            steps: 0,
        }
    }
}

impl<Id: PartialEq> TypeExpansion<Id> {
    /// Returns the result of `expand`, or [`ValueType::Any`] if `id` contains itself or a limit is
    /// reached.
    pub fn visit(&mut self, id: Id, expand: impl FnOnce(&mut Self) -> ValueType) -> ValueType {
        self.steps += 1;
        if self.steps > STEPS_MAX || self.path.len() == PATH_LENGTH_MAX || self.path.contains(&id) {
            return ValueType::Any;
        }

        self.path.push(id);
        let expanded = expand(self);
        self.path.pop();
        expanded
    }
}
