//! Fuzzes the gRPC gateway's framing, decompression and decoding of produce requests.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::seeds;

/// One record with a value and a header.
const SEED: &[u8] = b"\0\0\0\0\x0d\x0a\x01t\x12\x08\x12\x01v\x1a\x03\x0a\x01h";

fuzz_target!(init: seeds::offer(|| vec![SEED.to_vec()]), |input: &[u8]| {
    tailwater_grpc::fuzz(input);
});
