//! Tables, columns and types as the catalog or a statement declares them.

use mysql_common::constants::SqlMode;
use serde::{Deserialize, Serialize};

use super::tokens::{Cursor, Token, tokenize};
use crate::mysql::types::{Column, Definition, Kind, encoding};

/// The most bytes that a character takes in any character set.
const CHARACTER_BYTES_MAX: u64 = 4;

/// A table as of the capture's position in the log. A snapshot takes it from the catalog, and
/// migrations keep it up to date.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(in crate::mysql) struct TableDeclaration {
    pub(in crate::mysql) columns: Vec<ColumnDeclaration>,
    /// The names of the key's columns.
    pub(in crate::mysql) key: Vec<String>,
    /// The character set of the columns that declare none.
    pub(in crate::mysql) charset: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(in crate::mysql) struct ColumnDeclaration {
    pub(in crate::mysql) name: String,
    pub(in crate::mysql) data_type: DataType,
    pub(in crate::mysql) is_nullable: bool,
    pub(in crate::mysql) is_auto_increment: bool,
    pub(in crate::mysql) is_generated: bool,
    /// Whether it is or has been in a unique index.
    pub(in crate::mysql) is_unique: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(in crate::mysql) struct DataType {
    pub(in crate::mysql) kind: Kind,
    /// The character set, which is empty unless the type has one.
    pub(in crate::mysql) charset: String,
    pub(super) size: Size,
}

/// What a type says about the size of its values, beyond its [`Kind`].
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Size {
    Unspecified,
    /// The length to which `CHAR` and `BINARY` are padded.
    Fixed(u64),
    /// The limit of `VARCHAR` in characters, or of `VARBINARY` in bytes.
    Varying(u64),
    /// The limit of a `TEXT` or `BLOB` type in bytes.
    Large(u64),
    /// The fractional digits to which `FLOAT(M,D)` is rounded.
    Rounded(u64),
}

impl Size {
    /// Returns whether every value of a string type of size `other` fits.
    pub(super) fn holds(self, other: Self) -> bool {
        match (self, other) {
            (
                Self::Fixed(length) | Self::Varying(length),
                Self::Fixed(needed) | Self::Varying(needed),
            )
            | (Self::Large(length), Self::Large(needed)) => length >= needed,
            (Self::Large(bytes), Self::Fixed(length) | Self::Varying(length)) => {
                bytes >= length.saturating_mul(CHARACTER_BYTES_MAX)
            }
            _ => false,
        }
    }
}

impl TableDeclaration {
    pub(in crate::mysql) fn column(&self, name: &str) -> Option<&ColumnDeclaration> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Returns the form of the table's rows.
    pub(in crate::mysql) fn definition(&self) -> Definition {
        let columns = self.columns.iter().map(|column| Column {
            name: column.name.clone(),
            kind: column.data_type.kind.clone(),
            is_nullable: column.is_nullable,
        });
        let index_of = |name: &String| self.columns.iter().position(|column| column.name == *name);
        Definition {
            columns: columns.collect(),
            key: self.key.iter().filter_map(index_of).collect(),
        }
    }

    /// Returns whether rows of the form `actual` are what this declaration predicts. Labels,
    /// character sets, nullability and the order of columns may differ, because the catalog and
    /// the statements do not always show them exactly, and they do not affect existing records.
    pub(in crate::mysql) fn predicts(&self, actual: &Definition) -> bool {
        let is_predicted = |column: &Column| {
            let declared = self.column(&column.name);
            declared.is_some_and(|declared| match (&declared.data_type.kind, &column.kind) {
                (Kind::Text(_), Kind::Text(_))
                | (Kind::Enum(_), Kind::Enum(_))
                | (Kind::Set(_), Kind::Set(_)) => true,
                (declared, actual) => declared == actual,
            })
        };
        let actual_key = actual.key.iter().map(|index| &actual.columns[*index].name);

        self.columns.len() == actual.columns.len()
            && actual.columns.iter().all(is_predicted)
            && actual_key.eq(&self.key)
    }
}

/// Returns the character set of a collation or character set, under the name that the log has.
pub(in crate::mysql) fn charset_of(name: &str) -> String {
    match name
        .split('_')
        .next()
        .unwrap_or(name)
        .to_lowercase()
        .as_str()
    {
        "utf8" => "utf8mb3".to_owned(),
        other => other.to_owned(),
    }
}

/// A type as it is written, before its character set is known.
#[derive(Debug, Clone)]
pub(super) struct TypeSyntax {
    /// The name in lower case.
    name: String,
    numbers: Vec<u64>,
    labels: Vec<String>,
    is_unsigned: bool,
    pub(super) charset: Option<String>,
}

impl TypeSyntax {
    /// Consumes a type's name, its arguments and its sign.
    pub(super) fn parse(cursor: &mut Cursor<'_>, is_mariadb: bool) -> Option<Self> {
        let mut syntax = Self {
            name: cursor.name()?.to_lowercase(),
            numbers: Vec::new(),
            labels: Vec::new(),
            is_unsigned: false,
            charset: None,
        };
        if syntax.name == "double" {
            cursor.eat("PRECISION");
        } else if syntax.name == "json" && is_mariadb {
            "longtext".clone_into(&mut syntax.name);
            syntax.charset = Some("utf8mb4".to_owned());
        }

        for argument in cursor.parenthesized().into_iter().flat_map(Cursor::items) {
            match argument.0 {
                [Token::Word(digits)] => syntax.numbers.push(digits.parse().ok()?),
                [Token::Text(label)] => syntax.labels.push(label.trim_end_matches(' ').to_owned()),
                _ => return None,
            }
        }
        while cursor.starts_with("SIGNED|UNSIGNED|ZEROFILL") {
            syntax.is_unsigned |= !cursor.starts_with("SIGNED");
            cursor.advance();
        }
        Some(syntax)
    }

    /// Returns the type in a table with this default character set, unless it cannot be captured.
    pub(super) fn resolve(&self, default_charset: &str) -> Option<DataType> {
        let charset = self.charset.as_deref().unwrap_or(default_charset);
        let size = self.size()?;
        let kind = match self.name.as_str() {
            "char" | "varchar" | "tinytext" | "text" | "mediumtext" | "longtext" => match charset {
                "binary" => Kind::Binary,
                _ => Kind::Text(encoding(charset)?),
            },
            "enum" | "set" if encoding(charset).is_none() => return None,
            "enum" => Kind::Enum(self.labels.clone()),
            "set" => Kind::Set(self.labels.clone()),
            _ => self.kind_without_charset()?,
        };

        let has_charset = matches!(kind, Kind::Text(_) | Kind::Enum(_) | Kind::Set(_));
        let charset = if has_charset { charset } else { "" };
        Some(DataType {
            kind,
            charset: charset.to_owned(),
            size,
        })
    }

    fn size(&self) -> Option<Size> {
        Some(match (self.name.as_str(), &self.numbers[..]) {
            ("char" | "binary", []) => Size::Fixed(1),
            ("char" | "binary", [length]) => Size::Fixed(*length),
            ("varchar" | "varbinary", [length]) => Size::Varying(*length),
            ("tinytext" | "tinyblob", []) => Size::Large(u8::MAX.into()),
            ("text" | "blob", []) => Size::Large(u16::MAX.into()),
            ("text" | "blob", [length]) => Size::Large(*length),
            ("mediumtext" | "mediumblob", []) => Size::Large((1 << 24) - 1),
            ("longtext" | "longblob", []) => Size::Large(u32::MAX.into()),
            ("float" | "double" | "real", [_, digits]) => Size::Rounded(*digits),
            ("varchar" | "varbinary", _) => return None,
            _ => Size::Unspecified,
        })
    }

    fn kind_without_charset(&self) -> Option<Kind> {
        let number = |index: usize, default: u8| match self.numbers.get(index) {
            Some(number) => u8::try_from(*number).ok(),
            None => Some(default),
        };
        let fractional_digits = || number(0, 0).filter(|digits| *digits <= 6);
        let integer = |bytes| Kind::Integer {
            bytes,
            is_unsigned: self.is_unsigned,
        };

        Some(match self.name.as_str() {
            "tinyint" | "bool" | "boolean" => integer(1),
            "smallint" => integer(2),
            "mediumint" => integer(3),
            "int" | "integer" => integer(4),
            "bigint" => integer(8),
            // A single argument is the number of significant bits.
            "float" if matches!(self.numbers[..], [bits] if bits > 24) => Kind::Double,
            "float" => Kind::Float,
            "double" | "real" => Kind::Double,
            "decimal" | "numeric" | "dec" | "fixed" => Kind::Decimal {
                precision: number(0, 10)?,
                scale: number(1, 0)?,
            },
            "bit" => Kind::Bits(number(0, 1)?),
            "year" if self.numbers != [2] => Kind::Year,
            "date" => Kind::Date,
            "time" => Kind::Time(fractional_digits()?),
            "datetime" => Kind::DateTime(fractional_digits()?),
            "timestamp" => Kind::Timestamp(fractional_digits()?),
            "binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob" => {
                Kind::Binary
            }
            "json" => Kind::Json,
            "point" => Kind::Point,
            "geometry" | "linestring" | "polygon" | "multipoint" | "multilinestring"
            | "multipolygon" | "geomcollection" | "geometrycollection" => Kind::Geometry,
            "vector" => Kind::Vector,
            "uuid" => Kind::Uuid,
            "inet4" | "inet6" => Kind::Inet,
            _ => return None,
        })
    }
}

impl DataType {
    /// Parses a type as the catalog shows it, such as `decimal(5,2) unsigned`. Returns `None` if
    /// its form in the log is unknown.
    pub(in crate::mysql) fn from_catalog(text: &str, charset: &str) -> Option<Self> {
        // Comments mark MariaDB's compressed columns, and its times from before 10.1.
        if text.ends_with("*/") {
            return None;
        }
        let tokens = tokenize(text, SqlMode::empty(), false);
        TypeSyntax::parse(&mut Cursor(&tokens), false)?.resolve(&charset_of(charset))
    }
}
