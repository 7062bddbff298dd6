//! The lossless JSON form of a record, which the command line and the console write.

use serde::{Serialize, Serializer};

use crate::Record;

/// A record with its topic and partition, to be serialized as JSON.
///
/// Bytes that are UTF-8 become a string, other bytes become `{"base64": "..."}`, and null stays
/// null. The timestamp is in Unix ms.
///
/// ```json
/// {"topic": "t", "partition": 0, "offset": 7, "timestamp": 1700000000123, "key": null,
///  "value": "hello", "headers": [{"key": "h", "value": {"base64": "/w=="}}]}
/// ```
#[derive(Debug, Serialize)]
pub struct JsonRecord<'a> {
    topic: &'a str,
    partition: i32,
    offset: i64,
    timestamp: i64,
    key: Option<JsonBytes<'a>>,
    value: Option<JsonBytes<'a>>,
    headers: Vec<JsonHeader<'a>>,
}

impl<'a> JsonRecord<'a> {
    /// Describes `record`, which was read from the given topic and partition.
    pub fn new(topic: &'a str, partition: i32, record: &'a Record) -> Self {
        let headers = record.headers.iter().map(|header| JsonHeader {
            key: JsonBytes(&header.key),
            value: header.value.as_deref().map(JsonBytes),
        });
        Self {
            topic,
            partition,
            offset: record.offset,
            timestamp: record.timestamp,
            key: record.key.as_deref().map(JsonBytes),
            value: record.value.as_deref().map(JsonBytes),
            headers: headers.collect(),
        }
    }
}

#[derive(Debug, Serialize)]
struct JsonHeader<'a> {
    key: JsonBytes<'a>,
    value: Option<JsonBytes<'a>>,
}

/// Bytes that are serialized as text if they are UTF-8, and otherwise in Base64.
#[derive(Debug)]
struct JsonBytes<'a>(&'a [u8]);

impl Serialize for JsonBytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Binary {
            base64: String,
        }

        match str::from_utf8(self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => {
                let base64 = tailwater_security::base64(self.0);
                Binary { base64 }.serialize(serializer)
            }
        }
    }
}
