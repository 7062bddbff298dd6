//! Rewrites old change events so that they have their table's current columns, for SQL's
//! `latest()`.
//!
//! When a captured table renames, drops or fills a column, its rows get no new records. The topic
//! only gets a `columns` marker. [`RowMigrator`] collects these markers, and applies those that
//! follow a record to the record's row:
//!
//! ```text
//!   offset 0   {"op": "c", "after": {"id": 1, "name": "Ada"}}
//!   offset 1   marker: rename `name` to `title`, and fill `paid` with false
//!   result     {"op": "c", "after": {"id": 1, "title": "Ada", "paid": false}}
//! ```

use std::collections::BTreeMap;

use serde_json::json;
use serde_json::value::RawValue;
use tailwater_analytics_api::ColumnChanges;
use tailwater_source::{Record, RegistryClient, SourceError, ValueDecoder, template_of};

use crate::change::{Parts, members, unquote};

/// The fields of a JSON object in order, each as its name and the JSON of its value.
type Members = Vec<(String, String)>;

/// One marker.
#[derive(Debug)]
struct Migration {
    offset: i64,
    changes: ColumnChanges,
    /// The value of the existing rows in each filled column.
    fills: Members,
    /// The schema in the template's wrapper, if it has Kafka Connect's.
    schema: Option<String>,
}

/// The column changes of one partition. Its methods block while they request a schema.
#[derive(Debug)]
pub struct RowMigrator {
    values: ValueDecoder,
    /// In ascending order of offset.
    migrations: Vec<Migration>,
}

fn parse_object(json: &[u8]) -> Members {
    let owned = |(name, value): (&RawValue, &RawValue)| (unquote(name), value.get().to_owned());
    members(json).into_iter().map(owned).collect()
}

fn format_object(fields: &Members) -> String {
    let texts = fields
        .iter()
        .map(|(name, value)| format!("{}:{value}", json!(name)));
    format!("{{{}}}", Vec::from_iter(texts).join(","))
}

impl Migration {
    fn apply(&self, row: &mut Members) {
        let ColumnChanges {
            dropped,
            renamed,
            filled,
        } = &self.changes;

        row.retain(|(name, _)| !dropped.contains(name));
        for (name, _) in row.iter_mut() {
            if let Some(new_name) = renamed.get(name) {
                name.clone_from(new_name);
            }
        }
        row.retain(|(name, _)| !filled.contains(name));
        row.extend(self.fills.iter().cloned());
    }
}

impl RowMigrator {
    /// Creates a migrator that knows no changes.
    #[must_use]
    pub fn new(registry: Option<RegistryClient>) -> Self {
        Self {
            values: ValueDecoder::new(registry),
            migrations: Vec::new(),
        }
    }

    /// Adds the `changes` of a `marker` that follows all earlier ones.
    ///
    /// # Errors
    /// [`SourceError::Undecodable`] if the marker's template lacks a filled column, and otherwise
    /// as in [`ValueDecoder::value`].
    pub fn add(&mut self, marker: &Record, changes: ColumnChanges) -> Result<(), SourceError> {
        // A new column without a value is null in old rows anyway.
        if changes == ColumnChanges::default() {
            return Ok(());
        }

        let template = template_of(marker).unwrap_or_default();
        let value = self.values.value(&template)?;
        let bytes = value.map(|value| value.bytes).unwrap_or_default();
        let parts = Parts::new(&bytes);
        let mut row = BTreeMap::from_iter(parse_object(parts.row.unwrap_or_default()));

        let mut fills = Vec::new();
        for name in &changes.filled {
            let Some(fill) = row.remove_entry(name) else {
                return Err(SourceError::Undecodable(format!(
                    "the marker at offset {} has no value for column {name:.100}",
                    marker.offset
                )));
            };
            fills.push(fill);
        }

        self.migrations.push(Migration {
            offset: marker.offset,
            changes,
            fills,
            schema: parts.schema.map(str::to_owned),
        });
        Ok(())
    }

    /// Returns a change event with the current columns, as JSON. Any other record, and an event
    /// that no marker follows, is returned as it is.
    ///
    /// # Errors
    /// [`SourceError::Registry`].
    pub fn migrate(&mut self, record: Record) -> Result<Record, SourceError> {
        let first = self
            .migrations
            .partition_point(|migration| migration.offset < record.offset);
        let later = &self.migrations[first..];
        let Some(last) = later.last() else {
            return Ok(record);
        };

        // Leave an undecodable record to the caller's policy for invalid records.
        let bytes = match self.values.value(&record) {
            Ok(Some(value)) => value.bytes.into_owned(),
            Ok(None) | Err(SourceError::Undecodable(_)) => return Ok(record),
            Err(error) => return Err(error),
        };
        let parts = Parts::new(&bytes);
        if parts.operation.is_none() {
            return Ok(record);
        }

        let mut envelope = parse_object(parts.payload);
        for (name, image) in &mut envelope {
            if (name == "before" || name == "after") && image.starts_with('{') {
                let mut row = parse_object(image.as_bytes());
                for migration in later {
                    migration.apply(&mut row);
                }
                *image = format_object(&row);
            }
        }

        // Use the newest schema, which has the scale of a renamed or filled decimal.
        let mut value = format_object(&envelope);
        if let Some(schema) = &last.schema {
            value = format!(r#"{{"schema":{schema},"payload":{value}}}"#);
        }
        Ok(Record {
            value: Some(value.into()),
            ..record
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use tailwater_analytics_api::{MARKER_HEADER, MARKER_TEMPLATE_HEADER};
    use tailwater_client::Header;

    use super::*;

    fn event(offset: i64, row: &Value) -> Record {
        let value = json!({"op": "r", "source": {}, "before": null, "after": row});
        Record {
            offset,
            ..Record::new(value.to_string())
        }
    }

    fn add(
        migrator: &mut RowMigrator,
        offset: i64,
        changes: Value,
        row: &Value,
    ) -> Result<(), SourceError> {
        let header = |key: &'static str, value| Header {
            key: key.into(),
            value,
        };
        let marker = Record {
            offset,
            headers: vec![
                header(MARKER_HEADER, None),
                header(MARKER_TEMPLATE_HEADER, event(0, row).value),
            ],
            ..Record::default()
        };
        migrator.add(&marker, serde_json::from_value(changes).unwrap())
    }

    #[test]
    fn applies_only_the_markers_that_follow_a_record() {
        let mut migrator = RowMigrator::new(None);
        let swap = json!({"renamed": {"a": "b", "b": "a"}});
        let replace = json!({"dropped": ["a"], "filled": ["a"]});
        add(&mut migrator, 1, swap, &json!({})).unwrap();
        add(&mut migrator, 3, replace, &json!({"a": 7, "b": 0})).unwrap();

        for (offset, a, b) in [(0, 7, 1), (2, 7, 2), (4, 1, 2)] {
            let record = event(offset, &json!({"a": 1, "b": 2}));
            let migrated = migrator.migrate(record).unwrap().value.unwrap();
            let value: Value = serde_json::from_slice(&migrated).unwrap();
            assert_eq!(value["after"], json!({"a": a, "b": b}));
        }
    }

    #[test]
    fn rejects_a_fill_without_a_value() {
        let mut migrator = RowMigrator::new(None);
        assert!(add(&mut migrator, 0, json!({"filled": ["a"]}), &json!({})).is_err());
    }
}
