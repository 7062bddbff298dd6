//! The columns and the key that a table's records have, and how a migration changes them.
//!
//! The stream names a table's columns, but does not say whether `v` was renamed to `w`, or was
//! dropped while `w` was added. The catalog says that by the columns' numbers, but it shows the
//! present, and the stream can be hours behind. [`Shape::of_relation`] combines the two.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::ColumnChanges;

use super::layout::Layout;
use super::pgoutput::Relation;
use crate::schema::DECIMAL_DIGITS_MAX;
use crate::table_state::{Effect, UnloggedChange};

const INT8: u32 = 20;
const INT2: u32 = 21;
const INT4: u32 = 23;
const TEXT: u32 = 25;
const VARCHAR: u32 = 1043;
const TIME: u32 = 1083;
const TIMESTAMP: u32 = 1114;
const TIMESTAMPTZ: u32 = 1184;
const INTERVAL: u32 = 1186;
const TIMETZ: u32 = 1266;
const NUMERIC: u32 = 1700;
/// The fractional digits of a time without a type modifier.
const TIME_DIGITS_MAX: u32 = 6;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) type_oid: u32,
    pub(super) type_modifier: i32,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Shape {
    pub(super) fields: Vec<Field>,
    /// The number of each field's column, unless they are unknown.
    numbers: Option<Vec<i16>>,
    /// The names of the key's fields, which are all in `fields`.
    pub(super) key: Vec<String>,
}

/// What readers must do when a table gets a new shape.
#[derive(Debug, PartialEq)]
pub(super) enum Transition {
    Nothing,
    /// The rows stay, with these changes of their columns.
    Columns(ColumnChanges),
    /// The table must be read again.
    Unlogged(UnloggedChange),
}

/// A column that a description in the stream may have.
struct Candidate<'a> {
    number: i16,
    /// The column's names in the last shape and in the catalog.
    names: [Option<&'a str>; 2],
    /// Whether it may be missing although a later column is there.
    may_be_skipped: bool,
    /// Whether it is in both the last shape and the catalog, and so existed in between.
    is_certain: bool,
}

impl Field {
    /// Returns whether the same values give the same bytes in a record of either type.
    fn has_same_encoding(&self, new: &Self) -> bool {
        match (self.type_oid, new.type_oid) {
            (TEXT | VARCHAR, TEXT | VARCHAR) => true,
            (old_oid, new_oid) if old_oid != new_oid => false,
            (TIME | TIMETZ | TIMESTAMP | TIMESTAMPTZ, _) => self.digits() == new.digits(),
            _ => self.type_modifier == new.type_modifier,
        }
    }

    /// Returns whether `new` holds all values of this type, so that readers can widen a column.
    fn widens_to(&self, new: &Self) -> bool {
        match (self.type_oid, new.type_oid) {
            (INT2, INT4 | INT8) | (INT4, INT8) | (INTERVAL, INTERVAL) => true,
            (old_oid, new_oid) if old_oid != new_oid => false,
            (TIME | TIMETZ | TIMESTAMP | TIMESTAMPTZ, _) => self.digits() <= new.digits(),
            // The upper half of the modifier has the precision, and the lower half the scale.
            (NUMERIC, _) => {
                let has_same_scale = self.type_modifier & 0xffff == new.type_modifier & 0xffff;
                let fits = |field: &Self| field.type_modifier >> 16 <= DECIMAL_DIGITS_MAX.into();
                let is_wider = (0..new.type_modifier).contains(&self.type_modifier);
                has_same_scale && is_wider && fits(self) == fits(new)
            }
            _ => false,
        }
    }

    /// Returns the fractional digits of a time.
    fn digits(&self) -> u32 {
        self.type_modifier.cast_unsigned().min(TIME_DIGITS_MAX)
    }
}

impl Shape {
    pub(super) fn of_layout(layout: &Layout) -> Self {
        let fields = layout.columns.values().map(|column| Field {
            name: column.name.clone(),
            type_oid: column.type_oid,
            type_modifier: column.type_modifier,
        });
        let shape = Self {
            fields: fields.collect(),
            numbers: Some(layout.columns.keys().copied().collect()),
            key: Vec::new(),
        };
        shape.with_key(layout.key.clone())
    }

    /// Sets the key, unless one of its columns is not replicated.
    fn with_key(mut self, key: Vec<String>) -> Self {
        if key.iter().all(|name| self.position(name).is_some()) {
            self.key = key;
        }
        self
    }

    pub(super) fn position(&self, name: &str) -> Option<usize> {
        self.fields.iter().position(|field| field.name == name)
    }

    /// Returns the field that the column numbered `number` has.
    fn field(&self, number: i16) -> Option<&Field> {
        let index = self.numbers.as_ref()?.binary_search(&number).ok()?;
        Some(&self.fields[index])
    }

    /// Returns the number of the column that is named `name`.
    pub(super) fn number(&self, name: &str) -> Option<i16> {
        Some(self.numbers.as_ref()?[self.position(name)?])
    }

    /// Returns whether the columns could be told apart.
    pub(super) fn is_resolved(&self) -> bool {
        self.numbers.is_some()
    }

    /// Returns the shape that `relation` describes. It dates from between this shape, when no
    /// column had a number above `last_column`, and the `catalog`, which lacks a dropped table.
    pub(super) fn of_relation(
        &self,
        relation: &Relation,
        last_column: i16,
        catalog: Option<&Layout>,
    ) -> Self {
        let numbers = match catalog {
            Some(catalog) if self.is_resolved() => self.resolve(relation, last_column, catalog),
            Some(catalog) => {
                let current = Self::of_layout(catalog);
                current
                    .numbers
                    .filter(|_| current.fields == relation.fields)
            }
            None => self
                .numbers
                .clone()
                .filter(|_| self.fields == relation.fields),
        };
        let shape = Self {
            fields: relation.fields.clone(),
            numbers,
            key: Vec::new(),
        };

        // The stream lists the key in the table's order of columns, or not at all.
        let renamed = |name: &String| {
            let field = self.number(name).and_then(|number| shape.field(number));
            field.map_or(name, |field| &field.name).clone()
        };
        let known_key = Vec::from_iter(self.key.iter().map(renamed));
        let current_key = catalog.map_or(Vec::new(), |catalog| catalog.key.clone());
        let key = match &relation.identity {
            Some(identity) if !identity.is_empty() => [known_key, current_key]
                .into_iter()
                .find(|key| BTreeSet::from_iter(key) == BTreeSet::from_iter(identity))
                .unwrap_or_else(|| identity.clone()),
            _ if self.fields.is_empty() => current_key,
            _ => known_key,
        };
        shape.with_key(key)
    }

    /// Returns the numbers of the columns of `relation`, if only one assignment is plausible.
    fn resolve(&self, relation: &Relation, last_column: i16, catalog: &Layout) -> Option<Vec<i16>> {
        let known_numbers = self.numbers.iter().flatten().copied();
        let last_column = known_numbers.fold(last_column, i16::max);

        let mut candidates = Vec::new();
        for number in 1..=catalog.last_column {
            let old_name = self.field(number).map(|field| &*field.name);
            let new_name = catalog.columns.get(&number).map(|column| &*column.name);
            let is_new = number > last_column;
            if old_name.is_some() || new_name.is_some() || is_new {
                candidates.push(Candidate {
                    number,
                    names: [old_name, new_name],
                    may_be_skipped: new_name.is_none() || (old_name.is_none() && !is_new),
                    is_certain: old_name.is_some() && new_name.is_some(),
                });
            }
        }

        // Prefer the known names. A column can also have had a third name in between.
        let has_known_name = |candidate: &Candidate<'_>, field: &Field| {
            candidate.names == [None; 2] || candidate.names.contains(&Some(&field.name))
        };
        let mut assignments = assign(&candidates, &relation.fields, has_known_name);
        if assignments.is_empty() {
            assignments = assign(&candidates, &relation.fields, |_, _| true);
        }
        assignments.pop().filter(|_| assignments.is_empty())
    }

    /// Returns each old name with the new name of its column. If the columns cannot be told apart,
    /// any old name may have become any name that is new.
    pub(super) fn possible_renames(&self, new: &Self) -> Vec<(String, String)> {
        let is_resolved = self.is_resolved() && new.is_resolved();
        let mut renames = Vec::new();
        for old in &self.fields {
            if is_resolved {
                let field = self.number(&old.name).and_then(|number| new.field(number));
                let renamed = field.filter(|field| field.name != old.name);
                renames.extend(renamed.map(|field| (old.name.clone(), field.name.clone())));
                continue;
            }
            for field in &new.fields {
                if self.position(&field.name).is_none() {
                    renames.push((old.name.clone(), field.name.clone()));
                }
            }
        }
        renames
    }

    /// Compares this shape with the next one. `fills` has the values that existing rows have in
    /// columns that were added with a default, which can differ between partitions.
    pub(super) fn transition(&self, new: &Self, fills: &BTreeMap<i16, Vec<String>>) -> Transition {
        let unlogged = |cause, effect| Transition::Unlogged(UnloggedChange::new(cause, effect));
        let Some(old_numbers) = &self.numbers else {
            return Transition::Nothing;
        };
        let Some(new_numbers) = &new.numbers else {
            let cause = "several migrations changed its columns".to_owned();
            return unlogged(cause, Effect::ReplacesRows);
        };
        if self == new {
            return Transition::Nothing;
        }

        // Readers identify a row by the bytes of its key, which include names and types.
        let keeps_key_field = |name: &String| {
            let number = self
                .number(name)
                .filter(|_| self.number(name) == new.number(name));
            let fields = number.and_then(|number| self.field(number).zip(new.field(number)));
            fields.is_some_and(|(old, new)| old.has_same_encoding(new))
        };
        if self.key != new.key || !self.key.iter().all(keeps_key_field) {
            return unlogged("its key has changed".to_owned(), Effect::ReplacesRows);
        }

        let mut changes = ColumnChanges::default();
        for (number, old) in old_numbers.iter().zip(&self.fields) {
            let Some(field) = new.field(*number) else {
                changes.dropped.push(old.name.clone());
                continue;
            };
            if !old.has_same_encoding(field) && !old.widens_to(field) {
                let cause = format!("column {} has a new type", field.name);
                return unlogged(cause, Effect::ChangesRows);
            }
            if field.name != old.name {
                changes.renamed.insert(old.name.clone(), field.name.clone());
            }
        }

        for (number, field) in new_numbers.iter().zip(&new.fields) {
            if self.field(*number).is_some() {
                continue;
            }
            let values = fills.get(number).map_or(0, Vec::len);
            if values > 1 {
                let cause = format!("column {} was added with several values", field.name);
                return unlogged(cause, Effect::ChangesRows);
            }
            // A column that takes another's name is filled too, if only with null.
            if values == 1 || self.position(&field.name).is_some() {
                changes.filled.push(field.name.clone());
            }
        }
        Transition::Columns(changes)
    }
}

/// Returns ways to give each of `fields` a candidate that `fits` it, in the same order. If there
/// are several, it returns at least two.
fn assign(
    candidates: &[Candidate<'_>],
    fields: &[Field],
    fits: impl Fn(&Candidate<'_>, &Field) -> bool,
) -> Vec<Vec<i16>> {
    let mut complete = Vec::new();
    let mut partial = vec![Vec::new()];
    for candidate in candidates {
        // The fields can end before a new column, but not before one that certainly existed.
        complete.extend(partial.extract_if(.., |numbers| numbers.len() == fields.len()));
        if candidate.is_certain {
            complete.clear();
        }

        let mut next = Vec::new();
        for mut numbers in partial {
            if candidate.may_be_skipped {
                next.push(numbers.clone());
            }
            if fits(candidate, &fields[numbers.len()]) {
                numbers.push(candidate.number);
                next.push(numbers);
            }
        }

        // Assignments of the same length continue alike, and two are enough to show ambiguity.
        let mut counts = BTreeMap::new();
        next.retain(|numbers| {
            let count = counts.entry(numbers.len()).or_insert(0);
            *count += 1;
            *count <= 2
        });
        partial = next;
    }
    complete.extend(partial.extract_if(.., |numbers| numbers.len() == fields.len()));
    complete
}

#[cfg(test)]
mod tests {
    use super::super::layout::tests::layout;
    use super::*;

    type Columns<'a> = &'a [(i16, &'a str)];

    const PLAIN: Columns<'_> = &[(1, "id"), (2, "v")];

    fn shape(columns: Columns<'_>) -> Shape {
        Shape::of_layout(&layout(columns))
    }

    /// Returns the numbers for a description that follows `PLAIN`, and precedes `catalog`.
    fn numbers(described: &[&str], catalog: Columns<'_>) -> Option<Vec<i16>> {
        let field = |name: &&str| Field {
            name: (*name).to_owned(),
            type_oid: INT4,
            type_modifier: -1,
        };
        let relation = Relation {
            oid: 100,
            fields: described.iter().map(field).collect(),
            identity: Some(vec!["id".to_owned()]),
        };
        let catalog = layout(catalog);
        shape(PLAIN)
            .of_relation(&relation, 2, Some(&catalog))
            .numbers
    }

    fn retyped(index: usize, old: (u32, i32), new: (u32, i32)) -> Option<Effect> {
        let typed = |(type_oid, type_modifier)| {
            let mut shape = shape(PLAIN);
            shape.fields[index].type_oid = type_oid;
            shape.fields[index].type_modifier = type_modifier;
            shape
        };
        match typed(old).transition(&typed(new), &BTreeMap::new()) {
            Transition::Unlogged(change) => Some(change.effect),
            _ => None,
        }
    }

    #[test]
    fn tells_a_rename_from_a_dropped_and_an_added_column() {
        assert_eq!(
            numbers(&["id", "w"], &[(1, "id"), (2, "w")]).unwrap(),
            [1, 2]
        );
        assert_eq!(
            numbers(&["id", "w"], &[(1, "id"), (3, "w")]).unwrap(),
            [1, 3]
        );
    }

    #[test]
    fn resolves_descriptions_that_are_older_than_the_catalog() {
        // Add v_new, copy the values, swap the names, and drop the old column.
        let catalog = &[(1, "id"), (3, "v")];
        assert_eq!(numbers(&["id", "v", "v_new"], catalog).unwrap(), [1, 2, 3]);
        assert_eq!(numbers(&["id", "v_old", "v"], catalog).unwrap(), [1, 2, 3]);

        let catalog = &[(1, "id"), (2, "w"), (3, "x"), (4, "y")];
        assert_eq!(numbers(&["id", "v"], catalog).unwrap(), [1, 2]);
        assert_eq!(numbers(&["id", "w", "x"], catalog).unwrap(), [1, 2, 3]);
    }

    #[test]
    fn does_not_guess_between_columns_of_the_same_name() {
        assert_eq!(numbers(&["id", "v"], &[(1, "id"), (3, "v")]), None);
        assert_eq!(numbers(&["id"], PLAIN), None);
        assert_eq!(numbers(&["id", "v", "w"], PLAIN), None);
    }

    #[test]
    fn describes_drops_renames_and_fills() {
        let old = shape(&[(1, "id"), (2, "a"), (3, "b")]);
        let new = shape(&[(1, "id"), (3, "c"), (4, "a"), (5, "flag"), (6, "note")]);
        let mut fills = BTreeMap::from([(5, vec!["f".to_owned()])]);

        let expected = ColumnChanges {
            dropped: vec!["a".to_owned()],
            renamed: [("b".to_owned(), "c".to_owned())].into(),
            filled: vec!["a".to_owned(), "flag".to_owned()],
        };
        assert_eq!(old.transition(&new, &fills), Transition::Columns(expected));

        fills.insert(6, vec!["1".to_owned(), "2".to_owned()]);
        assert!(matches!(
            old.transition(&new, &fills),
            Transition::Unlogged(_)
        ));
    }

    #[test]
    fn wider_types_keep_the_rows_except_in_the_key() {
        let numeric = |precision: i32, scale: i32| (NUMERIC, (precision << 16) + scale + 4);
        for (old, new) in [
            ((TIMESTAMP, 3), (TIMESTAMP, 6)),
            ((INT4, -1), (INT8, -1)),
            (numeric(10, 2), numeric(12, 2)),
        ] {
            assert_eq!(retyped(1, old, new), None);
            assert_eq!(retyped(1, new, old), Some(Effect::ChangesRows));
            assert_eq!(retyped(0, old, new), Some(Effect::ReplacesRows));
        }

        assert_eq!(retyped(0, (TIMESTAMP, -1), (TIMESTAMP, 6)), None);
        assert_eq!(retyped(0, (VARCHAR, 14), (TEXT, -1)), None);
        assert!(retyped(1, numeric(10, 2), numeric(12, 3)).is_some());
        assert!(retyped(1, numeric(30, 2), numeric(60, 2)).is_some());
    }
}
