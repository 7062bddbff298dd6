//! The response of DeleteGroups, in all versions.
//!
//! Version 3 adds an error message for each group.

use bytes::{BufMut as _, BytesMut};
use kafka_protocol::protocol::StrBytes;
use tailwater_codec::kafka::flexible::Text;
use tailwater_codec::kafka::{LengthEncoding, Write as _, truncate_str};

use crate::response::{HEADER_BYTES_MAX, LENGTH_BYTES_MAX};
use crate::{Encoded, RequestHeader};

/// The first version with error messages.
const MESSAGES_FROM: i16 = 3;

/// A DeleteGroups response.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DeleteGroupsResponse {
    /// The time for which a quota throttles the client, in ms.
    pub throttle_time_ms: i32,
    /// The result for each group.
    pub results: Vec<GroupResult>,
}

/// The result of deleting one group.
#[derive(Debug, Clone, PartialEq)]
pub struct GroupResult {
    /// The group ID.
    pub group_id: StrBytes,
    /// Kafka's error code, or 0.
    pub error_code: i16,
    /// The reason for an error. Versions below 3 omit it.
    pub error_message: Option<Text>,
}

impl DeleteGroupsResponse {
    /// Returns the size in bytes of the buffer that [`Self::encode`] allocates.
    pub(crate) fn buffer_bytes(&self) -> usize {
        let result_bytes = |result: &GroupResult| {
            let message_bytes = result.error_message.as_deref().map_or(0, str::len);
            result.group_id.len() + 2 + message_bytes + 2 * LENGTH_BYTES_MAX + 1
        };
        let results_bytes: usize = self.results.iter().map(result_bytes).sum();
        HEADER_BYTES_MAX + 4 + LENGTH_BYTES_MAX + results_bytes + 1
    }

    /// Encodes the response.
    pub(crate) fn encode(&self, header: &RequestHeader) -> Encoded {
        let lengths = LengthEncoding::of(header.api.is_flexible(header.version));
        let mut buffer = BytesMut::with_capacity(self.buffer_bytes());
        header.begin_response(&mut buffer);

        buffer.put_i32(self.throttle_time_ms);
        buffer.put_array(lengths, &self.results, |buffer, result| {
            buffer.put_str(lengths, truncate_str(&result.group_id));
            buffer.put_i16(result.error_code);
            if header.version >= MESSAGES_FROM {
                let message = result.error_message.as_deref().map(truncate_str);
                buffer.put_nullable_str(lengths, message);
            }
            buffer.put_no_tags(lengths);
        });
        buffer.put_no_tags(lengths);
        Encoded::one(buffer)
    }
}
