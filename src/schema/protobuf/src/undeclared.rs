//! Custom options that no file declares, such as `[(pii) = true]`.
//!
//! protoc rejects them, but Confluent's registry keeps them as written. They have no effect on
//! records, so they are taken out of a file while it is compiled, and put back before it is
//! printed.

use std::collections::HashSet;

use prost_reflect::prost::Message;
use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{DynamicMessage, ReflectMessage, Value};
use tailwater_schema_format::SchemaError;

use crate::invalid_schema;
use crate::node::Node;

/// The steps that lead from a file's descriptor to a definition.
type DefinitionPath = Vec<PathStep>;

/// A step from a descriptor to an element of one of its repeated fields.
#[derive(Clone, Copy)]
struct PathStep {
    field_number: u32,
    index: usize,
}

/// The undeclared options that were taken out of a file.
#[derive(Default)]
pub(crate) struct UndeclaredOptions(Vec<TakenOptions>);

/// The undeclared options of one definition.
struct TakenOptions {
    path: DefinitionPath,
    /// An encoded options message that has only the undeclared options.
    encoded: Vec<u8>,
}

/// Returns a name without its scope.
pub(crate) fn last_part(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}

impl UndeclaredOptions {
    /// Removes the custom options whose [`last_part`] is among `names`.
    pub(crate) fn take(
        file: &mut FileDescriptorProto,
        names: &HashSet<String>,
    ) -> Result<Self, SchemaError> {
        let mut taken = Self::default();
        if !names.is_empty() {
            let mut descriptor = file.transcode_to_dynamic();
            taken.take_from(&mut descriptor, names, &mut Vec::new());
            *file = descriptor.transcode_to().map_err(invalid_schema)?;
        }
        Ok(taken)
    }

    /// Takes the options out of `definition`, which is at `path`, and out of all definitions inside
    /// it.
    fn take_from(
        &mut self,
        definition: &mut DynamicMessage,
        names: &HashSet<String>,
        path: &mut DefinitionPath,
    ) {
        for (field, value) in definition.fields_mut() {
            match value {
                Value::Message(options) if field.name() == "options" => {
                    if let Some(encoded) = split_off(options, names) {
                        self.0.push(TakenOptions {
                            path: path.clone(),
                            encoded,
                        });
                    }
                }
                Value::List(children) => {
                    let children = children.iter_mut().filter_map(Value::as_message_mut);
                    for (index, child) in children.enumerate() {
                        path.push(PathStep {
                            field_number: field.number(),
                            index,
                        });
                        self.take_from(child, names, path);
                        path.pop();
                    }
                }
                _ => {}
            }
        }
    }

    /// Adds the options to the descriptor of the compiled file, as uninterpreted ones.
    pub(crate) fn restore(&self, file: &mut DynamicMessage) -> Result<(), SchemaError> {
        for TakenOptions { path, encoded } in &self.0 {
            let definition = path.iter().try_fold(&mut *file, |parent, step| {
                let children = parent
                    .get_field_by_number_mut(step.field_number)?
                    .as_list_mut()?;
                children.get_mut(step.index)?.as_message_mut()
            });
            let options = definition
                .and_then(|definition| {
                    definition
                        .get_field_by_name_mut("options")?
                        .as_message_mut()
                })
                .ok_or_else(|| invalid_schema("its definitions are inconsistent"))?;
            options.merge(encoded.as_slice()).map_err(invalid_schema)?;
        }
        Ok(())
    }
}

/// Removes the undeclared options from an options message and returns them encoded, or `None` if
/// there are none.
fn split_off(options: &mut DynamicMessage, names: &HashSet<String>) -> Option<Vec<u8>> {
    const FIELD: &str = "uninterpreted_option";
    let is_undeclared = |option: &mut Value| {
        let first = option
            .as_message()
            .and_then(|option| Node(option).nodes("name").next());
        first.is_some_and(|part| {
            part.flag("is_extension") && names.contains(last_part(part.string("name_part")))
        })
    };

    let mut undeclared = DynamicMessage::new(options.descriptor());
    let all = options.get_field_by_name_mut(FIELD)?.as_list_mut()?;
    let list = all.extract_if(.., is_undeclared).collect();
    undeclared.set_field_by_name(FIELD, Value::List(list));
    Some(undeclared.encode_to_vec()).filter(|encoded| !encoded.is_empty())
}
