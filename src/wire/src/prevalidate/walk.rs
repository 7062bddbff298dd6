//! Validates an untrusted message body against its schema, before the `kafka-protocol` crate
//! decodes it.
//!
//! [`is_canonical`] walks through the body without allocating. It checks every length and count,
//! and *charges* the memory that decoding would take to the reader, which fails at its limit. It
//! also detects whether the body is *canonical*: free of the irregularities that Kafka tolerates
//! and `kafka-protocol` does not, such as invalid UTF-8 or a null length of -2. The caller rewrites
//! a body that is not canonical.

use tailwater_codec::kafka::{LengthEncoding, Reader};
use tailwater_codec::{DecodeError, MalformedReason};

use super::schema::{Array, Schema, Struct};
use crate::access_changes::{ACCESS_CHANGES_TAG, IDENTITY_TAG, ROLES_TAG};
use crate::bucket_readers::BUCKET_READERS_TAG;
use crate::credential_check::CREDENTIAL_CHECK_TAG;
use crate::expected_topic::EXPECTED_TOPIC_TAG;
use crate::forwarding::FORWARDING_TAG;
use crate::holdings::HOLDINGS_TAG;
use crate::partition_traffic::TRAFFIC_TAG;
use crate::purge::PURGE_TAG;
use crate::remote_status::REMOTE_STATUS_TAG;
use crate::token_owner::TOKEN_OWNER_TAG;

/// Tailwater's private tags that a canonical body may keep although no schema lists them.
const PRIVATE_TAGS: [u16; 12] = [
    BUCKET_READERS_TAG,
    REMOTE_STATUS_TAG,
    TRAFFIC_TAG,
    HOLDINGS_TAG,
    TOKEN_OWNER_TAG,
    FORWARDING_TAG,
    CREDENTIAL_CHECK_TAG,
    IDENTITY_TAG,
    ACCESS_CHANGES_TAG,
    ROLES_TAG,
    EXPECTED_TOPIC_TAG,
    PURGE_TAG,
];

/// The memory charged for a private field, which `kafka-protocol` keeps in a node of a `BTreeMap`.
const MAP_NODE_BYTES: usize = 512;

/// Validates a body. Returns false if it is valid but must be canonicalized before `kafka-protocol`
/// decodes it.
pub(super) fn is_canonical(schema: &Schema, reader: &mut Reader<'_>) -> Result<bool, DecodeError> {
    match schema {
        Schema::Fixed(bytes) => reader.take(*bytes).map(|_| true),
        Schema::Str { lengths, nullable } => str_is_canonical(reader, *lengths, *nullable),
        Schema::Bytes { lengths, nullable } => {
            let start = reader.position();
            let before = reader.rest();
            match reader.nullable_bytes(*lengths)? {
                Some(_) => Ok(true),
                None if *nullable => Ok(null_is_canonical(before, *lengths, size_of::<i32>())),
                None => Err(MalformedReason::UnexpectedNull.at(start)),
            }
        }
        Schema::Array(array) => array_is_canonical(array, reader),
        Schema::Struct(fields) => struct_is_canonical(fields, reader),
    }
}

fn str_is_canonical(
    reader: &mut Reader<'_>,
    lengths: LengthEncoding,
    nullable: bool,
) -> Result<bool, DecodeError> {
    let start = reader.position();
    let before = reader.rest();
    match reader.nullable_str_bytes(lengths)? {
        Some(bytes) => {
            let canonical = std::str::from_utf8(bytes).is_ok();
            if !canonical {
                // Each invalid byte may expand to a three-byte replacement character, and the
                // buffer may be reallocated.
                reader.charge(8 * bytes.len())?;
            }
            Ok(canonical)
        }
        None if nullable => Ok(null_is_canonical(before, lengths, size_of::<i16>())),
        None => Err(MalformedReason::UnexpectedNull.at(start)),
    }
}

/// Returns whether the null at the start of `bytes` has the encoding that `kafka-protocol` expects.
/// `length_bytes` is the width of a non-compact length.
fn null_is_canonical(bytes: &[u8], lengths: LengthEncoding, length_bytes: usize) -> bool {
    match lengths {
        LengthEncoding::Fixed => bytes.iter().take(length_bytes).all(|byte| *byte == 0xff),
        LengthEncoding::Compact => true,
    }
}

fn array_is_canonical(array: &Array, reader: &mut Reader<'_>) -> Result<bool, DecodeError> {
    let start = reader.position();
    let before = reader.rest();
    let count =
        reader.nullable_count(array.lengths, array.element_bytes_min, array.element_bytes)?;
    let Some(count) = count else {
        return if array.nullable {
            Ok(null_is_canonical(before, array.lengths, size_of::<i32>()))
        } else {
            Err(MalformedReason::UnexpectedNull.at(start))
        };
    };

    // Fixed-size elements are always canonical, so skip them all at once.
    if let Some(bytes) = array.element.bytes_fixed() {
        // Cannot overflow: the count was already checked against the body size.
        return reader.take(count * bytes).map(|_| true);
    }

    let mut canonical = true;
    for _ in 0..count {
        canonical &= is_canonical(&array.element, reader)?;
    }
    Ok(canonical)
}

fn struct_is_canonical(fields: &Struct, reader: &mut Reader<'_>) -> Result<bool, DecodeError> {
    let mut canonical = true;

    // A nullable struct starts with a one-byte presence marker. Kafka accepts any marker, and reads
    // a negative one as null.
    if fields.nullable {
        let marker = reader.i8()?;
        canonical &= matches!(marker, 1 | -1);
        if marker < 0 {
            return Ok(canonical);
        }
    }

    for field in &fields.fields {
        canonical &= is_canonical(field, reader)?;
    }

    if let Some(known) = &fields.tagged {
        reader.tagged(|reader, tag| {
            let Some((_, schema)) = known.iter().find(|(known, _)| *known == tag) else {
                // A private field of Tailwater may stay. Any other unknown field must be dropped by
                // a rewrite. In both cases, returning `false` skips the value.
                if PRIVATE_TAGS.map(u32::from).contains(&tag) {
                    reader.charge(MAP_NODE_BYTES)?;
                } else {
                    canonical = false;
                }
                return Ok(false);
            };
            canonical &= is_canonical(schema, reader)?;
            Ok(true)
        })?;
    }
    Ok(canonical)
}
