//! Request and response headers.
//!
//! The server calls [`RequestFrame::decode`] on each frame to learn the API, the version and where
//! the body starts. It keeps the [`RequestHeader`] until it responds, because the response's header
//! and layout depend on it.

use bytes::{BufMut, BytesMut};
use tailwater_codec::kafka::{LengthEncoding, Reader};

use crate::api::ApiKey;
use crate::error::WireError;

/// The request header fields that are needed to encode the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestHeader {
    /// The request's API.
    pub api: ApiKey,
    /// The API version. Always a supported version, except for ApiVersions, where it can be any
    /// value.
    pub version: i16,
    /// The client's correlation ID, echoed in the response.
    pub correlation_id: i32,
}

/// A request frame whose header has been decoded.
#[derive(Debug, Clone)]
pub struct RequestFrame<'a> {
    /// The decoded request header.
    pub header: RequestHeader,
    /// The raw client ID, which may be invalid UTF-8.
    pub client_id: Option<&'a [u8]>,
    /// The byte position of the body in the frame.
    pub body_offset: usize,
}

impl<'a> RequestFrame<'a> {
    /// Decodes the header of a request frame.
    ///
    /// An unknown API or unsupported version is an error (Kafka closes the connection). The
    /// exception is an unsupported version of ApiVersions, which must get a response.
    #[inline]
    pub fn decode(frame: &'a [u8]) -> Result<Self, WireError> {
        // The header allocates nothing; the limit caps the number of its tagged fields.
        let mut reader = Reader::with_limit(frame, crate::prevalidate::DECODED_BYTES_FLOOR);
        let api = ApiKey::try_from(reader.i16()?)?;
        let version = reader.i16()?;
        let correlation_id = reader.i32()?;
        if !api.row().served.contains(version) && api != ApiKey::ApiVersions {
            return Err(WireError::UnsupportedVersion { api, version });
        }

        // The client ID has a 16-bit length in every header version, including the flexible one.
        let client_id = reader.nullable_str_bytes(LengthEncoding::Fixed)?;

        // Skip the header's tagged fields. Returning `false` marks a tag as unknown.
        if api.is_flexible(version) {
            reader.tagged(|_, _| Ok(false))?;
        }

        Ok(RequestFrame {
            header: RequestHeader {
                api,
                version,
                correlation_id,
            },
            client_id,
            body_offset: reader.position(),
        })
    }
}

impl RequestHeader {
    /// Writes a zero placeholder for the length prefix, followed by the response header.
    pub(crate) fn begin_response(&self, buffer: &mut BytesMut) {
        // Write both fields at once: the upper 32 bits are the length placeholder.
        buffer.put_u64(self.correlation_id.cast_unsigned().into());

        // A flexible header ends with an empty tagged-field section.
        if self.api.response_header_is_flexible(self.version) {
            buffer.put_u8(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kafka_protocol::messages::RequestHeader as CodecHeader;
    use kafka_protocol::protocol::Encodable;
    use proptest::prelude::*;

    use super::*;
    use crate::StrBytes;
    use crate::testing::rows;

    fn frame(api_key: i16, version: i16, rest: &[u8]) -> Bytes {
        let mut frame = BytesMut::new();
        frame.put_i16(api_key);
        frame.put_i16(version);
        frame.put_i32(7);
        frame.put_slice(rest);
        frame.freeze()
    }

    #[test]
    fn decodes_kafka_protocol_headers_in_every_version() {
        for (api, version) in rows() {
            for client_id in [None, Some(StrBytes::from_static_str("a client"))] {
                let mut bytes = BytesMut::new();
                CodecHeader::default()
                    .with_request_api_key(api.key())
                    .with_request_api_version(version)
                    .with_correlation_id(-5)
                    .with_client_id(client_id.clone())
                    .encode(&mut bytes, if api.is_flexible(version) { 2 } else { 1 })
                    .unwrap();
                bytes.put_slice(b"body");
                let frame_bytes = bytes.freeze();
                let frame = RequestFrame::decode(&frame_bytes).unwrap();
                assert_eq!(
                    frame.header,
                    RequestHeader {
                        api,
                        version,
                        correlation_id: -5
                    }
                );
                assert_eq!(frame.client_id, client_id.as_deref().map(str::as_bytes));
                assert_eq!(frame_bytes.slice(frame.body_offset..), "body");
            }
        }
    }

    #[test]
    fn accepts_client_id_with_invalid_utf8_or_negative_length() {
        let frame_bytes = frame(18, 0, b"\0\x02\xff\xfe");
        let decoded = RequestFrame::decode(&frame_bytes).unwrap();
        assert_eq!(decoded.client_id, Some(&b"\xff\xfe"[..]));
        let frame_bytes = frame(18, 0, b"\xff\xfb");
        let decoded = RequestFrame::decode(&frame_bytes).unwrap();
        assert_eq!(decoded.client_id, None);
    }

    #[test]
    fn rejects_unknown_api_and_unsupported_version() {
        let rejected = |api_key, version| {
            RequestFrame::decode(&frame(api_key, version, b"\xff\xff\0")).unwrap_err()
        };
        assert_eq!(rejected(999, 0), WireError::UnknownApi { api_key: 999 });
        assert_eq!(rejected(-1, 0), WireError::UnknownApi { api_key: -1 });
        for (api, version) in [
            (ApiKey::Produce, 2),
            (ApiKey::Produce, 14),
            (ApiKey::Metadata, 14),
            (ApiKey::Metadata, -1),
        ] {
            assert_eq!(
                rejected(api.key(), version),
                WireError::UnsupportedVersion { api, version }
            );
        }
    }

    #[test]
    fn accepts_any_version_of_api_versions() {
        for version in [-1, 5, 99, i16::MAX] {
            let frame_bytes = frame(18, version, b"\xff\xff\0junk");
            let decoded = RequestFrame::decode(&frame_bytes).unwrap();
            assert_eq!(
                (decoded.header.api, decoded.header.version),
                (ApiKey::ApiVersions, version)
            );
        }
        // An unknown version's header is parsed as a flexible one. Kafka also closes the connection
        // on this input.
        assert!(RequestFrame::decode(&frame(18, 9, b"\xff\xff")).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = RequestFrame::decode(&Bytes::from(bytes.clone()));
            for (api, version) in rows() {
                let mut all = frame(api.key(), version, &[]).to_vec();
                all.extend_from_slice(&bytes);
                let _ = RequestFrame::decode(&Bytes::from(all));
            }
        }
    }
}
