//! The changes that produce one record: a new one, or a copy of a stored one that may be edited.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_client::{Header, Producer, ProducerConfig, Record, now_ms};
use tailwater_schema::EncodeOptions;

use super::Description;
use super::parse::pairs;
use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::kafka::{self, Kafka};
use crate::location::Location;
use crate::records::decoder::{Decoder, Format, Formats, Part};
use crate::records::draft::{self, Draft};
use crate::records::lookup;
use crate::view::format;

/// The largest record, which the session holds until the user confirms it.
const RECORD_BYTES_MAX: usize = 1 << 20;

/// A record to produce.
#[derive(Clone)]
pub(crate) struct ProduceChange {
    topic: String,
    partition: Option<i32>,
    record: Record,
    /// The stored record that is resent, in words.
    origin: Option<String>,
    /// The lines of the confirmation that describe the record.
    details: Vec<(String, String)>,
    /// The formats in which the user was viewing records.
    formats: Formats,
}

impl ProduceChange {
    /// Parses the form for a new record. An empty key or value is null.
    pub(super) async fn parse_new(cx: &mut Context, fields: &Location) -> Result<Self> {
        cx.console.check_shows_messages()?;
        let topic = fields.required("topic")?.to_owned();

        let mut schemas = Vec::new();
        let headers = pairs(fields, "headers")?.into_iter();
        let headers = headers.map(|(key, value)| Header {
            key: key.into(),
            value: Some(value.into()),
        });
        let record = Record {
            key: new_part(cx, fields, Part::Key, &mut schemas).await?,
            value: new_part(cx, fields, Part::Value, &mut schemas).await?,
            headers: headers.collect(),
            ..Record::default()
        };
        check_size(&record)?;

        let mut details = sizes(&record);
        details.extend(schemas);
        Ok(Self {
            formats: destination_formats(cx, &topic, fields)?,
            topic,
            partition: fields.number("partition")?,
            record,
            origin: None,
            details,
        })
    }

    /// Parses the form that resends a stored record, with the form's changes if `is_edited`.
    pub(super) async fn parse_resend(
        cx: &mut Context,
        fields: &Location,
        is_edited: bool,
    ) -> Result<Self> {
        let source = fields.required("topic")?;
        let source_partition = fields.required_number("partition")?;
        let offset = fields.required_number("offset")?;
        let topic = fields.required("to-topic")?.trim().to_owned();

        // A copy in another topic would not be masked, and an editor would show the fields.
        let mut decoder = Decoder::new(&cx.console, &cx.session, source, Formats::of(fields)?)?;
        if decoder.is_masked() && (is_edited || topic != source) {
            return Err(ConsoleError::Disabled(
                "This topic has masked fields, so its messages can be resent only unchanged, and \
                 only to the same topic.",
            ));
        }

        let registry = cx.console.registry(&cx.session);
        let mut has_same_key = true;
        let mut details = vec![(
            "Key, value and headers".to_owned(),
            "unchanged, byte for byte".to_owned(),
        )];
        let record = lookup::one(cx, source, source_partition, offset, |stored| {
            check_size(stored)?;
            if !is_edited {
                return Ok(detached(stored));
            }

            let draft = Draft::of(&decoder.decode(stored)).ok_or_else(|| {
                ConsoleError::Invalid("This message is too large to edit.".to_owned())
            })?;
            let edited = draft.edit(stored, fields, registry.as_ref())?;
            check_size(&edited)?;
            has_same_key = edited.key == stored.key;
            details = differences(stored, &edited);
            Ok(detached(&edited))
        });
        let record = Box::pin(record).await?;

        // Keep the partition by default, because the original producer may have had its own
        // partitioner.
        let mut partition = fields.number("to-partition")?;
        if topic == source && has_same_key {
            partition = partition.or(Some(source_partition));
        }

        Ok(Self {
            formats: destination_formats(cx, &topic, fields)?,
            topic,
            partition,
            record,
            origin: Some(format!("offset {offset} of `{source}-{source_partition}`")),
            details,
        })
    }

    pub(super) fn describe(&self) -> Description {
        let topic = &self.topic;
        match &self.origin {
            Some(origin) => {
                let object = format!("the message from {origin} to `{topic}`");
                Description::new("Resend", "Resent", object)
            }
            None => Description::new("Produce", "Produced", format!("a message to `{topic}`")),
        }
    }

    pub(super) fn details(&self) -> Vec<(String, String)> {
        let partition = self
            .partition
            .map_or_else(|| "automatic".to_owned(), |index| index.to_string());
        let mut lines = vec![("Partition".to_owned(), partition)];
        lines.extend_from_slice(&self.details);
        lines
    }

    pub(super) fn destination(&self) -> Location {
        self.formats.add_to(Location::messages(&self.topic))
    }

    /// Produces the record, and returns its position as the end of a sentence.
    pub(super) async fn apply(&self, mut client: Kafka) -> Result<String> {
        // Check that the topic exists. Otherwise the broker might auto-create a topic that has just
        // been deleted.
        let topic = Arc::clone(&kafka::topic(&mut client, &self.topic).await?.name);

        let mut producer = Producer::new(client, ProducerConfig::default());
        let record = Record {
            timestamp: now_ms(),
            ..self.record.clone()
        };
        let mut delivered = producer.send(&topic, self.partition, &record).await?;
        delivered.extend(producer.flush().await?);

        let position = delivered.first().map(|delivery| {
            format!(
                " at offset {} of partition {}",
                delivery.base_offset, delivery.partition
            )
        });
        Ok(position.unwrap_or_default())
    }
}

/// Returns the formats in which to show `topic` afterwards: those of the form, unless the topic is
/// masked.
fn destination_formats(cx: &Context, topic: &str, fields: &Location) -> Result<Formats> {
    match cx.console.config.masks.of_topic(topic) {
        Some(_) => Ok(Formats::default()),
        None => Formats::of(fields),
    }
}

/// Encodes the key or value of a new record, and adds a line to `schemas` if it uses a schema.
///
/// For the key, the form's fields are `key`, `key-format`, `key-subject` and `key-message` (a
/// Protobuf message name), and likewise for the value.
async fn new_part(
    cx: &Context,
    fields: &Location,
    part: Part,
    schemas: &mut Vec<(String, String)>,
) -> Result<Option<Bytes>> {
    let name = part.name();
    if let Some(message) = fields.get(&format!("{name}-message"))
        && fields.get(&format!("{name}-subject")).is_none()
    {
        return Err(ConsoleError::Invalid(format!(
            "The Protobuf message `{message}` needs a subject for the {name}."
        )));
    }

    let Some(text) = fields.text(name) else {
        return Ok(None);
    };

    let format = Format::of(fields, part)?;
    let Some(subject) = fields.text(&format!("{name}-subject")) else {
        return Ok(Some(match format {
            Format::Encoded(encoding) => draft::encode(part, encoding, &text)?.into(),
            _ => text.into(),
        }));
    };
    if format != Format::Auto {
        return Err(ConsoleError::Invalid(format!(
            "The {name} has both a format and a subject. Set the format to `auto`, or clear the \
             subject."
        )));
    }

    // Encode on the worker thread that fetches the subject's latest schema.
    let options = EncodeOptions {
        message: fields.text(&format!("{name}-message")),
        ..EncodeOptions::default()
    };
    let call = cx.console.call_registry(&cx.session, move |registry| {
        let schema = registry.latest(&subject)?;
        let label = format!("{subject}, ID {}", schema.id);
        Ok((label, schema.encode(&text, &options)))
    });
    let (label, encoded) = call.await?;
    let encoded = encoded.map_err(|error| {
        ConsoleError::Invalid(format!(
            "The {name} does not match the schema {label}: {error}"
        ))
    })?;

    schemas.push((format!("Schema of the {name}"), label));
    Ok(Some(encoded.into()))
}

fn check_size(record: &Record) -> Result<()> {
    if record.bytes() > RECORD_BYTES_MAX {
        return Err(ConsoleError::Invalid(format!(
            "The console produces messages of at most {} MiB. Use `tailwater produce`.",
            RECORD_BYTES_MAX >> 20
        )));
    }
    Ok(())
}

/// Copies a record's bytes. A fetched record would otherwise keep its whole response in memory.
fn detached(record: &Record) -> Record {
    let headers = record.headers.iter().map(|header| Header {
        key: Bytes::copy_from_slice(&header.key),
        value: header.value.as_deref().map(Bytes::copy_from_slice),
    });
    Record {
        key: record.key.as_deref().map(Bytes::copy_from_slice),
        value: record.value.as_deref().map(Bytes::copy_from_slice),
        headers: headers.collect(),
        ..Record::default()
    }
}

/// Returns the confirmation's lines for the key, the value and the headers.
fn sizes(record: &Record) -> Vec<(String, String)> {
    let size = |bytes: Option<&Bytes>, if_null: &str| match bytes {
        Some(bytes) => format::bytes(bytes.len() as f64),
        None => if_null.to_owned(),
    };
    vec![
        ("Key".to_owned(), size(record.key.as_ref(), "null")),
        (
            "Value".to_owned(),
            size(record.value.as_ref(), "null (a tombstone)"),
        ),
        ("Headers".to_owned(), record.headers.len().to_string()),
    ]
}

/// Returns the lines of [`sizes`], each of which also says whether the user has changed that part.
fn differences(stored: &Record, edited: &Record) -> Vec<(String, String)> {
    let are_same = [
        stored.key == edited.key,
        stored.value == edited.value,
        stored.headers == edited.headers,
    ];
    let mut lines = sizes(edited);
    for ((_, text), is_same) in lines.iter_mut().zip(are_same) {
        text.push_str(if is_same { ", unchanged" } else { ", edited" });
    }
    lines
}
