//! The skim of any body of any API and version: it answers, within its memory; what it lets pass it
//! lets pass again unchanged. The first four bytes are or pick API and version.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::memory::bounded;
use tailwater_fuzz::request::row;
use tailwater_wire::skim::{check, decoded_bytes_max};

fuzz_target!(init: {
    // The table of shapes is made once, and is nobody's request.
    let _ = check(tailwater_wire::ApiKey::ApiVersions, 0, Bytes::new());
}, |input: &[u8]| {
    let &[k, l, v, w, ref body @ ..] = input else {
        return;
    };
    let (api, version) = row([k, l], [v, w]);
    let body = Bytes::copy_from_slice(body);
    let limit = decoded_bytes_max(body.len());
    let passed = bounded("the skim", limit, || check(api, version, body.clone()));
    if let Ok(plain) = passed {
        // Bytes behind the message count for the limit of memory, and the skim may have cut them off.
        let mut padded = plain.to_vec();
        padded.resize(plain.len().max(body.len()), 0);
        let again = check(api, version, padded.clone().into()).expect("it has passed before");
        assert!(again == plain || again == padded, "{again:?} of {plain:?}");
    }
});
