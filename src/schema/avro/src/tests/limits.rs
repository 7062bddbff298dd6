//! Hostile schemas and records.

use proptest::prelude::*;
use proptest::sample::Index;
use tailwater_schema_format::{
    DEPTH_MAX, INCOMPATIBILITIES_MAX, RECORD_BYTES_MAX, SCHEMA_BYTES_MAX,
};

use super::*;
use crate::UnionStyle::{Plain, Tagged};

/// Returns a record whose only field is of the record before it.
fn link(index: usize) -> String {
    record(
        &format!("T{}", index + 1),
        &field("f", &format!("\"T{index}\"")),
    )
}

#[test]
fn a_long_chain_of_definitions_does_not_overflow_the_stack() {
    let chain = |leaf, part_length: usize| {
        let mut texts = vec![record("T0", &field("f", leaf))];
        texts.extend((0..10).map(|part| {
            format!(
                "[{}]",
                join(part * part_length..(part + 1) * part_length, link)
            )
        }));
        parse_with(&format!("\"T{}\"", 10 * part_length), &texts).unwrap()
    };
    let ints = chain(r#""int""#, 10_000);
    assert_eq!(ints.incompatibilities(&ints).unwrap(), []);
    let found = chain(r#""int""#, 100)
        .incompatibilities(&chain(r#""long""#, 100))
        .unwrap();
    assert_eq!(found.len(), 1);
    assert!(found[0].path.starts_with("/.../fields/0/type") && found[0].path.len() < 2000);
    assert_fails(ints.decode(&[0], Plain), "nesting depth");
    let json = format!("{}0{}", r#"{"f":"#.repeat(120), "}".repeat(120));
    assert_fails(ints.encode(&json, Plain), "nesting depth");
}

#[test]
fn limits_schema_depth() {
    let nested = |depth| {
        format!(
            r#"{}"int"{}"#,
            r#"{"type":"array","items":"#.repeat(depth),
            "}".repeat(depth)
        )
    };
    let deepest = schema(&nested(DEPTH_MAX));
    let json = format!("{}1{}", "[".repeat(DEPTH_MAX), "]".repeat(DEPTH_MAX));
    assert_eq!(
        deepest
            .decode(&deepest.encode(&json, Plain).unwrap(), Plain)
            .unwrap(),
        json
    );
    assert_fails(
        AvroSchema::parse(&nested(DEPTH_MAX + 1), &[]),
        "nesting depth",
    );
    assert_fails(
        AvroSchema::parse(&"[".repeat(100_000), &[]),
        "recursion limit",
    );
    for (length, expected) in [(60, "defined at first use"), (5000, "nesting depth")] {
        let links = join(0..length, |index| link(length - 1 - index));
        assert_fails(
            AvroSchema::parse(&format!("[{links},{}]", record("T0", "")), &[]),
            expected,
        );
    }
}

#[test]
fn limits_schema_size() {
    let parse = |text: String| AvroSchema::parse(&text, &[]);
    assert_fails(parse(" ".repeat(SCHEMA_BYTES_MAX + 1)), "schema's size");
    assert_fails(parse(record(&"n".repeat(2000), "")), "size of a name");
    let namespace = "n".repeat(1000);
    let aliases = join(0..40_000, |_| "\"a\"".to_owned());
    let text =
        format!(r#"{{"type":"fixed","name":"{namespace}.F","size":1,"aliases":[{aliases}]}}"#);
    assert_fails(parse(text), "total size of full names");
    let numbers = join(0..150_000, |_| "1e6".to_owned());
    assert_fails(
        parse(format!(r#"{{"type":"int","p":[{numbers}]}}"#)),
        "canonical schema's size",
    );
}

#[test]
fn limits_comparison() {
    // Types with the same simple name all have to be compared with each other.
    let records = |prefix| {
        let one = |index| record(&format!("n{index}.R"), &field(prefix, r#""int""#));
        schema(&format!("[{}]", join(0..600, one)))
    };
    assert_fails(
        records("a").incompatibilities(&records("b")),
        "number of checks",
    );
    let distinct = |count| {
        schema(&format!(
            "[{}]",
            join(0..count, |index| record(&format!("R{index}"), ""))
        ))
    };
    assert_eq!(distinct(500).incompatibilities(&distinct(500)).unwrap(), []);
    let found = distinct(1).incompatibilities(&distinct(500)).unwrap();
    assert_eq!(found.len(), INCOMPATIBILITIES_MAX);
    let aliases = join(0..10_000, |index| format!("\"A{index}\""));
    let aliased = schema(&format!(
        r#"[{{"type":"fixed","name":"F","size":1,"aliases":[{aliases}]}}]"#
    ));
    assert_fails(aliased.incompatibilities(&distinct(600)), "name lookups");
}

#[test]
fn limits_records_that_contain_themselves() {
    let cyclic = schema(&record("R", r#"{"name":"f","type":"R","default":{}}"#));
    assert_fails(cyclic.encode("{}", Plain), "nesting depth");
    assert_fails(cyclic.decode(&[], Plain), "nesting depth");
    let list = schema(&record(
        "R",
        r#"{"name":"f","type":["R","null"],"default":{}}"#,
    ));
    assert_fails(list.encode("{}", Plain), "nesting depth");
    assert_fails(list.decode(&[0; 1000], Plain), "nesting depth");
}

#[test]
fn limits_exponential_defaults_and_backtracking() {
    let doubling = |index| {
        let field = |name| format!(r#"{{"name":"{name}","type":"T{index}","default":{{}}}}"#);
        record(
            &format!("T{}", index + 1),
            &format!("{},{}", field("a"), field("b")),
        )
    };
    let types = format!("[{},{}]", record("T0", ""), join(0..60, doubling));
    let doubled = parse_with(r#""T60""#, &[types]).unwrap();
    assert_fails(doubled.encode("{}", Plain), "number of steps");

    let inner = record("B", &field("f", r#"["A","B"]"#));
    let ambiguous = schema(&record("A", &field("f", &format!(r#"["A",{inner}]"#))));
    let json = format!("{}0{}", r#"{"f":"#.repeat(60), "}".repeat(60));
    assert_fails(ambiguous.encode(&json, Plain), "number of steps");
}

#[test]
fn limits_record_size() {
    let array_of = |item| schema(&format!(r#"{{"type":"array","items":{item}}}"#));
    let count = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
    assert_fails(
        array_of(r#""null""#.to_owned()).decode(&count, Plain),
        "record's size",
    );
    let bytes = schema(r#""bytes""#);
    assert_fails(
        bytes.decode(&vec![0; RECORD_BYTES_MAX / 6 + 1], Plain),
        "record's size",
    );
    assert_fails(
        bytes.encode(&" ".repeat(RECORD_BYTES_MAX + 1), Plain),
        "record's size",
    );
    let default = "x".repeat(100_000);
    let padded = array_of(record(
        "R",
        &format!(r#"{{"name":"f","type":"string","default":"{default}"}}"#),
    ));
    let json = format!(
        "[{}{}]",
        join(0..200, |_| "{}".to_owned()),
        " ".repeat(20_000)
    );
    assert_fails(padded.encode(&json, Plain), "record's size");
}

/// Replaces some of the parts of `text` between quotes with other parts, which often leaves it
/// valid JSON.
fn splice(text: &str, edits: &[(Index, Index)]) -> String {
    let mut parts: Vec<_> = text.split('"').collect();
    for (to, from) in edits {
        let to = to.index(parts.len());
        parts[to] = parts[(from.index(parts.len()) & !1 | to & 1).min(parts.len() - 1)];
    }
    parts.join("\"")
}

fn overwrite(mut bytes: Vec<u8>, edits: &[(Index, u8)]) -> Vec<u8> {
    for (position, byte) in edits {
        *position.get_mut(&mut bytes) = *byte;
    }
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn mutated_input_never_panics(
        splices in prop::collection::vec(any::<(Index, Index)>(), 0..3),
        edits in prop::collection::vec(any::<(Index, u8)>(), 0..3),
    ) {
        let original = schema(ORDER);
        let payload = overwrite(original.encode(ORDER_JSON, Plain).unwrap(), &edits);
        let damaged = String::from_utf8_lossy(&overwrite(ORDER.into(), &edits)).into_owned();
        for text in [ORDER, &splice(ORDER, &splices), &damaged] {
            let Ok(mutated) = AvroSchema::parse(text, &[]) else { continue };
            let reparsed = schema(mutated.canonical());
            prop_assert_eq!(reparsed.canonical(), mutated.canonical());
            prop_assert_eq!(schema(&mutated.normalized()).normalized(), mutated.normalized());
            prop_assert_eq!(mutated.incompatibilities(&reparsed).unwrap(), []);
            mutated.incompatibilities(&original).unwrap();
            let _ = mutated.encode(&splice(ORDER_JSON, &splices), Plain);
            if let Ok(json) = mutated.decode(&payload, Tagged) {
                mutated.encode(&json, Tagged).unwrap();
            }
        }
    }
}

#[test]
fn charges_for_the_messages_of_failed_branches() {
    let name = "e".repeat(1000);
    let branch = |index| format!(r#"{{"type":"enum","name":"{name}{index}","symbols":["a"]}},"#);
    let branches: String = (0..100).map(branch).collect();
    let text = format!(r#"{{"type":"array","items":[{branches}"string"]}}"#);
    let schema = AvroSchema::parse(&text, &[]).unwrap();
    let encode = |count| schema.encode(&format!("{:?}", vec!["b"; count]), Plain);
    assert!(encode(10).is_ok());
    assert!(encode(500).unwrap_err().to_string().contains("steps"));
}
