//! Fuzzes the decoding of ClusterRpc payloads, as requests and as responses. Decoding must stay
//! within its memory limit, and a decoded message must survive being encoded and decoded again.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tailwater_cluster::fuzzing::{
    encode_request, encode_response, reencode_request, reencode_response,
};
use tailwater_fuzz::controller::{Cluster, Step};
use tailwater_fuzz::memory::bounded;
use tailwater_fuzz::{controller_samples, seeds};

/// The memory allowed per byte of input. Each of a few nested lists may reserve an item for every
/// byte.
const EXPANSION_MAX: usize = 256;
/// The memory allowed for any input.
const FIXED_BYTES: usize = 16 << 10;
/// Longer messages are not decoded again, because that could need a worker thread.
const ROUND_TRIP_BYTES_MAX: usize = 4 << 10;

fn samples() -> Vec<Vec<u8>> {
    let formed = Cluster::formed();
    let mut seeds = Vec::new();
    for history in controller_samples::histories() {
        let mut leader = formed.leader.clone();
        for step in history {
            if let Step::Request(request) | Step::Current(request) = &step {
                seeds.push(encode_request(request.clone()).to_vec());
            }
            let (_, response) = leader.step(step);
            seeds.extend(response.map(|response| encode_response(response).to_vec()));
        }
    }
    seeds
}

fn check(payload: &[u8]) {
    let limit = FIXED_BYTES + EXPANSION_MAX * payload.len();
    for reencode in [reencode_request, reencode_response] {
        let encoded = bounded("decoding", limit, || reencode(payload));
        if let Some(encoded) = encoded.filter(|bytes| bytes.len() <= ROUND_TRIP_BYTES_MAX) {
            assert_eq!(reencode(&encoded), Some(encoded));
        }
    }
}

fuzz_target!(init: seeds::offer(samples), |input: &[u8]| {
    check(input);
    // Most mutations leave the wrong length in front of the header.
    if let Some((&[version, ..], header)) = input.split_first_chunk::<5>() {
        let length = (header.len() as u32).to_le_bytes();
        check(&[&[version], &length[..], header].concat());
    }
});
