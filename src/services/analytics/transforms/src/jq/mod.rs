//! Transforms in jq.
//!
//! An expression gets only the fields of a record that it can touch, so `.key = "a"` never decodes
//! the value. Each result is then compared with that input. A field that is still the same keeps the
//! record's original bytes, and only a changed field is serialized.
//!
//! A lazy value would be more precise than an analysis of the syntax tree, but would need a value
//! type of our own with all of jaq's operations.

mod codec;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;
use tailwater_analytics_api::{OutputSchema, TransformSpec};
use tailwater_client::{Header, Record};
use tailwater_jobs::InputPartition;
use tailwater_jq::{Field, FieldSet, RecordMembers, Val, member, to_bytes};
use tailwater_source::RegistryClient;

use self::codec::Codec;
use crate::batch::{Batch, Outcome, OutputRecord, Results, output_index};
use crate::error::{Fault, LoadError};
use crate::program::{self, Program};

const NOT_A_RECORD: &str = "each result must be a record, with a value and optionally a key, \
                            headers, timestamp and topic, and no other fields; to change the \
                            value, write `.value.field = ...` or `.value |= ...`";

/// A compiled expression, with the converters of its keys and values.
pub(crate) struct JqProgram {
    expression: tailwater_jq::Program,
    converter: Converter,
}

/// The conversion between records and the values of an expression.
struct Converter {
    /// The fields that the expression gets.
    fields: FieldSet,
    outputs: Vec<String>,
    keys: Codec,
    values: Codec,
}

/// An input record, and the members with which the expression got it.
struct Input<'a> {
    topic: &'a str,
    record: &'a Record,
    members: RecordMembers<'a>,
}

/// What an expression has done to a field of its input.
#[derive(Clone, Copy)]
enum Edit<'a> {
    /// The result has the field as it was. Its value is `None` if the expression did not get it.
    Kept(Option<&'a Val>),
    Changed(&'a Val),
    Removed,
}

impl Input<'_> {
    fn edit<'a>(&self, result: &RecordMembers<'a>, field: Field) -> Edit<'a> {
        match (self.members.get(field), result.get(field)) {
            (None, None) if result.is_partial => Edit::Kept(None),
            (_, None) => Edit::Removed,
            (Some(old), Some(new)) if old == new => Edit::Kept(Some(new)),
            (_, Some(new)) => Edit::Changed(new),
        }
    }
}

impl JqProgram {
    pub(crate) fn new(
        spec: &TransformSpec,
        registry: Option<&RegistryClient>,
    ) -> Result<Self, LoadError> {
        let code = spec.jq.as_deref().unwrap_or_default();
        let expression = tailwater_jq::Program::new(code, Some(program::variables(spec)?))?;

        // What is converted to another schema must be decoded even if the expression ignores it.
        let mut fields = expression.touched_fields();
        if spec.key_schema == OutputSchema::Latest {
            fields.insert(Field::Key);
        }
        if spec.value_schema == OutputSchema::Latest {
            fields.insert(Field::Value);
        }

        Ok(Self {
            expression,
            converter: Converter {
                fields,
                outputs: spec.outputs.clone(),
                keys: Codec::new(Field::Key, spec.key_schema, registry),
                values: Codec::new(Field::Value, spec.value_schema, registry),
            },
        })
    }

    fn run(&mut self, source: &InputPartition, record: &Record) -> Result<Results, Fault> {
        let value = self.converter.input_value(source, record)?;
        let input = Input {
            topic: &source.topic,
            record,
            members: RecordMembers::of(&value).expect("the input is a record"),
        };

        let mut results = Results::default();
        for result in self.expression.run(value.clone()) {
            results.push(self.converter.output_record(&input, &result?)?)?;
        }
        Ok(results)
    }
}

impl Program for JqProgram {
    fn apply(&mut self, input: &InputPartition, records: &mut VecDeque<Record>, batch: &mut Batch) {
        while !batch.is_full()
            && let Some(record) = records.pop_front()
        {
            batch.push(Outcome {
                offset: record.offset,
                results: self.run(input, &record),
            });
        }
    }
}

impl Converter {
    /// Returns the input of the expression for a record.
    fn input_value(&mut self, source: &InputPartition, record: &Record) -> Result<Val, Fault> {
        let mut decoded = Record {
            offset: record.offset,
            timestamp: record.timestamp,
            ..Record::default()
        };
        if self.fields.contains(Field::Key) {
            decoded.key = self.keys.decode(&source.topic, record)?;
        }
        if self.fields.contains(Field::Value) {
            decoded.value = self.values.decode(&source.topic, record)?;
        }
        if self.fields.contains(Field::Headers) {
            decoded.headers.clone_from(&record.headers);
        }

        let InputPartition { topic, partition } = source;
        Ok(tailwater_jq::partial_record(
            topic,
            *partition,
            &decoded,
            self.fields,
        ))
    }

    /// Converts a result of the expression to a record.
    fn output_record(&mut self, input: &Input<'_>, result: &Val) -> Result<OutputRecord, Fault> {
        let reject = |reason: &str| Fault::Record(reason.to_owned());
        let members = RecordMembers::of(result).ok_or_else(|| reject(NOT_A_RECORD))?;
        let edit = |field| input.edit(&members, field);

        let value = edit(Field::Value);
        if let Edit::Removed = value {
            return Err(reject(NOT_A_RECORD));
        }
        if let Edit::Changed(_) = edit(Field::Partition) {
            return Err(reject(
                "a transform cannot set the partition, which follows from the key",
            ));
        }

        // A result that names the input's own topic goes to the first output.
        let topic = match edit(Field::Topic) {
            Edit::Changed(topic) => to_bytes(topic)?.filter(|name| name != input.topic),
            Edit::Kept(_) | Edit::Removed => None,
        };
        let output = output_index(&self.outputs, topic.as_deref())?;

        let timestamp = match edit(Field::Timestamp) {
            Edit::Changed(timestamp) => to_timestamp(timestamp)?,
            Edit::Kept(_) | Edit::Removed => input.record.timestamp,
        };
        let mut headers = match edit(Field::Headers) {
            Edit::Kept(_) => input.record.headers.clone(),
            Edit::Changed(headers) => to_headers(headers)?,
            Edit::Removed => Vec::new(),
        };

        let topic = &self.outputs[output];
        let key = self
            .keys
            .encode(edit(Field::Key), input.record, topic, &mut headers)?;
        let value = self
            .values
            .encode(value, input.record, topic, &mut headers)?;
        let record = Record {
            offset: 0,
            timestamp,
            key,
            value,
            headers,
        };
        Ok(OutputRecord { output, record })
    }
}

fn to_timestamp(value: &Val) -> Result<i64, Fault> {
    match value.to_string().trim_end_matches(".0").parse() {
        Ok(timestamp_ms @ 1..) => Ok(timestamp_ms),
        _ => Err(Fault::Record(
            "`timestamp` must be a positive whole number of Unix milliseconds".to_owned(),
        )),
    }
}

fn to_headers(value: &Val) -> Result<Vec<Header>, Fault> {
    let invalid =
        || Fault::Record("`headers` must be an array of objects with a key and a value".to_owned());
    let part = |header: &Val, name| -> Result<Option<Bytes>, Fault> {
        Ok(to_bytes(member(header, name).ok_or_else(invalid)?)?)
    };

    let items = match value {
        Val::Null => return Ok(Vec::new()),
        Val::Arr(items) => items,
        _ => return Err(invalid()),
    };
    let mut headers = Vec::new();
    for header in items.iter() {
        headers.push(Header {
            key: part(header, "key")?.ok_or_else(invalid)?,
            value: part(header, "value")?,
        });
    }
    Ok(headers)
}
