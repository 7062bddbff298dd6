//! The mapping between an entry's fields and a record.
//!
//! A record reads as its headers, then `key`, then `value`. Those come last so that they win over headers of the same
//! names in clients that build a dictionary. An entry that would not read back like that gets a layout header.

use bytes::Bytes;
use tailwater_client::{Header, Record};

use crate::resp::number;

const KEY: &[u8] = b"key";
const VALUE: &[u8] = b"value";
/// The name of a last header that holds `1,KEY,VALUE`: the format's version, and the index of each of the two fields.
/// An absent field has an empty index.
const LAYOUT_HEADER: &[u8] = b"redis.layout";

/// A name and a value.
type Field<'a> = [&'a [u8]; 2];

/// Returns a record for which [`to_fields`] returns `fields`.
pub(crate) fn to_record(fields: &[[Bytes; 2]]) -> Record {
    let indexes =
        [KEY, VALUE].map(|wanted| fields.iter().rposition(|[name, _]| name[..] == *wanted));
    let [key, value] = indexes.map(|index| index.map(|it| fields[it][1].clone()));
    let others = fields
        .iter()
        .enumerate()
        .filter(|(index, _)| !indexes.contains(&Some(*index)));
    let headers = others.map(|(_, [name, value])| Header {
        key: name.clone(),
        value: Some(value.clone()),
    });
    let mut record = Record {
        key,
        value,
        headers: headers.collect(),
        ..Record::default()
    };
    if record.key.is_some() && !record.headers.is_empty() {
        // Compaction would delete a tombstone, and the other fields with it.
        record.value.get_or_insert_default();
    }
    if !fields
        .iter()
        .map(|[name, value]| [&name[..], &value[..]])
        .eq(to_fields(&record))
    {
        let [key, value] = indexes.map(|index| index.map_or(String::new(), |it| it.to_string()));
        record.headers.push(Header {
            key: LAYOUT_HEADER.into(),
            value: Some(format!("1,{key},{value}").into()),
        });
    }
    record
}

/// Returns the fields of any record. A layout header that does not fit the record is an ordinary field.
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
        .map(|it| [&it.key[..], it.value.as_deref().unwrap_or_default()])
        .collect()
}

fn fields_by_layout(record: &Record) -> Option<Vec<Field<'_>>> {
    let (layout, headers) = record
        .headers
        .split_last()
        .filter(|(last, _)| last.key == LAYOUT_HEADER)?;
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
    placed.sort_unstable();
    let mut fields = header_fields(headers);
    for (index, field) in placed {
        if fields
            .get(index..)?
            .iter()
            .any(|[name, _]| *name == field[0])
        {
            return None;
        }
        fields.insert(index, field);
    }
    Some(fields)
}
