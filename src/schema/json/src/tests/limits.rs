//! Hostile schemas and records. Test threads have the 2 MiB stack that the crate promises to stay
//! within.

use serde_json::{Map, Value, json};
use tailwater_schema_format::{DEPTH_MAX, INCOMPATIBILITIES_MAX, RECORD_BYTES_MAX, SchemaError};

use super::schema;
use crate::{JsonSchema, compatibility};

fn parse(value: &Value) -> Result<JsonSchema, SchemaError> {
    JsonSchema::parse(&value.to_string(), &[])
}

/// Returns a schema of `length` definitions, each of which `link` builds from a reference to the
/// next.
fn chain(length: usize, link: impl Fn(Value) -> Value, last: Value) -> Value {
    let reference = |index: usize| json!({"$ref": format!("#/$defs/{index}")});
    let mut definitions: Map<_, _> = (0..length)
        .map(|index| (index.to_string(), link(reference(index + 1))))
        .collect();
    definitions.insert(length.to_string(), last);
    json!({"$ref": "#/$defs/0", "$defs": definitions})
}

fn nested(open: &str, inner: &str, close: &str, depth: usize) -> String {
    format!("{}{inner}{}", open.repeat(depth), close.repeat(depth))
}

#[track_caller]
fn assert_limited<T>(result: Result<T, SchemaError>, expected: &str) {
    let error = result.err();
    assert!(
        matches!(error, Some(SchemaError::LimitExceeded { what, .. }) if what.contains(expected)),
        "{error:?}"
    );
}

#[test]
fn limits_nesting_and_size() {
    let parse = |depth| JsonSchema::parse(&nested(r#"{"items":"#, "true", "}", depth), &[]);
    let deepest = parse(DEPTH_MAX).unwrap();
    assert_eq!(
        compatibility::compare(&deepest.graph, &deepest.graph),
        Ok(Vec::new())
    );
    assert_limited(parse(DEPTH_MAX + 1), "nesting");
    assert_limited(deepest.encode(&"[".repeat(100_000)), "nesting");
    assert_limited(deepest.decode(&[b'['; 100_000]), "nesting");
    assert_limited(deepest.encode(&" ".repeat(RECORD_BYTES_MAX + 1)), "size");
}

#[test]
fn limits_the_number_of_subschemas() {
    assert_limited(parse(&json!({"allOf": vec![true; 50_000]})), "subschemas");
}

#[test]
fn limits_chains_of_references() {
    assert!(
        parse(&chain(90, |next| next, json!({})))
            .unwrap()
            .encode("1")
            .is_ok()
    );
    assert_limited(parse(&chain(2000, |next| next, json!({}))), "chain");
}

#[test]
fn limits_the_recursion_of_a_comparison() {
    let links: [fn(Value) -> Value; 3] = [
        |next| json!({"properties": {"a": next}}),
        |next| json!({"additionalProperties": next}),
        |next| json!({"anyOf": [{"items": next}, {"type": "null"}]}),
    ];
    for link in links {
        let [one, other] =
            [json!(true), json!(false)].map(|last| parse(&chain(300, link, last)).unwrap());
        assert_limited(one.incompatibilities(&other), "recursion");
        assert_eq!(one.incompatibilities(&one), Ok(Vec::new()));
    }
}

#[test]
fn limits_the_recursion_of_validation() {
    let record = nested(r#"{"a":"#, "1", "}", DEPTH_MAX);
    assert!(
        schema("{oneOf:[{type:number},{type:object,properties:{a:{$ref:#}}}]}")
            .encode(&record)
            .is_ok()
    );
    let last = json!({"properties": {"a": {"$ref": "#"}}});
    for wrap in ["allOf", "oneOf"] {
        let schema = parse(&chain(40, |next| json!({wrap: [next]}), last.clone())).unwrap();
        assert_limited(schema.encode(&record), "recursion");
    }
    assert_limited(
        schema("{properties:{a:{allOf:[{allOf:[{allOf:[{allOf:[{$ref:#}]}]}]}]}}}").encode(&record),
        "recursion",
    );
}

#[test]
fn limits_exponential_schemas() {
    let laughs = |last| parse(&chain(40, |next| json!({"allOf": [next, next]}), last)).unwrap();
    let integer = laughs(json!({"type": "integer"}));
    let number = laughs(json!({"type": "number"}));
    assert_limited(integer.encode("1"), "steps");
    assert_eq!(number.incompatibilities(&integer), Ok(Vec::new()));
    let tree = |last| {
        parse(&chain(
            40,
            |next| json!({"properties": {"a": next, "b": next}}),
            last,
        ))
        .unwrap()
    };
    let found = tree(json!(false))
        .incompatibilities(&tree(json!(true)))
        .unwrap();
    assert_eq!(found.len(), INCOMPATIBILITIES_MAX);
}

#[test]
fn limits_the_matching_of_branches() {
    let union = |values: std::ops::Range<u32>| {
        parse(&json!({"oneOf": values.map(|value| json!({"const": value})).collect::<Vec<_>>()}))
            .unwrap()
    };
    let old = union(0..1000);
    assert_eq!(union(0..1001).incompatibilities(&old), Ok(Vec::new()));
    assert_limited(union(1000..2000).incompatibilities(&old), "steps");
}

#[test]
fn limits_patterns() {
    let pattern = |text: &str| parse(&json!({"pattern": text}));
    let record = format!("\"{}!\"", "a".repeat(60));
    assert!(matches!(
        pattern("^(a+)+$").unwrap().encode(&record),
        Err(SchemaError::InvalidRecord(_))
    ));
    assert_limited(
        pattern(r"^(a|a|aa)+\1(?=b)").unwrap().encode(&record),
        "backtracking",
    );
    assert_limited(
        pattern("(?=a*b)c")
            .unwrap()
            .encode(&format!("\"{}\"", "a".repeat(100_000))),
        "steps",
    );
    assert!(pattern("((a{1000}){1000}){1000}").is_err());
    assert!(pattern(&nested("(", "a", ")", 2000)).is_err());
    assert!(pattern(&nested("(", "a", ")*", 100)).is_ok());
    assert!(pattern(r"^[\p{L} ]{1,20}$").is_ok());
    assert_limited(pattern(&"a".repeat(5000)), "pattern's size");
    let many: Vec<_> = (0..3000)
        .map(|index| json!({"pattern": format!("^a{index}")}))
        .collect();
    assert_limited(parse(&json!({"anyOf": many})), "compiled patterns");
}

#[test]
fn handles_large_enums_and_unique_items() {
    let values: Vec<_> = (0..30_000).collect();
    let schema = parse(&json!({"uniqueItems": true, "items": {"enum": values}})).unwrap();
    assert!(schema.encode(&json!(values).to_string()).is_ok());
    assert_eq!(
        compatibility::compare(&schema.graph, &schema.graph),
        Ok(Vec::new())
    );
}

#[test]
fn limits_the_copies_of_overlapping_subschemas() {
    let overlapping = |depth: usize| {
        let inner = json!({"data": "x".repeat(100_000)});
        let mut schema = (0..depth).fold(inner, |inner, _| json!({"a": inner}));
        let reference = |depth| json!({"$ref": format!("#{}", "/a".repeat(depth))});
        schema["allOf"] = (1..=depth).map(reference).collect();
        parse(&schema)
    };
    assert!(overlapping(2).is_ok());
    assert_limited(overlapping(10), "all subschemas");
}

#[test]
fn rejects_patterns_that_are_slow_whatever_the_text() {
    let pattern = |text: &str| parse(&json!({"pattern": text}));
    for text in [
        r"(?:(?:(?:(?=a)\b){1000}){1000}){1000}",
        r"(?:(?:(?:(?=a)[)]){100}[(]){100}[[](]){100}",
    ] {
        assert_limited(pattern(text), "expanded size");
    }
    for text in [r"(?=a)(a)(\g<1>\g<1>)", r"(?=a)(?x)(a) {9}"] {
        let error = pattern(text).unwrap_err().to_string();
        assert!(error.contains("ECMA-262"), "{error}");
    }
    let folded = format!("(?i){}", r"\p{Any}{0}".repeat(200));
    assert_limited(pattern(&folded), "compiled patterns");
}

#[test]
fn charges_searches_for_states_and_backtracks() {
    let search = |pattern: &str, text: &str, count: usize| {
        let schema = parse(&json!({"items": {"pattern": pattern}})).unwrap();
        schema.encode(&json!(vec![text; count]).to_string())
    };
    assert_limited(search("[ab]*a[ab]{9000}c", &"ab".repeat(5000), 1), "steps");
    assert_limited(search(r"^(a|a)+\1b|a", &"a".repeat(10), 100), "steps");
    for (pattern, text) in [
        ("^[a-z]{1,2000}$", "a".repeat(2000)),
        ("^((?!foo).)*$", "a".repeat(100)),
        (r"^(?=.*\d)(?=.*[(?#[\]]).{8,64}$", "secret(123".to_owned()),
        (r"^(?!0)\(?\d{3}\)?-\d{4}$", "(555)-1234".to_owned()),
        (
            "(?i)^([0-9a-f]{1,4}:){7}[0-9a-f]{1,4}$",
            ["Ab"; 8].join(":"),
        ),
    ] {
        assert_eq!(search(pattern, &text, 100).err(), None, "{pattern}");
    }
}
