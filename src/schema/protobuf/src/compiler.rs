//! Compiles a schema and the schemas that it references, for `ProtobufSchema::parse`.
//!
//! The *pool* is `prost-reflect`'s set of compiled files, which resolves type names and options.
//!
//! A [`Compiler`] first takes the dependencies, and then the schema itself. Each file passes
//! through the same stages:
//!
//! ```text
//!   Base64 descriptor --printer--> text --scanner--> parser --prepare--> pool --printer--> canonical text
//! ```
//!
//! The `scanner` module limits the text before it is parsed, and `prepare` checks and adjusts the
//! parsed file. The *canonical text* is the form that a registry stores. *Undeclared* options are
//! custom options that no file declares; they bypass the pool, which would reject them.
//!
//! Only parsed text enters the pool. A client's descriptor is printed first, so that it passes the
//! same checks as text.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use prost_reflect::prost::Message;
use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{DescriptorPool, DynamicMessage, FileDescriptor, Value};
use protox::file::File;
use tailwater_schema_format::{Dependency, SchemaError, check_limit};

use crate::node::Node;
use crate::prepare::Preparation;
use crate::printer::{Order, print};
use crate::undeclared::UndeclaredOptions;
use crate::{ProtobufSchema, builtin, invalid_schema, scanner};

/// Maximum number of named definitions in a schema and its dependencies together.
const DEFINITIONS_MAX: usize = 100_000;
/// Maximum number of comparisons that the pool may need to resolve the defaults of enum fields. The
/// pool finds each default by a linear search of the enum's values.
const DEFAULT_COMPARISONS_MAX: usize = 20_000_000;
/// The schema's file name in the pool. No import can have it.
const ROOT_NAME: &str = "";
/// The schema's file name in its serialized form.
const SERIALIZED_NAME: &str = "default";

/// The files that have been compiled so far. Imports are never followed: each file must come after
/// its imports.
#[derive(Default, Clone)]
pub(crate) struct Compiler {
    pool: DescriptorPool,
    /// For each file, the files that it imports publicly, directly or indirectly.
    exports: BTreeMap<String, BTreeSet<String>>,
    /// The number of named definitions in all files.
    definitions: usize,
    /// The number of enum fields with a default in all files.
    enum_defaults: usize,
    /// The number of values of the largest enum.
    largest_enum: usize,
}

/// A file in the pool, and its descriptor with the imports as they were written.
struct CompiledFile {
    file: FileDescriptor,
    imports: FileDescriptorProto,
    undeclared: UndeclaredOptions,
}

impl Compiler {
    /// Compiles a referenced schema. The built-in well-known types take precedence over a client's
    /// copies.
    pub(crate) fn add_dependency(
        &mut self,
        dependency: &Dependency<'_>,
    ) -> Result<(), SchemaError> {
        let name = dependency.name;
        if name == ROOT_NAME {
            return Err(invalid_schema("a reference has an empty name"));
        }
        if self.pool.get_file_by_name(name).is_some() || builtin::well_known(name).is_some() {
            return Ok(());
        }

        let added = self
            .to_text(name, dependency.text)
            .and_then(|text| self.add_text(name, &text));
        added.map(drop).map_err(|error| match error {
            SchemaError::InvalidSchema(reason) => {
                invalid_schema(format!("in the reference '{name}': {reason}"))
            }
            other => other,
        })
    }

    /// Compiles the schema itself. The result is always that of compiling its canonical text.
    pub(crate) fn compile_schema(&self, input: &str) -> Result<ProtobufSchema, SchemaError> {
        let text = self.to_text(ROOT_NAME, input)?;
        let first = self.compile_text(&text)?;
        if first.canonical == text {
            return Ok(first);
        }

        // Compile the canonical text too, and require that printing it again changes nothing.
        let second = self.compile_text(&first.canonical)?;
        if second.canonical == first.canonical {
            Ok(second)
        } else {
            Err(invalid_schema(
                "it cannot be written as .proto text without changing its meaning",
            ))
        }
    }

    /// Compiles the schema's text in a copy of the pool, and prints its canonical text.
    fn compile_text(&self, text: &str) -> Result<ProtobufSchema, SchemaError> {
        let CompiledFile {
            file,
            imports,
            undeclared,
        } = self.clone().add_text(ROOT_NAME, text)?;

        // Put back the imports as they were written, in place of the flattened ones.
        let mut descriptor = decode_descriptor(file.parent_pool(), &file.encode_to_vec())?;
        descriptor.clear_field_by_name("dependency");
        descriptor
            .merge(imports.encode_to_vec().as_slice())
            .map_err(invalid_schema)?;

        // The serialized form lacks the undeclared options, but the canonical text has them.
        descriptor.set_field_by_name("name", Value::String(SERIALIZED_NAME.to_owned()));
        let serialized = descriptor.encode_to_vec();
        undeclared.restore(&mut descriptor)?;
        let canonical = print(&descriptor, Order::Declared)?;
        Ok(ProtobufSchema {
            file,
            descriptor: descriptor.encode_to_vec(),
            serialized,
            canonical,
        })
    }

    /// Returns `input` as `.proto` text. Text is returned unchanged, and a Base64 descriptor is
    /// printed.
    fn to_text(&self, name: &str, input: &str) -> Result<String, SchemaError> {
        // Treat the input as a descriptor if it has only Base64 digits. That never holds for
        // `.proto` text, in which every statement has a semicolon or a brace.
        let digits = input.trim().trim_end_matches('=');
        let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/';
        if digits.is_empty() || !digits.bytes().all(is_digit) {
            return Ok(input.to_owned());
        }

        let bytes = BASE64_STANDARD_NO_PAD
            .decode(digits)
            .map_err(|_| invalid_schema("it is neither .proto text nor valid Base64"))?;
        let descriptor = decode_descriptor(&self.pool, &bytes)?;
        let text = print(&descriptor, Order::Declared)?;

        // A custom option extends a message of descriptor.proto, so a file without imports has
        // none.
        let file = Node(&descriptor);
        if file.strings("dependency").next().is_none() {
            return Ok(text);
        }
        // Print again with the custom options. A descriptor has only their field numbers, and their
        // names are known once the files that declare them are compiled. Those files are the
        // imports, and this file too if it declares extensions.
        let mut scratch = self.clone();
        if declares_extensions(file, "message_type") {
            scratch.add_text(name, &text)?;
        } else {
            for import in file.strings("dependency") {
                scratch.require(import)?;
            }
        }
        print(&decode_descriptor(&scratch.pool, &bytes)?, Order::Declared)
    }

    /// Parses and checks a file, and adds it to the pool. Its imports must be in the pool or built
    /// in.
    fn add_text(&mut self, name: &str, text: &str) -> Result<CompiledFile, SchemaError> {
        let mut file = parse_text(name, text)?;

        let mut seen = HashSet::new();
        for import in &file.dependency {
            if !seen.insert(import) {
                return Err(invalid_schema(format!("'{import}' is imported twice")));
            }
            self.require(import)?;
        }

        let preparation = Preparation::run(&self.pool, &mut file)?;
        let undeclared = UndeclaredOptions::take(&mut file, &preparation.undeclared_options())?;
        let Preparation {
            definitions,
            enum_defaults,
            largest_enum,
            uses_confluent_meta,
            ..
        } = preparation;

        // These limits apply to all files together.
        self.definitions += definitions;
        check_limit(
            "the number of definitions",
            self.definitions,
            DEFINITIONS_MAX,
        )?;
        self.enum_defaults += enum_defaults;
        self.largest_enum = self.largest_enum.max(largest_enum);
        check_limit(
            "the number of enum defaults times the size of the largest enum",
            self.enum_defaults * self.largest_enum,
            DEFAULT_COMPARISONS_MAX,
        )?;
        // Import `confluent/meta.proto` implicitly if its options are used. Confluent's registry
        // accepts these options without the import, and Kafka Connect relies on that.
        if uses_confluent_meta && file.package() != "confluent" && !self.sees_confluent_meta(&file)
        {
            self.require(builtin::CONFLUENT_META)?;
            file.dependency.push(builtin::CONFLUENT_META.to_owned());
        }

        let imports = self.flatten_imports(name, &mut file);
        self.pool
            .add_file_descriptor_proto(file)
            .map_err(invalid_schema)?;
        let file = self
            .pool
            .get_file_by_name(name)
            .expect("the file was just added");
        Ok(CompiledFile {
            file,
            imports,
            undeclared,
        })
    }

    /// Returns whether `file` imports the definition of `confluent.Meta`, directly or through
    /// public imports.
    fn sees_confluent_meta(&self, file: &FileDescriptorProto) -> bool {
        let meta = self.pool.get_message_by_name("confluent.Meta");
        meta.is_some_and(|meta| {
            self.with_exports(file.dependency.iter())
                .contains(meta.parent_file().name())
        })
    }

    /// Replaces public imports by direct ones, and returns a descriptor that has only the original
    /// imports. For example, if the file imports `a`, and `a` has `import public "b"`, the file
    /// then imports both `a` and `b`.
    ///
    /// The pool takes exponential time on some graphs of public imports, and does not follow their
    /// chains.
    fn flatten_imports(
        &mut self,
        name: &str,
        file: &mut FileDescriptorProto,
    ) -> FileDescriptorProto {
        let imports = FileDescriptorProto {
            dependency: std::mem::take(&mut file.dependency),
            public_dependency: std::mem::take(&mut file.public_dependency),
            weak_dependency: std::mem::take(&mut file.weak_dependency),
            ..FileDescriptorProto::default()
        };
        file.dependency
            .extend(self.with_exports(imports.dependency.iter()));

        // Remember what this file passes on to the files that import it.
        let public = imports
            .public_dependency
            .iter()
            .filter_map(|&index| imports.dependency.get(index as usize));
        self.exports
            .insert(name.to_owned(), self.with_exports(public));
        imports
    }

    /// Returns `names` together with the files that those files import publicly.
    fn with_exports<'a>(&'a self, names: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
        let all = names.flat_map(|name| self.exports.get(name).into_iter().flatten().chain([name]));
        all.collect::<BTreeSet<_>>().into_iter().cloned().collect()
    }

    /// Ensures that an import is in the pool, by adding it if it is built in.
    fn require(&mut self, name: &str) -> Result<(), SchemaError> {
        if self.pool.get_file_by_name(name).is_some() {
            Ok(())
        } else if let Some(file) = builtin::well_known(name) {
            for import in &file.dependency {
                self.require(import)?;
            }
            self.pool
                .add_file_descriptor_proto(file)
                .map_err(invalid_schema)
        } else if let Some(text) = builtin::source(name) {
            self.add_text(name, &text).map(drop)
        } else {
            Err(invalid_schema(format!(
                "the import '{name}' is not among the references, or is part of a cycle"
            )))
        }
    }
}

/// Parses `.proto` text without resolving any names.
fn parse_text(name: &str, text: &str) -> Result<FileDescriptorProto, SchemaError> {
    let parsed = File::from_source(name, &scanner::sanitize(text)?).map_err(|error| {
        // Only the debug format has the line and column. It starts with the file name.
        let message = format!("{error:?}");
        let position = message
            .strip_prefix(name)
            .and_then(|rest| rest.strip_prefix(':'));
        invalid_schema(position.unwrap_or(&message).trim_start())
    })?;

    let mut file = FileDescriptorProto::from(parsed);
    file.source_code_info = None;
    Ok(file)
}

/// Returns whether a file or message, or any message inside it, declares an extension. `messages`
/// is the name of the descriptor's field that lists its messages.
fn declares_extensions(scope: Node<'_>, messages: &'static str) -> bool {
    scope.nodes("extension").next().is_some()
        || scope
            .nodes(messages)
            .any(|message| declares_extensions(message, "nested_type"))
}

/// Decodes a `FileDescriptorProto` with the custom options that `pool` declares. prost limits the
/// nesting to 100.
pub(crate) fn decode_descriptor(
    pool: &DescriptorPool,
    bytes: &[u8],
) -> Result<DynamicMessage, SchemaError> {
    const NAME: &str = "google.protobuf.FileDescriptorProto";

    // Prefer the pool's own descriptor type, which knows the pool's extensions.
    let kind = pool
        .get_message_by_name(NAME)
        .filter(|kind| kind.parent_file().name() == "google/protobuf/descriptor.proto")
        .or_else(|| DescriptorPool::global().get_message_by_name(NAME))
        .expect("the global pool has the well-known types");
    DynamicMessage::decode(kind, bytes)
        .map_err(|error| invalid_schema(format!("malformed descriptor: {error}")))
}
