//! A builder for raw request frames: for malformed requests in tests, and for hot paths that patch
//! an encoded request instead of encoding it again.

use tailwater_codec::kafka::{LengthEncoding, Write};

/// A builder that appends fields in Kafka's wire encoding.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Frame {
    bytes: Vec<u8>,
    is_request: bool,
}

impl Frame {
    /// The byte position of the correlation ID in a request frame.
    pub const CORRELATION_AT: usize = 8;

    /// Starts a request with a non-flexible header and correlation ID 0.
    #[must_use]
    pub fn request(api_key: i16, version: i16, client_id: &str) -> Self {
        let frame = Self {
            bytes: vec![0; 4],
            is_request: true,
        };
        frame.i16(api_key).i16(version).i32(0).text(client_id)
    }

    /// Starts a byte sequence without a length prefix or header, such as a nested structure.
    #[must_use]
    pub fn bare() -> Self {
        Self::default()
    }

    /// Appends bytes unchanged.
    #[must_use]
    pub fn raw(mut self, bytes: &[u8]) -> Self {
        self.bytes.extend_from_slice(bytes);
        self
    }

    /// Appends an `INT8`.
    #[must_use]
    pub fn i8(self, value: i8) -> Self {
        self.raw(&value.to_be_bytes())
    }

    /// Appends an `INT16`.
    #[must_use]
    pub fn i16(self, value: i16) -> Self {
        self.raw(&value.to_be_bytes())
    }

    /// Appends an `INT32`.
    #[must_use]
    pub fn i32(self, value: i32) -> Self {
        self.raw(&value.to_be_bytes())
    }

    /// Appends an `INT64`.
    #[must_use]
    pub fn i64(self, value: i64) -> Self {
        self.raw(&value.to_be_bytes())
    }

    /// Appends an array length.
    ///
    /// # Panics
    /// Panics if `count` exceeds `i32::MAX`.
    #[must_use]
    pub fn count(mut self, count: usize) -> Self {
        self.bytes.put_count(LengthEncoding::Fixed, count);
        self
    }

    /// Appends a string with a 16-bit length.
    ///
    /// # Panics
    /// Panics if the length exceeds `i16::MAX`.
    #[must_use]
    pub fn text(mut self, text: &str) -> Self {
        self.bytes.put_str(LengthEncoding::Fixed, text);
        self
    }

    /// Appends bytes with a 32-bit length.
    ///
    /// # Panics
    /// Panics if the length exceeds `i32::MAX`.
    #[must_use]
    pub fn bytes(self, bytes: &[u8]) -> Self {
        self.count(bytes.len()).raw(bytes)
    }

    /// Appends an unsigned varint. Flexible versions use it for compact lengths (length plus one)
    /// and for the number of tagged fields.
    ///
    /// # Panics
    /// Panics if `value` exceeds `u32::MAX`.
    #[must_use]
    pub fn varint(mut self, value: usize) -> Self {
        self.bytes
            .put_varint(u32::try_from(value).expect("varint must fit in a u32"));
        self
    }

    /// Appends a compact string.
    #[must_use]
    pub fn compact(mut self, text: &str) -> Self {
        self.bytes.put_str(LengthEncoding::Compact, text);
        self
    }

    /// Returns the current length, which is the position of the next field.
    #[must_use]
    pub fn at(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the encoded bytes, with the length prefix filled in for a request.
    ///
    /// # Panics
    /// Panics if the length exceeds `i32::MAX`.
    #[must_use]
    pub fn end(mut self) -> Vec<u8> {
        if self.is_request {
            let length =
                i32::try_from(self.bytes.len() - 4).expect("frame length must fit in an i32");
            self.bytes[..4].copy_from_slice(&length.to_be_bytes());
        }
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::ProduceRequest;
    use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
    use kafka_protocol::protocol::StrBytes;

    use super::*;

    #[test]
    fn raw_frame_matches_codec_encoding() {
        let raw_frame = Frame::request(0, 7, "me").i16(-1).i16(1).i32(5).count(1);
        let raw_frame = raw_frame.text("t").count(1).i32(3).bytes(b"records").end();
        let data = PartitionProduceData::default()
            .with_index(3)
            .with_records(Some(b"records".as_slice().into()));
        let topic = TopicProduceData::default()
            .with_name(StrBytes::from_static_str("t").into())
            .with_partition_data(vec![data]);
        let request = ProduceRequest::default()
            .with_transactional_id(None)
            .with_acks(1)
            .with_timeout_ms(5)
            .with_topic_data(vec![topic]);
        let encoded = crate::frame_of(7, 0, &StrBytes::from_static_str("me"), &request);
        assert_eq!(encoded.unwrap(), raw_frame);
    }
}
