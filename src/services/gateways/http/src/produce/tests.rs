use super::*;

fn fingerprint(query: &str, header: &'static str, body: &'static str) -> [u8; 16] {
    let mut headers = HeaderMap::new();
    headers.insert(header, HeaderValue::from_static("x"));
    let submission = Submission {
        topic: "t".into(),
        is_batch: false,
        query: Some(query.to_owned()),
        headers,
        body: body.into(),
    };
    submission.fingerprint()
}

#[test]
fn fingerprint_covers_only_what_decides_the_record() {
    let original = fingerprint("key=a&partition=1", "date", "v");
    assert_eq!(original, fingerprint("partition=1&key=%61", "via", "v"));
    assert_ne!(original, fingerprint("key=b&partition=1", "date", "v"));
    assert_ne!(original, fingerprint("key=a&partition=1", "date", "w"));
    let with_header = fingerprint("key=a&partition=1", "kafka-header-h", "v");
    assert_ne!(original, with_header);
}

/// Returns the fingerprint of a request that is written as `PATH?QUERY HEADER=VALUE...`.
fn fingerprint_of(request: &'static str) -> [u8; 16] {
    let mut words = request.split(' ');
    let (path, query) = words.next().unwrap().split_once('?').unwrap();
    let mut headers = HeaderMap::new();
    for header in words {
        let (name, value) = header.split_once('=').unwrap();
        headers.append(name, HeaderValue::from_static(value));
    }

    let submission = Submission {
        topic: "t".into(),
        is_batch: path == "batch",
        query: Some(query.to_owned()),
        headers,
        body: Bytes::new(),
    };
    submission.fingerprint()
}

#[test]
fn retry_may_reorder_only_what_does_not_change_the_record() {
    let rows = [
        (
            "? kafka-header-a=1 kafka-header-b=2",
            "? kafka-header-b=2 kafka-header-a=1",
            true,
        ),
        ("? authorization=old", "? authorization=new", true),
        ("?key=a+b", "?key=a%20b", true),
        (
            "? kafka-header-a=1 kafka-header-a=2",
            "? kafka-header-a=2 kafka-header-a=1",
            false,
        ),
        ("? kafka-header-a=1", "? kafka-header-a=2", false),
        ("? kafka-header-ab=c", "? kafka-header-a=bc", false),
        ("? kafka-header-key=a", "?key=a", false),
        ("?", "?key=", false),
        ("?schema=latest", "?schema=1", false),
        ("?", "batch?", false),
    ];
    for (first, second, is_retry) in rows {
        assert_eq!(
            fingerprint_of(first) == fingerprint_of(second),
            is_retry,
            "{first} and {second}"
        );
    }
}

/// The header's pattern in the OpenAPI document.
#[test]
fn key_has_1_to_255_visible_ascii_characters() {
    let longest = "k".repeat(255);
    let too_long = "k".repeat(256);
    let rows = [
        ("k", true),
        ("!~", true),
        (&longest, true),
        (&too_long, false),
        ("", false),
        ("a b", false),
        ("a\tb", false),
        ("é", false),
    ];
    for (key, is_valid) in rows {
        let mut headers = HeaderMap::new();
        headers.insert(
            "idempotency-key",
            HeaderValue::from_bytes(key.as_bytes()).unwrap(),
        );
        match IdempotencyHeader::parse(&headers) {
            Ok(parsed) => assert!(is_valid && parsed.key == Some(key), "{key}"),
            Err(error) => assert!(!is_valid && error.status() == 400, "{key}"),
        }
    }
    assert_eq!(
        IdempotencyHeader::parse(&HeaderMap::new()).unwrap().key,
        None
    );
}
