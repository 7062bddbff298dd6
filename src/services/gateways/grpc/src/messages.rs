//! The messages of `tailwater.proto`, which also documents them. A test checks that these types
//! match that file. An empty message is `()`.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

#[derive(Clone, Message)]
pub(crate) struct Record {
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub(crate) key: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) value: Option<Bytes>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) headers: Vec<Header>,
    #[prost(int32, optional, tag = "4")]
    pub(crate) partition: Option<i32>,
    #[prost(int64, optional, tag = "5")]
    pub(crate) timestamp: Option<i64>,
    #[prost(int64, optional, tag = "6")]
    pub(crate) offset: Option<i64>,
}

#[derive(Clone, Message)]
pub(crate) struct Header {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) value: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(crate) raw_key: Option<Bytes>,
}

#[derive(Clone, Message)]
pub(crate) struct ProduceRequest {
    #[prost(string, tag = "1")]
    pub(crate) topic: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) records: Vec<Record>,
}

#[derive(Clone, Message)]
pub(crate) struct ProduceResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) results: Vec<ProduceResult>,
}

#[derive(Clone, Message)]
pub(crate) struct ProduceResult {
    #[prost(int32, optional, tag = "1")]
    pub(crate) partition: Option<i32>,
    #[prost(int64, optional, tag = "2")]
    pub(crate) offset: Option<i64>,
    #[prost(message, optional, tag = "3")]
    pub(crate) error: Option<Error>,
}

#[derive(Clone, Message)]
pub(crate) struct Error {
    #[prost(int32, tag = "1")]
    pub(crate) code: i32,
    #[prost(string, tag = "2")]
    pub(crate) message: String,
}

#[derive(Clone, Message)]
pub(crate) struct ReadRequest {
    #[prost(string, tag = "1")]
    pub(crate) topic: String,
    #[prost(int32, tag = "2")]
    pub(crate) partition: i32,
    #[prost(int64, optional, tag = "3")]
    pub(crate) offset: Option<i64>,
    #[prost(int64, optional, tag = "4")]
    pub(crate) timestamp: Option<i64>,
    #[prost(uint32, optional, tag = "5")]
    pub(crate) limit: Option<u32>,
    #[prost(uint32, tag = "6")]
    pub(crate) wait_ms: u32,
}

#[derive(Clone, Message)]
pub(crate) struct ReadResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) records: Vec<Record>,
    #[prost(int64, tag = "2")]
    pub(crate) next_offset: i64,
    #[prost(int64, tag = "3")]
    pub(crate) end_offset: i64,
}

#[derive(Clone, Message)]
pub(crate) struct SubscribeRequest {
    #[prost(string, tag = "1")]
    pub(crate) topic: String,
    #[prost(string, tag = "2")]
    pub(crate) position: String,
    #[prost(int64, optional, tag = "3")]
    pub(crate) timestamp: Option<i64>,
    #[prost(bool, tag = "4")]
    pub(crate) from_earliest: bool,
}

#[derive(Clone, Message)]
pub(crate) struct SubscribeResponse {
    #[prost(string, tag = "1")]
    pub(crate) position: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) record: Option<Record>,
}

#[derive(Clone, Message)]
pub(crate) struct ListTopicsResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) topics: Vec<TopicSummary>,
}

#[derive(Clone, Message)]
pub(crate) struct TopicSummary {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(int32, tag = "2")]
    pub(crate) partitions: i32,
    #[prost(bool, tag = "3")]
    pub(crate) internal: bool,
}

#[derive(Clone, Message)]
pub(crate) struct DescribeTopicRequest {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
}

#[derive(Clone, Message)]
pub(crate) struct DescribeTopicResponse {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) id: String,
    #[prost(bool, tag = "3")]
    pub(crate) internal: bool,
    #[prost(message, repeated, tag = "4")]
    pub(crate) partitions: Vec<Partition>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub(crate) configs: BTreeMap<String, String>,
    #[prost(bool, tag = "6")]
    pub(crate) configs_denied: bool,
}

#[derive(Clone, Message)]
pub(crate) struct Partition {
    #[prost(int32, tag = "1")]
    pub(crate) partition: i32,
    #[prost(int32, optional, tag = "2")]
    pub(crate) leader: Option<i32>,
    #[prost(int32, repeated, tag = "3")]
    pub(crate) replicas: Vec<i32>,
    #[prost(int32, repeated, tag = "4")]
    pub(crate) isr: Vec<i32>,
    #[prost(int64, optional, tag = "5")]
    pub(crate) start_offset: Option<i64>,
    #[prost(int64, optional, tag = "6")]
    pub(crate) end_offset: Option<i64>,
}

#[derive(Clone, Message)]
pub(crate) struct CreateTopicRequest {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(int32, optional, tag = "2")]
    pub(crate) partitions: Option<i32>,
    #[prost(int32, optional, tag = "3")]
    pub(crate) replication_factor: Option<i32>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(crate) configs: BTreeMap<String, String>,
}

#[derive(Clone, Message)]
pub(crate) struct AlterTopicRequest {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(int32, optional, tag = "2")]
    pub(crate) partitions: Option<i32>,
    #[prost(btree_map = "string, string", tag = "3")]
    pub(crate) configs: BTreeMap<String, String>,
    #[prost(string, repeated, tag = "4")]
    pub(crate) reset_configs: Vec<String>,
}

#[derive(Clone, Message)]
pub(crate) struct DeleteTopicRequest {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
}

#[cfg(test)]
mod tests {
    use protox::prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, Value};

    use super::*;

    fn sample(field: &FieldDescriptor) -> Value {
        let value = match field.kind() {
            _ if field.is_map() => {
                Value::Map([(MapKey::String("k".into()), Value::String("v".into()))].into())
            }
            Kind::Message(message) => Value::Message(DynamicMessage::new(message)),
            kind if field.supports_presence() => Value::default_value(&kind),
            Kind::Int32 => Value::I32(i32::MIN),
            Kind::Int64 => Value::I64(i64::MIN),
            Kind::Uint32 => Value::U32(u32::MAX),
            Kind::Bool => Value::Bool(true),
            _ => Value::String("text".into()),
        };
        if field.is_list() {
            Value::List(vec![value; 2])
        } else {
            value
        }
    }

    /// Checks that a field survives a round trip, and sets the struct's field of the same name.
    fn check<M: Message + Default + std::fmt::Debug>(field: &FieldDescriptor) {
        let mut message = DynamicMessage::new(field.parent_message().clone());
        message.set_field(field, sample(field));
        let decoded: M = message.transcode_to().unwrap();
        assert_eq!(
            decoded.encode_to_vec(),
            message.encode_to_vec(),
            "{}",
            field.full_name()
        );
        let [set, unset] = [decoded, M::default()].map(|it| format!("{it:#?}"));
        let (line, _) = set
            .lines()
            .zip(unset.lines())
            .find(|(a, b)| a != b)
            .unwrap();
        assert_eq!(line.trim().split(':').next(), Some(field.name()));
    }

    #[test]
    fn messages_match_the_published_file() {
        let pool = crate::reflection::compile().descriptor_pool();
        for message in pool.all_messages().filter(|it| !it.is_map_entry()) {
            for field in message.fields() {
                match message.name() {
                    "Record" => check::<Record>(&field),
                    "Header" => check::<Header>(&field),
                    "ProduceRequest" => check::<ProduceRequest>(&field),
                    "ProduceResponse" => check::<ProduceResponse>(&field),
                    "ProduceResult" => check::<ProduceResult>(&field),
                    "Error" => check::<Error>(&field),
                    "ReadRequest" => check::<ReadRequest>(&field),
                    "ReadResponse" => check::<ReadResponse>(&field),
                    "SubscribeRequest" => check::<SubscribeRequest>(&field),
                    "SubscribeResponse" => check::<SubscribeResponse>(&field),
                    "ListTopicsResponse" => check::<ListTopicsResponse>(&field),
                    "TopicSummary" => check::<TopicSummary>(&field),
                    "DescribeTopicRequest" => check::<DescribeTopicRequest>(&field),
                    "DescribeTopicResponse" => check::<DescribeTopicResponse>(&field),
                    "Partition" => check::<Partition>(&field),
                    "CreateTopicRequest" => check::<CreateTopicRequest>(&field),
                    "AlterTopicRequest" => check::<AlterTopicRequest>(&field),
                    "DeleteTopicRequest" => check::<DeleteTopicRequest>(&field),
                    other => panic!("{other} has no struct"),
                }
            }
        }
    }
}
