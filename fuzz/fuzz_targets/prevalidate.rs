//! Fuzzes request prevalidation (the schema check before decoding) for every API and version.
//! Prevalidation must finish within its memory limit, and running it again on its own output must
//! succeed and change nothing. The first four bytes select the API and version.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::memory::bounded;
use tailwater_fuzz::request::row;
use tailwater_wire::prevalidate::{check, decoded_bytes_max};

fuzz_target!(init: {
    // Build the schema table up front, so that its memory does not count against an input's limit.
    let _ = check(tailwater_wire::ApiKey::ApiVersions, 0, Bytes::new());
}, |input: &[u8]| {
    let &[k, l, v, w, ref body @ ..] = input else {
        return;
    };
    let (api, version) = row([k, l], [v, w]);
    let body = Bytes::copy_from_slice(body);
    let limit = decoded_bytes_max(body.len());
    let passed = bounded("prevalidate", limit, || check(api, version, body.clone()));
    if let Ok(plain) = passed {
        // Pad to the original length: trailing bytes raise the memory limit, and prevalidation may
        // have removed them.
        let mut padded = plain.to_vec();
        padded.resize(plain.len().max(body.len()), 0);
        let again = check(api, version, padded.clone().into()).expect("it has passed before");
        assert!(again == plain || again == padded, "{again:?} of {plain:?}");
    }
});
