//! The mapping between an entry's fields and a record.
//!
//! The fields named `key` and `value` become the record's key and value, and the others become
//! headers. A record reads back as its headers, then `key`, then `value`. Those two come last so
//! that they override headers of the same names in clients that build a dictionary. If an entry
//! would read back in another order, a *layout header* records where the two fields were:
//!
//! ```text
//! fields               headers                       key   value
//! a 1 key k value v    a=1                           k     v
//! value v a 1 key k    a=1, redis.layout=1,2,0       k     v
//! ```

use bytes::Bytes;
use tailwater_client::{Header, Record};

use super::checkpoint::has_id_header;
use crate::resp::number;

const KEY: &[u8] = b"key";
const VALUE: &[u8] = b"value";
/// The name of the layout header, which must be the last header. Its value is `1,KEY,VALUE`: the
/// format's version, and the index of each of the two fields. An absent field has an empty index.
const LAYOUT_HEADER: &[u8] = b"redis.layout";

/// A name and a value.
type Field<'a> = [&'a [u8]; 2];

/// Converts the fields of an `XADD` entry to a record. [`to_fields`] returns the same fields again.
pub(crate) fn to_record(fields: &[[Bytes; 2]]) -> Record {
    // If a name is repeated, its last field becomes the key or the value.
    let last_index_of = |wanted: &[u8]| fields.iter().rposition(|[name, _]| name[..] == *wanted);
    let key_index = last_index_of(KEY);
    let value_index = last_index_of(VALUE);

    let mut record = Record::default();
    for (index, [name, content]) in fields.iter().enumerate() {
        if key_index == Some(index) {
            record.key = Some(content.clone());
        } else if value_index == Some(index) {
            record.value = Some(content.clone());
        } else {
            record.headers.push(Header {
                key: name.clone(),
                value: Some(content.clone()),
            });
        }
    }
    if record.key.is_some() && !record.headers.is_empty() {
        // Avoid a tombstone, which compaction would delete together with the other fields.
        record.value.get_or_insert_default();
    }

    // Add the layout header if the fields would not read back exactly as given.
    let given = fields.iter().map(|[name, value]| [&name[..], &value[..]]);
    if !given.eq(to_fields(&record)) || has_id_header(&record) {
        let to_text = |index: Option<usize>| index.map_or(String::new(), |index| index.to_string());
        let key = to_text(key_index);
        let value = to_text(value_index);
        record.headers.push(Header {
            key: LAYOUT_HEADER.into(),
            value: Some(format!("1,{key},{value}").into()),
        });
    }
    record
}

/// Returns the fields of any record. A layout header that does not fit the record is an ordinary
/// field.
pub(crate) fn to_fields(record: &Record) -> Vec<Field<'_>> {
    fields_by_layout(record).unwrap_or_else(|| {
        let mut fields = header_fields(&record.headers);
        fields.extend(record.key.as_deref().map(|key| [KEY, key]));
        fields.extend(record.value.as_deref().map(|value| [VALUE, value]));
        fields
    })
}

fn header_fields(headers: &[Header]) -> Vec<Field<'_>> {
    headers
        .iter()
        .map(|header| [&header.key[..], header.value.as_deref().unwrap_or_default()])
        .collect()
}

/// Returns the fields in the order of the layout header, or `None` if the record has no valid one.
fn fields_by_layout(record: &Record) -> Option<Vec<Field<'_>>> {
    let (layout, headers) = record.headers.split_last()?;
    if layout.key != LAYOUT_HEADER {
        return None;
    }

    // Pair the key and the value with their indexes. An index may be absent only if its key or
    // value is null or empty, so that a forged layout cannot hide data.
    let mut indexes = layout
        .value
        .as_deref()?
        .strip_prefix(b"1,")?
        .splitn(2, |byte| *byte == b',');
    let mut placed = Vec::new();
    for (name, content) in [(KEY, &record.key), (VALUE, &record.value)] {
        match (indexes.next()?, content.as_deref()) {
            ([], None | Some([])) => {}
            (index, content) => placed.push((number::<usize>(index)?, [name, content?])),
        }
    }

    // Insert them among the headers, lowest index first. No header of the same name may follow,
    // because it would override the real field.
    placed.sort_unstable();
    let mut fields = header_fields(headers);
    for (index, field) in placed {
        let later_fields = fields.get(index..)?;
        if later_fields.iter().any(|[name, _]| *name == field[0]) {
            return None;
        }
        fields.insert(index, field);
    }
    Some(fields)
}
