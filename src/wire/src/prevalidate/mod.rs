//! Prevalidation: checks a message body against its schema before the `kafka-protocol` crate
//! decodes it.
//!
//! `kafka-protocol` allocates whatever an array count declares, so a four-byte body could abort the
//! process. Prevalidation traverses the body using the schema of its API and version, and accepts
//! it only if:
//! - every length fits in the remaining bytes, as does every count multiplied by the minimum
//!   element size;
//! - no non-nullable field is null;
//! - the decoded size is within [`decoded_bytes_max`].
//!
//! Kafka tolerates some input that `kafka-protocol` rejects or handles expensively: invalid UTF-8,
//! negative lengths other than -1, presence markers other than 1 and -1, and unknown tagged fields.
//! Such a body is rewritten in canonical form, so `kafka-protocol` sees only canonical bodies. As
//! in Kafka, trailing bytes are ignored.
//!
//! The request schemas are in `messages.txt`; a test checks that they cover exactly the API table.
//! No schema is recursive, which limits the nesting depth.

mod cost;
mod parse;
pub mod response;
mod rewrite;
mod schema;
mod walk;

#[cfg(test)]
pub(crate) mod generate;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use bytes::Bytes;
use tailwater_codec::kafka::Reader;

use crate::api::ApiKey;
use crate::error::WireError;
pub use cost::{ACKNOWLEDGED_RECORD_BYTES_MAX, SHARE_PARTITION_BYTES_MAX, working_bytes};
use schema::{Schema, SchemaTable};

/// The maximum ratio of a body's decoded size to its encoded size. Without empty names, the highest
/// ratio is 24: in a Metadata request with one-letter topic names, each 3-byte name decodes into a
/// 72-byte struct.
pub const DECODED_FACTOR: usize = 32;

/// The decoded size in bytes that is allowed for any body, however short.
pub const DECODED_BYTES_FLOOR: usize = 16 * 1024;

/// Returns the maximum memory in bytes that decoding a body of `body_bytes` may allocate.
pub const fn decoded_bytes_max(body_bytes: usize) -> usize {
    body_bytes
        .saturating_mul(DECODED_FACTOR)
        .saturating_add(DECODED_BYTES_FLOOR)
}

static REQUEST_SCHEMAS: LazyLock<SchemaTable> = LazyLock::new(|| {
    SchemaTable::parse(include_str!("messages.txt"))
        .expect("built-in schemas are valid (checked by a test)")
});

/// Prevalidates a request body and returns its canonical form (usually the same bytes), which is
/// safe to decode.
pub fn check(api: ApiKey, version: i16, body: Bytes) -> Result<Bytes, WireError> {
    let schema = REQUEST_SCHEMAS
        .schema(api, version)
        .ok_or(WireError::UnsupportedVersion { api, version })?;
    check_against_schema(schema, body)
}

fn check_against_schema(schema: &Schema, body: Bytes) -> Result<Bytes, WireError> {
    let mut reader = Reader::with_limit(&body, decoded_bytes_max(body.len()));
    if walk::is_canonical(schema, &mut reader)? {
        Ok(body)
    } else {
        // The rewritten copy counts against the decoded-size limit too.
        reader.charge(body.len())?;
        Ok(rewrite::canonicalize(schema, &body))
    }
}
