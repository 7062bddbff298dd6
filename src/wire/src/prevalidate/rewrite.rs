//! Rewrites a validated message body in *canonical form*, the encoding that the `kafka-protocol`
//! crate expects.
//!
//! Kafka tolerates irregular input that `kafka-protocol` rejects or handles expensively. If
//! validation has found any, [`canonicalize`] copies the body field by field along its schema.
//! Strings become valid UTF-8, every null gets its standard encoding, and unknown tagged fields are
//! dropped. The result is at most three times the size of the input. Only bodies from newer or
//! non-conforming clients need rewriting.

use bytes::{BufMut, Bytes, BytesMut};
use tailwater_codec::kafka::{Reader, Write, truncate_str};

use super::schema::{Schema, Struct};

const VALIDATED: &str = "body was already validated";

/// Returns the canonical form of a body that has already been validated against `schema`.
pub(super) fn canonicalize(schema: &Schema, body: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(body.len());
    put(schema, &mut Reader::new(body), &mut out);
    out.freeze()
}

/// Copies one field from `reader` to `out` in canonical form.
fn put(schema: &Schema, reader: &mut Reader<'_>, out: &mut BytesMut) {
    match schema {
        Schema::Fixed(bytes) => out.put_slice(reader.take(*bytes).expect(VALIDATED)),
        Schema::Str { lengths, .. } => {
            let text = reader
                .nullable_str_bytes(*lengths)
                .expect(VALIDATED)
                .map(String::from_utf8_lossy);
            out.put_nullable_str(*lengths, text.as_deref().map(truncate_str));
        }
        Schema::Bytes { lengths, .. } => match reader.nullable_bytes(*lengths).expect(VALIDATED) {
            None => out.put_null_array(*lengths),
            Some(bytes) => out.put_bytes_field(*lengths, bytes),
        },
        Schema::Array(array) => {
            let count = reader.nullable_count(array.lengths, array.element_bytes_min, 0);
            match count.expect(VALIDATED) {
                None => out.put_null_array(array.lengths),
                Some(count) => {
                    out.put_count(array.lengths, count);
                    for _ in 0..count {
                        put(&array.element, reader, out);
                    }
                }
            }
        }
        Schema::Struct(fields) => put_struct(fields, reader, out),
    }
}

fn put_struct(fields: &Struct, reader: &mut Reader<'_>, out: &mut BytesMut) {
    // A nullable struct starts with a one-byte presence marker. Kafka reads any negative marker as
    // null. The canonical markers are -1 and 1.
    if fields.nullable {
        if reader.i8().expect(VALIDATED) < 0 {
            out.put_i8(-1);
            return;
        }
        out.put_i8(1);
    }

    for field in &fields.fields {
        put(field, reader, out);
    }
    if let Some(known) = &fields.tagged {
        put_tagged(known, reader, out);
    }
}

/// Copies a tagged-field section, keeping only the `known` tags.
fn put_tagged(known: &[(u32, Schema)], reader: &mut Reader<'_>, out: &mut BytesMut) {
    // Collect the fields in a separate buffer, because their count precedes them.
    let mut count = 0;
    let mut tags = BytesMut::new();
    let read = reader.tagged(|reader, tag| {
        let Some((_, schema)) = known.iter().find(|(known, _)| *known == tag) else {
            return Ok(false);
        };
        let mut value = BytesMut::new();
        put(schema, reader, &mut value);
        count += 1;
        tags.put_tagged_field(tag, &value);
        Ok(true)
    });
    read.expect(VALIDATED);

    out.put_varint(count);
    out.put_slice(&tags);
}
