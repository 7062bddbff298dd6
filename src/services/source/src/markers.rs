//! Recognizes the [`Marker`] records in the topic of a *capture*, a job that copies a database's
//! changes.
//!
//! A marker is not a row, so every reader must either apply it or skip it.

use tailwater_analytics_api::{MARKER_HEADER, MARKER_TEMPLATE_HEADER, Marker};
use tailwater_client::{Header, Record};

use crate::SourceError;

fn header<'a>(record: &'a Record, name: &str) -> Option<&'a Header> {
    record.headers.iter().rfind(|header| header.key == name)
}

/// Returns whether a record is a marker, even one that this version cannot read.
#[must_use]
#[inline]
pub fn is_marker(record: &Record) -> bool {
    record.value.is_none() && record.key.is_none() && header(record, MARKER_HEADER).is_some()
}

/// Returns the content of a marker, or `None` for any other record.
///
/// # Errors
/// [`SourceError::Undecodable`] if the marker is malformed or of an unknown type.
pub fn marker_of(record: &Record) -> Result<Option<Marker>, SourceError> {
    if !is_marker(record) {
        return Ok(None);
    }

    let json = header(record, MARKER_HEADER).and_then(|header| header.value.as_deref());
    serde_json::from_slice(json.unwrap_or_default())
        .map(Some)
        .map_err(|error| {
            SourceError::Undecodable(format!(
                "the header {MARKER_HEADER} at offset {} is invalid: {:.200}",
                record.offset,
                error.to_string()
            ))
        })
}

/// Returns a record whose value is the template of a [`Marker::Columns`], which has the table's
/// current columns. Returns `None` for any other record.
#[must_use]
pub fn template_of(record: &Record) -> Option<Record> {
    if !is_marker(record) {
        return None;
    }

    let template = header(record, MARKER_TEMPLATE_HEADER)?.value.clone()?;
    Some(Record {
        offset: record.offset,
        timestamp: record.timestamp,
        ..Record::new(template)
    })
}

/// Returns a warning for a job that skips `record`, if that is a marker without which the job's
/// output can differ from the source table.
#[must_use]
pub fn skipped_marker_warning(topic: &str, record: &Record) -> Option<String> {
    match marker_of(record).ok()?? {
        Marker::ReloadStart => None,
        Marker::ReloadEnd => Some(format!(
            "the table of {topic} was read again, and the output got no deletes for the rows that \
             were gone by then"
        )),
        Marker::Columns(changes) => {
            let names = Vec::from_iter(changes.renamed.values().chain(&changes.filled).cloned());
            if names.is_empty() {
                return None;
            }
            Some(format!(
                "the table of {topic} has renamed or filled columns ({:.200}), which the \
                 output's earlier rows lack; to send all rows again, run `tailwater cdc snapshot`",
                names.join(", ")
            ))
        }
    }
}
