//! The checks that the fuzz target and the property tests share.

use bytes::Bytes;
use tailwater_client::{Header, Record};

use crate::command::Command;
use crate::pubsub::Glob;
use crate::resp::{Decoder, request_bytes};
use crate::stream::{to_fields, to_record};

const REQUEST_BYTES_MAX: usize = 2048;

/// Valid inputs to start from.
pub const SEEDS: &[&str] = &[
    "*3\r\n$7\r\nPUBLISH\r\n$1\r\na\r\n$0\r\n\r\n",
    "HELLO 3 AUTH 'a\\'' \"\\x41\\n\" SETNAME b\r\n",
    "XADD s:1@partition=1 NOMKSTREAM MAXLEN ~ 5 LIMIT 1 7-* value 1 key 2 redis.layout 1,0,1\n",
    "XREVRANGE s (9-1 - COUNT 2\n",
    "XREAD COUNT 1 BLOCK 0 STREAMS a b $ 1-0\n",
    "XGROUP CREATE s g $ MKSTREAM ENTRIESREAD 1\n",
    "XREADGROUP GROUP g c NOACK STREAMS a b > 0\n",
    "XCLAIM s g c 5 1-1 2 IDLE 1 RETRYCOUNT 2 FORCE JUSTID LASTID 3\n",
    "XAUTOCLAIM s g c 5 (1-1 COUNT 2\n",
    "XPENDING s g IDLE 5 - + 9 c\n",
    "XINFO STREAM s FULL COUNT 1\n",
    "PSUBSCRIBE a*[^b-c\\]]?\n",
];

/// Gives a client's bytes to every parser.
///
/// # Panics
/// If the result depends on how the input is split, a request exceeds its limit, or an entry does
/// not round-trip.
pub fn check_input(input: &[u8]) {
    let whole = decode(input, usize::MAX);
    assert_eq!(whole, decode(input, 1));

    for request in whole.into_iter().flatten() {
        assert!(request_bytes(&request) <= REQUEST_BYTES_MAX);
        _ = Command::parse(&request);
        for pattern in &request {
            _ = Glob::compile(pattern).map(|glob| glob.matches(pattern));
        }
        check_fields(request.as_chunks().0);
    }
}

/// Decodes requests from `input`, which arrives in pieces of `chunk_bytes`. Stops at the first
/// error.
fn decode(input: &[u8], chunk_bytes: usize) -> Vec<Result<Vec<Bytes>, String>> {
    let mut decoder = Decoder::default();
    let mut buffer = Vec::new();
    let mut results = Vec::new();

    for chunk in input.chunks(chunk_bytes) {
        buffer.extend_from_slice(chunk);
        let mut rest = &buffer[..];
        while let Some(result) = decoder.decode(&mut rest, REQUEST_BYTES_MAX).transpose() {
            results.push(result.map_err(|error| error.to_string()));
            if results.last().is_some_and(Result::is_err) {
                return results;
            }
        }
        buffer = rest.to_vec();
    }
    results
}

/// Checks that an entry with these fields reads back unchanged.
fn check_fields(fields: &[[Bytes; 2]]) {
    assert_eq!(
        fields.as_flattened(),
        to_fields(&to_record(fields)).as_flattened()
    );

    // No header that a Kafka producer forges may hide the record's value.
    let headers = fields.iter().map(|[key, value]| Header {
        key: key.clone(),
        value: Some(value.clone()),
    });
    let record = Record {
        headers: headers.collect(),
        ..Record::new("real")
    };
    let value = to_fields(&record)
        .into_iter()
        .rfind(|[name, _]| *name == b"value");
    assert_eq!(value.map(|[_, value]| value), record.value.as_deref());
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::*;

    #[test]
    fn seeds_are_valid_commands() {
        for seed in SEEDS {
            let request = decode(seed.as_bytes(), 1)
                .remove(0)
                .expect("a valid request");
            assert!(Command::parse(&request).is_ok(), "{seed}");
        }
    }

    proptest! {
        #[test]
        fn mutated_requests_are_handled(seeds in vec(select(SEEDS), 1..4), changes in vec(any::<(Index, u8)>(), 0..4)) {
            let mut input = seeds.concat().into_bytes();
            for (index, byte) in changes {
                *index.get_mut(&mut input) = byte;
            }
            check_input(&input);
        }

        #[test]
        fn every_entry_round_trips(fields in vec(("key|value|redis\\.layout|a", "(1,[0-2]?,[0-2]?)?"), 1..6)) {
            check_fields(&Vec::from_iter(fields.into_iter().map(|(name, value)| [name.into(), value.into()])));
        }
    }
}
