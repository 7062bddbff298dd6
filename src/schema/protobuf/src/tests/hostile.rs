//! Huge, deep, cyclic and corrupt schemas. Test threads have the 2 MiB stack that callers have.

use std::sync::LazyLock;

use proptest::prelude::*;
use prost_reflect::prost_types::DescriptorProto;
use tailwater_schema_format::SCHEMA_BYTES_MAX;

use super::*;
use crate::compiler::Compiler;
use crate::scanner::NESTING_MAX;

const TREE_OPTION: &str =
    "import 'google/protobuf/descriptor.proto'; message T { optional T t = 1; }
    extend google.protobuf.FileOptions { optional T tree = 50000; }";

fn nested(open: &str, depth: usize) -> String {
    open.repeat(depth) + &"}".repeat(depth)
}

#[track_caller]
fn assert_rejected(text: &str, expected: &str) {
    assert_fails(parse_with(text, &[]), expected);
}

#[test]
fn accepts_nesting_up_to_the_limit() {
    let groups = format!("message M {{ {} }}", nested("optional group G = 1 {", 30));
    let option = format!(
        "{TREE_OPTION} option (tree) = {{ {} }};",
        nested("t {", NESTING_MAX - 1)
    );
    for text in [nested("message M {", 31), groups, option] {
        parse(&parse(&text).serialized());
    }
}

#[test]
fn rejects_deep_text() {
    assert_rejected(&nested("message M {", NESTING_MAX + 1), "nesting depth");
    assert_rejected(
        &"message M { /* } */ // }\n # }\n option a = '\\'}';".repeat(10_000),
        "nesting depth",
    );
    assert_rejected(&"message M { )".repeat(10_000), "unexpected character");
    assert_rejected(
        &format!("{TREE_OPTION} option (tree) = {{ {}", "t <".repeat(10_000)),
        "nesting depth",
    );
    assert_rejected(
        &format!(
            "{TREE_OPTION} option (tree){} = {{}};",
            " . t".repeat(10_000)
        ),
        "dots",
    );
    let deepest = format!(
        "{TREE_OPTION} option (tree){} = {{ {} }};",
        ".t".repeat(40),
        nested("t {", 39)
    );
    assert_rejected(&deepest, "nesting depth");
}

#[test]
fn error_recovery_does_not_nest_deeper_than_the_brackets() {
    for statement in [
        "x",
        "enum E",
        "option a =",
        "optional int32 a = 1 [a = { b }]",
        "oneof o { 1 }",
        "'\\U99999999'",
        "option a = { b: - }",
    ] {
        assert_rejected(
            &format!("message M {{ {statement} }} ").repeat(2_000),
            "invalid schema",
        );
    }
}

#[test]
fn rejects_deep_descriptors() {
    for (depth, expected) in [
        (NESTING_MAX + 1, "nesting depth"),
        (99, "nesting depth"),
        (150, "recursion limit"),
    ] {
        let wrap = |nested_type, _| {
            vec![DescriptorProto {
                name: Some("M".into()),
                nested_type,
                ..Default::default()
            }]
        };
        let file = FileDescriptorProto {
            message_type: (0..depth).fold(Vec::new(), wrap),
            ..Default::default()
        };
        assert_rejected(&to_base64(&file), expected);
    }
    assert_rejected(
        &BASE64_STANDARD.encode([0xa3, 0x06].repeat(50_000)),
        "recursion limit",
    );
}

#[test]
fn long_tokens_do_not_overflow_the_stack() {
    let long = "é".repeat(30_000);
    let digits = "1".repeat(100_000);
    parse(&format!(
        "// {long}\n/* {long} */ {} option java_package = '{long}{digits}';",
        " ".repeat(100_000)
    ));
    parse(&format!(
        "option (confluent.file_meta) = {{ doc: '{long}{digits}' }};"
    ));
    assert_rejected(
        &format!("option a = {digits}.{digits};"),
        "length of a full name",
    );
    assert_rejected(&format!("message M{digits} {{}}"), "length of a full name");
}

#[test]
fn rejects_a_long_extendee_before_it_is_copied_to_each_field() {
    let fields: String = (1..20_000).map(|n| format!("int32 f{n}={n};")).collect();
    for name in ["a".repeat(200_000), vec!["a".repeat(500); 40].join(" . ")] {
        assert_rejected(
            &proto3(&format!("extend {name} {{ {fields} }}")),
            "length of a full name",
        );
    }
}

#[test]
fn rejects_huge_schemas() {
    assert_rejected(&" ".repeat(SCHEMA_BYTES_MAX + 1), "size in bytes");
    let numbers = |count: usize| {
        (1..=count)
            .map(|n| n.to_string())
            .collect::<Vec<_>>()
            .join(",")
    };
    assert_rejected(
        &format!("message M {{ reserved {}; }}", numbers(1_001)),
        "number of ranges",
    );
    assert_rejected(
        "message M { reserved 1 to 5; extensions 5; }",
        "overlapping",
    );
    let copied = format!(
        "message M {{ extensions {} [a = '{}']; }}",
        numbers(900),
        "x".repeat(2_000)
    );
    assert_rejected(&copied, "options of extension ranges");
    assert_rejected(
        &format!("enum E {{ {} }}", "A=0;".repeat(100_000)),
        "number of definitions",
    );
    let fields: String = (1..3_000).map(|n| format!("M f{n} = {n};")).collect();
    assert_rejected(
        &proto3(&format!(
            "package {}; message M {{ {fields} }}",
            "p".repeat(400)
        )),
        "canonical text",
    );
}

#[test]
fn rejects_cyclic_imports() {
    assert_fails(
        parse_with("import 'a';", &[("b", "import 'a';"), ("a", "import 'b';")]),
        "cycle",
    );
    assert_fails(parse_with("import 'a';", &[("a", "import 'a';")]), "cycle");
    assert_rejected("import '';", "invalid schema");
}

#[test]
fn accepts_long_and_dense_chains_of_public_imports() {
    let file = |n: usize| {
        let imports: String = (n.saturating_sub(3)..n)
            .map(|import| format!("import public '{import}';"))
            .collect();
        (n.to_string(), format!("{imports} message M{n} {{}}"))
    };
    let files: Vec<_> = (0..256).map(file).collect();
    let files: Vec<_> = files
        .iter()
        .map(|(name, text)| (name.as_str(), text.as_str()))
        .collect();
    parse_with("import '255'; message M { optional M0 first = 1; }", &files).unwrap();
}

#[test]
fn rejects_malformed_map_entries() {
    for fields in [
        "",
        "E key = 1; E value = 2;",
        "int32 key = 1; repeated E value = 2;",
    ] {
        assert_rejected(
            &proto3(&format!(
                "message E {{ option map_entry = true; {fields} }}"
            )),
            "map entry",
        );
    }
}

#[test]
fn rejects_a_redefinition_of_the_option_types() {
    let text = "package google.protobuf; option java_package = 1; message FileOptions { optional int32 java_package = 1; }";
    assert_rejected(text, "invalid schema");
}

#[test]
fn descriptors_cannot_inject_text() {
    let changes: [fn(&mut FileDescriptorProto); 7] = [
        |file| file.package = Some("a; message X {} //".into()),
        |file| file.message_type[0].name = Some("X {} message Y".into()),
        |file| file.message_type[0].field[0].name = Some("x = 99; int32 y".into()),
        |file| file.message_type[1].field[0].type_name = Some("int32 x = 9; int32".into()),
        |file| file.message_type[1].field[0].type_name = Some("int32".into()),
        |file| file.message_type[0].field[0].default_value = Some("1]; //".into()),
        |file| file.enum_type[0].value[1].name = Some("X = 7; Y".into()),
    ];
    for change in changes {
        let mut file = from_base64(ORDER_DESCRIPTOR);
        change(&mut file);
        assert_rejected(&to_base64(&file), "invalid schema");
    }
    let mut file = from_base64(ORDER_DESCRIPTOR);
    let name = "\"]; int32 x = 99; //\n\\\0\u{2028}";
    file.message_type[1].field[0].json_name = Some(name.into());
    assert_eq!(
        from_base64(&parse(&to_base64(&file)).serialized()).message_type[1],
        file.message_type[1]
    );
}

/// Overwrites bytes, removes them, or copies them to another place.
fn mutations(original: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    let edit = (
        0..3,
        any::<prop::sample::Index>(),
        any::<prop::sample::Index>(),
        any::<u8>(),
    );
    prop::collection::vec(edit, 1..3).prop_map(move |edits| {
        let mut bytes = original.clone();
        for (kind, at, from, byte) in edits {
            let at = at.index(bytes.len());
            let from = from.index(bytes.len());
            match kind {
                0 => bytes[at] = byte,
                1 => _ = bytes.remove(at),
                _ => bytes[at] = bytes[from],
            }
        }
        bytes
    })
}

static SCHEMAS: LazyLock<[ProtobufSchema; 2]> = LazyLock::new(|| [parse(LEGACY), parse(ORDER)]);

const RECORD: &str = r#"{"order_id": 5, "lines_by_sku": {"a": {}}, "created": "2024-01-02T03:04:05Z", "codes": [1],
    "detail": {"@type": "/shop.Refund", "line": {}}, "extra": {"k": [1.5, null]}, "parent": {"card": "x"}}"#;

fn exercise(text: &str) {
    // `parse` would hide a panic.
    if let Ok(schema) = Compiler::default().compile_schema(text) {
        let has_undeclared_options = schema.descriptor != schema.serialized;
        let is_same = parse(&schema.serialized()).canonical() == schema.canonical();
        assert_eq!(is_same, !has_undeclared_options, "{}", schema.canonical());
        assert_eq!(
            parse(&schema.normalized()).normalized(),
            schema.normalized()
        );
        assert_eq!(schema.incompatibilities(&schema).unwrap(), []);
        SCHEMAS
            .iter()
            .for_each(|original| _ = schema.incompatibilities(original).unwrap());
        _ = schema.decode(&SCHEMAS[1].encode(RECORD, None).unwrap());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn mutated_text_never_panics(bytes in mutations(LEGACY.into()).boxed().prop_union(mutations(ORDER.into()).boxed())) {
        exercise(&String::from_utf8_lossy(&bytes));
    }

    #[test]
    fn mutated_descriptors_never_panic(bytes in mutations(BASE64_STANDARD.decode(LEGACY_DESCRIPTOR.trim()).unwrap())) {
        exercise(&BASE64_STANDARD.encode(bytes));
    }

    #[test]
    fn mutated_records_never_panic(
        json in mutations(RECORD.into()),
        payload in mutations(SCHEMAS[1].encode(RECORD, None).unwrap()),
    ) {
        _ = SCHEMAS[1].encode(&String::from_utf8_lossy(&json), None);
        _ = SCHEMAS[1].decode(&payload);
    }
}

#[test]
fn limits_defaults() {
    let default = |bytes| {
        let text = "x".repeat(bytes);
        format!("message M {{ optional string s = 1 [default = '{text}']; }}")
    };
    parse(&default(512));
    assert_rejected(&default(513), "string field's default");
    let values: String = (0..10_000).map(|n| format!("V{n}={n};")).collect();
    let field = |n| format!("optional E f{n}={n} [default=V9999];");
    let fields: String = (1..=2_001).map(field).collect();
    assert_rejected(
        &format!("enum E {{ {values} }} message M {{ {fields} }}"),
        "enum defaults",
    );
}

#[test]
fn limits_the_encoding_of_many_deep_values() {
    let schema = parse(&proto3("message M { M a = 1; repeated M r = 2; }"));
    let open = r#"{"a":"#.repeat(90);
    let close = "}".repeat(90);
    let json = format!(r#"{open}{{"r":[{}{{}}]}}{close}"#, "{},".repeat(100_000));
    assert_fails(schema.encode(&json, None), "steps");
}
