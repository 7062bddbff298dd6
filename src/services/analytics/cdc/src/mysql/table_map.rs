//! The description of a table that precedes its rows in the log, given `binlog_row_metadata=FULL`.

use std::collections::VecDeque;
use std::io;

use mysql_common::binlog::events::{OptionalMetaExtractor, OptionalMetadataField, TableMapEvent};
use mysql_common::constants::{ColumnType, GeometryType};
use mysql_common::io::ParseBuf;

use super::catalog::Collations;
use super::connection::malformed;
use super::types::{Cell, Column, Definition, Kind, encoding};
use super::values::Storage;

/// The metadata that only some types have, in the order of their columns.
#[derive(Default)]
struct TypeMetadata {
    enums: VecDeque<Vec<Vec<u8>>>,
    sets: VecDeque<Vec<Vec<u8>>>,
    geometries: VecDeque<GeometryType>,
    signs: VecDeque<bool>,
    collations: VecDeque<u16>,
    label_collations: VecDeque<u16>,
}

impl TypeMetadata {
    fn new(event: &TableMapEvent<'_>) -> io::Result<Self> {
        let common = OptionalMetaExtractor::new(event.iter_optional_meta())?;
        let count = event.columns_count() as usize;
        let collations = common.iter_charset().take(count);
        let label_collations = common.iter_enum_and_set_charset().take(count);
        let mut metadata = Self {
            signs: common.iter_signedness().collect(),
            collations: collations.collect::<io::Result<_>>()?,
            label_collations: label_collations.collect::<io::Result<_>>()?,
            ..Self::default()
        };

        // The extractor does not cover labels and geometries.
        for field in event.iter_optional_meta() {
            match field? {
                OptionalMetadataField::EnumStrValue(columns) => {
                    for column in columns.iter_values() {
                        let column = column?;
                        let labels = column
                            .values()
                            .iter()
                            .map(|label| label.value_raw().to_vec());
                        metadata.enums.push_back(labels.collect());
                    }
                }
                OptionalMetadataField::SetStrValue(columns) => {
                    for column in columns.iter_values() {
                        let column = column?;
                        let labels = column
                            .values()
                            .iter()
                            .map(|label| label.value_raw().to_vec());
                        metadata.sets.push_back(labels.collect());
                    }
                }
                OptionalMetadataField::GeometryType(columns) => {
                    let geometries = columns.iter_geometry_types();
                    metadata.geometries = geometries.collect::<io::Result<_>>()?;
                }
                _ => {}
            }
        }
        Ok(metadata)
    }

    /// Returns the type of the next column, unless it is unknown.
    fn next(
        &mut self,
        storage: &Storage,
        collations: &Collations,
        is_mariadb: bool,
    ) -> Option<Kind> {
        let Storage {
            column_type,
            metadata: [first, second],
        } = *storage;
        let is_unsigned = column_type.is_numeric_type() && self.signs.pop_front()?;

        let has_charset = column_type.is_character_type()
            || column_type == ColumnType::MYSQL_TYPE_VECTOR
            || is_mariadb && column_type == ColumnType::MYSQL_TYPE_GEOMETRY;
        let charset: &str = if column_type.is_enum_or_set_type() {
            collations.get(&self.label_collations.pop_front()?)?
        } else if has_charset {
            collations.get(&self.collations.pop_front()?)?
        } else {
            ""
        };

        let integer = |bytes| Kind::Integer { bytes, is_unsigned };
        Some(match column_type {
            ColumnType::MYSQL_TYPE_TINY => integer(1),
            ColumnType::MYSQL_TYPE_SHORT => integer(2),
            ColumnType::MYSQL_TYPE_INT24 => integer(3),
            ColumnType::MYSQL_TYPE_LONG => integer(4),
            ColumnType::MYSQL_TYPE_LONGLONG => integer(8),
            ColumnType::MYSQL_TYPE_FLOAT => Kind::Float,
            ColumnType::MYSQL_TYPE_DOUBLE => Kind::Double,
            ColumnType::MYSQL_TYPE_NEWDECIMAL => Kind::Decimal {
                precision: first,
                scale: second,
            },
            ColumnType::MYSQL_TYPE_BIT => Kind::Bits(second.checked_mul(8)?.checked_add(first)?),
            ColumnType::MYSQL_TYPE_YEAR => Kind::Year,
            ColumnType::MYSQL_TYPE_NEWDATE => Kind::Date,
            ColumnType::MYSQL_TYPE_TIME2 if first <= 6 => Kind::Time(first),
            ColumnType::MYSQL_TYPE_DATETIME2 if first <= 6 => Kind::DateTime(first),
            ColumnType::MYSQL_TYPE_TIMESTAMP2 if first <= 6 => Kind::Timestamp(first),
            ColumnType::MYSQL_TYPE_ENUM => {
                Kind::Enum(decode_labels(&self.enums.pop_front()?, charset)?)
            }
            ColumnType::MYSQL_TYPE_SET => {
                Kind::Set(decode_labels(&self.sets.pop_front()?, charset)?)
            }
            ColumnType::MYSQL_TYPE_JSON => Kind::Json,
            ColumnType::MYSQL_TYPE_VECTOR => Kind::Vector,
            ColumnType::MYSQL_TYPE_GEOMETRY => match self.geometries.pop_front()? {
                GeometryType::GEOM_POINT => Kind::Point,
                _ => Kind::Geometry,
            },
            _ if charset == "binary" => Kind::Binary,
            _ => Kind::Text(encoding(charset)?),
        })
    }
}

/// Returns the labels of an enum or a set as text, unless one is not valid in `charset`.
fn decode_labels(labels: &[Vec<u8>], charset: &str) -> Option<Vec<String>> {
    let mut decoded = Vec::new();
    for label in labels {
        let kind = Kind::Text(encoding(charset)?);
        decoded.push(kind.text(label)?.into_owned());
    }
    Some(decoded)
}

/// Returns the encoding of the column at `index`, unless its type is unknown.
fn storage_of(event: &TableMapEvent<'_>, index: usize) -> Option<Storage> {
    let metadata = event.get_column_metadata(index)?;
    let byte = |position: usize| metadata.get(position).copied().unwrap_or(0);
    Some(Storage {
        column_type: event.get_column_type(index).ok()??,
        metadata: [byte(0), byte(1)],
    })
}

/// The layout of a table's rows.
pub(super) struct TableMap {
    pub(super) definition: Definition,
    /// The logged columns. They end with the hidden columns that some indexes add, which
    /// `definition` lacks.
    stored: Vec<(Storage, Kind)>,
}

impl TableMap {
    /// Interprets an event. `declared` returns the type of a column that is logged as BINARY, if it
    /// is another.
    pub(super) fn new(
        event: &TableMapEvent<'_>,
        collations: &Collations,
        is_mariadb: bool,
        declared: impl Fn(&str) -> Option<Kind>,
    ) -> io::Result<Self> {
        let common = OptionalMetaExtractor::new(event.iter_optional_meta())?;
        let mut types = TypeMetadata::new(event)?;
        let mut names = common.iter_column_name();

        let mut columns = Vec::new();
        let mut stored = Vec::new();
        for (index, is_nullable) in event.null_bitmask().iter().by_vals().enumerate() {
            let Some(name) = names.next() else {
                return Err(io::Error::other("binlog_row_metadata was not FULL"));
            };
            let name = name?.name().into_owned();
            let unknown = || {
                io::Error::other(format!(
                    "column {name} has an unknown type or character set"
                ))
            };

            let storage = storage_of(event, index).ok_or_else(unknown)?;
            let mut kind = types
                .next(&storage, collations, is_mariadb)
                .ok_or_else(unknown)?;
            if kind == Kind::Binary {
                kind = declared(&name).unwrap_or(Kind::Binary);
            }

            stored.push((storage, kind.clone()));
            columns.push(Column {
                name,
                kind,
                is_nullable,
            });
        }

        let hidden_prefix = if is_mariadb {
            "DB_ROW_HASH_"
        } else {
            "!hidden!"
        };
        let is_hidden = |column: &Column| column.name.starts_with(hidden_prefix);
        while columns.last().is_some_and(is_hidden) {
            columns.pop();
        }

        let mut key = Vec::new();
        for index in common.iter_primary_key() {
            let index = index? as usize;
            if index >= columns.len() {
                return Err(malformed());
            }
            key.push(index);
        }

        Ok(Self {
            definition: Definition { columns, key },
            stored,
        })
    }

    pub(super) fn width(&self) -> usize {
        self.stored.len()
    }

    /// Reads a full row image.
    pub(super) fn row<'a>(&'a self, data: &mut ParseBuf<'a>) -> io::Result<Vec<Cell<'static>>> {
        let nulls = data
            .checked_eat(self.width().div_ceil(8).max(1))
            .ok_or_else(malformed)?;

        let mut cells = Vec::with_capacity(self.width());
        for (index, (storage, kind)) in self.stored.iter().enumerate() {
            if is_set(nulls, index) {
                cells.push(None);
            } else {
                let value = storage.read(kind, data).ok_or_else(malformed)?;
                cells.push(Some(value.into()));
            }
        }
        cells.truncate(self.definition.columns.len());
        Ok(cells)
    }
}

pub(super) fn is_set(bitmap: &[u8], index: usize) -> bool {
    bitmap
        .get(index / 8)
        .is_some_and(|byte| byte >> (index % 8) & 1 == 1)
}
