mod limits;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

const COMPATIBILITY: &str = include_str!("compatibility.txt");
const VALIDATION: &str = include_str!("validation.txt");

/// Returns the cells of a table's rows.
fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    let lines = table
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split('|').map(str::trim).collect())
}

/// Converts a cell to JSON: quotes its words, and expands 2004, 2006, 2019 and 2020 to a `$schema`.
fn expand(cell: &str) -> String {
    let punctuation = ['{', '}', '[', ']', ':', ','];
    let expand_word = |part: &str| {
        let word = part.trim_end_matches(punctuation);
        let json = match word {
            "2004" | "2006" => format!(
                r#""$schema":"http://json-schema.org/draft-{}/schema#""#,
                &word[2..]
            ),
            "2019" => r#""$schema":"https://json-schema.org/draft/2019-09/schema""#.to_owned(),
            "2020" => r#""$schema":"https://json-schema.org/draft/2020-12/schema""#.to_owned(),
            _ if word.is_empty() || Json::parse(word).is_ok() => word.to_owned(),
            _ => format!("{word:?}"),
        };
        json + &part[word.len()..]
    };
    cell.split_inclusive(punctuation).map(expand_word).collect()
}

fn schema(cell: &str) -> JsonSchema {
    JsonSchema::parse(&expand(cell), &[]).unwrap_or_else(|error| panic!("{cell}: {error}"))
}

#[test]
fn follows_each_compatibility_rule() {
    for row in rows(COMPATIBILITY) {
        let found = schema(row[1]).incompatibilities(&schema(row[0])).unwrap();
        let found: Vec<_> = found
            .iter()
            .map(|one| format!("{} {}", one.kind, one.path))
            .collect();
        assert_eq!(found.join(", "), row[2], "{row:?}");
    }
}

#[test]
fn property_that_a_subschema_evaluates_cannot_be_removed_beside_unevaluated_properties() {
    let closed = |properties: &str| {
        schema(&format!(
            "{{2020,allOf:[{{properties:{properties}}}],unevaluatedProperties:false}}"
        ))
    };
    let writer = closed("{a:{type:integer},b:{}}");
    let is_compatible = |reader| {
        closed(reader)
            .incompatibilities(&writer)
            .unwrap()
            .is_empty()
    };
    assert!(is_compatible("{a:{type:number},b:{}}"));
    assert!(!is_compatible("{a:{type:integer}}"));
}

#[test]
fn validates_each_keyword() {
    for row in rows(VALIDATION) {
        let schema = schema(row[0]);
        let valid = expand(row[1]);
        assert_eq!(schema.encode(&valid), Ok(valid.into_bytes()), "{row:?}");
        let error = schema.encode(&expand(row[2]));
        assert!(
            matches!(&error, Err(SchemaError::InvalidRecord(text)) if text.starts_with(row[3])),
            "{row:?}: {error:?}"
        );
    }
}

#[test]
fn canonical_text_keeps_the_order_and_normalized_text_sorts() {
    let schema = JsonSchema::parse(
        r#"{ "title": "T", "properties": {"b": {}, "a": true} }"#,
        &[],
    )
    .unwrap();
    assert_eq!(
        schema.canonical(),
        r#"{"title":"T","properties":{"b":{},"a":true}}"#
    );
    assert_eq!(
        schema.normalized(),
        r#"{"properties":{"a":true,"b":{}},"title":"T"}"#
    );
    assert_eq!(schema.record_name().as_deref(), Some("T"));
}

#[test]
fn records_keep_their_numbers_and_member_order() {
    let text = "{ \"z\": 1.50,\n\"a \\\" :\": [1e2, 123456789012345678901234567890] }";
    let compact = r#"{"z":1.50,"a \" :":[1e2,123456789012345678901234567890]}"#;
    assert_eq!(schema("true").encode(text).unwrap(), compact.as_bytes());
    assert_eq!(schema("false").decode(text.as_bytes()).unwrap(), compact);
}

#[test]
fn rejects_malformed_records() {
    let any = schema("{}");
    for text in ["", "1 2", "{", "tr ue"] {
        assert!(
            any.encode(text).is_err() && any.decode(text.as_bytes()).is_err(),
            "{text}"
        );
    }
    assert!(any.decode(b"\"\xff\"").is_err());
    assert!(any.encode(r#"{"a":1,"a":2}"#).is_err());
    assert!(
        schema("{type:number}")
            .encode(r#"{"$serde_json::private::RawValue":"1"}"#)
            .is_err()
    );
}

#[test]
fn rejects_invalid_schemas() {
    for (text, expected) in [
        ("{", "not JSON"),
        ("[]", "an object or a boolean"),
        (
            r#"{"properties":{"a":{"type":"text"}}}"#,
            "at #/properties/a/type",
        ),
        (r#"{"multipleOf":0}"#, "at #/multipleOf"),
        (r#"{"pattern":"("}"#, "regular expression"),
        (r##"{"$ref":"#/missing"}"##, "does not exist"),
        (r#"{"$ref":"http://localhost/a.json"}"#, "not among"),
        (r#"{"$ref":"file:///etc/passwd"}"#, "not among"),
        (r##"{"$ref":"#"}"##, "back to itself"),
        (r##"{"allOf":[{"not":{"$ref":"#"}}]}"##, "back to itself"),
    ] {
        let error = JsonSchema::parse(text, &[]).unwrap_err();
        assert!(
            matches!(&error, SchemaError::InvalidSchema(text) if text.contains(expected)),
            "{error}"
        );
    }
}

#[test]
fn finds_dependencies_by_name_or_id() {
    let text =
        r##"{"$id":"urn:own","$ref":"#/definitions/a","definitions":{"a":{"type":"string"}}}"##;
    for (id, reference, name) in [
        ("", "ref", "ref"),
        ("", "./a b.json#/definitions/a", "a b.json"),
        ("", "urn:own", "other"),
        ("http://x/d/r.json", "a.json", "a.json"),
        ("http://x/d/r.json", "../a.json", "http://x/a.json"),
        ("http://x/d/r.json", "http://x/d/a.json", "a.json"),
    ] {
        let root = json!({"$id": id, "items": {"$ref": reference}}).to_string();
        let parse = |text| JsonSchema::parse(&root, &[Dependency { name, text }]).unwrap();
        let schema = parse(text);
        let changed = text.replace("string", "number");
        assert!(
            schema.encode(r#"["a"]"#).is_ok() && schema.encode("[1]").is_err(),
            "{reference}"
        );
        assert_eq!(
            parse(&changed).incompatibilities(&schema).unwrap()[0].path,
            "#/items"
        );
    }
}

/// Merges the members of `donor` into one of the objects in `value`, which `path` selects.
fn graft(value: &mut Value, path: &[usize], donor: Value) {
    let Value::Object(members) = value else {
        return *value = donor;
    };
    match (path.split_first(), donor) {
        (Some((step, rest)), donor) if !members.is_empty() => {
            let index = step % members.len();
            graft(members.values_mut().nth(index).unwrap(), rest, donor);
        }
        (_, Value::Object(more)) => members.extend(more),
        _ => {}
    }
}

fn mutated_schema() -> impl Strategy<Value = Value> {
    let cells = rows(COMPATIBILITY)
        .map(|row| row[1])
        .chain(rows(VALIDATION).map(|row| row[0]));
    let samples = prop::sample::select(
        cells
            .map(|cell| expand(cell).parse().unwrap())
            .collect::<Vec<Value>>(),
    );
    let grafts = prop::collection::vec(
        (prop::collection::vec(0..8_usize, 0..3), samples.clone()),
        0..4,
    );
    (samples, grafts).prop_map(|(mut value, grafts)| {
        for (path, donor) in grafts {
            graft(&mut value, &path, donor);
        }
        value
    })
}

proptest! {
    #[test]
    fn mutated_schemas_are_stable_and_compatible_with_themselves(one in mutated_schema(), other in mutated_schema()) {
        let Ok(schema) = JsonSchema::parse(&one.to_string(), &[]) else { return Ok(()) };
        let again = JsonSchema::parse(schema.canonical(), &[]).unwrap();
        prop_assert_eq!(again.canonical(), schema.canonical());
        // Directly, because `incompatibilities` does not compare equal schemas.
        prop_assert_eq!(compatibility::compare(&schema.graph, &again.graph), Ok(Vec::new()));
        if let Ok(other) = JsonSchema::parse(&other.to_string(), &[]) {
            prop_assert!(schema.incompatibilities(&other).is_ok());
        }
    }

    #[test]
    fn validation_agrees_with_the_jsonschema_crate(value in mutated_schema()) {
        let text = value.to_string();
        // The two differ on purpose in how they treat an embedded draft and dynamic references.
        let nested_draft = text.matches("$schema").count() > usize::from(value.get("$schema").is_some());
        if nested_draft || text.contains("$id") {
            return Ok(());
        }
        let options = jsonschema::options();
        let options = if value.get("$schema").is_some() { options } else { options.with_draft(jsonschema::Draft::Draft7) };
        let (Ok(schema), Ok(oracle)) = (JsonSchema::parse(&text, &[]), options.build(&value)) else { return Ok(()) };
        for record in rows(VALIDATION).flat_map(|row| [expand(row[1]), expand(row[2])]) {
            prop_assert_eq!(schema.encode(&record).is_ok(), oracle.is_valid(&record.parse().unwrap()), "{} {}", text, record);
        }
    }
}
