//! Turns the columns of a table into the fields of its records.

use std::collections::BTreeMap;

use tailwater_analytics_api::{
    CdcSpec, ColumnChanges, ColumnRules, ColumnTreatment, Mask, TimePrecision,
};
use tailwater_jobs::{JobError, Secrets};
use twox_hash::XxHash64;

use super::FormatError;
use super::mask::Masker;
use super::time::TimeConversion;
use crate::Result;
use crate::envelope::Row;
use crate::schema::{Datum, Schema};

/// The settings for the columns of all of a job's tables.
pub(crate) struct ColumnSettings {
    pub(crate) rules: ColumnRules,
    /// The salts, by the names of their secrets.
    salts: BTreeMap<String, String>,
    time_precision: Option<TimePrecision>,
    /// The columns that the user has declared harmless, each as `SCHEMA.TABLE.COLUMN`.
    pub(super) exposed: Vec<String>,
}

impl ColumnSettings {
    /// Compiles the rules, and reads the salts.
    ///
    /// # Errors
    /// A rule is invalid, or a salt is missing or empty.
    pub(crate) fn new(cdc: &CdcSpec, secrets: &Secrets) -> Result<Self> {
        let mut salts = BTreeMap::new();
        for rule in &cdc.mask_columns {
            if let Mask::Hash { salt_secret } | Mask::JavaHash { salt_secret } = &rule.mask {
                let salt = secrets.read(salt_secret)?.0.clone();
                if salt.is_empty() {
                    let message = format!("secret {salt_secret} is empty, so it is no salt");
                    return Err(JobError::Invalid(message));
                }
                salts.insert(salt_secret.clone(), salt);
            }
        }
        Ok(Self {
            rules: ColumnRules::new(cdc).map_err(|error| JobError::Invalid(error.to_string()))?,
            salts,
            time_precision: cdc.time_precision,
            exposed: cdc.expose_columns.clone(),
        })
    }

    fn masker(&self, mask: &Mask) -> Masker {
        match mask {
            Mask::Hash { salt_secret } => Masker::hash(&self.salts[salt_secret], false),
            Mask::JavaHash { salt_secret } => Masker::hash(&self.salts[salt_secret], true),
            Mask::Stars(length) => Masker::Stars(*length),
            Mask::Truncate(length) => Masker::Truncate(*length),
        }
    }

    /// Returns whether a rule excludes or masks a column.
    pub(crate) fn is_hidden(&self, table: &str, column: &str) -> bool {
        self.rules.treatment(table, column) != ColumnTreatment::Plain
    }

    /// Returns how many characters of a column's values reach the topic, or `None` for all.
    pub(super) fn visible_length(&self, table: &str, column: &str) -> Option<usize> {
        match self.rules.treatment(table, column) {
            ColumnTreatment::Plain => None,
            ColumnTreatment::Masked(Mask::Truncate(length)) => Some(*length),
            ColumnTreatment::Masked(_) | ColumnTreatment::Excluded => Some(0),
        }
    }

    /// Returns a hash of what the settings do to `columns`, which changes with a salt too.
    pub(super) fn fingerprint(&self, table: &str, columns: &[String]) -> u64 {
        let names = Vec::from_iter(columns.iter().map(String::as_str));
        let mut description = format!("{:?}", self.rules.key(table, &names));
        for column in columns {
            description += &match self.rules.treatment(table, column) {
                ColumnTreatment::Plain => " plain".to_owned(),
                ColumnTreatment::Excluded => " excluded".to_owned(),
                ColumnTreatment::Masked(Mask::Truncate(length)) => format!(" first {length}"),
                ColumnTreatment::Masked(mask) => match self.masker(mask).apply("".into()) {
                    Datum::Text(sample) => format!(" as {sample}"),
                    _ => unreachable!("masked text is text"),
                },
            };
        }
        XxHash64::oneshot(0, description.as_bytes())
    }

    /// Returns the part of a change of a table's columns that its records show. Returns the new
    /// name of a renamed column instead if another rule applies to it from now on.
    pub(crate) fn visible_changes(
        &self,
        table: &str,
        mut changes: ColumnChanges,
    ) -> Result<ColumnChanges, String> {
        let treatment = |column: &str| self.rules.treatment(table, column);
        let is_visible = |column: &String| treatment(column) != ColumnTreatment::Excluded;

        for (old, new) in &changes.renamed {
            if treatment(old) != treatment(new) {
                return Err(new.clone());
            }
        }
        changes.renamed.retain(|old, _| is_visible(old));
        changes.dropped.retain(is_visible);
        changes.filled.retain(is_visible);
        Ok(changes)
    }
}

/// What happens to the values of one column.
enum Step {
    Keep,
    Drop,
    Mask(Masker),
    ConvertTime(TimeConversion, String),
}

/// The conversion of a table's rows to the rows of its records.
pub(crate) struct RowFormat {
    /// The names and types of the converted row's values.
    pub(crate) fields: Vec<(String, Schema)>,
    /// The indexes of the `fields` that make up the key of a record.
    pub(crate) key: Vec<usize>,
    /// One step for each column. It is empty if the rows stay as they are.
    steps: Vec<Step>,
}

impl RowFormat {
    /// Plans the conversion of a table whose own key is at the indexes `table_key` of `columns`.
    pub(crate) fn new(
        settings: &ColumnSettings,
        table: &str,
        columns: Vec<(String, Schema)>,
        table_key: Vec<usize>,
    ) -> Result<Self, FormatError> {
        let names = Vec::from_iter(columns.iter().map(|(name, _)| name.as_str()));
        let mut key = settings.rules.key(table, &names);
        if key.is_empty() {
            key = table_key;
        }

        let mut format = Self {
            fields: Vec::new(),
            key: key.clone(),
            steps: Vec::new(),
        };
        for (index, (name, mut schema)) in columns.into_iter().enumerate() {
            let step = plan_step(settings, table, &name, &mut schema)?;
            if let Some(position) = key.iter().position(|key_index| *key_index == index) {
                // Only a hash keeps the keys of different rows apart.
                if let Step::Drop | Step::Mask(Masker::Stars(_) | Masker::Truncate(_)) = step {
                    return Err(FormatError::HiddenKey(name));
                }
                format.key[position] = format.fields.len();
            }
            if !matches!(step, Step::Drop) {
                format.fields.push((name, schema));
            }
            format.steps.push(step);
        }

        if format.fields.is_empty() && !format.steps.is_empty() {
            return Err(FormatError::NoColumns);
        }
        if format.steps.iter().all(|step| matches!(step, Step::Keep)) {
            format.steps.clear();
        }
        Ok(format)
    }

    /// Converts a row, or returns the reason why one of its values cannot be converted.
    pub(crate) fn apply<'a>(&self, row: Row<'a>) -> Result<Row<'a>, String> {
        if self.steps.is_empty() {
            return Ok(row);
        }

        let mut converted = Vec::with_capacity(self.fields.len());
        for (step, value) in self.steps.iter().zip(row) {
            converted.push(match step {
                Step::Keep => value,
                Step::Drop => continue,
                Step::Mask(masker) => masker.apply(value),
                Step::ConvertTime(conversion, column) => {
                    conversion.apply(value).ok_or_else(|| {
                        format!(
                            "column {column} has a value that the job's time precision cannot \
                             hold (--text-columns captures it as text)"
                        )
                    })?
                }
            });
        }
        Ok(converted)
    }
}

/// Returns what happens to a column, and changes `schema` to that of the results.
fn plan_step(
    settings: &ColumnSettings,
    table: &str,
    column: &str,
    schema: &mut Schema,
) -> Result<Step, FormatError> {
    match settings.rules.treatment(table, column) {
        ColumnTreatment::Plain => {}
        ColumnTreatment::Excluded => return Ok(Step::Drop),
        ColumnTreatment::Masked(mask) => {
            let masker = settings.masker(mask);
            let masked = masker.schema(schema);
            *schema = masked.ok_or_else(|| FormatError::NotTruncatable(column.to_owned()))?;
            return Ok(Step::Mask(masker));
        }
    }

    let precision = settings.time_precision;
    let conversion = precision.and_then(|precision| TimeConversion::new(schema, precision));
    Ok(conversion.map_or(Step::Keep, |conversion| {
        Step::ConvertTime(conversion, column.to_owned())
    }))
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::schema::Type;

    pub(in crate::format) fn settings(mut spec: Value) -> ColumnSettings {
        spec["tables"] = json!(["s.t"]);
        ColumnSettings::new(&serde_json::from_value(spec).unwrap(), &Secrets::default()).unwrap()
    }

    /// Returns the format of a table with the text columns `a`, `id` and `b`.
    fn format(spec: Value) -> Result<RowFormat, FormatError> {
        let columns = ["a", "id", "b"].map(|name| (name.to_owned(), Type::String.required()));
        RowFormat::new(&settings(spec), "s.t", columns.into(), vec![1])
    }

    #[test]
    fn key_follows_its_column_when_others_are_excluded() {
        let spec = json!({"exclude_columns": ["*.a"], "mask_columns": ["*.b=stars:2"]});
        let format = format(spec).unwrap();

        let row = format.apply(vec!["x".into(), "7".into(), "y".into()]);
        assert_eq!(row, Ok(vec!["7".into(), "**".into()]));
        assert_eq!(format.key, [0]);
    }

    #[test]
    fn key_can_be_hidden_only_if_another_replaces_it() {
        let hidden = format(json!({"exclude_columns": ["*.id"]}));
        assert_eq!(hidden.err(), Some(FormatError::HiddenKey("id".to_owned())));

        let spec = json!({"exclude_columns": ["*.id"], "key_columns": ["*.b", "*.a"]});
        assert_eq!(format(spec).unwrap().key, [1, 0]);
    }

    #[test]
    fn changes_of_excluded_columns_are_invisible() {
        let settings = settings(json!({"exclude_columns": ["*.secret*"]}));
        let visible = |changes| {
            let changes = serde_json::from_value(changes).unwrap();
            let visible = settings.visible_changes("s.t", changes);
            visible.map(|changes| json!(changes))
        };

        let changes = json!({"renamed": {"secret1": "secret2"}, "filled": ["secret3", "a"]});
        assert_eq!(visible(changes), Ok(json!({"filled": ["a"]})));
        let changes = json!({"renamed": {"a": "secret"}});
        assert_eq!(visible(changes), Err("secret".to_owned()));
    }
}
