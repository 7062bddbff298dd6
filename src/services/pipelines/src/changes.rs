//! The check of what steps do to a database's changes.

use tailwater_client::Record;
use tailwater_source::RegistryClient;
use tailwater_table::RowReader;

use crate::Result;

pub(crate) const REMEDY: &str = "correct the steps with `tailwater pipelines alter`, because skipping would lose the change. A delete and a TRUNCATE have no `after`, and a tombstone has no value";
const DROPPED: &str = "the steps drop it, so the output would keep outdated rows (to filter, replace `select` with `if .value.payload.after and UNWANTED then .value = null else . end`)";

/// A check that steps drop no change to a row that the output may have.
pub(crate) struct ChangeCheck {
    rows: RowReader,
    is_output_keyed: bool,
    /// Whether the last record had no result. A tombstone follows its delete in the same transaction, and either one suffices.
    was_dropped: bool,
}

impl ChangeCheck {
    pub(crate) fn new(registry: Option<RegistryClient>, is_output_keyed: bool) -> Self {
        Self {
            rows: RowReader::new(registry),
            is_output_keyed,
            was_dropped: false,
        }
    }

    /// Takes each record in order, and returns the reason to reject it.
    pub(crate) fn check(&mut self, record: &Record, is_dropped: bool) -> Result<Option<String>> {
        let was_dropped = std::mem::replace(&mut self.was_dropped, is_dropped);
        let is_lost = self.is_output_keyed
            && is_dropped
            && match record.value {
                None => was_dropped,
                Some(_) => matches!(
                    self.rows.value(record)?.operation.as_deref(),
                    Some("u" | "t")
                ),
            };
        Ok(is_lost.then(|| DROPPED.to_owned()))
    }

    /// Returns a phrase such as `the delete of id=7 in shop.public.orders`.
    pub(crate) fn describe(&mut self, table: &str, record: &Record) -> Result<String> {
        let operation = match self.rows.value(record)?.operation.as_deref() {
            Some("t") => return Ok(format!("the TRUNCATE of {table}")),
            Some("d") => "delete",
            Some("u") => "update",
            Some("c") => "insert",
            _ => "snapshot",
        };
        let fields = self.rows.key(record)?.fields.into_iter();
        let key = fields
            .map(|(name, json)| format!("{name}={}", json.unwrap_or_default()))
            .reduce(|all, it| all + "," + &it);
        Ok(format!(
            "the {operation} of {:.100} in {table}",
            key.as_deref().unwrap_or("a row")
        ))
    }
}
