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
