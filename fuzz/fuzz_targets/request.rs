//! Fuzzes every request decoder. The first four bytes select the API and version. Decoding must
//! finish within the memory limit that prevalidation guarantees, and a decoded request must
//! round-trip through kafka-protocol's encoder.
#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::memory::bounded;
use tailwater_fuzz::request::{encoded, row, rows};
use tailwater_wire::prevalidate::{check, decoded_bytes_max};
use tailwater_wire::{ApiKey, Request, RequestFrame};

fuzz_target!(init: {
    for (api, version) in rows() {
        let _ = check(api, version, Bytes::new());
    }
}, |input: &[u8]| {
    let &[k, l, v, w, ref rest @ ..] = input else {
        return;
    };
    let (api, version) = row([k, l], [v, w]);
    let mut frame = BytesMut::with_capacity(input.len());
    frame.extend_from_slice(&api.key().to_be_bytes());
    frame.extend_from_slice(&version.to_be_bytes());
    frame.extend_from_slice(rest);
    let frame = frame.freeze();
    // Header decoding must not copy any data.
    let Ok(read) = bounded("the header", 256, || RequestFrame::decode(&frame)) else {
        return;
    };
    let body = frame.slice(read.body_offset..);
    let prevalidated = check(api, version, body.clone());
    let limit = decoded_bytes_max(body.len());
    let decoded = bounded("a request", limit, || Request::decode(&read.header, body.clone()));
    if !matches!(api, ApiKey::Produce | ApiKey::Fetch) && prevalidated.is_err() {
        assert!(decoded.is_err(), "{api:?} {version}: decoded despite failed prevalidation");
    }
    let Ok(request) = decoded else {
        return;
    };
    if let Some(written) = encoded(&request, version) {
        // Pad to the original length, so that the same memory limit applies.
        let mut padded = written.to_vec();
        padded.resize(written.len().max(body.len()), 0);
        let again = Request::decode(&read.header, padded.into());
        let first = Ok(request);
        // A quota value may be NaN, which is not equal to itself, so fall back to comparing the
        // debug output.
        if again != first {
            assert_eq!(format!("{again:?}"), format!("{first:?}"), "{api:?} {version}");
        }
    }
});
