//! Avro and Protobuf schemas in local files, with which `produce` and `consume` convert records
//! that have no schema ID.
//!
//! The schema crates work with Confluent's payloads, in which a Protobuf message is preceded by
//! *message indexes*: the path to its type in the file. A record that was written without a
//! registry has no such path, so [`LocalSchema`] adds the path before decoding, and removes it after
//! encoding.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::Context as _;
use clap::Args;
use regex::Regex;
use tailwater_schema::{
    DEPENDENCIES_MAX, Dependency, EncodeOptions, Schema, SchemaError, SchemaType, UnionStyle,
    check_limit,
};
use tailwater_terminal::Usage;

use crate::record_part::Part;
use crate::schemas::type_of_file;

/// Matches the import statements of a `.proto` file, with the path as the first group. It also
/// matches comments and strings, so that the text inside them is skipped.
static IMPORT: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r#"(?x)
        //.* | /\*(?s:.*?)\*/ | "(?:[^"\\]|\\.)*" | '(?:[^'\\]|\\.)*'
        | \bimport\s* (?:public|weak)?\s* ["']([^"']+)["']"#;
    Regex::new(pattern).expect("the pattern is valid")
});

/// The schema options that `produce` and `consume` share.
#[derive(Debug, Args)]
pub(crate) struct SchemaArgs {
    /// Avro (.avsc) or Protobuf (.proto) schema of values that have no schema ID. Needs no registry
    #[arg(long, value_name = "FILE", conflicts_with = "value_encoding")]
    schema_file: Option<PathBuf>,
    /// The same for keys
    #[arg(long, value_name = "FILE", conflicts_with = "key_encoding")]
    key_schema_file: Option<PathBuf>,
    /// Protobuf message of the values. Required if a schema file has several messages
    #[arg(long, value_name = "NAME")]
    message: Option<String>,
    /// Protobuf message of the keys
    #[arg(long, value_name = "NAME")]
    key_message: Option<String>,
    /// Directory with the files that a .proto file imports; may be repeated. The file's own
    /// directory and the current directory are searched last
    #[arg(long, value_name = "DIR")]
    proto_path: Vec<PathBuf>,
    /// In the JSON of Avro records, write decimals as numbers, dates and timestamps in ISO 8601, and
    /// bytes in Base64
    #[arg(long)]
    logical_types: bool,
}

/// The way in which a schema's payloads are written as JSON.
#[derive(Debug, Clone)]
pub(crate) struct JsonMapping {
    /// The Protobuf message to encode, or `None` for the first one.
    message: Option<String>,
    /// Whether Avro's logical types are applied.
    is_logical: bool,
}

impl JsonMapping {
    /// Converts JSON text to the payload that follows a schema ID.
    pub(crate) fn encode(&self, schema: &Schema, json: &str) -> Result<Vec<u8>, SchemaError> {
        if self.is_logical {
            return schema.encode_logical(json, self.message.as_deref());
        }
        let options = EncodeOptions {
            message: self.message.clone(),
            ..EncodeOptions::default()
        };
        schema.encode(json, &options)
    }

    /// Converts the payload that follows a schema ID to JSON text.
    pub(crate) fn decode(&self, schema: &Schema, payload: &[u8]) -> Result<String, SchemaError> {
        if self.is_logical {
            schema.decode_logical(payload)
        } else {
            schema.decode(payload, UnionStyle::Plain)
        }
    }
}

/// A schema from a file, which converts keys or values that have no schema ID.
pub(crate) struct LocalSchema {
    schema: Schema,
    mapping: JsonMapping,
    /// The message indexes of the selected Protobuf message. Empty for Avro.
    indexes: Vec<u8>,
}

impl LocalSchema {
    /// Converts JSON text to a key or value.
    pub(crate) fn encode(&self, json: &str) -> Result<Vec<u8>, SchemaError> {
        let mut payload = self.mapping.encode(&self.schema, json)?;
        payload.drain(..self.indexes.len());
        Ok(payload)
    }

    /// Converts a key or value to JSON text.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Result<String, SchemaError> {
        let payload = [&self.indexes, bytes].concat();
        self.mapping.decode(&self.schema, &payload)
    }
}

impl SchemaArgs {
    pub(crate) fn file(&self, part: Part) -> Option<&Path> {
        part.select(&self.key_schema_file, &self.schema_file)
            .as_deref()
    }

    pub(crate) fn mapping(&self, part: Part) -> JsonMapping {
        JsonMapping {
            message: part.select(&self.key_message, &self.message).clone(),
            is_logical: self.logical_types,
        }
    }

    /// Rejects a message name unless `schema`, the schema that the user has selected for `part`, is
    /// a Protobuf schema.
    pub(crate) fn check_message(&self, part: Part, schema: Option<&Schema>) -> Result<(), Usage> {
        let has_message = part.select(&self.key_message, &self.message).is_some();
        if has_message && !matches!(schema, Some(Schema::Protobuf(_))) {
            let flag = message_flag(part);
            return Err(Usage(format!(
                "{flag} needs a Protobuf schema for the {part}s"
            )));
        }
        Ok(())
    }

    /// Reads and parses the schema file of `part`, if there is one.
    pub(crate) fn load(&self, part: Part) -> anyhow::Result<Option<LocalSchema>> {
        let Some(path) = self.file(part) else {
            return Ok(None);
        };
        let schema = self.parse(path)?;
        self.check_message(part, Some(&schema))?;

        let mut mapping = self.mapping(part);
        let mut indexes = Vec::new();
        if schema.schema_type() == SchemaType::Protobuf {
            let message =
                select_message(&schema, mapping.message.as_deref()).map_err(|reason| {
                    let flag = message_flag(part);
                    Usage(format!("{} {reason}; see {flag}", path.display()))
                })?;
            indexes = encode_indexes(&message.path);
            mapping.message = Some(message.name);
        }

        Ok(Some(LocalSchema {
            schema,
            mapping,
            indexes,
        }))
    }

    fn parse(&self, path: &Path) -> anyhow::Result<Schema> {
        let Some(schema_type @ (SchemaType::Avro | SchemaType::Protobuf)) = type_of_file(path)
        else {
            let text = format!(
                "cannot tell the format of {}: the name of a schema file must end in .avsc or \
                 .proto",
                path.display()
            );
            return Err(Usage(text).into());
        };
        let text = read(path)?;

        let mut imports = Imports::default();
        if schema_type == SchemaType::Protobuf {
            let mut directories = Vec::from_iter(self.proto_path.iter().map(PathBuf::as_path));
            directories.extend(path.parent());
            directories.push(Path::new("."));
            imports.add_all(&text, &directories)?;
        }
        let files = imports.files.iter();
        let dependencies = Vec::from_iter(files.map(|(name, text)| Dependency { name, text }));

        Schema::parse(schema_type, &text, &dependencies).map_err(|error| {
            // An import without a file may be built in, so blame only one that the error names.
            let reason = error.to_string();
            let mut missing = imports.missing.iter();
            match missing.find(|name| reason.contains(&format!("import '{name}'"))) {
                Some(name) => anyhow::anyhow!(
                    "cannot find {name}, which {} imports: name its directory with --proto-path",
                    path.display()
                ),
                None => anyhow::anyhow!("cannot use {}: {reason}", path.display()),
            }
        })
    }
}

fn message_flag(part: Part) -> &'static str {
    part.select("--key-message", "--message")
}

fn read(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// The files that a `.proto` file imports, directly or indirectly.
#[derive(Default)]
struct Imports {
    /// The import paths visited so far.
    visited: BTreeSet<String>,
    /// The import path and text of each file, listed after the files that it imports.
    files: Vec<(String, String)>,
    /// The import paths that are in none of the directories.
    missing: Vec<String>,
}

impl Imports {
    /// Reads the imports of `text` depth first. [`DEPENDENCIES_MAX`] also limits the recursion.
    fn add_all(&mut self, text: &str, directories: &[&Path]) -> anyhow::Result<()> {
        for captures in IMPORT.captures_iter(text) {
            let Some(name) = captures.get(1).map(|path| path.as_str().to_owned()) else {
                continue;
            };
            if !self.visited.insert(name.clone()) {
                continue;
            }
            check_limit(
                "the number of imports",
                self.visited.len(),
                DEPENDENCIES_MAX,
            )?;

            let mut candidates = directories.iter().map(|directory| directory.join(&name));
            let Some(path) = candidates.find(|path| path.is_file()) else {
                self.missing.push(name);
                continue;
            };
            let imported = read(&path)?;
            self.add_all(&imported, directories)?;
            self.files.push((name, imported));
        }
        Ok(())
    }
}

/// A message type of a `.proto` file.
#[derive(Clone)]
struct Message {
    /// The name with the package.
    name: String,
    /// The index of the top-level message, followed by the index at each level of nesting.
    path: Vec<usize>,
}

/// Appends the messages that are declared inside the message at `parent`, at any depth.
fn collect_messages(schema: &Schema, parent: &[usize], messages: &mut Vec<Message>) {
    for index in 0.. {
        let path = [parent, &[index]].concat();
        let Some(name) = schema.message_name(&encode_indexes(&path)) else {
            return;
        };
        messages.push(Message {
            name,
            path: path.clone(),
        });
        collect_messages(schema, &path, messages);
    }
}

/// Returns the message with this full name or unambiguous suffix. Without a name, the file must have
/// only one top-level message, because the bytes of one message often parse as another.
fn select_message(schema: &Schema, name: Option<&str>) -> anyhow::Result<Message> {
    let mut messages = Vec::new();
    collect_messages(schema, &[], &mut messages);
    if let Some(exact) = messages.iter().find(|message| Some(&*message.name) == name) {
        return Ok(exact.clone());
    }

    let is_candidate = |message: &&Message| match name {
        Some(name) => message.name.ends_with(&format!(".{name}")),
        None => message.path.len() == 1,
    };
    let candidates = Vec::from_iter(messages.iter().filter(is_candidate));
    match candidates[..] {
        [only] => Ok(only.clone()),
        [] => anyhow::bail!("has no message {}", name.unwrap_or("at all")),
        _ => {
            let names = Vec::from_iter(candidates.iter().map(|message| &*message.name));
            anyhow::bail!("has several messages to choose from: {}", names.join(", "))
        }
    }
}

/// Encodes a message's path as its length and its indexes, all as zigzag varints. The path of the
/// first message is abbreviated to a length of zero.
fn encode_indexes(path: &[usize]) -> Vec<u8> {
    if path == [0] {
        return vec![0];
    }

    let mut bytes = Vec::new();
    for number in std::iter::once(&path.len()).chain(path) {
        let mut rest = 2 * number;
        while rest >= 0x80 {
            bytes.push((rest & 0x7f) as u8 | 0x80);
            rest >>= 7;
        }
        bytes.push(rest as u8);
    }
    bytes
}
