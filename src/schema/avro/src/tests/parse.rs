//! Parsing, and the canonical and normalized texts.

use super::*;

#[test]
fn canonical_text_is_javas_and_is_stable() {
    let cases = [
        (r#" {"type": "int"} // a "comment"#, r#""int""#),
        (
            r#"{"z": 1e10, /* é */ "logicalType": "x", "type": "int", "doc": "dropped", "s": "\"//\u001f"}"#,
            r#"{"type":"int","z":1.0E10,"logicalType":"x","s":"\"//\u001F"}"#,
        ),
        (
            r#"{"aliases":["n-1.B","x.C",".D"],"name":"n-1.A","doc":"d","type":"error","fields":[
                {"p":1,"aliases":["g"],"order":"IGNORE","default":"1.5","type":"float","name":"f"},
                {"name":"é","type":{"type":"n-1.A"},"default":"invalid"}]}"#,
            r#"{"type":"error","name":"A","namespace":"n-1","doc":"d","fields":[{"name":"f","type":"float","default":1.5,"order":"ignore","aliases":["g"],"p":1},{"name":"é","type":"A","default":"invalid"}],"aliases":["B","x.C",".D"]}"#,
        ),
        (
            r#"[{"type":"array","items":"F"},{"size":1,"name":"F","type":"fixed"}]"#,
            r#"[{"type":"array","items":{"type":"fixed","name":"F","size":1}},"F"]"#,
        ),
    ];
    for (text, expected) in cases {
        assert_eq!(schema(text).canonical(), expected);
        assert_eq!(schema(expected).canonical(), expected);
    }
}

#[test]
fn normalization_sorts_properties_and_aliases() {
    let text = r#"{"type":"record","name":"n.R","z":{"b":1,"a":2},"y":0,"aliases":["B","A"],
        "fields":[{"name":"f","type":"int","aliases":["h","g"],"q":1,"p":2}]}"#;
    let expected = r#"{"type":"record","name":"R","namespace":"n","fields":[{"name":"f","type":"int","aliases":["g","h"],"p":2,"q":1}],"y":0,"z":{"a":2,"b":1},"aliases":["A","B"]}"#;
    assert_eq!(schema(text).normalized(), expected);
    assert_eq!(schema(expected).normalized(), expected);
}

#[test]
fn referenced_types_stay_names() {
    let dependencies = [ORDER.to_owned(), record("State", "")];
    let parse = |text| parse_with(text, &dependencies).unwrap();
    for text in [r#""shop.Order""#, r#"["shop.Order","shop.State"]"#] {
        assert_eq!(parse(text).canonical(), text);
    }
    assert_eq!(
        parse(r#""shop.Order""#).record_name().unwrap(),
        "shop.Order"
    );
    assert_eq!(parse(r#""shop.State""#).record_name(), None);
    let text = record("shop.R", &field("f", r#"["shop.State",".State"]"#));
    assert!(parse(&text).canonical().contains(r#"["State",".State"]"#));
    assert_fails(
        parse_with(&record("shop.Order", ""), &dependencies),
        "defined twice",
    );
    assert_fails(
        parse_with(r#""int""#, &[r#""X""#]),
        "in the reference dependency",
    );
}

#[test]
fn a_record_may_be_defined_again_only_in_the_same_way() {
    let outer =
        |one: &str, other: &str| record("R", &[field("a", one), field("b", other)].join(","));
    let inner = |field_type| record("T", &field("x", field_type));
    let first = inner(r#"["null",{"type":"array","items":"int"}]"#);
    let by_name = outer(&first, r#""T""#);
    assert_eq!(schema(&outer(&first, &first)).canonical(), by_name);
    for other in [
        record("T", ""),
        record("R", ""),
        inner(r#"["null"]"#),
        inner(r#"["null","R"]"#),
        first.replace("int", "long"),
        first.replace(r#""x""#, r#""y""#),
        first.replace(r#""x""#, r#""x","default":null"#),
        first.replace(r#""array""#, r#""array","p":1"#),
    ] {
        assert_fails(
            AvroSchema::parse(&outer(&first, &other), &[]),
            "defined twice",
        );
    }
}

#[test]
fn rejects_invalid_schemas() {
    let int = field("f", r#""int""#);
    let cases = [
        ("", "malformed JSON"),
        (r#""int" /*"#, "malformed JSON"),
        ("1", "is not a type"),
        (r#""Missing""#, "is not defined"),
        (r#"{"type":{"type":"int"}}"#, "needs a string \"type\""),
        (r#"{"type":"array"}"#, "needs \"items\""),
        (r#"["int",["long"]]"#, "another union"),
        (r#"["int",{"type":"int","logicalType":"date"}]"#, "twice"),
        (r#"{"type":"fixed","name":"F","size":-1}"#, "size"),
        (r#"{"type":"enum","name":"E","symbols":["A","A"]}"#, "twice"),
        (
            r#"{"type":"enum","name":"E","symbols":[],"default":"A"}"#,
            "not a symbol",
        ),
        (
            r#"{"type":"fixed","name":"F","size":1,"aliases":"G"}"#,
            "array of strings",
        ),
        (&record("1st", ""), "type name"),
        (&record("int", ""), "cannot be redefined"),
        (&record("R", &format!("{int},{int}")), "twice"),
        (
            &record("R", r#"{"name":"f","type":"int","order":"up"}"#),
            "order",
        ),
    ];
    for (text, expected) in cases {
        assert_fails(AvroSchema::parse(text, &[]), expected);
    }
}

#[test]
fn checks_defaults_against_their_types() {
    let inner = record(
        "I",
        r#"{"name":"a","type":"int"},{"name":"b","type":"int","default":1}"#,
    );
    for (field_type, valid, invalid) in [
        (r#""int""#, "1", r#""none""#),
        (r#""int""#, "-1", "2147483648"),
        (r#""string""#, r#""""#, "null"),
        (r#"["string","null"]"#, "null", "0"),
        (r#"{"type":"array","items":"double"}"#, "[1]", "[true]"),
        (r#"{"type":"map","values":"boolean"}"#, "{}", r#"{"a":0}"#),
        (&inner, r#"{"a":1}"#, r#"{"b":1}"#),
    ] {
        let check = |default| {
            let field = format!(r#"{{"name":"f","type":{field_type},"default":{default}}}"#);
            schema(&record("R", &field)).check_defaults()
        };
        assert_eq!(check(valid), Ok(()), "{field_type}");
        assert_fails(
            check(invalid),
            r#"the default of the field "f" of record R"#,
        );
    }
}
