use juniper::meta::MetaType;
use juniper::parser::parse_document_source;

use super::*;
use crate::schema::SCHEMA;

#[test]
fn repeats_multiply_within_a_root_field_only() {
    let repeats = |source| {
        let document = parse_document_source(source, &SCHEMA.schema).unwrap();
        measure(&document, &Variables::new()).unwrap().repeats
    };
    assert_eq!(repeats("{ a: topics { name id } b: topics { name } }"), 1);
    assert_eq!(
        repeats(
            "{ topics { a: partitions { ...F } b: partitions { ...F } } } fragment F on Partition { isr isr c: isr }"
        ),
        6
    );
}

#[test]
fn schema_is_within_the_estimates_for_introspection() {
    let check = |field, len: usize| assert!(len <= introspected_items_max(field), "{len} {field}");
    check("types", SCHEMA.schema.concrete_type_list().len());
    check("directives", SCHEMA.schema.directive_list().len());
    for each in SCHEMA.schema.concrete_type_list() {
        match each {
            MetaType::Object(object) => {
                check(
                    "fields",
                    object
                        .fields
                        .iter()
                        .filter(|field| !field.is_builtin())
                        .count(),
                );
                for arguments in object.fields.iter().flat_map(|field| &field.arguments) {
                    check("args", arguments.len());
                }
            }
            MetaType::InputObject(input) => check("inputFields", input.input_fields.len()),
            MetaType::Enum(enumeration) => check("enumValues", enumeration.values.len()),
            _ => assert!(!each.is_abstract()),
        }
    }
}

/// Runs the checks that precede validation. `$null` is a variable that is set to null.
fn analyze(source: &str) -> Result<Cost, ApiError> {
    check_tokens(source)?;
    let document = parse_document_source(source, &SCHEMA.schema)
        .map_err(|error| ApiError::bad_request(format!("{:?}", error.item)))?;
    measure(
        &document,
        &Variables::from([("null".to_owned(), InputValue::Null)]),
    )
}

/// Checks that a document passes if `error` is empty, and otherwise that its error contains that.
#[track_caller]
fn check(source: &str, error: &str) {
    match analyze(source) {
        Ok(_) => assert_eq!(error, "", "{source:.200}"),
        Err(found) => assert!(
            !error.is_empty() && found.message.contains(error),
            "{source:.200}: {found}"
        ),
    }
}

/// "Limits" in `docs/graphql.md`.
#[test]
fn limits_of_a_document_are_inclusive() {
    let nested = |levels| format!("{}{}", "{ a ".repeat(levels), "}".repeat(levels));
    let list = |levels| format!("{{ a(b: {}{}) }}", "[".repeat(levels), "]".repeat(levels));
    let alias = |bytes| format!("{{ {}: a }}", "n".repeat(bytes));
    let fields = |count| format!("{{ {} }}", "a ".repeat(count));
    let spreads = |count| format!("{{ ...F ...F }} fragment F on Query {}", fields(count));
    let rows = [
        (nested(32), ""),
        (nested(33), "32 levels"),
        (list(31), ""),
        (list(32), "32 levels"),
        (alias(128), ""),
        (alias(129), "128 bytes in a name"),
        (fields(2000), ""),
        // The parser counts fields as they are written, and `measure` with fragments expanded.
        (fields(2001), "FieldLimitExceeded(2000)"),
        (spreads(999), ""),
        (spreads(1000), "2000 selections"),
        ("{ a } ".repeat(32), ""),
        ("{ a } ".repeat(33), "32 operations"),
    ];
    for (source, error) in rows {
        check(&source, error);
    }
}

/// "Not supported" in `docs/graphql.md`, and sections 2.9.4, 5.2.3.1 and 5.5.2.2 of the
/// specification (October 2021).
#[test]
fn unsupported_documents_are_rejected() {
    let rows = [
        ("{ ...F } fragment F on Query { ...F }", "levels"),
        ("subscription { records }", ""),
        (
            "subscription { a: records b: records }",
            "exactly one field",
        ),
        ("subscription { __typename }", "exactly one field"),
        ("subscription { ... { records } }", "exactly one field"),
        ("mutation { a: deleteTopic b: deleteTopic }", ""),
        ("mutation { deleteTopic deleteTopic }", "is repeated"),
        (
            "mutation { deleteTopic ... { deleteTopic } }",
            "is repeated",
        ),
        (
            "mutation { ...F ...F } fragment F on Mutation { deleteTopic }",
            "is repeated",
        ),
        (
            "mutation { __typename __typename produce { offset offset } }",
            "",
        ),
        ("mutation A { deleteTopic } mutation B { deleteTopic }", ""),
        ("mutation A { deleteTopic } query B { topics topics }", ""),
        ("{ a @skip(if: true) @include(if: true) }", ""),
        ("{ a @x @y @z }", "2 directives"),
        ("{ a @skip(if: null) }", "is null"),
        (
            "query($null: Boolean = true) { ... @include(if: $null) { a } }",
            "is null",
        ),
        ("query($unset: Boolean = true) { a @skip(if: $unset) }", ""),
        ("{ topic(name: \"\"\"t\"\"\") }", ""),
        ("{ topic(name: \"\"\"\n  a\n  b\n\"\"\") }", ""),
        ("{ topic(name: \"\"\"\n\u{a0}a\n\"\"\") }", "block string"),
        ("{ topic(name: \"\"\"\na\n\"\"\") }", "block string"),
        (
            "{ __schema { types { fields { args { type { fields { args { type { fields { name } } } } } } } } } }",
            "introspected values",
        ),
    ];
    for (source, error) in rows {
        check(source, error);
    }
}

#[test]
fn json_values_are_never_undercounted() {
    let rows = [
        ("1", 1),
        ("[1,2]", 3),
        ("[[[1]]]", 4),
        (r#"{"a":1,"b":{"c":2}}"#, 4),
        (r#"["[{,"]"#, 2),
        (r#"["\",",1]"#, 3),
        (r#"["\\",1]"#, 3),
    ];
    for (json, values) in rows {
        assert_eq!(count_json_values(json.as_bytes()), values, "{json}");
    }
}
