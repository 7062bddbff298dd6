//! Checks and adjusts a parsed `.proto` file, before the compiler adds it to the *pool*, which is
//! `prost-reflect`'s set of compiled files.
//!
//! The pool is not built for hostile input. It stores every full name, compares every field with
//! every range, and assumes that map entries are well formed. [`Preparation::run`] therefore visits
//! every definition to limit names and ranges and to check map entries. On the way it adjusts
//! option names and defaults, and collects the counts that the compiler limits.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use prost_reflect::DescriptorPool;
use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    UninterpretedOption,
};
use tailwater_schema_format::{SchemaError, check_limit};

use crate::undeclared::last_part;
use crate::{invalid_schema, literal};

/// Maximum length of a definition's full name.
pub(crate) const FULL_NAME_BYTES_MAX: usize = 512;
/// Maximum number of reserved ranges and extension ranges in one message or enum.
const RANGES_MAX: usize = 1_000;
/// Maximum size of a string field's default. The decoder allocates a copy for every value of the
/// field, also in options.
const STRING_DEFAULT_BYTES_MAX: usize = 512;

/// Returns the options of a definition, as the parser leaves them.
macro_rules! options {
    ($definition:expr) => {
        $definition
            .options
            .iter_mut()
            .flat_map(|options| &mut options.uninterpreted_option)
    };
}

/// A pass over one file.
pub(crate) struct Preparation<'a> {
    pool: &'a DescriptorPool,
    /// The number of messages, fields, enum values and other named definitions.
    pub(crate) definitions: usize,
    /// The number of enum fields that have a default.
    pub(crate) enum_defaults: usize,
    /// The number of values of the largest enum.
    pub(crate) largest_enum: usize,
    /// Whether an option of `confluent/meta.proto` is used.
    pub(crate) uses_confluent_meta: bool,
    /// The last parts of the names of the custom options that are used, other than those of
    /// `confluent/meta.proto`.
    custom_options: HashSet<String>,
    /// The simple names of the file's extensions.
    extensions: HashSet<String>,
}

impl<'a> Preparation<'a> {
    /// Prepares `file`, whose imports are in `pool`.
    pub(crate) fn run(
        pool: &'a DescriptorPool,
        file: &mut FileDescriptorProto,
    ) -> Result<Self, SchemaError> {
        let mut pass = Self {
            pool,
            definitions: 0,
            enum_defaults: 0,
            largest_enum: 0,
            uses_confluent_meta: false,
            custom_options: HashSet::new(),
            extensions: HashSet::new(),
        };

        let scope_bytes = pass.define(0, file.package())?;
        pass.qualify(options!(file));
        pass.fields(scope_bytes, &mut file.extension)?;
        pass.enums(scope_bytes, &mut file.enum_type)?;
        pass.messages(scope_bytes, &mut file.message_type)?;

        for service in &mut file.service {
            let scope_bytes = pass.define(scope_bytes, service.name())?;
            pass.qualify(options!(service));
            for method in &mut service.method {
                pass.define(scope_bytes, method.name())?;
                pass.qualify(options!(method));
            }
        }
        Ok(pass)
    }

    /// Returns the custom options that are used, but that neither this file nor a file in the pool
    /// declares. Options are matched and returned by the last part of their names: `pii` for
    /// `(acme.pii)`.
    pub(crate) fn undeclared_options(&self) -> HashSet<String> {
        let mut names = &self.custom_options - &self.extensions;
        for extension in self.pool.all_extensions() {
            names.remove(extension.name());
        }
        names
    }

    /// Counts a definition whose full name has a prefix of `scope_bytes`, and limits the length of
    /// that name. Returns the length of the prefix for the definitions nested in it.
    fn define(&mut self, scope_bytes: usize, name: &str) -> Result<usize, SchemaError> {
        self.definitions += 1;
        check_limit(
            "the length of a full name",
            scope_bytes + name.len(),
            FULL_NAME_BYTES_MAX,
        )?;
        Ok(scope_bytes + name.len() + 1)
    }

    /// Makes the names of imported options absolute by adding a leading dot, and records the other
    /// custom options.
    ///
    /// Java clients write `(confluent.field_meta)` even in the package `io.confluent`. Without the
    /// dot, the name would resolve to `io.confluent.field_meta` there, which does not exist.
    fn qualify<'o>(&mut self, options: impl Iterator<Item = &'o mut UninterpretedOption>) {
        for part in options
            .flat_map(|option| &mut option.name)
            .filter(|part| part.is_extension)
        {
            let name = part.name_part.trim_start_matches('.');
            let is_imported = name.contains('.') && self.pool.get_extension_by_name(name).is_some();
            let kind = name
                .strip_prefix("confluent.")
                .and_then(|name| name.strip_suffix("_meta"));
            let is_meta = matches!(
                kind,
                Some("file" | "message" | "field" | "enum" | "enum_value")
            );

            self.uses_confluent_meta |= is_meta;
            if is_imported || is_meta {
                part.name_part = format!(".{name}");
            } else {
                self.custom_options.insert(last_part(name).to_owned());
            }
        }
    }

    fn messages(
        &mut self,
        scope_bytes: usize,
        messages: &mut [DescriptorProto],
    ) -> Result<(), SchemaError> {
        for message in messages {
            let scope_bytes = self.define(scope_bytes, message.name())?;

            // A message's ranges exclude their end.
            let reserved = message
                .reserved_range
                .iter()
                .map(|range| range.start()..=range.end().saturating_sub(1));
            let extensions = message
                .extension_range
                .iter()
                .map(|range| range.start()..=range.end().saturating_sub(1));
            check_ranges(message.name(), reserved.chain(extensions).collect())?;

            if options!(message).any(|option| flag(option, "map_entry") == Some(true)) {
                check_map_entry(message)?;
            }
            self.qualify(options!(message));
            for range in &mut message.extension_range {
                self.qualify(options!(range));
            }
            for oneof in &mut message.oneof_decl {
                self.define(scope_bytes, oneof.name())?;
                self.qualify(options!(oneof));
            }

            self.fields(scope_bytes, &mut message.field)?;
            self.fields(scope_bytes, &mut message.extension)?;
            self.enums(scope_bytes, &mut message.enum_type)?;
            self.messages(scope_bytes, &mut message.nested_type)?;
        }
        Ok(())
    }

    fn fields(
        &mut self,
        scope_bytes: usize,
        fields: &mut [FieldDescriptorProto],
    ) -> Result<(), SchemaError> {
        for field in fields {
            self.define(scope_bytes, field.name())?;
            if field.extendee.is_some() {
                self.extensions.insert(field.name().to_owned());
            }
            self.qualify(options!(field));

            if field.type_name.is_some() {
                // Of the named types, only an enum can have a default.
                if field.default_value.is_some() {
                    self.enum_defaults += 1;
                }
            } else if field.r#type() == Type::String {
                let what = "the size of a string field's default in bytes";
                check_limit(what, field.default_value().len(), STRING_DEFAULT_BYTES_MAX)?;
            }

            // Shorten float defaults. The parser writes 1e300 with all its digits, which Python's
            // runtime rejects.
            let is_float =
                field.type_name.is_none() && matches!(field.r#type(), Type::Float | Type::Double);
            if is_float && let Ok(number) = field.default_value().parse::<f64>() {
                field.default_value = Some(literal::float(number));
            }
            // Interpret `packed` here, because the pool chooses a field's encoding before it
            // interprets options.
            if let Some(options) = &mut field.options {
                let list = &mut options.uninterpreted_option;
                if let Some(position) = list
                    .iter()
                    .position(|option| flag(option, "packed").is_some())
                {
                    options.packed = flag(&list.remove(position), "packed");
                }
            }
        }
        Ok(())
    }

    fn enums(
        &mut self,
        scope_bytes: usize,
        enums: &mut [EnumDescriptorProto],
    ) -> Result<(), SchemaError> {
        for enumeration in enums {
            self.define(scope_bytes, enumeration.name())?;
            self.largest_enum = self.largest_enum.max(enumeration.value.len());
            let reserved = enumeration
                .reserved_range
                .iter()
                .map(|range| range.start()..=range.end());
            check_ranges(enumeration.name(), reserved.collect())?;
            self.qualify(options!(enumeration));
            for value in &mut enumeration.value {
                self.define(scope_bytes, value.name())?;
                self.qualify(options!(value));
            }
        }
        Ok(())
    }
}

/// Returns the value of `option` if it is the standard Boolean option `name`.
fn flag(option: &UninterpretedOption, name: &str) -> Option<bool> {
    match option.name.as_slice() {
        [part] if !part.is_extension && part.name_part == name => {
            option.identifier_value().parse().ok()
        }
        _ => None,
    }
}

/// Checks that inclusive ranges are few, not empty, and disjoint.
fn check_ranges(owner: &str, mut ranges: Vec<RangeInclusive<i32>>) -> Result<(), SchemaError> {
    check_limit(
        "the number of ranges in a message or enum",
        ranges.len(),
        RANGES_MAX,
    )?;
    ranges.sort_unstable_by_key(|range| *range.start());
    let has_empty = ranges.iter().any(RangeInclusive::is_empty);
    let has_overlap = ranges
        .array_windows()
        .any(|[range, next]| range.end() >= next.start());
    if has_empty || has_overlap {
        return Err(invalid_schema(format!(
            "'{owner}' has empty or overlapping number ranges"
        )));
    }
    Ok(())
}

/// Checks a map entry that is written out as a message, as Java clients do.
fn check_map_entry(entry: &DescriptorProto) -> Result<(), SchemaError> {
    if let [key, value] = entry.field.as_slice()
        && (key.number(), value.number()) == (1, 2)
        && entry
            .field
            .iter()
            .all(|field| field.label() == Label::Optional)
        && key.type_name.is_none()
        && !matches!(key.r#type(), Type::Float | Type::Double | Type::Bytes)
    {
        return Ok(());
    }
    Err(invalid_schema(format!(
        "the map entry '{}' must have a key numbered 1 of an integer, bool or string type, and a \
         value numbered 2",
        entry.name()
    )))
}
