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
