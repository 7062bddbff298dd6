//! Applies `ALTER TABLE` to a table's declaration, and decides whether the rows stay the same.

use std::collections::BTreeMap;

use bigdecimal::BigDecimal;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::ColumnChanges;

use super::alteration::{Alteration, Clause, ColumnSyntax, DefaultValue, Place};
use super::declaration::{ColumnDeclaration, DataType, Size, TableDeclaration};
use crate::mysql::types::{Charset, Kind, encoding};
use crate::schema::DECIMAL_DIGITS_MAX;
use crate::table_state::{Effect, UnloggedChange};

/// The largest magnitude up to which a `FLOAT` holds every integer.
const FLOAT_EXACT_MAX: u32 = 1 << 24;

/// The alterations of a table so far, all of which have kept its rows.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(in crate::mysql) struct Migration {
    columns: Vec<MigratedColumn>,
    key: Vec<String>,
    charset: String,
    /// Whether the alterations are made to an empty copy, which an online tool then fills. Such a
    /// tool matches columns by name, truncates what does not fit, and drops duplicates.
    is_copy: bool,
    dropped: Vec<String>,
    may_reorder_keys: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct MigratedColumn {
    declaration: ColumnDeclaration,
    values: Values,
}

/// The values that a column has in the rows from before a migration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Values {
    /// The values of the old column with this name.
    Kept(String),
    Null,
    /// One value, in the form that a query returns.
    Constant(Vec<u8>),
}

/// The result of a migration that has kept the rows.
#[derive(Debug)]
pub(in crate::mysql) struct Migrated {
    pub(in crate::mysql) declaration: TableDeclaration,
    pub(in crate::mysql) changes: ColumnChanges,
    /// The value of each filled column, in the form that a query returns.
    pub(in crate::mysql) fills: BTreeMap<String, Vec<u8>>,
    /// Whether the keys may sort differently now, as they do under another collation.
    pub(in crate::mysql) may_reorder_keys: bool,
}

type Outcome = Result<(), UnloggedChange>;

fn is_same_name(left: &str, right: &str) -> bool {
    left.to_lowercase() == right.to_lowercase()
}

impl Migration {
    /// Starts a migration of `table` itself.
    pub(in crate::mysql) fn new(table: &TableDeclaration) -> Self {
        let columns = table.columns.iter().map(|column| MigratedColumn {
            declaration: column.clone(),
            values: Values::Kept(column.name.clone()),
        });
        Self {
            columns: columns.collect(),
            key: table.key.clone(),
            charset: table.charset.clone(),
            is_copy: false,
            dropped: Vec::new(),
            may_reorder_keys: false,
        }
    }

    /// Starts a migration of an online tool's copy of `table`.
    pub(in crate::mysql) fn of_copy(table: &TableDeclaration) -> Self {
        Self {
            is_copy: true,
            ..Self::new(table)
        }
    }

    /// Applies one statement.
    ///
    /// # Errors
    /// The statement may have changed rows. The migration is then of no further use.
    pub(in crate::mysql) fn apply(&mut self, alteration: &Alteration) -> Outcome {
        if self.is_copy && alteration.may_reject_rows {
            let cause = "an online tool may have dropped the rows that violate a new constraint";
            return Err(UnloggedChange::new(cause, Effect::ReplacesRows));
        }

        // All clauses refer to columns by their names from before the statement, and see the
        // table's new character set.
        let before = Vec::from_iter(self.columns.iter().map(|column| column.declaration.clone()));
        for clause in &alteration.clauses {
            if let Clause::SetCharset(charset) | Clause::ConvertCharset(charset) = clause {
                self.charset.clone_from(charset);
            }
        }

        // The server's order is drops, redefinitions, and then additions.
        let mut clauses = Vec::from_iter(&alteration.clauses);
        clauses.sort_by_key(|clause| match clause {
            Clause::Drop(_) => 0,
            Clause::Add { .. } => 2,
            Clause::SetDefault(_) | Clause::ConvertCharset(_) | Clause::AddUniqueIndex(_) => 3,
            _ => 1,
        });

        let mut outcome: Outcome = Ok(());
        for clause in clauses {
            if let Err(change) = self.apply_clause(clause, alteration) {
                outcome = Err(match outcome {
                    Ok(()) => change,
                    Err(earlier) => earlier.combine(change),
                });
            }
        }
        outcome?;

        self.move_columns(alteration);
        self.check_generated_columns(&before, alteration)
    }

    pub(in crate::mysql) fn finish(self) -> Migrated {
        let mut changes = ColumnChanges {
            dropped: self.dropped,
            ..ColumnChanges::default()
        };
        let mut fills = BTreeMap::new();
        let mut columns = Vec::new();
        for column in self.columns {
            let name = column.declaration.name.clone();
            match column.values {
                Values::Kept(old_name) if old_name != name => {
                    changes.renamed.insert(old_name, name);
                }
                Values::Constant(value) => {
                    changes.filled.push(name.clone());
                    fills.insert(name, value);
                }
                Values::Kept(_) | Values::Null => {}
            }
            columns.push(column.declaration);
        }

        Migrated {
            declaration: TableDeclaration {
                columns,
                key: self.key,
                charset: self.charset,
            },
            changes,
            fills,
            may_reorder_keys: self.may_reorder_keys,
        }
    }

    fn apply_clause(&mut self, clause: &Clause, alteration: &Alteration) -> Outcome {
        match clause {
            Clause::Add { column, if_missing } => {
                if *if_missing && self.index_of(&column.name).is_some() {
                    return Ok(());
                }
                self.add(column)
            }
            Clause::Drop(name) => self.drop_column(name),
            Clause::Redefine { old_name, column } => self.redefine(old_name, column, alteration),
            Clause::Rename { old_name, new_name } => {
                let index = self.index_of_old(old_name)?;
                self.rename(index, new_name)
            }
            // The default of a new column is also the value of the existing rows.
            Clause::SetDefault(name) => match self.index_of(name) {
                Some(index) if !matches!(self.columns[index].values, Values::Kept(_)) => {
                    Err(self.changed_values(name))
                }
                _ => Ok(()),
            },
            Clause::AddUniqueIndex(names) => {
                self.mark_unique(names);
                Ok(())
            }
            Clause::SetCharset(_) => Ok(()),
            Clause::ConvertCharset(charset) => self.convert_charset(charset, alteration),
            Clause::ChangeRows(change) => Err(change.clone()),
        }
    }

    fn mark_unique(&mut self, names: &[String]) {
        for column in &mut self.columns {
            let column = &mut column.declaration;
            column.is_unique |= names.iter().any(|name| is_same_name(name, &column.name));
        }
    }

    /// Finds a column by its current name.
    fn index_of(&self, name: &str) -> Option<usize> {
        let has_name = |column: &MigratedColumn| is_same_name(&column.declaration.name, name);
        self.columns.iter().position(has_name)
    }

    /// Finds a column by its name from before the migration.
    fn index_of_old(&self, name: &str) -> Result<usize, UnloggedChange> {
        let had_name = |column: &MigratedColumn| match &column.values {
            Values::Kept(old_name) => is_same_name(old_name, name),
            Values::Null | Values::Constant(_) => false,
        };
        let index = self.columns.iter().position(had_name);
        index.ok_or_else(|| self.changed_values(name))
    }

    fn is_key(&self, name: &str) -> bool {
        self.key.iter().any(|key| is_same_name(key, name))
    }

    /// Returns whether rows are lost if a change of this column makes them duplicates.
    fn may_drop_duplicates(&self, index: usize) -> bool {
        self.is_copy && self.columns[index].declaration.is_unique
    }

    fn changed_values(&self, name: &str) -> UnloggedChange {
        if self.is_key(name) {
            let cause = format!("key column {name:.64} was changed");
            return UnloggedChange::new(cause, Effect::ReplacesRows);
        }
        let cause = format!("ALTER TABLE may have changed the values of column {name:.64}");
        UnloggedChange::new(cause, Effect::ChangesRows)
    }

    fn declare(&self, syntax: &ColumnSyntax) -> Result<ColumnDeclaration, UnloggedChange> {
        let data_type = syntax.data_type.resolve(&self.charset);
        let data_type = data_type.ok_or_else(|| self.changed_values(&syntax.name))?;

        // Without `explicit_defaults_for_timestamp`, a TIMESTAMP is NOT NULL unless declared
        // otherwise, and gets the current time. The log does not always have that setting.
        let is_nullable_by_default = !self.is_key(&syntax.name)
            && !syntax.is_auto_increment
            && (!matches!(data_type.kind, Kind::Timestamp(_))
                || syntax.default == Some(DefaultValue::Null));
        Ok(ColumnDeclaration {
            name: syntax.name.clone(),
            data_type,
            is_nullable: syntax.is_nullable.unwrap_or(is_nullable_by_default),
            is_auto_increment: syntax.is_auto_increment,
            is_generated: syntax.is_generated,
            is_unique: syntax.is_unique,
        })
    }

    fn add(&mut self, syntax: &ColumnSyntax) -> Outcome {
        let declaration = self.declare(syntax)?;
        let name = &syntax.name;
        let is_reused = self.dropped.iter().any(|old| is_same_name(old, name));
        if self.index_of(name).is_some() || (self.is_copy && is_reused) {
            return Err(self.changed_values(name));
        }

        let values = initial_values(&declaration, syntax.default.as_ref()).ok_or_else(|| {
            let cause = format!("column {name:.64} was added with a computed value");
            UnloggedChange::new(cause, Effect::AddsColumn)
        })?;
        self.columns.push(MigratedColumn {
            declaration,
            values,
        });
        Ok(())
    }

    fn drop_column(&mut self, name: &str) -> Outcome {
        // `IF EXISTS` allows an unknown name.
        let Some(index) = self.index_of(name) else {
            return Ok(());
        };
        if self.is_key(name) || self.may_drop_duplicates(index) {
            return Err(self.changed_values(name));
        }
        if let Values::Kept(old_name) = self.columns.remove(index).values {
            self.dropped.push(old_name);
        }
        Ok(())
    }

    fn rename(&mut self, index: usize, new_name: &str) -> Outcome {
        let old_name = &self.columns[index].declaration.name;
        if old_name != new_name && (self.is_copy || self.is_key(old_name)) {
            return Err(self.changed_values(old_name));
        }
        new_name.clone_into(&mut self.columns[index].declaration.name);
        Ok(())
    }

    fn redefine(
        &mut self,
        old_name: &str,
        syntax: &ColumnSyntax,
        alteration: &Alteration,
    ) -> Outcome {
        let index = self.index_of_old(old_name)?;
        let declaration = self.declare(syntax)?;
        self.rename(index, &declaration.name)?;
        self.replace(index, declaration, alteration)
    }

    fn convert_charset(&mut self, charset: &str, alteration: &Alteration) -> Outcome {
        for index in 0..self.columns.len() {
            let mut declaration = self.columns[index].declaration.clone();
            if declaration.data_type.charset.is_empty() {
                continue;
            }
            let new_encoding = encoding(charset).filter(|_| charset != "binary");
            let is_constant = matches!(self.columns[index].values, Values::Constant(_));
            let Some(new_encoding) = new_encoding.filter(|_| !is_constant) else {
                return Err(self.changed_values(&declaration.name));
            };

            charset.clone_into(&mut declaration.data_type.charset);
            if let Kind::Text(encoding) = &mut declaration.data_type.kind {
                *encoding = new_encoding;
            }
            self.replace(index, declaration, alteration)?;
        }
        Ok(())
    }

    /// Gives a column a new declaration, provided that this keeps its values.
    fn replace(
        &mut self,
        index: usize,
        new: ColumnDeclaration,
        alteration: &Alteration,
    ) -> Outcome {
        let old = &self.columns[index].declaration;
        let is_checked = alteration.is_strict && !self.is_copy;
        let is_key = self.is_key(&old.name);

        // NOT NULL gives nulls a value, unless the server fails on them. It never does for a
        // TIMESTAMP. AUTO_INCREMENT numbers the zeros.
        let is_timestamp = matches!(new.data_type.kind, Kind::Timestamp(_));
        let fills_nulls = old.is_nullable && !new.is_nullable && (!is_checked || is_timestamp);
        let is_computed = new.is_generated || (new.is_auto_increment && !old.is_auto_increment);
        let is_padded = alteration.pads_char && matches!(old.data_type.size, Size::Fixed(_));

        // Under another collation, values in a unique index can become duplicates.
        let has_collation = !old.data_type.charset.is_empty();
        let may_merge_rows = has_collation && self.may_drop_duplicates(index);
        // Readers identify a row by the bytes of its key, which include the key's schema.
        let changes_key = is_key && !old.data_type.kind.has_schema_of(&new.data_type.kind);

        if fills_nulls
            || is_computed
            || is_padded
            || may_merge_rows
            || changes_key
            || !keeps_values(&old.data_type, &new.data_type, is_checked)
        {
            return Err(self.changed_values(&old.name));
        }

        self.may_reorder_keys |= is_key && has_collation;
        let is_unique = old.is_unique || new.is_unique;
        self.columns[index].declaration = ColumnDeclaration { is_unique, ..new };
        Ok(())
    }

    /// Applies `FIRST` and `AFTER`.
    fn move_columns(&mut self, alteration: &Alteration) {
        for clause in &alteration.clauses {
            let (Clause::Add { column, .. } | Clause::Redefine { column, .. }) = clause else {
                continue;
            };
            let Some(place) = &column.place else {
                continue;
            };
            let Some(index) = self.index_of(&column.name) else {
                continue;
            };

            let moved = self.columns.remove(index);
            let new_index = match place {
                Place::First => 0,
                Place::After(name) => self.index_of(name).map_or(index, |before| before + 1),
            };
            self.columns.insert(new_index, moved);
        }
    }

    /// Fails if the inputs of generated columns may have new types or collations, since the server
    /// then computes other results from the same values.
    fn check_generated_columns(
        &self,
        before: &[ColumnDeclaration],
        alteration: &Alteration,
    ) -> Outcome {
        let mut columns = self.columns.iter().map(|column| &column.declaration);
        let Some(generated) = columns.find(|column| column.is_generated) else {
            return Ok(());
        };
        let is_input_changed = |clause: &Clause| match clause {
            Clause::ConvertCharset(_) => true,
            Clause::Redefine { old_name, column } => {
                let old = before.iter().find(|old| is_same_name(&old.name, old_name));
                let new = column.data_type.resolve(&self.charset);
                old.zip(new)
                    .is_none_or(|(old, new)| old.data_type != new || !new.charset.is_empty())
            }
            _ => false,
        };
        if alteration.clauses.iter().any(is_input_changed) {
            return Err(self.changed_values(&generated.name));
        }
        Ok(())
    }
}

/// Returns whether converting a column keeps all its values. With `is_checked`, the statement would
/// have failed on a value that does not fit.
fn keeps_values(old: &DataType, new: &DataType, is_checked: bool) -> bool {
    let keeps_characters = is_checked || new.charset == old.charset || new.charset == "utf8mb4";
    let is_fixed = |data_type: &DataType| matches!(data_type.size, Size::Fixed(_));

    match (&old.kind, &new.kind) {
        (
            &Kind::Integer { bytes, is_unsigned },
            &Kind::Integer {
                bytes: new_bytes,
                is_unsigned: is_new_unsigned,
            },
        ) => {
            let is_wider = new_bytes > bytes && (is_unsigned || !is_new_unsigned);
            is_checked || is_wider || old.kind == new.kind
        }
        (
            &Kind::Decimal { precision, scale },
            &Kind::Decimal {
                precision: new_precision,
                scale: new_scale,
            },
        ) => {
            let outgrows_lakes =
                precision <= DECIMAL_DIGITS_MAX && new_precision > DECIMAL_DIGITS_MAX;
            new_scale == scale && (is_checked || new_precision >= precision) && !outgrows_lakes
        }
        (Kind::Time(digits), Kind::Time(new_digits))
        | (Kind::DateTime(digits), Kind::DateTime(new_digits))
        | (Kind::Timestamp(digits), Kind::Timestamp(new_digits)) => new_digits >= digits,
        // CHAR removes trailing spaces, and so does truncation even in strict mode.
        (Kind::Text(_), Kind::Text(_)) => {
            keeps_characters && new.size.holds(old.size) && (is_fixed(old) || !is_fixed(new))
        }
        // BINARY pads with zeros.
        (Kind::Binary, Kind::Binary) => {
            old.size == new.size || (!is_fixed(new) && (is_checked || new.size.holds(old.size)))
        }
        (Kind::Enum(labels), Kind::Enum(new_labels)) => {
            keeps_characters && labels.iter().all(|label| new_labels.contains(label))
        }
        // The order of the labels shows in the values.
        (Kind::Set(labels), Kind::Set(new_labels)) => {
            keeps_characters && new_labels.starts_with(labels)
        }
        _ => old == new,
    }
}

/// Returns the values of a new column in the existing rows, unless only a query can tell.
fn initial_values(column: &ColumnDeclaration, default: Option<&DefaultValue>) -> Option<Values> {
    let DataType { kind, size, .. } = &column.data_type;
    if column.is_generated || column.is_auto_increment {
        return None;
    }

    let text = match (default, kind) {
        (None | Some(DefaultValue::Null), _) if column.is_nullable => return Some(Values::Null),
        (Some(DefaultValue::Bit(is_set)), Kind::Bits(1) | Kind::Integer { .. }) => {
            if *is_set {
                "1"
            } else {
                "0"
            }
        }
        // A number stands for a position in a list of labels, or for a date in another form.
        (Some(DefaultValue::Number(number)), _) if kind.is_number() || *kind == Kind::Bits(1) => {
            number.as_str()
        }
        (Some(DefaultValue::Text(text)), _) if *kind != Kind::Bits(1) => text,
        // A NOT NULL column without a default gets its type's zero value.
        (None, Kind::Enum(labels)) => labels.first()?,
        (None, Kind::Text(_) | Kind::Binary | Kind::Set(_)) => "",
        (None, _) if kind.is_number() => "0",
        _ => return None,
    };
    stored_value(text, kind, *size).map(Values::Constant)
}

/// Returns what a query gives for a literal in a column, unless the server would round or
/// reinterpret the literal.
fn stored_value(text: &str, kind: &Kind, size: Size) -> Option<Vec<u8>> {
    let is_fixed = matches!(size, Size::Fixed(_));
    let is_plain_number = text.bytes().all(|byte| b"-.0123456789".contains(&byte));

    let stored = match kind {
        Kind::Integer { .. } => text.parse::<i128>().ok()?.to_string(),
        Kind::Bits(1) => return Some(vec![text.parse().ok()?]),
        Kind::Decimal { scale, .. } if is_plain_number => {
            let number: BigDecimal = text.parse().ok()?;
            let scaled = number.with_scale((*scale).into());
            (scaled == number).then(|| scaled.to_plain_string())?
        }
        Kind::Double if is_plain_number && size == Size::Unspecified => text.to_owned(),
        Kind::Float | Kind::Double => {
            let whole: i32 = text.trim_end_matches(".0").parse().ok()?;
            (whole.unsigned_abs() <= FLOAT_EXACT_MAX).then(|| whole.to_string())?
        }
        Kind::Text(Charset(encoding)) => {
            let is_same_bytes = *encoding == encoding_rs::UTF_8
                || (text.is_ascii() && encoding.is_ascii_compatible());
            (is_same_bytes && !text.ends_with(' ')).then(|| text.to_owned())?
        }
        Kind::Binary if !is_fixed && text.is_ascii() => text.to_owned(),
        Kind::Enum(labels) => labels.iter().find(|label| *label == text)?.clone(),
        Kind::Set(labels) if text.is_empty() || labels.iter().any(|label| label == text) => {
            text.to_owned()
        }
        Kind::Date if has_shape(text, "0000-00-00") => text.to_owned(),
        Kind::DateTime(digits) => stored_time(text, "0000-00-00 00:00:00", *digits)?,
        Kind::Time(digits) => stored_time(text, "00:00:00", *digits)?,
        _ => return None,
    };
    Some(stored.into())
}

/// Returns whether `text` is `shape` with any digits in place of its zeros.
fn has_shape(text: &str, shape: &str) -> bool {
    let zeroed = text.replace(|character: char| character.is_ascii_digit(), "0");
    zeroed == shape
}

/// Returns a time of this `shape` with exactly `digits` fractional digits, if it has no more.
fn stored_time(text: &str, shape: &str, digits: u8) -> Option<String> {
    let digits = usize::from(digits);
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_exact = fraction.len() <= digits && fraction.bytes().all(|byte| byte.is_ascii_digit());
    if !has_shape(whole, shape) || !is_exact {
        return None;
    }
    Some(match digits {
        0 => whole.to_owned(),
        _ => format!("{whole}.{fraction:0<digits$}"),
    })
}
