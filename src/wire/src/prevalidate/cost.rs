//! Estimates the *working memory* of a request, which is the memory that handling it takes, from
//! its encoded body and without allocating.
//!
//! The server calls [`working_bytes`] before it decodes a request, to reserve that memory or to
//! reject the request. An array element of one byte on the wire becomes a decoded structure, an
//! entry in the handler's lists and a result in the response. The estimate covers all of these, and
//! is also a measure of CPU time.
//!
//! The elements of a few arrays are only data, without a result of their own, and a stock client
//! may send many more of them than there are partitions. They cost less: see [`element_cost`].
//!
//! The function walks through the body along its schema, and *charges* each element and string to
//! the reader. The reader adds up the charges, and fails once they exceed its limit.
//!
//! An allocator that meters each request would be exact, but it could not stop a handler midway and
//! would slow down the hot path.

use tailwater_codec::kafka::Reader;
use tailwater_codec::{DecodeError, MalformedReason};

use super::REQUEST_SCHEMAS;
use super::schema::{Schema, Struct};
use crate::api::ApiKey;
use crate::error::WireError;

/// The estimate for one array element, in bytes.
const ELEMENT_BYTES: usize = 512;

/// The estimate for a number that has no result. It exceeds the number's size, to cover the time
/// for checking the number.
const DATA_NUMBER_BYTES: usize = 16;

/// The estimate for a structure of up to 40 bytes that has no result: the structure, a copy, and
/// the allocation of a nested array.
const DATA_STRUCT_BYTES: usize = 112;

/// The most that one record adds to the estimate of a ShareFetch or ShareAcknowledge. That is when
/// the record has an acknowledgement batch of its own.
pub const ACKNOWLEDGED_RECORD_BYTES_MAX: usize = DATA_STRUCT_BYTES + DATA_NUMBER_BYTES;

/// The most that one partition adds to the estimate of a ShareFetch, without its records. That is
/// when it is its topic's only partition, and the request also forgets it and reports a gap in it.
pub const SHARE_PARTITION_BYTES_MAX: usize =
    2 * ELEMENT_BYTES + 2 * DATA_STRUCT_BYTES + DATA_NUMBER_BYTES;

/// Copies of a string that can exist at once: in the work list, an error message and the response.
const STRING_COPIES: usize = 4;

/// Handlers may repeat a string, such as a topic name, for each array element nested below it.
/// [`ELEMENT_BYTES`] already covers this many bytes of such a string.
const INHERITED_STRING_BYTES_FREE: usize = 128;

/// Returns the estimate in bytes for one element of the request array with this field path.
pub(super) fn element_cost(api: ApiKey, path: &str) -> usize {
    match (api, path) {
        (
            ApiKey::ShareFetch | ApiKey::ShareAcknowledge,
            "topics.partitions.acknowledgement_batches.acknowledge_types"
            | "forgotten_topics_data.partitions",
        ) => DATA_NUMBER_BYTES,
        (
            ApiKey::ShareFetch | ApiKey::ShareAcknowledge,
            "topics.partitions.acknowledgement_batches" | "forgotten_topics_data" | "reported_gaps",
        )
        // An owned partition becomes a structure with its topic's ID.
        | (ApiKey::ConsumerGroupHeartbeat, "topic_partitions.partitions") => DATA_STRUCT_BYTES,
        // These are copied once more if their topic is created.
        (ApiKey::StreamsGroupHeartbeat, _) if path.ends_with(".topic_configs") => {
            2 * DATA_STRUCT_BYTES
        }
        _ => ELEMENT_BYTES,
    }
}

/// Returns the estimated working memory of a request in bytes, not counting the frame itself.
///
/// # Errors
/// [`WireError::RequestTooLarge`] as soon as the estimate exceeds `bytes_max`, so the time taken is
/// proportional to `bytes_max` at most. [`WireError::Malformed`] if a length or count exceeds the
/// body.
pub fn working_bytes(
    api: ApiKey,
    version: i16,
    body: &[u8],
    bytes_max: usize,
) -> Result<usize, WireError> {
    let schema = REQUEST_SCHEMAS
        .schema(api, version)
        .ok_or(WireError::UnsupportedVersion { api, version })?;
    let mut reader = Reader::with_limit(body, bytes_max);
    match walk(api, schema, &mut reader, 0) {
        Ok(_) => Ok(reader.decoded_bytes()),
        Err(DecodeError {
            reason: MalformedReason::DecodedTooLarge { limit },
            ..
        }) => Err(WireError::RequestTooLarge { api, limit }),
        Err(error) => Err(error.into()),
    }
}

/// Charges the estimated memory of one field to `reader`.
///
/// Handlers repeat the strings of the enclosing structures for each array element, such as a topic
/// name in each partition's error. Each element therefore also costs `inherited` bytes. Returns the
/// bytes that this field adds to `inherited` for the following fields.
///
/// For example, a topic name of 200 bytes adds 4 * (200 - 128) = 288 bytes to each of its
/// partitions.
fn walk(
    api: ApiKey,
    schema: &Schema,
    reader: &mut Reader<'_>,
    inherited: usize,
) -> Result<usize, DecodeError> {
    match schema {
        Schema::Fixed(bytes) => _ = reader.take(*bytes)?,
        Schema::Str { lengths, .. } => {
            let text = reader.nullable_str_bytes(*lengths)?.unwrap_or_default();
            // Each invalid UTF-8 byte may become a three-byte replacement character.
            let expansion = if str::from_utf8(text).is_ok() { 1 } else { 3 };
            let bytes = text.len() * expansion;
            reader.charge(STRING_COPIES * bytes)?;
            return Ok(STRING_COPIES * bytes.saturating_sub(INHERITED_STRING_BYTES_FREE));
        }
        Schema::Bytes { lengths, .. } => {
            let bytes = reader.nullable_bytes(*lengths)?.unwrap_or_default();
            // Record batches stay in the frame. Other byte fields are copied.
            if api != ApiKey::Produce {
                reader.charge(bytes.len())?;
            }
        }
        Schema::Array(array) => {
            let count = reader.nullable_count(
                array.lengths,
                array.element_bytes_min,
                array.element_cost + inherited,
            )?;
            for _ in 0..count.unwrap_or(0) {
                walk(api, &array.element, reader, inherited)?;
            }
        }
        Schema::Struct(fields) => walk_struct(api, fields, reader, inherited)?,
    }
    Ok(0)
}

/// Charges the estimated memory of a struct's fields to `reader`, like [`walk`].
fn walk_struct(
    api: ApiKey,
    fields: &Struct,
    reader: &mut Reader<'_>,
    mut inherited: usize,
) -> Result<(), DecodeError> {
    // A negative presence marker means null.
    if fields.nullable && reader.i8()? < 0 {
        return Ok(());
    }

    for field in &fields.fields {
        inherited += walk(api, field, reader, inherited)?;
    }

    let Some(known) = &fields.tagged else {
        return Ok(());
    };

    // Returning `false` skips an unknown tagged field.
    reader.tagged(|reader, tag| {
        let Some((_, schema)) = known.iter().find(|(known, _)| *known == tag) else {
            return Ok(false);
        };
        walk(api, schema, reader, inherited)?;
        Ok(true)
    })
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;
    use tailwater_codec::kafka::flexible::Field;
    use tailwater_codec::messages as m;

    use super::*;

    /// A DescribeProducers v0 body with one topic.
    fn describe_producers(name_bytes: u8, partitions: u8) -> Vec<u8> {
        let mut body = vec![2];
        match name_bytes.checked_add(1) {
            Some(length @ ..0x80) => body.push(length),
            _ => body.extend([name_bytes.wrapping_add(1) | 0x80, 1]),
        }
        body.put_bytes(b't', name_bytes.into());
        body.push(partitions + 1);
        body.put_bytes(0, 4 * usize::from(partitions) + 2);
        body
    }

    #[test]
    fn counts_elements_and_strings() {
        let cost = working_bytes(
            ApiKey::DescribeProducers,
            0,
            &describe_producers(10, 3),
            9999,
        );
        assert_eq!(cost, Ok(4 * ELEMENT_BYTES + 40));
    }

    #[test]
    fn long_name_is_charged_for_each_nested_element() {
        let cost = working_bytes(
            ApiKey::DescribeProducers,
            0,
            &describe_producers(228, 3),
            9999,
        );
        assert_eq!(cost, Ok(4 * ELEMENT_BYTES + 4 * 228 + 3 * 4 * 100));
    }

    #[test]
    fn worst_share_fetch_costs_the_published_maximum() {
        // The tagged field of the gaps is charged once for each request.
        const TAG_BYTES: usize = 16;

        for (partitions, records) in [(1, 28_000), (10_000, 3)] {
            let batch = m::AcknowledgementBatch {
                acknowledge_types: vec![1],
                ..Default::default()
            };
            let topic = m::AcknowledgeTopic {
                partitions: vec![m::AcknowledgePartition {
                    partition_index: 0,
                    acknowledgement_batches: vec![batch; records],
                }],
                ..Default::default()
            };
            let forgotten = m::TopicIdPartitions {
                partitions: vec![0],
                ..Default::default()
            };
            let request = m::ShareFetchRequest {
                topics: vec![topic; partitions],
                forgotten_topics_data: vec![forgotten; partitions],
                reported_gaps: Some(vec![m::ShareGap::default(); partitions]),
                ..Default::default()
            };

            let cost = working_bytes(ApiKey::ShareFetch, 2, &request.encoded(2), usize::MAX);
            let each = SHARE_PARTITION_BYTES_MAX + records * ACKNOWLEDGED_RECORD_BYTES_MAX;
            assert_eq!(cost, Ok(TAG_BYTES + partitions * each));
        }
    }

    #[test]
    fn largest_topology_with_eight_configs_for_each_store_fits_in_8_mib() {
        let config = m::KeyValue {
            key: "message.timestamp.type".into(),
            value: "CreateTime".into(),
        };
        let changelog = m::InternalTopic {
            name: "application-KSTREAM-AGGREGATE-STATE-STORE-0000000001-changelog".into(),
            topic_configs: vec![config; 8],
            ..Default::default()
        };
        let subtopology = m::Subtopology {
            state_changelog_topics: vec![changelog; 2000],
            ..Default::default()
        };
        let request = m::StreamsGroupHeartbeatRequest {
            topology: Some(m::Topology {
                epoch: 0,
                subtopologies: vec![subtopology],
            }),
            ..Default::default()
        };
        let body = request.encoded(0);
        working_bytes(ApiKey::StreamsGroupHeartbeat, 0, &body, 8 << 20).unwrap();
    }

    #[test]
    fn rejects_request_above_limit() {
        let api = ApiKey::DescribeProducers;
        let limit = 4 * ELEMENT_BYTES;
        let cost = working_bytes(api, 0, &describe_producers(10, 3), limit);
        assert_eq!(cost, Err(WireError::RequestTooLarge { api, limit }));
    }
}
