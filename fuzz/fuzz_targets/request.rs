//! Every request decoder. A frame's first four bytes are or pick API and version. Whatever the rest
//! is: an answer, within the memory that the skim promises; and what was decoded is decoded again
//! from what kafka-protocol encodes of it.
#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::memory::bounded;
use tailwater_fuzz::request::{encoded, row, rows};
use tailwater_wire::skim::{check, decoded_bytes_max};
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
    // Nothing of the header is copied.
    let Ok(read) = bounded("the header", 256, || RequestFrame::decode(&frame)) else {
        return;
    };
    let body = frame.slice(read.body_at..);
    let skimmed = check(api, version, body.clone());
    let limit = decoded_bytes_max(body.len());
    let decoded = bounded("a request", limit, || Request::decode(&read.header, body.clone()));
    if !matches!(api, ApiKey::Produce | ApiKey::Fetch) && skimmed.is_err() {
        assert!(decoded.is_err(), "{api:?} {version}: decoded what the skim refuses");
    }
    let Ok(request) = decoded else {
        return;
    };
    if let Some(written) = encoded(&request, version) {
        // No shorter than the first, so that it may take as much memory.
        let mut padded = written.to_vec();
        padded.resize(written.len().max(body.len()), 0);
        let again = Request::decode(&read.header, padded.into());
        let first = Ok(request);
        // A quota may be NaN, which equals nothing, but is printed the same each time.
        if again != first {
            assert_eq!(format!("{again:?}"), format!("{first:?}"), "{api:?} {version}");
        }
    }
});
