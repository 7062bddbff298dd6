//! Dispatch of a JSON object's members to columns.

use std::collections::BTreeMap;

use arrow::datatypes::Fields;
use jiter::{Jiter, Peek};

use crate::column::{Column, RowContext};
use crate::error::{RowResult, excerpt};
use crate::names::ColumnNames;
use crate::{AppendError, UnknownFields, UnsupportedColumn};

/// A field that has a column.
#[derive(Debug)]
struct KnownField {
    name: String,
    position: usize,
    is_projected: bool,
}

/// The columns of a table or struct.
#[derive(Debug)]
pub(crate) struct StructColumns {
    /// The columns in the schema's order. Those that are not projected stay empty.
    pub(crate) columns: Vec<Column>,
    fields: Vec<KnownField>,
    /// Indexes into `fields`.
    by_name: BTreeMap<String, usize>,
    /// The field that last came first, followed by the one that last came after each field. Producers keep their order
    /// of fields, so one comparison usually replaces the lookup by name.
    successors: Vec<usize>,
    /// The positions of the projected value columns that are not nullable.
    required: Vec<usize>,
    /// The struct's path and a dot, or nothing for a table.
    prefix: String,
}

impl StructColumns {
    pub(crate) fn new(
        schema: &Fields,
        prefix: String,
        is_projected: impl Fn(usize) -> bool,
    ) -> Result<Self, UnsupportedColumn> {
        let positions = ColumnNames::new(schema, prefix.is_empty()).positions;
        let by_name = positions.keys().cloned().zip(0..).collect();
        let is_required =
            |&position: &usize| is_projected(position) && !schema[position].is_nullable();
        let known = |(name, position)| KnownField {
            name,
            position,
            is_projected: is_projected(position),
        };
        Ok(Self {
            columns: schema
                .iter()
                .map(|field| Column::new(field, &prefix))
                .collect::<Result<_, _>>()?,
            successors: vec![0; positions.len() + 1],
            required: positions.values().copied().filter(is_required).collect(),
            fields: positions.into_iter().map(known).collect(),
            by_name,
            prefix,
        })
    }

    /// Reads the object at the parser's position into `row`.
    pub(crate) fn read(
        &mut self,
        row: usize,
        json: &mut Jiter<'_>,
        context: &mut RowContext,
    ) -> RowResult {
        let mut slot = 0;
        let mut next = json.known_object()?;
        while let Some(name) = next {
            let expected = self.successors[slot];
            let found = match self.fields.get(expected) {
                Some(field) if field.name == name => Some(expected),
                _ => self.by_name.get(name).copied(),
            };
            if let Some(index) = found {
                self.successors[slot] = index;
                slot = index + 1;
            }
            match found.map(|index| &self.fields[index]) {
                Some(field) if field.is_projected => {
                    self.columns[field.position].read(row, json, context)?
                }
                None if context.unknown_fields == UnknownFields::Reject => {
                    let name = excerpt(name.as_bytes());
                    if json.peek()? != Peek::Null {
                        return Err(
                            AppendError::UnknownField(format!("{}{name}", self.prefix)).into()
                        );
                    }
                    json.known_null()?;
                }
                _ => json.next_skip()?,
            }
            next = json.next_key()?;
        }
        self.check_required(row)
    }

    #[inline]
    pub(crate) fn check_required(&mut self, row: usize) -> RowResult {
        match self
            .required
            .iter()
            .find(|&&position| self.columns[position].len() <= row)
        {
            Some(&position) => self.columns[position].set_null(row),
            None => Ok(()),
        }
    }
}
