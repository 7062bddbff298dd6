//! Checks that each field's default is a value of the field's type, by the rules of Java's
//! `Schema.isValidDefault`.
//!
//! The registry runs [`check`] on a new schema only, because stored schemas may have invalid
//! defaults. The check walks each default and its type together, and counts its work in *steps* so
//! that a hostile schema cannot take unlimited time.

use tailwater_schema_format::{Json, SchemaError, check_limit};

use crate::AvroSchema;
use crate::encode::{double, integer};
use crate::types::{Kind, TypeId, TypeTable, quote};

/// Maximum steps for one schema. Trying the branches of nested unions can take exponential time.
const STEPS_MAX: usize = 4 << 20;

/// Checks the defaults of the records that the schema itself defines.
pub(crate) fn check(schema: &AvroSchema) -> Result<(), SchemaError> {
    let types = &schema.types;
    let mut steps = 0;
    for record_type in types.starting_at(schema.first_own) {
        let Kind::Record(record) = &record_type.kind else {
            continue;
        };
        for field in &record.fields {
            let Some(default) = &field.default else {
                continue;
            };

            // Check the limit before the result, because running out of steps also returns false.
            let is_valid = is_valid(types, field.type_id, default, &mut steps);
            check_limit(
                "the number of steps to check the defaults",
                steps,
                STEPS_MAX,
            )?;
            if !is_valid {
                return Err(SchemaError::InvalidSchema(format!(
                    "the default of the field {} of {record_type} is not a value of its type, {}",
                    quote(&field.name),
                    types[field.type_id]
                )));
            }
        }
    }
    Ok(())
}

/// Returns whether `value` is a value of the type `id`, or false once `steps` exceeds the limit.
///
/// It recurses only as deeply as `value` is nested, because a union cannot directly contain another
/// union.
fn is_valid(types: &TypeTable, id: TypeId, value: &Json, steps: &mut usize) -> bool {
    *steps += 1;
    if *steps > STEPS_MAX {
        return false;
    }

    match (&types[id].kind, value) {
        (Kind::Null, Json::Null) | (Kind::Boolean, Json::Bool(_)) => true,
        (Kind::String | Kind::Bytes | Kind::Enum(_) | Kind::Fixed(_), Json::String(_)) => true,
        (Kind::Int, _) => integer(value).is_some_and(|long| i32::try_from(long).is_ok()),
        (Kind::Long, _) => integer(value).is_some(),
        (Kind::Float | Kind::Double, _) => double(value).is_some(),
        (Kind::Array(item), Json::Array(items)) => items
            .iter()
            .all(|value| is_valid(types, *item, value, steps)),
        (Kind::Map(item), Json::Object(members)) => members
            .iter()
            .all(|(_, value)| is_valid(types, *item, value, steps)),
        (Kind::Union(branches), _) => branches
            .iter()
            .any(|branch| is_valid(types, *branch, value, steps)),
        (Kind::Record(record), Json::Object(members)) => record.fields.iter().all(|field| {
            // Charge a step for each member, because `Json::get` searches linearly.
            *steps += 1 + members.len();
            if *steps > STEPS_MAX {
                return false;
            }
            match value.get(&field.name) {
                Some(member) => is_valid(types, field.type_id, member, steps),
                None => field.default.is_some(),
            }
        }),
        _ => false,
    }
}
