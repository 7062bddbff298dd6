//! One test for each compatibility rule.

use tailwater_schema_format::INCOMPATIBILITIES_MAX;

use super::*;

fn found(writer: &ProtobufSchema, reader: &ProtobufSchema) -> String {
    let all = reader.incompatibilities(writer).unwrap();
    all.iter()
        .map(|one| format!("{} {}", one.kind, one.path))
        .collect::<Vec<_>>()
        .join(", ")
}

fn files(writer: &str, reader: &str) -> String {
    found(&parse(writer), &parse(reader))
}

/// Compares two bodies of a proto3 message `M`.
fn bodies(writer: &str, reader: &str) -> String {
    let file = |body| {
        proto3(&format!(
            "message M {{ {body} }} message A {{}} message B {{}} enum E {{ Z = 0; }}"
        ))
    };
    files(&file(writer), &file(reader))
}

#[test]
fn package_changed() {
    let file = |package| format!("package {package}; message M {{ optional M m = 1; }}");
    assert_eq!(files(&file("a"), &file("b")), "PACKAGE_CHANGED #/");
}

#[test]
fn message_removed() {
    assert_eq!(
        files("message A {} message B {}", "message A {}"),
        "MESSAGE_REMOVED #/B"
    );
    assert_eq!(bodies("message N {}", ""), "MESSAGE_REMOVED #/M/N");
}

#[test]
fn messages_can_be_added_and_moved() {
    assert_eq!(
        files(
            "message A {} message B {}",
            "message C {} message B {} message A {}"
        ),
        ""
    );
}

#[test]
fn enums_can_change_freely() {
    assert_eq!(
        files(
            "enum E { A = 0; B = 1; C = 2; } enum F { X = 0; }",
            "enum E { A = 0; D = 1; F = 3; }"
        ),
        ""
    );
}

#[test]
fn fields_can_be_added_removed_and_renamed() {
    assert_eq!(
        bodies(
            "int32 a = 1; map<int32, A> b = 2; optional A c = 3;",
            "int32 z = 1; A d = 4;"
        ),
        ""
    );
    assert_eq!(bodies("map<int32, A> a = 1;", "map<int64, A> b = 1;"), "");
}

#[test]
fn field_kind_changed() {
    for (writer, reader) in [
        ("bytes", "A"),
        ("A", "E"),
        ("map<int32, A>", "repeated A"),
        ("map<int32, A>", "map<int32, E>"),
    ] {
        assert_eq!(
            bodies(&format!("{writer} f = 1;"), &format!("{reader} f = 1;")),
            "FIELD_KIND_CHANGED #/M/1"
        );
    }
    let group = "message M { optional group G = 1 {} }";
    let message = "message M { optional G g = 1; message G {} }";
    assert_eq!(files(group, message), "FIELD_KIND_CHANGED #/M/1");
}

#[test]
fn field_scalar_kind_changed() {
    let groups = [
        "int32 uint32 int64 uint64 bool E",
        "sint32 sint64",
        "fixed32 sfixed32",
        "fixed64 sfixed64",
        "string bytes",
        "float",
        "double",
    ];
    let schema = |name| {
        parse(&proto3(&format!(
            "message M {{ {name} f = 1; }} enum E {{ Z = 0; }}"
        )))
    };
    let all: Vec<_> = groups
        .iter()
        .flat_map(|group| group.split(' ').map(move |name| (group, schema(name))))
        .collect();
    for (writer_group, writer) in &all {
        for (reader_group, reader) in &all {
            let expected = if writer_group == reader_group {
                ""
            } else {
                "FIELD_SCALAR_KIND_CHANGED #/M/1"
            };
            assert_eq!(found(writer, reader), expected);
        }
    }
    let reported = schema("float")
        .incompatibilities(&schema("string"))
        .unwrap();
    assert_eq!(
        reported[0].description,
        "the field 'f' is float in the reader and string in the writer"
    );
    assert_eq!(
        bodies("map<int32, A> f = 1;", "map<string, A> f = 1;"),
        "FIELD_SCALAR_KIND_CHANGED #/M/1"
    );
}

#[test]
fn field_named_type_changed() {
    assert_eq!(
        bodies("A f = 1;", "B f = 1;"),
        "FIELD_NAMED_TYPE_CHANGED #/M/1"
    );
    assert_eq!(
        bodies("map<int32, A> f = 1;", "map<int32, B> f = 1;"),
        "FIELD_NAMED_TYPE_CHANGED #/M/1"
    );
}

#[test]
fn referenced_types_are_compared_by_content() {
    let schema = |scalar: &str| {
        let file = proto3(&format!(
            "message R {{ S s = 1; }} message S {{ {scalar} n = 1; repeated S more = 2; }}"
        ));
        parse_with(
            &proto3("import 'r'; message M { R r = 5; }"),
            &[("r", &file)],
        )
        .unwrap()
    };
    assert_eq!(found(&schema("int32"), &schema("int64")), "");
    let reported = found(&schema("int32"), &schema("string"));
    assert!(
        reported.starts_with("FIELD_SCALAR_KIND_CHANGED #/S/1"),
        "{reported}"
    );
    assert!(
        reported.contains("FIELD_NAMED_TYPE_CHANGED #/M/5"),
        "{reported}"
    );
}

#[test]
fn field_numeric_label_changed() {
    assert_eq!(
        bodies("optional int32 f = 1;", "repeated int32 f = 1;"),
        "FIELD_NUMERIC_LABEL_CHANGED #/M/1"
    );
    let file = |label| format!("message M {{ {label} double f = 1; }}");
    assert_eq!(
        files(&file("required"), &file("optional")),
        "FIELD_NUMERIC_LABEL_CHANGED #/M/1"
    );
}

#[test]
fn labels_of_strings_messages_and_unlabelled_fields_can_change() {
    let writer = "optional string a = 1; optional A b = 2; int32 c = 3;";
    assert_eq!(
        bodies(
            writer,
            "repeated string a = 1; repeated A b = 2; repeated int32 c = 3;"
        ),
        ""
    );
}

#[test]
fn required_field_added() {
    assert_eq!(
        files("message M {}", "message M { required int32 a = 1; }"),
        "REQUIRED_FIELD_ADDED #/M/1"
    );
}

#[test]
fn required_field_removed() {
    assert_eq!(
        files("message M { required int32 a = 1; }", "message M {}"),
        "REQUIRED_FIELD_REMOVED #/M/1"
    );
}

#[test]
fn oneof_field_removed() {
    for reader in ["oneof o { A a = 1; }", "oneof renamed { A a = 1; }"] {
        assert_eq!(
            bodies("oneof o { A a = 1; B b = 2; }", reader),
            "ONEOF_FIELD_REMOVED #/M/o/2"
        );
    }
}

#[test]
fn multiple_fields_moved_to_oneof() {
    let reported = bodies(
        "A a = 1; optional B b = 2;",
        "oneof o { A a = 1; B b = 2; }",
    );
    assert_eq!(reported, "MULTIPLE_FIELDS_MOVED_TO_ONEOF #/M/o");
}

#[test]
fn field_moved_to_existing_oneof() {
    for writer in [
        "oneof o { A a = 1; } B b = 2;",
        "oneof o { A a = 1; } oneof p { B b = 2; }",
    ] {
        assert_eq!(
            bodies(writer, "oneof o { A a = 1; B b = 2; }"),
            "FIELD_MOVED_TO_EXISTING_ONEOF #/M/o"
        );
    }
}

#[test]
fn oneofs_can_be_added_extended_renamed_dissolved_and_removed() {
    assert_eq!(bodies("A a = 1;", "oneof o { A a = 1; B b = 2; }"), "");
    for reader in [
        "oneof o { A a = 1; B b = 2; E e = 3; }",
        "oneof p { A a = 1; B b = 2; }",
        "A a = 1; B b = 2;",
        "",
    ] {
        assert_eq!(bodies("oneof o { A a = 1; B b = 2; }", reader), "");
    }
}

#[test]
fn limits_the_number_of_reports() {
    let writer = parse(
        &(0..200)
            .map(|n| format!("message M{n} {{}}"))
            .collect::<String>(),
    );
    assert_eq!(
        parse("message A {}")
            .incompatibilities(&writer)
            .unwrap()
            .len(),
        INCOMPATIBILITIES_MAX
    );
}

#[test]
fn limits_the_work_when_every_pair_of_packages_is_compared() {
    let schema = |package_of: fn(usize) -> usize| {
        let fields: String = (1..=200).map(|n| format!("int32 f{n} = {n};")).collect();
        let file = |n| {
            (
                format!("{n}"),
                proto3(&format!("package p{n}; message T {{ {fields} }}")),
            )
        };
        let files: Vec<_> = (0..32).map(file).collect();
        let imports: String = (0..32).map(|n| format!("import '{n}';")).collect();
        let uses: String = (1..=1024)
            .map(|n| format!("p{}.T f{n} = {n};", package_of(n) % 32))
            .collect();
        let files: Vec<_> = files
            .iter()
            .map(|(name, text)| (name.as_str(), text.as_str()))
            .collect();
        parse_with(
            &proto3(&format!("{imports} message M {{ {uses} }}")),
            &files,
        )
        .unwrap()
    };
    assert_fails(
        schema(|n| n).incompatibilities(&schema(|n| n / 32)),
        "steps to compare",
    );
}
