//! Fuzzes the GraphQL gateway's parsing, limits and validation.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tailwater_fuzz::seeds;

const SEEDS: [&str; 4] = [
    r#"{"query":"query($n:String!){topic(name:$n){id}}","variables":{"n":"t"}}"#,
    r#"mutation{produce(topic:"""t""",records:[{value:{text:"\u00e9"},timestamp:1}]){offset}}"#,
    r#"subscription{records(topic:"t"){...F}} fragment F on RecordEvent{a:position}"#,
    "query($v:Boolean=true){__schema{types{...@skip(if:$v){fields{name}}}}}",
];

fuzz_target!(init: seeds::offer(|| SEEDS.map(Vec::from).to_vec()), |input: &[u8]| {
    tailwater_graphql::fuzz(input);
});
