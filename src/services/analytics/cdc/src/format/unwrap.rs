//! Replaces an envelope with its row, as Debezium's `ExtractNewRecordState` does.

use bytes::Bytes;
use tailwater_analytics_api::{Unwrap, UnwrappedDeletes};
use tailwater_client::Header;

use super::FormatError;
use crate::schema::{Datum, Schema, Type};

const DELETED_FIELD: &str = "__deleted";

/// A field of the envelope that is added to the row or to the headers.
struct AddedField {
    name: String,
    /// The index of the field in each of the structs that lead to it.
    path: Vec<usize>,
    schema: Schema,
}

impl AddedField {
    /// Finds a field that is given as `FIELD:NAME`, such as `source.lsn:__lsn`.
    fn new(entry: &str, envelope: &Schema) -> Result<Self, FormatError> {
        let (field, name) = entry.split_once(':').unwrap_or((entry, entry));
        let unknown = || FormatError::UnknownField(field.to_owned());

        let mut path = Vec::new();
        let mut schema = envelope;
        for part in field.split('.') {
            let Type::Struct(fields) = &schema.kind else {
                return Err(unknown());
            };
            let index = fields.iter().position(|(name, _)| name == part);
            let index = index.ok_or_else(unknown)?;
            path.push(index);
            schema = &fields[index].1;
        }

        if !matches!(schema.kind, Type::String | Type::Int32 | Type::Int64) {
            return Err(unknown());
        }
        Ok(Self {
            name: name.to_owned(),
            path,
            schema: schema.clone().optional(true),
        })
    }

    fn value<'a>(&self, envelope: &Datum<'a>) -> Datum<'a> {
        let mut value = envelope;
        for index in &self.path {
            let Datum::List(fields) = value else {
                return Datum::Null;
            };
            value = &fields[*index];
        }
        value.clone()
    }

    fn header(&self, envelope: &Datum<'_>) -> Header {
        let value = match self.value(envelope) {
            Datum::Text(text) => Some(Bytes::from(text.into_owned())),
            Datum::Integer(number) => Some(Bytes::from(number.to_string())),
            _ => None,
        };
        Header {
            key: self.name.clone().into(),
            value,
        }
    }
}

/// The conversion of one table's envelopes.
pub(crate) struct Unwrapper {
    deletes: UnwrappedDeletes,
    fields: Vec<AddedField>,
    headers: Vec<AddedField>,
}

impl Unwrapper {
    pub(crate) fn new(settings: &Unwrap, envelope: &Schema) -> Result<Self, FormatError> {
        let find_all = |entries: &[String]| {
            let fields = entries.iter().map(|entry| AddedField::new(entry, envelope));
            fields.collect::<Result<Vec<_>, _>>()
        };
        Ok(Self {
            deletes: settings.deletes,
            fields: find_all(&settings.fields)?,
            headers: find_all(&settings.headers)?,
        })
    }

    /// Returns whether a delete gets a record with the old row.
    pub(crate) fn rewrites_deletes(&self) -> bool {
        matches!(
            self.deletes,
            UnwrappedDeletes::Rewrite | UnwrappedDeletes::RewriteWithTombstone
        )
    }

    /// Returns whether a delete gets a tombstone. `is_requested` is the job's own setting, which
    /// does not matter if the tombstone stands for the delete itself.
    pub(crate) fn has_tombstones(&self, is_requested: bool) -> bool {
        match self.deletes {
            UnwrappedDeletes::Tombstone => true,
            UnwrappedDeletes::RewriteWithTombstone => is_requested,
            UnwrappedDeletes::Drop | UnwrappedDeletes::Rewrite => false,
        }
    }

    /// Returns the schema of the values, given that of the `row` in the envelope.
    pub(crate) fn schema(&self, mut row: Schema) -> Result<Schema, FormatError> {
        let deleted = (DELETED_FIELD.to_owned(), Type::String.optional());
        let mut added = Vec::from_iter(self.rewrites_deletes().then_some(deleted));
        for field in &self.fields {
            added.push((field.name.clone(), field.schema.clone()));
        }

        if let Type::Struct(fields) = &mut row.kind {
            for (name, schema) in added {
                if fields.iter().any(|(existing, _)| *existing == name) {
                    return Err(FormatError::DuplicateField(name));
                }
                fields.push((name, schema));
            }
        }
        // Readers of Avro expect a record, and not a union with null.
        Ok(row.optional(false))
    }

    pub(crate) fn headers(&self, envelope: &Datum<'_>) -> impl Iterator<Item = Header> {
        self.headers.iter().map(|field| field.header(envelope))
    }

    /// Returns the row of an envelope, whose first two fields are `before` and `after`.
    pub(crate) fn value<'a>(&self, envelope: Datum<'a>) -> Datum<'a> {
        let added = Vec::from_iter(self.fields.iter().map(|field| field.value(&envelope)));
        let Datum::List(mut fields) = envelope else {
            unreachable!("an envelope is a struct")
        };

        let is_delete = fields[1] == Datum::Null;
        let mut row = fields.swap_remove(usize::from(!is_delete));
        if let Datum::List(values) = &mut row {
            if self.rewrites_deletes() {
                values.push(if is_delete { "true" } else { "false" }.into());
            }
            values.extend(added);
        }
        row
    }
}
