//! Conversion of records between Protobuf's JSON mapping and Confluent's wire format.
//!
//! A payload starts with the path to its message in the file: a count and that many indexes, all
//! zigzag varints. The path `[0]` is abbreviated to a count of 0.
//!
//! `prost-reflect` does the conversion, but has no limits on memory or time. JSON and binary input
//! are therefore measured first, by [`check_json`] and [`Reader::scan`].

use std::io;

use prost_reflect::prost::Message;
use prost_reflect::prost::encoding::{WireType, decode_key, decode_varint, encode_varint};
use prost_reflect::prost_types::Any;
use prost_reflect::{
    Cardinality, DynamicMessage, FileDescriptor, Kind, MessageDescriptor, ReflectMessage,
    SerializeOptions, Value,
};
use tailwater_schema_format::{DEPTH_MAX, RECORD_BYTES_MAX, SchemaError, check_limit};

use crate::invalid_record;

/// Maximum number of values in a record. A value of one byte takes about a hundred in memory.
const VALUES_MAX: usize = 1 << 20;
/// Maximum number of field declarations that are visited for a record, whether or not the fields
/// are set.
const STEPS_MAX: usize = 16 << 20;
const RECORD_SIZE: &str = "the record's size in bytes";
const RECORD_DEPTH: &str = "the record's nesting depth";
const RECORD_STEPS: &str = "the number of steps to convert the record";
const RECORD_VALUES: &str = "the number of values in the record";

/// Converts JSON to a payload of the named message, or of the first message.
pub(crate) fn encode(
    file: &FileDescriptor,
    json: &str,
    message: Option<&str>,
) -> Result<Vec<u8>, SchemaError> {
    check_json(json)?;
    let kind = find_message(file, message)?;

    let mut deserializer = serde_json::Deserializer::from_str(json);
    let body = DynamicMessage::deserialize(kind.clone(), &mut deserializer)
        .map_err(invalid_record)?
        .encode_to_vec();
    deserializer.end().map_err(invalid_record)?;

    // Decode the result again to check its required fields, and to apply the limits of `decode`,
    // also inside `Any` values.
    Reader {
        checks_required: true,
        ..Reader::default()
    }
    .read(&kind, &body, 1)?;

    let mut payload = Vec::new();
    write_indexes(&kind, &mut payload);
    payload.extend(body);
    check_limit(RECORD_SIZE, payload.len(), RECORD_BYTES_MAX)?;
    Ok(payload)
}

/// Appends the path to `message` in its file.
fn write_indexes(message: &MessageDescriptor, payload: &mut Vec<u8>) {
    // Keep every second element of the descriptor's path, which alternates between a field number
    // of descriptor.proto and an index. `[4, 1, 3, 0]` is the first nested message of the second
    // message, and becomes `[1, 0]`.
    let mut indexes: Vec<i32> = message.path().iter().copied().skip(1).step_by(2).collect();
    if indexes == [0] {
        indexes.clear();
    }

    // The zigzag encoding of a number that is not negative is twice that number.
    encode_varint(2 * indexes.len() as u64, payload);
    for index in indexes {
        encode_varint(2 * index as u64, payload);
    }
}

/// The names that fields have in JSON.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum FieldNames {
    /// As in the `.proto` file.
    Proto,
    /// In lower camel case, or as `json_name` says.
    Json,
}

pub(crate) fn decode(
    file: &FileDescriptor,
    mut payload: &[u8],
    names: FieldNames,
) -> Result<String, SchemaError> {
    check_limit(RECORD_SIZE, payload.len(), RECORD_BYTES_MAX)?;
    let kind = read_indexes(file, &mut payload)?;
    let message = Reader::default().read(&kind, payload, 1)?;

    let options = SerializeOptions::new()
        .use_proto_field_name(names == FieldNames::Proto)
        .skip_default_fields(false);
    let mut output = BoundedOutput(Vec::new());
    match message.serialize_with_options(&mut serde_json::Serializer::new(&mut output), &options) {
        Ok(()) => String::from_utf8(output.0).map_err(invalid_record),
        // The only I/O error is that of the output's size limit.
        Err(error) if error.is_io() => Err(SchemaError::LimitExceeded {
            what: RECORD_SIZE,
            limit: RECORD_BYTES_MAX,
        }),
        Err(error) => Err(invalid_record(error)),
    }
}

/// Returns the file's message with this name, with or without the package, or else the first
/// message.
fn find_message(
    file: &FileDescriptor,
    name: Option<&str>,
) -> Result<MessageDescriptor, SchemaError> {
    let Some(name) = name else {
        return file
            .messages()
            .next()
            .ok_or_else(|| invalid_record("the schema has no message"));
    };
    [name.to_owned(), format!("{}.{name}", file.package_name())]
        .iter()
        .filter_map(|name| file.parent_pool().get_message_by_name(name))
        .find(|message| message.parent_file() == *file)
        .ok_or_else(|| invalid_record(format!("the schema has no message '{name}'")))
}

/// Consumes the path at the start of `payload`, and returns the message that it selects.
pub(crate) fn read_indexes(
    file: &FileDescriptor,
    payload: &mut &[u8],
) -> Result<MessageDescriptor, SchemaError> {
    let mut next = || match decode_varint(payload) {
        Ok(zigzag) if zigzag % 2 == 0 => Ok(usize::try_from(zigzag / 2).unwrap_or(usize::MAX)),
        _ => Err(invalid_record(
            "the message indexes are truncated or negative",
        )),
    };
    let missing = |index| invalid_record(format!("the schema has no message at index {index}"));

    let count = next()?;
    let index = if count == 0 { 0 } else { next()? };
    let mut message = file.messages().nth(index).ok_or_else(|| missing(index))?;
    for _ in 1..count {
        let index = next()?;
        let child = message.child_messages().nth(index);
        message = child.ok_or_else(|| missing(index))?;
    }
    Ok(message)
}

/// Checks the size, nesting and number of values of JSON text, before anything is allocated for it.
fn check_json(json: &str) -> Result<(), SchemaError> {
    check_limit(RECORD_SIZE, json.len(), RECORD_BYTES_MAX)?;
    let mut depth = 0_usize;
    let mut values = 0;
    let mut in_string = false;
    // Each value costs as many steps as its depth, because the encoder computes a value's size
    // again for each enclosing message.
    let mut steps = 0;

    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' if in_string => _ = bytes.next(),
            _ if in_string => {}
            b'{' | b'[' => {
                depth += 1;
                values += 1;
                steps += depth;
                check_limit(RECORD_DEPTH, depth, DEPTH_MAX)?;
            }
            b'}' | b']' => depth = depth.saturating_sub(1),
            b',' => {
                values += 1;
                steps += depth;
            }
            _ => {}
        }
    }

    check_limit(RECORD_VALUES, values, VALUES_MAX)?;
    check_limit(RECORD_STEPS, steps, STEPS_MAX)
}

/// A decoder of one record and of the messages in its `Any` values, which share one set of limits.
#[derive(Default)]
struct Reader {
    /// Whether a missing required field is an error.
    checks_required: bool,
    bytes: usize,
    values: usize,
    steps: usize,
}

impl Reader {
    /// Measures, decodes and inspects one message.
    fn read(
        &mut self,
        kind: &MessageDescriptor,
        bytes: &[u8],
        depth: usize,
    ) -> Result<DynamicMessage, SchemaError> {
        self.bytes += bytes.len();
        check_limit(
            "the size of the record and its unpacked Any values in bytes",
            self.bytes,
            4 * RECORD_BYTES_MAX,
        )?;

        self.scan(Some(kind), &mut &*bytes, depth)?;
        let message = DynamicMessage::decode(kind.clone(), bytes).map_err(invalid_record)?;
        self.inspect(&message, depth)?;
        Ok(message)
    }

    /// Counts values (memory) and steps (CPU time) against the record's limits.
    fn charge(&mut self, values: usize, steps: usize) -> Result<(), SchemaError> {
        self.values += values;
        self.steps += steps;
        check_limit(RECORD_VALUES, self.values, VALUES_MAX)?;
        check_limit(RECORD_STEPS, self.steps, STEPS_MAX)
    }

    /// Walks the bytes of a message or group without allocating, and charges what decoding them
    /// will cost. `kind` is `None` in a group that the schema does not know.
    fn scan(
        &mut self,
        kind: Option<&MessageDescriptor>,
        bytes: &mut &[u8],
        depth: usize,
    ) -> Result<(), SchemaError> {
        check_limit(RECORD_DEPTH, depth, DEPTH_MAX)?;
        self.charge(0, kind.map_or(0, |kind| kind.fields().len()))?;
        while !bytes.is_empty() {
            let (number, wire_type) = decode_key(bytes).map_err(invalid_record)?;

            // Find the field's type, and the work of setting it. Setting a member of a oneof clears
            // the others, and extensions are searched linearly.
            let (field, steps) = match kind {
                None => (None, 0),
                Some(message) => match message.get_field(number) {
                    Some(field) => {
                        let members = field
                            .containing_oneof()
                            .map_or(0, |oneof| oneof.fields().len());
                        (Some(field.kind()), members)
                    }
                    None => {
                        let extension = message.get_extension(number);
                        (
                            extension.map(|extension| extension.kind()),
                            message.extensions().len(),
                        )
                    }
                },
            };

            self.charge(1, steps)?;

            // Skip the field's content.
            let length = match wire_type {
                WireType::EndGroup => break,
                WireType::StartGroup => {
                    self.scan(field.as_ref().and_then(Kind::as_message), bytes, depth + 1)?;
                    continue;
                }
                WireType::Varint => decode_varint(bytes).map(|_| 0).map_err(invalid_record)?,
                WireType::ThirtyTwoBit => 4,
                WireType::SixtyFourBit => 8,
                WireType::LengthDelimited => decode_varint(bytes).map_err(invalid_record)?,
            };
            let content = usize::try_from(length)
                .ok()
                .and_then(|length| bytes.split_off(..length));
            let mut content = content
                .ok_or_else(|| invalid_record(format!("the field {number} is truncated")))?;

            // Length-delimited content may hold further values: a message, or packed scalars.
            if wire_type != WireType::LengthDelimited {
                continue;
            }
            match field {
                None | Some(Kind::String | Kind::Bytes) => {}
                Some(Kind::Message(child)) => self.scan(Some(&child), &mut content, depth + 1)?,
                Some(packed) => self.charge(packed_count(&packed, content), 0)?,
            }
        }
        Ok(())
    }

    /// Checks required fields, and reads the contents of `Any` values, which the serializer unpacks
    /// without a limit.
    fn inspect(&mut self, message: &DynamicMessage, depth: usize) -> Result<(), SchemaError> {
        let kind = message.descriptor();
        if kind.full_name() == "google.protobuf.Any" {
            let any: Any = message.transcode_to().map_err(invalid_record)?;
            let name = any.type_url.rsplit('/').next().unwrap_or_default();
            let content = kind.parent_pool().get_message_by_name(name);
            let content = content
                .ok_or_else(|| invalid_record(format!("an Any has the unknown type '{name}'")))?;
            return self.read(&content, &any.value, depth + 1).map(drop);
        }

        let is_missing =
            |field: &_| !message.has_field(field) && field.cardinality() == Cardinality::Required;
        if self.checks_required
            && let Some(field) = kind.fields().find(is_missing)
        {
            return Err(invalid_record(format!(
                "the required field '{}' is missing",
                field.full_name()
            )));
        }

        let field_values = message.fields().map(|(_, value)| value);
        let extension_values = message.extensions().map(|(_, value)| value);
        for value in field_values.chain(extension_values) {
            let children: Vec<&DynamicMessage> = match value {
                Value::List(list) => list.iter().filter_map(Value::as_message).collect(),
                Value::Map(map) => map.values().filter_map(Value::as_message).collect(),
                other => other.as_message().into_iter().collect(),
            };
            for child in children {
                self.charge(0, child.descriptor().fields().len())?;
                self.inspect(child, depth + 1)?;
            }
        }
        Ok(())
    }
}

/// Returns the number of values in a packed repeated field.
fn packed_count(kind: &Kind, content: &[u8]) -> usize {
    match kind.wire_type() {
        WireType::ThirtyTwoBit => content.len() / 4,
        WireType::SixtyFourBit => content.len() / 8,
        // Each varint ends with a byte that has no continuation bit.
        _ => content.iter().filter(|&&byte| byte < 0x80).count(),
    }
}

/// A buffer that fails writes beyond [`RECORD_BYTES_MAX`].
struct BoundedOutput(Vec<u8>);

impl io::Write for BoundedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > RECORD_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
