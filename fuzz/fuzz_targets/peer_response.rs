//! Fuzzes the decoding of another broker's responses and of the `ConsumerProtocol` messages inside
//! them. Decoding must stay within its memory limit, and kafka-protocol must accept every input
//! that passes prevalidation (the schema check before decoding). The first four bytes select the
//! API and version; the rest is the frame without its length prefix.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use tailwater_codec::consumer_protocol::{Assignment, ElementBudget, Subscription};
use tailwater_fuzz::memory::bounded;
use tailwater_fuzz::request::row;
use tailwater_wire::prevalidate::decoded_bytes_max;
use tailwater_wire::{ApiKey, WireError};

fn decode_all(api: ApiKey, version: i16, frame: &Bytes) -> Result<(), WireError> {
    let _ = Subscription::decode(frame, &mut ElementBudget::for_member());
    let _ = Assignment::decode(frame, &mut ElementBudget::for_member());
    (api.response_codec().decode)(version, frame)
}

fuzz_target!(init: {
    // Parse the schemas up front, so that their memory does not count against an input's limit.
    let _ = decode_all(ApiKey::ApiVersions, 0, &Bytes::from_static(&[0; 4]));
}, |input: &[u8]| {
    let &[k, l, v, w, ref frame @ ..] = input else {
        return;
    };
    let (api, version) = row([k, l], [v, w]);
    let frame = Bytes::copy_from_slice(frame);
    let limit = decoded_bytes_max(frame.len());
    let result = bounded("decoding", limit, || decode_all(api, version, &frame));
    assert!(!matches!(result, Err(WireError::Decode { .. })), "{result:?}");
});
