//! Converts the bytes of keys and values to the text that `consume` filters and prints.
//!
//! The user can name an encoding or a schema file, and bytes that do not fit it are then an error.
//! Otherwise [`RecordDecoder`] looks for a schema ID. It leaves the bytes as they are, and warns
//! once, if the ID is doubtful or its schema does not decode them.

use std::borrow::Cow;

use anyhow::Context as _;
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};
use tailwater_client::Record;
use tailwater_schema::{
    RegistryClient, RegistryError, SchemaIdCheck, SchemaIdPrefix, SchemaPayload, schema_id_header,
    split_schema_id, subject_name,
};
use tailwater_settings::client::Target;
use tailwater_terminal::{Encoding, notice};

use crate::record_part::{Part, encoding_names};
use crate::registry::RegistryArgs;
use crate::schema_file::{JsonMapping, LocalSchema, SchemaArgs};

const AUTO: &str = "auto";
const REGISTRY: &str = "registry";
/// The values of `--key-encoding` and `--value-encoding` that are not binary encodings.
const OTHER_ENCODINGS: [&str; 3] = [AUTO, "text", REGISTRY];

/// The formats in which `consume` looks for schema IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Decode {
    /// Decode, except with --format jsonl, which stays lossless
    Auto,
    /// Decode in every format
    Always,
    /// Print the bytes as they are
    Never,
}

/// The arguments with which `consume` decodes records.
#[derive(Debug, Args)]
pub(super) struct DecodeArgs {
    /// Encoding of the keys. auto decodes a key whose schema is registered for the topic, registry
    /// trusts any schema ID, and text prints the bytes. Numbers are big-endian, as in Java
    #[arg(long, value_name = "ENCODING", default_value = AUTO, value_parser = PossibleValuesParser::new(encoding_names(&OTHER_ENCODINGS)))]
    key_encoding: String,
    /// Encoding of the values
    #[arg(long, value_name = "ENCODING", default_value = AUTO, value_parser = PossibleValuesParser::new(encoding_names(&OTHER_ENCODINGS)))]
    value_encoding: String,
    /// When the encoding auto converts Avro, Protobuf and JSON Schema records to JSON, through the
    /// schema registry
    #[arg(long, value_enum, default_value = "auto", value_name = "WHEN")]
    decode: Decode,
    #[command(flatten)]
    schemas: SchemaArgs,
    #[command(flatten)]
    registry: RegistryArgs,
}

/// The needs of the output, which decide whether a part in the encoding `auto` is decoded.
#[derive(Debug, Clone, Copy)]
pub(super) struct OutputNeeds {
    /// Whether keys are printed or filtered.
    pub(super) uses_keys: bool,
    /// Whether the format preserves the bytes by default.
    pub(super) is_lossless: bool,
}

impl DecodeArgs {
    fn encoding(&self, part: Part) -> &str {
        part.select(&self.key_encoding, &self.value_encoding)
    }

    /// Returns whether the user has said how `part` is encoded.
    pub(super) fn is_explicit(&self, part: Part) -> bool {
        self.encoding(part) != AUTO || self.schemas.file(part).is_some()
    }

    /// Returns whether `part` is converted to hexadecimal digits.
    pub(super) fn is_hex(&self, part: Part) -> bool {
        self.encoding(part) == Encoding::Hex.name()
    }

    /// Reads the schema files. Does not connect to the registry.
    pub(super) fn decoder(
        &self,
        target: &Target,
        needs: OutputNeeds,
    ) -> anyhow::Result<RecordDecoder> {
        Ok(RecordDecoder {
            key: self.conversion(Part::Key, target, needs)?,
            value: self.conversion(Part::Value, target, needs)?,
        })
    }

    fn conversion(
        &self,
        part: Part,
        target: &Target,
        needs: OutputNeeds,
    ) -> anyhow::Result<Option<Conversion>> {
        if let Some(schema) = self.schemas.load(part)? {
            return Ok(Some(Conversion::Local(schema)));
        }
        self.schemas.check_message(part, None)?;

        let mapping = self.schemas.mapping(part);
        match self.encoding(part) {
            AUTO => {}
            REGISTRY => {
                let registry = self.registry.client(target)?;
                return Ok(Some(Conversion::Registered(registry, mapping)));
            }
            name => return Ok(Encoding::from_name(name).map(Conversion::Binary)),
        }

        let registry = match self.decode {
            _ if part.is_key() && !needs.uses_keys => None,
            Decode::Never => None,
            Decode::Auto if needs.is_lossless => None,
            Decode::Auto => self.registry.client_if_known(target)?,
            Decode::Always => Some(self.registry.client(target)?),
        };
        Ok(registry.map(|registry| {
            Conversion::Detected(Detector {
                registry: Some(registry),
                mapping,
                check: SchemaIdCheck::default(),
                has_warned_of_doubt: false,
                has_warned_of_error: false,
            })
        }))
    }
}

/// A key or value that is not null, with the record that it belongs to.
struct Input<'a> {
    topic: &'a str,
    partition: i32,
    record: &'a Record,
    part: Part,
    bytes: &'a [u8],
}

impl Input<'_> {
    /// Returns the header that holds the schema ID, if there is a valid one. The last header counts.
    fn id_header(&self) -> Option<&[u8]> {
        let name = schema_id_header(self.part.is_key()).as_bytes();
        let mut headers = self.record.headers.iter();
        let header = headers.rfind(|header| header.key == name)?;
        let value = header.value.as_deref();
        value.filter(|value| split_schema_id(value, None).is_some())
    }

    fn schema_payload(&self) -> Option<SchemaPayload> {
        split_schema_id(self.bytes, self.id_header())
    }

    /// Describes the input for a message, as in `the key of orders-0 at offset 7`.
    fn describe(&self) -> String {
        format!(
            "the {} of {}-{} at offset {}",
            self.part, self.topic, self.partition, self.record.offset
        )
    }
}

/// The conversion of a key or a value.
enum Conversion {
    Binary(Encoding),
    Local(LocalSchema),
    /// The bytes must have a schema ID.
    Registered(RegistryClient, JsonMapping),
    /// The bytes may have a schema ID.
    Detected(Detector),
}

impl Conversion {
    /// Returns the text of `input`, or `None` to leave its bytes as they are.
    fn decode(&mut self, input: &Input<'_>) -> anyhow::Result<Option<String>> {
        Ok(Some(match self {
            Conversion::Binary(encoding) => encoding.to_text(input.bytes)?,
            Conversion::Local(schema) => match schema.decode(input.bytes) {
                Err(error) if input.schema_payload().is_some() => anyhow::bail!(
                    "{error}; the bytes start like a schema ID, and a schema file is only for \
                     records without one"
                ),
                decoded => decoded?,
            },
            Conversion::Registered(registry, mapping) => {
                let split = input.schema_payload().context("it has no schema ID")?;
                mapping.decode(&registry.schema(split.id)?.schema, &split.payload)?
            }
            Conversion::Detected(detector) => return Ok(detector.decode(input)),
        }))
    }
}

/// The encoding `auto`, which decodes the keys or values that turn out to have a schema ID.
struct Detector {
    /// `None` once the registry has proved unusable.
    registry: Option<RegistryClient>,
    mapping: JsonMapping,
    check: SchemaIdCheck,
    has_warned_of_doubt: bool,
    has_warned_of_error: bool,
}

impl Detector {
    fn decode(&mut self, input: &Input<'_>) -> Option<String> {
        let error = match self.try_decode(input) {
            Ok(json) => return json,
            Err(error) => error,
        };

        if is_unusable(&error) {
            self.registry = None;
        }
        if !self.has_warned_of_error {
            self.has_warned_of_error = true;
            notice!(
                "warning: cannot decode {}: {error}; such {part}s are printed as they are (see \
                 --{part}-encoding and --registry-url)",
                input.describe(),
                part = input.part
            );
        }
        None
    }

    fn try_decode(&mut self, input: &Input<'_>) -> Result<Option<String>, RegistryError> {
        let Some(registry) = &self.registry else {
            return Ok(None);
        };
        let Some(SchemaPayload { id, payload }) = input.schema_payload() else {
            return Ok(None);
        };

        let subject = subject_name(input.topic, input.part.is_key());
        let prefix = SchemaIdPrefix {
            subject: &subject,
            id,
            is_key: input.part.is_key(),
            size_bytes: input.bytes.len(),
        };
        if input.id_header().is_some() || self.check.is_schema_id(registry, prefix)? {
            let json = self
                .mapping
                .decode(&registry.schema(id)?.schema, &payload)?;
            return Ok(Some(json));
        }

        if !self.has_warned_of_doubt {
            self.has_warned_of_doubt = true;
            let example = match input.bytes.len() {
                8 => Encoding::Int64,
                16 => Encoding::Uuid,
                _ => Encoding::Hex,
            };
            notice!(
                "warning: {} starts like the schema ID {id}, but the registry does not list that \
                 schema under {subject}, so such {part}s are printed as they are; pass \
                 --{part}-encoding {example} or another encoding, or --{part}-encoding registry to \
                 use the schema",
                input.describe(),
                part = input.part
            );
        }
        Ok(None)
    }
}

/// Returns whether the registry is unreachable or rejects the credentials. Every further record
/// would fail in the same way, possibly after a timeout.
pub(super) fn is_unusable(error: &RegistryError) -> bool {
    matches!(
        error,
        RegistryError::Unreachable(_) | RegistryError::Rejected { status: 401, .. }
    )
}

/// Converts keys and values. A part without a conversion stays as it is.
pub(super) struct RecordDecoder {
    key: Option<Conversion>,
    value: Option<Conversion>,
}

impl RecordDecoder {
    /// Returns the record with its key and value as text. Null stays null. Blocks while it fetches a
    /// schema, and fails if a part does not fit the encoding or schema file that the user has named.
    pub(super) fn decode<'a>(
        &mut self,
        topic: &str,
        partition: i32,
        record: &'a Record,
    ) -> anyhow::Result<Cow<'a, Record>> {
        let mut decoded = Cow::Borrowed(record);
        for part in [Part::Key, Part::Value] {
            let Some(conversion) = part.select(&mut self.key, &mut self.value) else {
                continue;
            };
            let Some(bytes) = part.select(&record.key, &record.value) else {
                continue;
            };

            let input = Input {
                topic,
                partition,
                record,
                part,
                bytes,
            };
            let text = conversion.decode(&input);
            if let Some(text) =
                text.with_context(|| format!("cannot decode {}", input.describe()))?
            {
                let copy = decoded.to_mut();
                *part.select(&mut copy.key, &mut copy.value) = Some(text.into());
            }
        }
        Ok(decoded)
    }
}
