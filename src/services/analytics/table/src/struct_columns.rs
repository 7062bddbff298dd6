//! Dispatch of a JSON object's members to the columns of a table or of a nested struct.
//!
//! [`StructColumns::read`] is called for each object in a record. It finds each member's column by
//! name and lets the column parse the value. Depending on the settings, a member without a column
//! is skipped, rejects the record, or goes to `_overflow`, the JSON column for values that fit no
//! other. A column is *projected* if the caller wants it in the output.

use std::collections::{BTreeMap, BTreeSet};

use arrow::datatypes::Fields;
use jiter::{Jiter, Peek};

use crate::column::{Column, RowContext};
use crate::error::{RowResult, excerpt};
use crate::rules::SinkRules;
use crate::{AppendError, UnsupportedColumn};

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
    /// The fields without a column that are reported even when other such fields are skipped. They
    /// are the names that a query uses.
    pub(crate) watched: BTreeSet<String>,
    fields: Vec<KnownField>,
    /// Indexes into `fields`.
    by_name: BTreeMap<String, usize>,
    by_lower_case: BTreeMap<String, usize>,
    /// The order of the fields in recent objects, as indexes into `fields`. Element 0 is the field
    /// that came first, and element `i + 1` is the field that followed field `i`. Producers keep
    /// their order of fields, so one comparison usually replaces the lookup by name.
    successors: Vec<usize>,
    /// The positions of the projected value columns that are not nullable.
    required: Vec<usize>,
    /// The struct's path and a dot, or nothing for a table.
    prefix: String,
}

impl StructColumns {
    /// Creates the columns of `schema`. `positions` maps each field's name to the position of its
    /// column.
    pub(crate) fn new(
        schema: &Fields,
        prefix: String,
        positions: BTreeMap<String, usize>,
        is_projected: impl Fn(usize) -> bool,
    ) -> Result<Self, UnsupportedColumn> {
        let by_name = positions.keys().cloned().zip(0..).collect();
        let by_lower_case = positions
            .keys()
            .map(|name| name.to_lowercase())
            .zip(0..)
            .collect();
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
            watched: BTreeSet::new(),
            successors: vec![0; positions.len() + 1],
            required: positions.values().copied().filter(is_required).collect(),
            fields: positions.into_iter().map(known).collect(),
            by_name,
            by_lower_case,
            prefix,
        })
    }

    /// Marks the fields' columns that have the hint `json`, or a unit of time. In hints, each
    /// field's name follows `prefix`. See [`Column::apply_hints`].
    pub(crate) fn apply_hints(&mut self, rules: &SinkRules, prefix: &str) {
        for field in &self.fields {
            self.columns[field.position].apply_hints(rules, &format!("{prefix}{}", field.name));
        }
    }

    /// Reads the object at the parser's position into `row`.
    pub(crate) fn read(
        &mut self,
        row: usize,
        json: &mut Jiter<'_>,
        context: &mut RowContext,
    ) -> RowResult {
        // `slot` is the index into `successors`: 0 at the start, and then the previous field's
        // index plus 1.
        let mut slot = 0;
        let mut next = json.known_object()?;
        while let Some(name) = next {
            // Find the member's field. Try the predicted field first, and remember the order for
            // the next object.
            let expected = self.successors[slot];
            let found = match self.fields.get(expected) {
                Some(field) if field.name == name => Some(expected),
                _ => self.by_name.get(name).copied(),
            };
            if let Some(index) = found {
                self.successors[slot] = index;
                slot = index + 1;
            }

            // Read the value into its column, treat it as unknown, or skip it.
            match found.map(|index| &self.fields[index]) {
                Some(field) if field.is_projected => {
                    let overflowed = context.overflow_count();
                    self.columns[field.position].read(row, json, context)?;
                    context.nest_overflow(overflowed, || field.name.clone())?;
                }
                None if context.has_fixed_columns => json.next_skip()?,
                // Unknown fields can be skipped only at the top level, which has an empty prefix.
                None if !(context.skips_unknown_fields && self.prefix.is_empty())
                    || self.watched.contains(name) =>
                {
                    self.read_unknown(name.to_owned(), row, json, context)?;
                }
                _ => json.next_skip()?,
            }
            next = json.next_key()?;
        }

        self.check_required(row)
    }

    /// Reads the value of a member for which no column has exactly its name.
    #[cold]
    fn read_unknown(
        &mut self,
        name: String,
        row: usize,
        json: &mut Jiter<'_>,
        context: &mut RowContext,
    ) -> RowResult {
        // A null needs no column.
        if json.peek()? == Peek::Null {
            return Ok(json.known_null()?);
        }

        // Try a column whose name differs in case, and then `_overflow`.
        let start = json.current_index();
        let overflowed = context.overflow_count();
        if context.ignores_case
            && let Some(&index) = self.by_lower_case.get(&name.to_lowercase())
        {
            context.has_ignored_case = true;
            self.columns[self.fields[index].position].read(row, json, context)?;
        } else if let Some(overflow) = &mut context.overflow {
            json.next_skip()?;
            overflow.push(start..json.current_index());
        } else {
            let path = format!("{}{}", self.prefix, excerpt(name.as_bytes()));
            return Err(AppendError::UnknownField(path).into());
        }
        context.nest_overflow(overflowed, || name)
    }

    /// Rejects the row if a required column has no value in it. `set_null` creates that error.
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
