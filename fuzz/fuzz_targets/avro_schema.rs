//! Fuzzes the Avro parser, compatibility checker and record conversion. The harness is in the
//! `schema` module.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::{schema, seeds};
use tailwater_schema::SchemaType;

fuzz_target!(init: seeds::offer(|| schema::seeds(SchemaType::Avro)), |input: &[u8]| {
    schema::run(SchemaType::Avro, input);
});
