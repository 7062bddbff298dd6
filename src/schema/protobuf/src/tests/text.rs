//! Canonical and normalized text, serialized descriptors, and imports.

use prost_reflect::prost_types::DescriptorProto;

use super::*;

fn message_names(messages: &[DescriptorProto]) -> String {
    let names = messages
        .iter()
        .map(|one| format!("{}({})", one.name(), message_names(&one.nested_type)));
    names.collect()
}

#[test]
fn text_and_protoc_descriptor_have_one_canonical_text() {
    for (text, descriptor) in [(LEGACY, LEGACY_DESCRIPTOR), (ORDER, ORDER_DESCRIPTOR)] {
        let schema = parse(text);
        for other in [descriptor, schema.canonical(), &schema.serialized()] {
            assert_eq!(parse(other).canonical(), schema.canonical());
            assert_eq!(parse(other).normalized(), schema.normalized());
        }
    }
}

#[test]
fn canonical_and_normalized_text_keep_message_indexes() {
    for descriptor in [LEGACY_DESCRIPTOR, ORDER_DESCRIPTOR] {
        let schema = parse(descriptor);
        let normalized = parse(&schema.normalized());
        assert_eq!(normalized.normalized(), schema.normalized());
        assert_eq!(normalized.canonical(), schema.normalized());
        for one in [schema, normalized] {
            let names = message_names(&from_base64(&one.serialized()).message_type);
            assert_eq!(names, message_names(&from_base64(descriptor).message_type));
        }
    }
}

#[test]
fn prints_every_kind_of_declaration() {
    assert_eq!(
        parse(LEGACY).canonical(),
        include_str!("../../testdata/legacy.canonical")
    );
}

#[test]
fn serialized_fields_equal_those_of_protoc() {
    let fields = |base64: &str| {
        let mut fields = from_base64(base64).message_type.remove(0).field;
        fields.sort_by_key(|field| field.number);
        fields
    };
    assert_eq!(fields(&parse(ORDER).serialized()), fields(ORDER_DESCRIPTOR));
}

#[test]
fn serializes_large_defaults_with_an_exponent() {
    let schema = parse("message M { optional double d = 1 [default = 1e300]; }");
    assert_eq!(
        from_base64(&schema.serialized()).message_type[0].field[0].default_value(),
        "1e300"
    );
}

#[test]
fn ignores_file_name_and_missing_json_names() {
    let mut file = from_base64(ORDER_DESCRIPTOR);
    file.name = Some("google/protobuf/any.proto".into());
    file.message_type[0]
        .field
        .iter_mut()
        .for_each(|field| field.json_name = None);
    assert_eq!(
        parse(&to_base64(&file)).canonical(),
        parse(ORDER).canonical()
    );
}

#[test]
fn folds_the_explicit_map_entries_of_java_clients() {
    let entry = "message TagsEntry { option map_entry = true; string key = 1; int32 value = 2; }";
    let explicit = parse(&proto3(&format!(
        "message M {{ repeated .M.TagsEntry tags = 1; {entry} }}"
    )));
    assert_eq!(
        explicit.canonical(),
        "syntax = \"proto3\";\n\nmessage M {\n  map<string, int32> tags = 1;\n}\n"
    );
}

#[test]
fn normalizes_order_but_not_of_messages() {
    let one = "import 'google/type/date.proto'; import 'google/type/money.proto'; enum E { Z = 0; A = 1; B = 2; }
        message M { reserved 5 to 7; int32 a = 1; int32 b = 2; oneof x { int32 c = 3; } oneof y { int32 d = 4; } }";
    let other = "import 'google/type/money.proto'; import 'google/type/date.proto'; enum E { Z = 0; B = 2; A = 1; }
        message M { oneof y { int32 d = 4; } oneof x { int32 c = 3; } int32 b = 2; int32 a = 1; reserved 7, 5, 6; }";
    let one = parse(&proto3(one));
    let other = parse(&proto3(other));
    assert_ne!(one.canonical(), other.canonical());
    assert_eq!(one.normalized(), other.normalized());
    assert_ne!(
        parse("message A {} message B {}").normalized(),
        parse("message B {} message A {}").normalized()
    );
}

#[test]
fn accepts_confluent_options_with_or_without_their_import() {
    let body = "package io.confluent.demo; import 'confluent/type/decimal.proto';
        message M { .confluent.type.Decimal d = 1 [(confluent.field_meta) = { params: [{ value: '2', key: 's' }] }]; }";
    let schema = parse(&proto3(body));
    assert!(
        schema
            .canonical()
            .contains(r#"[(confluent.field_meta) = { params: [{ key: "s", value: "2" }] }]"#)
    );
    assert_eq!(
        parse(&proto3(&format!("{body} import 'confluent/meta.proto';"))).canonical(),
        schema.canonical()
    );
    assert_eq!(parse(&schema.serialized()).canonical(), schema.canonical());
}

#[test]
fn built_in_files_can_be_registered_and_referenced() {
    let descriptor =
        to_base64(&crate::builtin::well_known("google/protobuf/descriptor.proto").unwrap());
    let descriptor = parse(&descriptor);
    let meta = parse(&crate::builtin::source("confluent/meta.proto").unwrap()).serialized();
    let files = [
        ("google/protobuf/descriptor.proto", descriptor.canonical()),
        ("confluent/meta.proto", &meta),
    ];
    let text =
        "import 'confluent/meta.proto'; message M { option (confluent.message_meta).doc = 'x'; }";
    assert_eq!(
        parse_with(text, &files).unwrap().canonical(),
        parse(text).canonical()
    );
}

#[test]
fn resolves_types_through_public_imports_of_either_form() {
    let leaf = parse(&proto3("package a; message Leaf { int32 n = 1; }")).serialized();
    let files = [
        ("leaf", leaf.as_str()),
        ("b", "import public 'leaf';"),
        ("c", "import public 'b';"),
    ];
    let schema = parse_with(
        &proto3("package a; import 'c'; message M { Leaf leaf = 1; }"),
        &files,
    )
    .unwrap();
    assert!(schema.canonical().contains(".a.Leaf leaf = 1;"));
    assert_eq!(from_base64(&schema.serialized()).dependency, ["c"]);
    assert_eq!(schema.record_name().as_deref(), Some("a.M"));
    let private = [files[0], ("c", "import 'leaf';")];
    assert_fails(parse_with(schema.canonical(), &private), "a.Leaf");
}

#[test]
fn rejects_editions_by_name() {
    assert_fails(
        parse_with("// New.\nedition = \"2023\"; message M {}", &[]),
        "editions are not supported",
    );
    let file = FileDescriptorProto {
        syntax: Some("editions".into()),
        ..Default::default()
    };
    assert_fails(
        parse_with(&to_base64(&file), &[]),
        "editions are not supported",
    );
}

#[test]
fn errors_say_where_and_what() {
    assert_fails(
        parse_with("/* a\nb */\nmessage {}", &[]),
        "invalid schema: 3:9: expected",
    );
    assert_fails(
        parse_with("message M { optional Gone g = 1; }", &[]),
        "Gone",
    );
    assert_fails(
        parse_with("import 'a';", &[("a", "message")]),
        "in the reference 'a'",
    );
    assert_fails(
        parse_with("import 'Cargo.toml';", &[]),
        "not among the references",
    );
    assert_fails(parse_with(" ", &[]), "empty");
}

#[test]
fn keeps_undeclared_options_in_text_only() {
    let body = |options: [&str; 3]| {
        let [file, message, field] = options;
        proto3(&format!(
            "{file} message M {{ {message} message N {{ string a = 1 {field}; }} }}"
        ))
    };
    let schema = parse(&body([
        "option (acme.owner) = 'é'; option (acme.rank) = -1.5;",
        "option (rules) = { in: ['a', 'b'] limits { max: 3 } }; option (rules).min = -2;",
        "[(pii) = true, deprecated = true]",
    ]));
    for expected in [
        "option (acme.owner) = \"é\";",
        "(rules).min = -2;",
        "[deprecated = true, (pii) = true]",
    ] {
        assert!(
            schema.canonical().contains(expected),
            "{}",
            schema.canonical()
        );
        assert!(schema.normalized().contains(expected));
    }
    assert_eq!(parse(schema.canonical()).canonical(), schema.canonical());
    let declared = parse(&body(["", "", "[deprecated = true]"]));
    assert_eq!(
        parse(&schema.serialized()).canonical(),
        declared.canonical()
    );
    assert_eq!(schema.incompatibilities(&declared), Ok(Vec::new()));
}
