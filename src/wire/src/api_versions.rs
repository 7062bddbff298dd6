//! ApiVersions requests, and the responses that are built from the API table.
//!
//! As in Kafka 4.4.0, a request with an unsupported version gets a version 0 response with
//! UNSUPPORTED_VERSION and the supported versions of ApiVersions itself (KIP-511). The request
//! handler adds features and validates the client software name.

use std::net::IpAddr;

use bytes::Bytes;
use kafka_protocol::messages::api_versions_response::{ApiVersion, ApiVersionsResponse};
use kafka_protocol::protocol::StrBytes;
use tailwater_codec::kafka::LengthEncoding::Compact;
use tailwater_codec::kafka::Reader;

use crate::access_changes::{ACCESS_CHANGES_TAG, IDENTITY_TAG, parse_after};
use crate::api::ApiKey;
use crate::fields::{read_nullable_str, read_str};
use crate::forwarding::{FORWARDING_TAG, parse_client};
use crate::header::RequestHeader;
use crate::{Encoded, Response, WireError, encode_response, prevalidate};

/// Kafka's UNSUPPORTED_VERSION error code. Defined here because this crate builds the response to
/// an unsupported ApiVersions version; the broker crate defines all other error codes.
pub const UNSUPPORTED_VERSION: i16 = 35;

/// The first version that can name the cluster and the node which the client expects.
const EXPECTED_NODE_FROM: i16 = 5;

/// An ApiVersions request. Its fields are empty in the versions that lack them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ApiVersionsRequest {
    /// The name of the client's software (KIP-511).
    pub client_software_name: StrBytes,
    /// The version of the client's software (KIP-511).
    pub client_software_version: StrBytes,
    /// The ID of the cluster to which the client intends to connect (KIP-1242).
    pub cluster_id: Option<StrBytes>,
    /// The ID of the node to which the client intends to connect (KIP-1242).
    pub node_id: Option<i32>,
    /// The address of the client for which a proxy makes requests; see [`crate::forwarding`].
    pub forwarded_for: Option<IpAddr>,
    /// Whether a service asks for its connection's [identity](crate::access_changes::Identity).
    pub wants_identity: bool,
    /// The version after which a service asks for [changes](crate::access_changes).
    pub access_changes_after: Option<u64>,
}

impl ApiVersionsRequest {
    /// Prevalidates and decodes a request body.
    pub(crate) fn decode(header: &RequestHeader, body: Bytes) -> Result<Self, WireError> {
        let body = prevalidate::check(header.api, header.version, body)?;
        let mut request = Self::default();
        if !header.api.is_flexible(header.version) {
            return Ok(request);
        }

        let mut reader = Reader::new(&body);
        request.client_software_name = read_str(&mut reader, Compact, &body)?;
        request.client_software_version = read_str(&mut reader, Compact, &body)?;
        if header.version >= EXPECTED_NODE_FROM {
            request.cluster_id = read_nullable_str(&mut reader, Compact, &body)?;
            request.node_id = Some(reader.i32()?).filter(|node_id| *node_id != -1);
        }

        for _ in 0..reader.varint()? {
            let tag = reader.varint()?;
            let size = reader.varint()? as usize;
            let value = reader.take(size)?;
            if tag == u32::from(FORWARDING_TAG) {
                request.forwarded_for = parse_client(value);
            } else if tag == u32::from(IDENTITY_TAG) {
                request.wants_identity = true;
            } else if tag == u32::from(ACCESS_CHANGES_TAG) {
                request.access_changes_after = parse_after(value);
            }
        }
        Ok(request)
    }
}

/// Returns an ApiVersions response that lists every API in the API table.
pub fn response() -> ApiVersionsResponse {
    response_with(ApiKey::ALL)
}

/// Returns an ApiVersions response that lists only `apis`.
pub fn response_with(apis: &[ApiKey]) -> ApiVersionsResponse {
    ApiVersionsResponse::default().with_api_keys(apis.iter().copied().map(entry).collect())
}

/// Encodes the response to an ApiVersions request with an unsupported version.
pub fn unsupported_response(header: &RequestHeader) -> Encoded {
    let response = ApiVersionsResponse::default()
        .with_error_code(UNSUPPORTED_VERSION)
        .with_api_keys(vec![entry(ApiKey::ApiVersions)]);
    let header = RequestHeader {
        version: 0,
        ..*header
    };
    encode_response(&header, Response::ApiVersions(response))
        .expect("version 0 has all the fields that are set")
}

fn entry(api: ApiKey) -> ApiVersion {
    let row = api.row();
    ApiVersion::default()
        .with_api_key(row.key.key())
        .with_min_version(row.advertised.min)
        .with_max_version(row.advertised.max)
}

#[cfg(test)]
mod tests {
    use kafka_protocol::protocol::Decodable;

    use super::*;

    #[test]
    fn every_version_lists_the_api_table() {
        for version in ApiKey::ApiVersions.row().served.iter() {
            let header = RequestHeader {
                api: ApiKey::ApiVersions,
                version,
                correlation_id: 1,
            };
            let expected = response();
            let encoded =
                encode_response(&header, Response::ApiVersions(expected.clone())).unwrap();
            let mut body = encoded.pieces[0].slice(8..);
            assert_eq!(
                ApiVersionsResponse::decode(&mut body, version.min(4)).unwrap(),
                expected
            );
            assert!(body.is_empty());
            let advertised = expected
                .api_keys
                .iter()
                .map(|key| (key.api_key, key.min_version, key.max_version));
            let table = ApiKey::ALL.iter().map(|api| {
                (
                    api.key(),
                    api.row().advertised.min,
                    api.row().advertised.max,
                )
            });
            assert!(advertised.eq(table));
        }
    }

    #[test]
    fn unsupported_version_response_matches_kafka_bytes() {
        let header = RequestHeader {
            api: ApiKey::ApiVersions,
            version: 9,
            correlation_id: 7,
        };
        let encoded = unsupported_response(&header);
        assert_eq!(encoded.total_bytes, 20);
        let expected = b"\0\0\0\x10\0\0\0\x07\0\x23\0\0\0\x01\0\x12\0\0\0\x05";
        assert_eq!(&*encoded.pieces[0], expected);
    }
}
