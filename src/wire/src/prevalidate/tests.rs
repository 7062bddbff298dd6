//! Tests prevalidation against the API table, `kafka-protocol` and the observed behaviour of Kafka
//! 4.4.0.

use bytes::{BufMut, Bytes, BytesMut};
use proptest::prelude::*;
use tailwater_codec::MalformedReason;

use super::generate::{self, request_body};
use super::schema::{Schema, SchemaTable, Struct};
use super::{REQUEST_SCHEMAS, check, decoded_bytes_max};
use crate::Request;
use crate::api::ApiKey;
use crate::error::WireError;
use crate::testing::{TestRng, encode_by_codec, header, mutate, rows};

fn malformed_reason(api: ApiKey, version: i16, body: &[u8]) -> MalformedReason {
    match check(api, version, Bytes::copy_from_slice(body)) {
        Err(WireError::Malformed(error)) => error.reason,
        other => panic!("{api:?} {version}: {other:?}"),
    }
}

#[test]
fn schemas_cover_exactly_the_supported_versions() {
    let table = SchemaTable::parse(include_str!("messages.txt")).unwrap();
    assert!(table.rows().eq(rows()));
}

#[test]
fn flexible_schemas_match_the_api_table() {
    for (api, version) in rows() {
        let schema = REQUEST_SCHEMAS.schema(api, version).unwrap();
        let Schema::Struct(Struct {
            tagged,
            nullable: false,
            ..
        }) = schema
        else {
            panic!("{api:?} {version} is not a struct");
        };
        assert_eq!(
            tagged.is_some(),
            api.is_flexible(version),
            "{api:?} {version}"
        );
    }
}

#[test]
fn schema_parse_errors_report_the_line() {
    for (text, what) in [
        ("## 3 Produce", "unsupported API in heading"),
        ("0-1 ()", "schema before the first API heading"),
        ("## 3 Metadata\nx ()", "missing FIRST-LAST version range"),
        ("## 3 Metadata\n0-1 (a:i32", "missing space between fields"),
        ("## 3 Metadata\n0-1 (:i32)", "missing field name"),
        (
            "## 3 Metadata\n0-1 (a:i32)x",
            "trailing text after the schema",
        ),
        ("## 3 Metadata\n0-1 (a:i33)", "unknown field type"),
        ("## 3 Metadata\n0-1 (a:[i32)", "unterminated array"),
        (
            "## 3 Metadata\n0-1 (a:[(b:i8)])",
            "unknown in-memory size of array element",
        ),
        (
            "## 3 Metadata\n0-1 (topics:[()])",
            "array elements must take at least one byte, so that the frame size limits their count",
        ),
        (
            "## 3 Metadata\n0-1 (a:i8:i8)",
            "missing space between fields",
        ),
        (
            "## 3 Metadata\n0-1 ()\n1-2 ()",
            "duplicate schema for a version",
        ),
        ("## 3 Metadata\n0-1 (~{x=a:i8})", "tag is not a number"),
    ] {
        let error = SchemaTable::parse(text).unwrap_err();
        assert_eq!(error.what.to_string(), what, "{text}");
        assert_eq!(error.line, text.lines().count());
    }
}

#[test]
fn rejects_oversized_count_before_allocating() {
    for count in [0x7fff_ffff_u32, 1, 1000] {
        assert_eq!(
            malformed_reason(ApiKey::Metadata, 1, &count.to_be_bytes()),
            MalformedReason::CountTooLarge {
                count: count as usize,
                min_bytes_each: 2,
                remaining: 0
            }
        );
    }
    assert!(matches!(
        malformed_reason(ApiKey::Metadata, 9, &[0xff, 0xff, 0xff, 0xff, 0x0f]),
        MalformedReason::CountTooLarge { .. }
    ));
    assert!(matches!(
        malformed_reason(
            ApiKey::DescribeCluster,
            0,
            &[1, 0xff, 0xff, 0xff, 0xff, 0x0f]
        ),
        MalformedReason::CountTooLarge {
            min_bytes_each: 2,
            ..
        }
    ));
}

#[test]
fn rejects_count_only_if_elements_cannot_fit() {
    // A topic name takes at least two bytes, so a count of 2 is valid when four bytes remain.
    assert!(
        check(
            ApiKey::Metadata,
            1,
            Bytes::from_static(&[0, 0, 0, 2, 0, 0, 0, 0])
        )
        .is_ok()
    );
    for more in [3_u32, 4, 1000] {
        let body = [&more.to_be_bytes()[..], &[0; 4]].concat();
        let expected = MalformedReason::CountTooLarge {
            count: more as usize,
            min_bytes_each: 2,
            remaining: 4,
        };
        assert_eq!(malformed_reason(ApiKey::Metadata, 1, &body), expected);
    }
}

#[test]
fn rejects_null_in_non_nullable_field() {
    // Kafka 4.4.0 also rejects these requests, by closing the connection.
    assert_eq!(
        malformed_reason(ApiKey::Metadata, 0, &[0xff; 4]),
        MalformedReason::UnexpectedNull
    );
    assert_eq!(
        malformed_reason(ApiKey::ApiVersions, 3, &[0, 2, b'b', 0]),
        MalformedReason::UnexpectedNull
    );
    assert_eq!(
        malformed_reason(ApiKey::Metadata, 1, &[0, 0, 0, 1, 0xff, 0xff]),
        MalformedReason::UnexpectedNull
    );
    assert!(check(ApiKey::Metadata, 1, Bytes::from_static(&[0xff; 4])).is_ok());
}

#[test]
fn rejects_truncated_body_and_overlong_varint_or_string() {
    assert_eq!(
        malformed_reason(ApiKey::ApiVersions, 3, &[3, b'a']),
        MalformedReason::Truncated {
            needed: 2,
            remaining: 1
        }
    );
    assert_eq!(
        malformed_reason(ApiKey::Metadata, 9, &[0x81, 0x80, 0x80, 0x80, 0x80, 0]),
        MalformedReason::VarintTooLong
    );
    let mut long = vec![0x81, 0x80, 0x02];
    long.resize(40_000, b'a');
    assert_eq!(
        malformed_reason(ApiKey::ApiVersions, 3, &long),
        MalformedReason::StringTooLong(32_768)
    );
}

/// Kafka was observed to accept these requests, which `kafka-protocol` alone would reject.
#[test]
fn canonicalizes_input_that_kafka_tolerates() {
    let canonicalize =
        |api, version, body: &[u8]| check(api, version, Bytes::copy_from_slice(body)).unwrap();
    // Bytes after the message.
    let request = Request::decode(
        &header(ApiKey::Metadata, 1),
        Bytes::from_static(b"\xff\xff\xff\xffxx"),
    );
    assert!(matches!(request, Ok(Request::Metadata(m)) if m.topics.is_none()));
    // A negative count for null.
    assert_eq!(
        &*canonicalize(ApiKey::Metadata, 1, &[0xff, 0xff, 0xff, 0xfe]),
        &[0xff; 4]
    );
    // Invalid UTF-8.
    assert_eq!(
        &*canonicalize(ApiKey::Metadata, 1, b"\0\0\0\x01\0\x02\xff\xfe"),
        "\0\0\0\x01\0\x06\u{fffd}\u{fffd}".as_bytes()
    );
    // Unknown tagged fields.
    assert_eq!(
        &*canonicalize(ApiKey::Metadata, 9, b"\x01\0\0\0\x01\x63\x02ab"),
        b"\x01\0\0\0\0"
    );
    // A cursor's presence marker that is neither 1 nor -1.
    assert_eq!(
        &*canonicalize(
            ApiKey::DescribeTopicPartitions,
            0,
            b"\x01\0\0\0\x0a\x05\x02a\0\0\0\0\0\0"
        ),
        b"\x01\0\0\0\x0a\x01\x02a\0\0\0\0\0\0"
    );
    assert_eq!(
        &*canonicalize(ApiKey::DescribeTopicPartitions, 0, b"\x01\0\0\0\x0a\x80\0"),
        b"\x01\0\0\0\x0a\xff\0"
    );
    // A varint with bits beyond the 32nd.
    canonicalize(ApiKey::Metadata, 9, b"\x81\x80\x80\x80\x70\0\0\0\0");
}

#[test]
fn canonical_body_is_not_copied() {
    let body = Bytes::from_static(b"\0\0\0\x01\0\x02ab");
    assert_eq!(
        check(ApiKey::Metadata, 1, body.clone()).unwrap().as_ptr(),
        body.as_ptr()
    );
}

#[test]
fn rejects_many_empty_names_but_accepts_many_short_names() {
    let names = |name: &[u8], count: u32| {
        let mut body = BytesMut::new();
        body.put_u32(count);
        for _ in 0..count {
            body.put_u16(name.len() as u16);
            body.put_slice(name);
        }
        body.freeze()
    };
    assert!(check(ApiKey::Metadata, 1, names(b"", 200)).is_ok());
    assert!(check(ApiKey::Metadata, 1, names(b"a", 1_000_000)).is_ok());
    let body = names(b"", 1_000_000);
    let limit = decoded_bytes_max(body.len());
    assert_eq!(
        malformed_reason(ApiKey::Metadata, 1, &body),
        MalformedReason::DecodedTooLarge { limit }
    );
}

#[test]
fn requests_round_trip_through_kafka_protocol() {
    let mut rng = TestRng(1);
    for (api, version) in rows() {
        for _ in 0..200 {
            let body = request_body(api, version, &mut rng);
            let request =
                Request::decode(&header(api, version), Bytes::from(body.clone())).unwrap();
            if let Some(encoded) = encode_by_codec(&request, version) {
                assert_eq!(encoded, body, "{api:?} {version} {request:?}");
            }
        }
    }
}

/// Decodes a request and asserts that the allocated memory is within the limit.
fn decode_within_limit(api: ApiKey, version: i16, body: Bytes) {
    let limit = decoded_bytes_max(body.len()) as u64;
    let header = header(api, version);
    let prevalidated = check(api, version, body.clone());
    let mut decoded = None;
    let info =
        allocation_counter::measure(|| decoded = Some(Request::decode(&header, body.clone())));
    match decoded.unwrap() {
        // A malformed request may be rejected, but must also stay within the allocation limit.
        Err(WireError::Malformed(_)) => {}
        Err(error) => {
            panic!("{api:?} {version} {body:?} passed prevalidation but failed to decode: {error}")
        }
        Ok(_) => assert!(
            prevalidated.is_ok(),
            "{api:?} {version} {body:?}: {prevalidated:?}"
        ),
    }
    assert!(
        info.bytes_total <= limit,
        "{api:?} {version}: {} bytes allocated for {}, above {limit}: {body:?}",
        info.bytes_total,
        body.len()
    );
}

#[test]
fn densest_requests_are_decoded_within_the_limit() {
    for (api, version) in rows() {
        let schema = REQUEST_SCHEMAS.schema(api, version).unwrap();
        // Zero bytes encode empty strings and arrays, which gives the most elements per byte.
        for byte in [0, 1, 2, 0xff] {
            for bytes in [0, 100, 10_000, 300_000] {
                decode_within_limit(api, version, Bytes::from(vec![byte; bytes]));
            }
        }
        let dense = generate::dense(schema, 20_000);
        for shrink in 0..4 {
            let count = dense.len() >> shrink;
            decode_within_limit(api, version, Bytes::copy_from_slice(&dense[..count]));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn mutated_requests_are_decoded_within_the_limit(seed in any::<u64>()) {
        let mut rng = TestRng(seed);
        for (api, version) in rows() {
            let mut body = request_body(api, version, &mut rng);
            mutate(&mut body, &mut rng);
            decode_within_limit(api, version, Bytes::from(body));
        }
    }

    #[test]
    fn arbitrary_bytes_are_decoded_within_the_limit(body in prop::collection::vec(any::<u8>(), 0..200)) {
        for (api, version) in rows() {
            decode_within_limit(api, version, Bytes::from(body.clone()));
        }
    }

    #[test]
    fn rewritten_body_is_canonical(seed in any::<u64>()) {
        let mut rng = TestRng(seed);
        for (api, version) in rows() {
            let mut body = request_body(api, version, &mut rng);
            mutate(&mut body, &mut rng);
            if let Ok(canonical) = check(api, version, Bytes::from(body)) {
                let rechecked = check(api, version, canonical.clone()).unwrap();
                prop_assert_eq!(rechecked.as_ptr(), canonical.as_ptr());
            }
        }
    }
}
