//! Converts the text of keys and values to the bytes that `produce` sends.
//!
//! [`EncodeArgs::encoder`] reads or fetches the selected schemas once. The resulting
//! [`RecordEncoder`] then converts each record.

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use clap::builder::PossibleValuesParser;
use tailwater_client::Record;
use tailwater_schema::{RegisteredSchema, join_schema_id, subject_name};
use tailwater_settings::client::Target;
use tailwater_terminal::Encoding;

use crate::record_part::{Part, encoding_names};
use crate::registry::RegistryArgs;
use crate::schema_file::{JsonMapping, LocalSchema, SchemaArgs};

/// The arguments with which `produce` encodes records.
#[derive(Debug, Args)]
pub(super) struct EncodeArgs {
    /// Convert each key from text to this encoding. Numbers are big-endian, as in Java
    #[arg(long, value_name = "ENCODING", default_value = "text", value_parser = PossibleValuesParser::new(encoding_names(&["text"])))]
    key_encoding: String,
    /// The same for values
    #[arg(long, value_name = "ENCODING", default_value = "text", value_parser = PossibleValuesParser::new(encoding_names(&["text"])))]
    value_encoding: String,
    /// Encode JSON values with the latest schema of the subject TOPIC-value, or with
    /// --schema=SUBJECT or --schema=ID
    #[arg(long, value_name = "SUBJECT|ID", num_args = 0..=1, require_equals = true, default_missing_value = "", conflicts_with_all = ["value_encoding", "schema_file"])]
    schema: Option<String>,
    /// Encode JSON keys in the same way, by default with the subject TOPIC-key
    #[arg(long, value_name = "SUBJECT|ID", num_args = 0..=1, require_equals = true, default_missing_value = "", conflicts_with_all = ["key_encoding", "key_schema_file"])]
    key_schema: Option<String>,
    #[command(flatten)]
    schemas: SchemaArgs,
    #[command(flatten)]
    registry: RegistryArgs,
}

/// The conversion of a key or a value.
enum Conversion {
    Binary(Encoding),
    Local(LocalSchema),
    Registered(RegisteredSchema, JsonMapping),
}

/// Converts keys and values. A part without a conversion is sent as it is.
pub(super) struct RecordEncoder {
    key: Option<Conversion>,
    value: Option<Conversion>,
}

impl EncodeArgs {
    /// Reads or fetches the selected schemas.
    pub(super) fn encoder(&self, topic: &str, target: &Target) -> anyhow::Result<RecordEncoder> {
        Ok(RecordEncoder {
            key: self.conversion(Part::Key, topic, target)?,
            value: self.conversion(Part::Value, topic, target)?,
        })
    }

    fn conversion(
        &self,
        part: Part,
        topic: &str,
        target: &Target,
    ) -> anyhow::Result<Option<Conversion>> {
        if let Some(schema) = self.schemas.load(part)? {
            return Ok(Some(Conversion::Local(schema)));
        }

        let Some(selected) = part.select(&self.key_schema, &self.schema) else {
            self.schemas.check_message(part, None)?;
            let name = part.select(&self.key_encoding, &self.value_encoding);
            return Ok(Encoding::from_name(name).map(Conversion::Binary));
        };

        // A number is a schema ID, and any other text is a subject. The bare flag selects the
        // topic's own subject.
        let registry = self.registry.client(target)?;
        let registered = match selected.parse() {
            Ok(id) => registry.schema(id)?,
            Err(_) if selected.is_empty() => {
                registry.latest(&subject_name(topic, part.is_key()))?
            }
            Err(_) => registry.latest(selected)?,
        };
        self.schemas.check_message(part, Some(&registered.schema))?;
        let mapping = self.schemas.mapping(part);
        Ok(Some(Conversion::Registered(registered, mapping)))
    }
}

impl Conversion {
    fn encode(&self, bytes: &[u8]) -> anyhow::Result<Bytes> {
        let text = std::str::from_utf8(bytes)?;
        Ok(Bytes::from(match self {
            Conversion::Binary(encoding) => encoding.to_bytes(text)?,
            Conversion::Local(schema) => schema.encode(text)?,
            Conversion::Registered(registered, mapping) => {
                join_schema_id(registered.id, &mapping.encode(&registered.schema, text)?)
            }
        }))
    }

    /// Returns the context of an error from [`Conversion::encode`].
    fn error_context(&self, part: Part) -> String {
        match self {
            Conversion::Binary(encoding) => format!("cannot encode the {part} as {encoding}"),
            Conversion::Local(_) => format!("cannot encode the {part} with the schema file"),
            Conversion::Registered(registered, _) => format!(
                "cannot encode the {part} with schema {} (to select another, write {}=SUBJECT \
                 with the `=`)",
                registered.id,
                part.select("--key-schema", "--schema")
            ),
        }
    }
}

impl RecordEncoder {
    /// Encodes a record's key and value. Null stays null.
    pub(super) fn encode(&self, mut record: Record) -> anyhow::Result<Record> {
        for (part, bytes, conversion) in [
            (Part::Key, &mut record.key, &self.key),
            (Part::Value, &mut record.value, &self.value),
        ] {
            if let Some(bytes) = bytes
                && let Some(conversion) = conversion
            {
                let encoded = conversion.encode(bytes);
                *bytes = encoded.with_context(|| conversion.error_context(part))?;
            }
        }
        Ok(record)
    }
}
