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
        let mut all = Self {
            signs: common.iter_signedness().collect(),
            collations: common
                .iter_charset()
                .take(count)
                .collect::<io::Result<_>>()?,
            label_collations: common
                .iter_enum_and_set_charset()
                .take(count)
                .collect::<io::Result<_>>()?,
            ..Self::default()
        };
        for field in event.iter_optional_meta() {
            match field? {
                OptionalMetadataField::EnumStrValue(columns) => {
                    for labels in columns.iter_values() {
                        all.enums.push_back(
                            labels?
                                .values()
                                .iter()
                                .map(|label| label.value_raw().to_vec())
                                .collect(),
                        );
                    }
                }
                OptionalMetadataField::SetStrValue(columns) => {
                    for labels in columns.iter_values() {
                        all.sets.push_back(
                            labels?
                                .values()
                                .iter()
                                .map(|label| label.value_raw().to_vec())
                                .collect(),
                        );
                    }
                }
                OptionalMetadataField::GeometryType(columns) => {
                    all.geometries = columns.iter_geometry_types().collect::<io::Result<_>>()?
                }
                _ => {}
            }
        }
        Ok(all)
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
        let charset = match column_type.is_enum_or_set_type() {
            true => collations.get(&self.label_collations.pop_front()?)?,
            false if has_charset => collations.get(&self.collations.pop_front()?)?,
            false => "",
        };
        let decode = |labels: Vec<Vec<u8>>| {
            labels
                .iter()
                .map(|label| Some(Kind::Text(encoding(charset)?).text(label)?.into_owned()))
                .collect::<Option<_>>()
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
            ColumnType::MYSQL_TYPE_ENUM => Kind::Enum(decode(self.enums.pop_front()?)?),
            ColumnType::MYSQL_TYPE_SET => Kind::Set(decode(self.sets.pop_front()?)?),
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

/// The layout of a table's rows.
pub(super) struct TableMap {
    pub(super) definition: Definition,
    /// It ends with the hidden columns that some indexes add, which `definition` lacks.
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
            let name = names
                .next()
                .ok_or_else(|| io::Error::other("binlog_row_metadata was not FULL"))??
                .name()
                .into_owned();
            let unknown = || {
                io::Error::other(format!(
                    "column {name} has an unknown type or character set"
                ))
            };
            let metadata = event.get_column_metadata(index).ok_or_else(unknown)?;
            let storage = Storage {
                column_type: event
                    .get_column_type(index)
                    .ok()
                    .flatten()
                    .ok_or_else(unknown)?,
                metadata: [0, 1].map(|index| metadata.get(index).copied().unwrap_or(0)),
            };
            let kind = match types
                .next(&storage, collations, is_mariadb)
                .ok_or_else(unknown)?
            {
                Kind::Binary => declared(&name).unwrap_or(Kind::Binary),
                other => other,
            };
            stored.push((storage, kind.clone()));
            columns.push(Column {
                name,
                kind,
                is_nullable,
            });
        }
        while columns
            .pop_if(|column| {
                column.name.starts_with(if is_mariadb {
                    "DB_ROW_HASH_"
                } else {
                    "!hidden!"
                })
            })
            .is_some()
        {}
        let key = common
            .iter_primary_key()
            .map(|position| {
                Some(position? as usize)
                    .filter(|index| *index < columns.len())
                    .ok_or_else(malformed)
            })
            .collect::<io::Result<_>>()?;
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
            cells.push(if is_set(nulls, index) {
                None
            } else {
                Some(storage.read(kind, data).ok_or_else(malformed)?.into())
            });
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
