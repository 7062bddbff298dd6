//! Generates message bodies from schemas, for tests.
//!
//! [`body`] generates a random valid body. It is *canonical*, which means that `kafka-protocol` can
//! decode it without a rewrite. [`dense`] generates the body with the most array elements for its
//! size, to test the memory limits.

use bytes::{BufMut, BytesMut};
use tailwater_codec::kafka::Write;

use super::REQUEST_SCHEMAS;
use super::schema::{Schema, Struct};
use crate::api::ApiKey;
use crate::testing::TestRng;

/// Generates a random request body for this API and version with [`body`].
pub(crate) fn request_body(api: ApiKey, version: i16, rng: &mut TestRng) -> Vec<u8> {
    body(
        REQUEST_SCHEMAS
            .schema(api, version)
            .expect("supported API version"),
        rng,
    )
}

/// Generates a random canonical body for `schema`, with small counts and ASCII strings. Fixed-size
/// fields contain only the bytes 0 and 1, so that booleans round-trip.
pub(super) fn body(schema: &Schema, rng: &mut TestRng) -> Vec<u8> {
    let mut out = BytesMut::new();
    put(schema, rng, &mut out);
    out.to_vec()
}

fn put(schema: &Schema, rng: &mut TestRng, out: &mut BytesMut) {
    match schema {
        Schema::Fixed(bytes) => {
            for _ in 0..*bytes {
                out.put_u8(rng.below(2) as u8);
            }
        }
        Schema::Str { lengths, nullable } => {
            let text = "some-topic.name_1".get(..rng.below(17));
            let null = *nullable && rng.below(3) == 0;
            out.put_nullable_str(*lengths, text.filter(|_| !null));
        }
        Schema::Bytes { lengths, nullable } => {
            if *nullable && rng.below(3) == 0 {
                out.put_null_array(*lengths);
            } else {
                let count = rng.below(40);
                out.put_count(*lengths, count);
                out.put_bytes(rng.next() as u8, count);
            }
        }
        Schema::Array(array) => {
            if array.nullable && rng.below(3) == 0 {
                out.put_null_array(array.lengths);
                return;
            }
            let count = rng.below(4);
            out.put_count(array.lengths, count);
            for _ in 0..count {
                put(&array.element, rng, out);
            }
        }
        Schema::Struct(fields) => put_struct(fields, rng, out),
    }
}

fn put_struct(fields: &Struct, rng: &mut TestRng, out: &mut BytesMut) {
    if fields.nullable {
        if rng.below(3) == 0 {
            out.put_i8(-1);
            return;
        }
        out.put_i8(1);
    }
    for field in &fields.fields {
        put(field, rng, out);
    }
    let Some(known) = &fields.tagged else {
        return;
    };
    let some: Vec<_> = known.iter().filter(|_| rng.below(2) == 0).collect();
    out.put_varint(some.len() as u32);
    for (tag, schema) in some {
        let mut value = BytesMut::new();
        put(schema, rng, &mut value);
        out.put_tagged_field(*tag, &value);
    }
}

/// Generates a body whose first array has as many minimal elements as fit in about `bytes` bytes.
pub(super) fn dense(schema: &Schema, bytes: usize) -> Vec<u8> {
    let mut out = BytesMut::new();
    put_dense(schema, bytes, &mut out);
    out.to_vec()
}

fn put_dense(schema: &Schema, bytes: usize, out: &mut BytesMut) {
    match schema {
        Schema::Fixed(count) => out.put_bytes(0, *count),
        Schema::Str { lengths, .. } => out.put_str(*lengths, ""),
        Schema::Bytes { lengths, .. } => out.put_count(*lengths, 0),
        Schema::Array(array) => {
            let count = bytes / array.element_bytes_min;
            out.put_count(array.lengths, count);
            for _ in 0..count {
                put_dense(&array.element, 0, out);
            }
        }
        Schema::Struct(fields) => {
            if fields.nullable {
                out.put_i8(1);
            }
            for field in &fields.fields {
                put_dense(field, bytes, out);
            }
            if fields.tagged.is_some() {
                out.put_u8(0);
            }
        }
    }
}
