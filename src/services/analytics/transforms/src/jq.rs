//! Transforms in jq.

use bytes::Bytes;
use tailwater_client::{Header, Record};
use tailwater_jobs::InputPartition;
use tailwater_jq::{Val, member};
use tailwater_schema::schema_id_header;
use tailwater_source::{DecodedValue, RegistryClient, SourceError, ValueDecoder};

use crate::program::{Fault, Program, Results};

const FIELDS: [&str; 7] = [
    "value",
    "key",
    "headers",
    "timestamp",
    "topic",
    "partition",
    "offset",
];

pub(crate) struct JqProgram {
    expression: tailwater_jq::Program,
    outputs: Vec<String>,
    keys: ValueDecoder,
    values: ValueDecoder,
}

impl JqProgram {
    pub(crate) fn new(
        code: &str,
        variables: Vec<(String, String)>,
        outputs: Vec<String>,
        registry: Option<RegistryClient>,
    ) -> Result<Self, String> {
        Ok(Self {
            expression: tailwater_jq::Program::new(code, Some(variables))
                .map_err(|error| error.to_string())?,
            outputs,
            keys: ValueDecoder::new(registry.clone()),
            values: ValueDecoder::new(registry),
        })
    }

    /// Returns a record with JSON in place of a key or value that has a schema.
    fn decode(&mut self, record: &Record) -> Result<Record, SourceError> {
        let json = |decoded: Option<DecodedValue<'_>>| {
            decoded
                .filter(|value| value.schema.is_some())
                .map(|value| Bytes::from(value.bytes.into_owned()))
        };
        let key = match self.keys.key(record) {
            // A binary key can look as if it had a schema ID.
            Err(SourceError::Undecodable(_)) => None,
            other => json(other?),
        };
        Ok(Record {
            key: key.or(record.key.clone()),
            value: json(self.values.value(record)?).or(record.value.clone()),
            ..record.clone()
        })
    }
}

/// Returns the bytes of a key, value or header, or the reason to reject the record.
fn to_bytes(value: &Val) -> Result<Option<Bytes>, String> {
    tailwater_jq::to_bytes(value).map_err(|error| error.to_string())
}

fn to_headers(headers: &Val) -> Result<Vec<Header>, String> {
    let invalid = || "`headers` must be an array of objects with a key and a value".to_owned();
    let field = |header: &Val, name| to_bytes(member(header, name).ok_or_else(invalid)?);
    match headers {
        Val::Null => Ok(Vec::new()),
        Val::Arr(all) => all
            .iter()
            .map(|header| {
                Ok(Header {
                    key: field(header, "key")?.ok_or_else(invalid)?,
                    value: field(header, "value")?,
                })
            })
            .collect(),
        _ => Err(invalid()),
    }
}

/// Converts a result to a record. A key or value that is as in `input` keeps the bytes of
/// `original`, and so its schema.
fn to_record(result: &Val, input: &Val, original: &Record) -> Result<Record, String> {
    let known = FIELDS
        .iter()
        .filter(|name| member(result, name).is_some())
        .count();
    if member(result, "value").is_none() || !matches!(result, Val::Obj(all) if all.len() == known) {
        return Err(
            "each result must be a record, with a value and optionally a key, headers, timestamp \
             and topic; to change the value, write `.value |= ...`"
                .to_owned(),
        );
    }
    let changed = |name| member(result, name).filter(|value| Some(*value) != member(input, name));
    if changed("partition").is_some() {
        return Err("a transform cannot set the partition, which follows from the key".to_owned());
    }
    let mut headers = member(result, "headers")
        .map(to_headers)
        .transpose()?
        .unwrap_or_default();
    let mut part = |name, bytes: &Option<Bytes>| {
        let new = member(result, name).unwrap_or(&Val::Null);
        let is_schema_id = |header: &Header| header.key == schema_id_header(name == "key");
        if Some(new) != member(input, name) {
            headers.retain(|header| !is_schema_id(header));
            return to_bytes(new);
        } else if !headers.iter().any(is_schema_id) {
            headers.extend(
                original
                    .headers
                    .iter()
                    .rfind(|header| is_schema_id(header))
                    .cloned(),
            );
        }
        Ok(bytes.clone())
    };
    let timestamp = changed("timestamp").map_or(Ok(original.timestamp), |value| {
        value
            .to_string()
            .trim_end_matches(".0")
            .parse()
            .ok()
            .filter(|ms| *ms > 0)
            .ok_or("`timestamp` must be a positive whole number of Unix milliseconds")
    })?;
    Ok(Record {
        offset: 0,
        timestamp,
        key: part("key", &original.key)?,
        value: part("value", &original.value)?,
        headers,
    })
}

impl Program for JqProgram {
    fn apply(
        &mut self,
        InputPartition { topic, partition }: &InputPartition,
        record: &Record,
    ) -> Result<Results, Fault> {
        let decoded = self.decode(record).map_err(|error| match error {
            SourceError::Undecodable(reason) => Fault::Record(reason),
            other => Fault::Job(other.into()),
        })?;
        let input = tailwater_jq::from_record(topic, *partition, &decoded);
        let mut results = Results::default();
        for result in self.expression.run(input.clone()) {
            let result = result.map_err(|error| error.to_string())?;
            let output = member(&result, "topic")
                .map(to_bytes)
                .transpose()?
                .flatten()
                .filter(|name| name != topic.as_bytes());
            results.push(
                &self.outputs,
                output.as_deref(),
                to_record(&result, &input, record)?,
            )?;
        }
        Ok(results)
    }
}
