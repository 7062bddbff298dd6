//! The mapping between the names of a record's JSON fields and the names of a table's columns.
//!
//! A column normally has its field's name. But Delta Lake and most query engines ignore case, so a
//! field whose name is taken gets the column `NAME__2`, or the next free number. For example, the
//! fields `id` and `ID` get the columns `id` and `ID__2`. At the top level, the names of the
//! metadata columns, such as `_key`, are taken from the start.
//!
//! The mapping is not stored, because not every table format has a place for it.
//! [`ColumnNames::new`] derives it from the column names and their order.

use std::collections::{BTreeMap, HashSet};

use arrow::datatypes::Fields;

use crate::metadata::MetadataColumn;

/// Maximum number of names that differ only in case.
const SUFFIX_MAX: u8 = 9;

/// The names of the columns of a table or struct.
#[derive(Debug, Default)]
pub(crate) struct ColumnNames {
    /// Column names in lower case.
    taken: HashSet<String>,
    /// The position of each field's column.
    pub(crate) positions: BTreeMap<String, usize>,
    /// The position of the first column of each field name in lower case.
    by_lower_case: BTreeMap<String, usize>,
}

impl ColumnNames {
    pub(crate) fn new(columns: &Fields, is_top_level: bool) -> Self {
        let mut names = Self::default();
        if is_top_level {
            names
                .taken
                .extend(MetadataColumn::ALL.map(|column| column.name().to_owned()));
        }
        for (position, column) in columns.iter().enumerate() {
            if !is_top_level || MetadataColumn::of(column).is_none() {
                names.insert(column.name(), position);
            }
        }
        names
    }

    /// Names the column of a new field. Returns `None` if no valid name maps back to the field.
    pub(crate) fn add(&mut self, field: &str, position: usize) -> Option<String> {
        if field.is_empty() || field.contains(char::is_control) {
            return None;
        }
        let numbered = (2..=SUFFIX_MAX).map(|number| format!("{field}__{number}"));
        let mut candidates = [field.to_owned()].into_iter().chain(numbered);
        let column =
            candidates.find(|column| !self.is_taken(column) && self.field_of(column) == field)?;
        self.insert(&column, position);
        Some(column)
    }

    /// Returns the position of the first column whose field has this name in any case.
    pub(crate) fn ignoring_case(&self, field: &str) -> Option<usize> {
        self.by_lower_case.get(&field.to_lowercase()).copied()
    }

    fn insert(&mut self, column: &str, position: usize) {
        let lower_case = self.field_of(column).to_lowercase();
        self.by_lower_case.entry(lower_case).or_insert(position);
        self.positions
            .insert(self.field_of(column).to_owned(), position);
        self.taken.insert(column.to_lowercase());
    }

    fn is_taken(&self, column: &str) -> bool {
        self.taken.contains(&column.to_lowercase())
    }

    /// Returns the name of the field that `column` would hold if it were added next.
    ///
    /// `NAME__2` holds the field `NAME` only if that name is taken and the field has no column yet.
    fn field_of<'a>(&self, column: &'a str) -> &'a str {
        if let Some((field, number)) = column.rsplit_once("__")
            && let Ok(2..=SUFFIX_MAX) = number.parse()
            && self.is_taken(field)
            && !self.positions.contains_key(field)
        {
            return field;
        }
        column
    }
}
