//! Addresses, and the sources and targets of links (AMQP 1.0, 3.5).

use std::sync::Arc;

use fe2o3_amqp_types::messaging::{FilterSet, Outcome, Released, Source};
use serde_amqp::described::Described;
use serde_amqp::descriptor::Descriptor;
use serde_amqp::primitives::Symbol;
use tailwater_client::OffsetQuery;
use tailwater_feed::Position;
use tailwater_service::{is_legal_topic_name, now_ms};

use crate::codec::value::{ARRAY, TIMESTAMP, Value};
use crate::error::{Failure, Result};

const OFFSET_FILTER: &str = "rabbitmq:stream-offset-spec";
/// The prefix of a queue's share group, which keeps it apart from consumer groups.
const GROUP_PREFIX: &str = "amqp.";
const GROUP_BYTES_MAX: usize = 255;

const SOURCE: &[(u8, &str, ())] = &[(0x28, "amqp:source:list", ())];
/// The types of targets, and whether they coordinate transactions.
const TARGETS: &[(u8, &str, bool)] = &[
    (0x29, "amqp:target:list", false),
    (0x30, "amqp:coordinator:list", true),
];

/// A topic, one of its partitions, or a queue on it.
#[derive(Debug, Clone)]
pub(crate) struct Address {
    pub(crate) topic: Arc<str>,
    pub(crate) partition: Option<i32>,
    /// The share group, if the address is a queue.
    pub(crate) group: Option<Arc<str>>,
}

impl Address {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let invalid = || {
            Failure::invalid(format!(
                "expected /queues/TOPIC, /topics/TOPIC, /topics/TOPIC/partitions/N or /topics/TOPIC/groups/GROUP, \
                 with a topic name of letters, digits, '.', '_' and '-', but the address is {text:.300}"
            ))
        };
        let parts = Vec::from_iter(text.strip_prefix('/').unwrap_or(text).splitn(4, '/'));
        let (topic, partition, group) = match parts[..] {
            [topic] | ["queues" | "queue", topic] | ["amq", "queue", topic] => {
                (topic, None, Some([GROUP_PREFIX, topic].concat().into()))
            }
            ["topics", topic] => (topic, None, None),
            ["topics", topic, "partitions", index] => {
                let index = index.parse::<i32>().ok().filter(|it| *it >= 0);
                (topic, Some(index.ok_or_else(invalid)?), None)
            }
            ["topics", topic, "groups", group] if (1..=GROUP_BYTES_MAX).contains(&group.len()) => {
                (topic, None, Some(group.into()))
            }
            ["exchanges" | "exchange", ..] => return Err(Failure::unsupported("exchanges")),
            _ => return Err(invalid()),
        };
        if text == "/management" {
            return Err(Failure::unsupported("management links"));
        }
        let topic = is_legal_topic_name(topic)
            .then(|| topic.into())
            .ok_or_else(invalid)?;
        Ok(Self {
            topic,
            partition,
            group,
        })
    }
}

/// The starting point of a stream.
pub(crate) enum StreamStart {
    Query(OffsetQuery),
    /// The last offset of each partition.
    Last,
    Offset(i64),
    Resume(Position),
}

impl StreamStart {
    fn parse(value: Value<'_>) -> Option<Self> {
        if let Ok(number @ 0..) = value.integer::<i64>() {
            return Some(match value.kind() {
                TIMESTAMP => Self::Query(OffsetQuery::At(number)),
                _ => Self::Offset(number),
            });
        }
        Some(match value.text().ok()? {
            "first" => Self::Query(OffsetQuery::Earliest),
            "next" => Self::Query(OffsetQuery::HighWatermark),
            "last" => Self::Last,
            text => match interval_ms(text) {
                Some(age_ms) => {
                    Self::Query(OffsetQuery::At(now_ms().saturating_sub(age_ms) as i64))
                }
                None => Self::Resume(text.parse().ok()?),
            },
        })
    }
}

/// Parses one of RabbitMQ's intervals, such as `7D`.
fn interval_ms(text: &str) -> Option<u64> {
    const DAY_S: u64 = 86_400;
    let units = [
        ('s', 1),
        ('m', 60),
        ('h', 3600),
        ('D', DAY_S),
        ('M', 30 * DAY_S),
        ('Y', 365 * DAY_S),
    ];
    units.into_iter().find_map(|(unit, seconds)| {
        text.strip_suffix(unit)?
            .parse::<u64>()
            .ok()?
            .checked_mul(seconds * 1000)
    })
}

/// The way in which a receiver reads its topic.
pub(crate) enum Reading {
    /// As a member of this share group.
    Queue(Arc<str>),
    Stream(StreamStart),
}

/// Returns what a receiver's source asks for, and the source for the response.
pub(crate) fn parse_source(source: Value<'_>) -> Result<(Address, Reading, Source)> {
    let source = source
        .non_null()
        .ok_or_else(|| Failure::invalid("the link has no source"))?;
    let [
        text,
        durable,
        _,
        _,
        dynamic,
        _,
        mode,
        filters,
        _,
        _,
        capabilities,
    ] = source.one_of(SOURCE)?.1.fields()?;
    if dynamic.flag()? {
        return Err(Failure::unsupported("dynamic nodes"));
    }
    let text = text.optional_text()?.unwrap_or_default();
    let address = Address::parse(text)?;
    let (start, filter) = parse_filters(filters)?.unzip();
    // JMS clients name the kind of a destination in a capability.
    let is_topic = !text.contains('/') && has_capability(capabilities, b"topic")?;
    let reading = match (start, address.group.clone().filter(|_| !is_topic)) {
        (Some(start), _) => Reading::Stream(start),
        (None, None)
            if durable.optional_integer::<u32>()? > Some(0)
                || has_capability(capabilities, b"shared")? =>
        {
            return Err(Failure::unsupported(
                "durable and shared subscriptions other than /topics/TOPIC/groups/GROUP",
            ));
        }
        (None, None) => Reading::Stream(StreamStart::Query(OffsetQuery::HighWatermark)),
        (None, Some(_)) if mode.data == b"copy" => {
            return Err(Failure::unsupported("queue browsers"));
        }
        (None, Some(group)) => Reading::Queue(group),
    };
    let response = Source {
        address: Some(text.to_owned()),
        filter,
        default_outcome: Some(Outcome::Released(Released {})),
        ..Source::default()
    };
    Ok((address, reading, response))
}

fn has_capability(capabilities: Value<'_>, name: &[u8]) -> Result<bool> {
    Ok(match capabilities.kind() {
        ARRAY => capabilities
            .elements()?
            .map_while(Result::ok)
            .any(|it| it.data == name),
        _ => capabilities.data == name,
    })
}

/// Returns the offset filter, and the filter set for the response. Any other filter is an error, because few clients
/// check whether the response has it.
fn parse_filters(filters: Value<'_>) -> Result<Option<(StreamStart, FilterSet)>> {
    let mut found = None;
    for entry in filters.entries()? {
        let (name, filter) = entry?;
        let (descriptor, value) = filter.described().unwrap_or((name, filter));
        if found.is_some() || ![name.data, descriptor.data].contains(&OFFSET_FILTER.as_bytes()) {
            return Err(Failure::unsupported(&format!(
                "filters other than one {OFFSET_FILTER}"
            )));
        }
        let invalid = || {
            Failure::invalid(
                "the stream offset must be first, last, next, an offset, a timestamp, an interval or a position",
            )
        };
        let start = StreamStart::parse(value).ok_or_else(invalid)?;
        let filter = Described {
            descriptor: Descriptor::Name(Symbol::new(OFFSET_FILTER)),
            // It is known to be a number or text, which the library can decode safely.
            value: serde_amqp::from_slice(value.encoded).map_err(|_| invalid())?,
        };
        let mut set = FilterSet::new();
        set.insert(
            Symbol::new(name.text()?),
            serde_amqp::Value::Described(Box::new(filter)),
        );
        found = Some((start, set));
    }
    Ok(found)
}

/// Returns the address of a sender's target. Without one, each message names its own.
pub(crate) fn parse_target(target: Value<'_>) -> Result<Option<Address>> {
    let Some(target) = target.non_null() else {
        return Ok(None);
    };
    let (is_coordinator, list) = target.one_of(TARGETS)?;
    if is_coordinator {
        return Err(Failure::unsupported("transactions"));
    }
    let [text, _, _, _, dynamic] = list.fields()?;
    if dynamic.flag()? {
        return Err(Failure::unsupported("dynamic nodes"));
    }
    text.optional_text()?
        .filter(|it| !it.is_empty())
        .map(Address::parse)
        .transpose()
}

/// Returns the address of a source or target, which the response repeats.
pub(crate) fn address_of(terminus: Value<'_>) -> Option<String> {
    let [address] = terminus.described().ok()?.1.fields().ok()?;
    address.text().ok().map(str::to_owned)
}
