//! Addresses, and the sources and targets of links (AMQP 1.0, 3.5).
//!
//! A terminus is the source or the target in an attach frame. [`parse_target`] finds the topic to
//! which a sender writes. [`parse_source`] finds a receiver's topic and decides how it is read: as
//! a *queue*, through a share group that gives each message to one receiver, or as a *stream*, from
//! an offset and without consuming anything. Either kind of link can instead ask for a *dynamic
//! node*, which is a temporary queue or topic.
//!
//! A link with an unknown filter is refused. The specification would only omit the filter from the
//! response, which few clients check.

mod group;

use std::sync::Arc;

use fe2o3_amqp_types::definitions::AmqpError;
use fe2o3_amqp_types::messaging::{
    FilterSet, Outcome, Released, Source, TerminusDurability, TerminusExpiryPolicy,
};
use serde_amqp::described::Described;
use serde_amqp::primitives::Symbol;
use tailwater_client::OffsetQuery;
use tailwater_feed::Position;
use tailwater_service::{is_legal_topic_name, now_ms};

pub(crate) use self::group::{Group, GroupKind, LinkName};
use crate::codec::value::{ARRAY, DescribedValue, Descriptor, TIMESTAMP, Value};
use crate::error::{Failure, Result};
use crate::temporary::NodeKind;

const OFFSET_FILTER: &str = "rabbitmq:stream-offset-spec";
/// The prefix of a queue's share group, which keeps it apart from consumer groups.
const GROUP_PREFIX: &str = "amqp.";
const GROUP_BYTES_MAX: usize = 255;
const NODE_ID_BYTES_MAX: usize = 64;

const NO_TRANSACTIONS: &str = "transactions are not supported; use a JMS session with \
    AUTO_ACKNOWLEDGE or CLIENT_ACKNOWLEDGE. In Spring Boot, set \
    spring.jms.listener.session.transacted=false and \
    spring.jms.listener.session.acknowledge-mode=client, and leave \
    spring.jms.template.session.transacted off. In Spring, set sessionTransacted to false";
const NO_SELECTORS: &str = "message selectors are not supported; remove the consumer's \
    messageSelector (in Spring, the selector of @JmsListener, or receiveSelected), and use a \
    queue or topic for each kind of message, or a temporary queue for replies";
const NO_NO_LOCAL: &str = "noLocal is not supported; create the consumer with noLocal=false (in \
    Spring, set pubSubNoLocal to false)";

const SOURCE: Descriptor = Descriptor::new(0x28, "amqp:source:list");
const TARGETS: &[(Descriptor, TargetKind)] = &[
    (Descriptor::new(0x29, "amqp:target:list"), TargetKind::Node),
    (
        Descriptor::new(0x30, "amqp:coordinator:list"),
        TargetKind::TransactionCoordinator,
    ),
];

#[derive(Clone, Copy, PartialEq)]
enum TargetKind {
    Node,
    TransactionCoordinator,
}

/// A topic, one of its partitions, a queue on it, or a temporary queue or topic in it.
#[derive(Debug, Clone)]
pub(crate) struct Address {
    pub(crate) topic: Arc<str>,
    pub(crate) partition: Option<i32>,
    /// The share group, if the address is a queue.
    pub(crate) group: Option<Arc<str>>,
    /// The ID, if the address is a temporary queue or topic.
    pub(crate) node: Option<Arc<str>>,
}

impl Address {
    /// Returns the address of a temporary queue or topic, whose messages are in partition 0.
    pub(crate) fn of_node(topic: Arc<str>, id: &str) -> Self {
        Self {
            topic,
            partition: Some(0),
            group: None,
            node: Some(id.into()),
        }
    }

    /// Returns the text of the address, if it is a temporary queue or topic.
    pub(crate) fn node_text(&self) -> Option<String> {
        let id = self.node.as_ref()?;
        Some(format!("/topics/{}/temporary/{id}", self.topic))
    }

    /// Parses one of the address forms in `docs/amqp.md`. A bare name is a queue.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let invalid = || {
            Failure::invalid(format!(
                "expected /queues/TOPIC, /topics/TOPIC, /topics/TOPIC/partitions/N or \
                 /topics/TOPIC/groups/GROUP, with a topic name of letters, digits, '.', '_' and \
                 '-', but the address is {text:.300}"
            ))
        };

        let parts = Vec::from_iter(text.strip_prefix('/').unwrap_or(text).splitn(4, '/'));
        let (topic, partition, group) = match parts[..] {
            [topic] | ["queues" | "queue", topic] | ["amq", "queue", topic] => {
                (topic, None, Some([GROUP_PREFIX, topic].concat().into()))
            }
            ["topics", topic] => (topic, None, None),
            ["topics", topic, "partitions", index] => {
                let index = index.parse::<i32>().ok().filter(|index| *index >= 0);
                (topic, Some(index.ok_or_else(invalid)?), None)
            }
            ["topics", topic, "groups", group] if (1..=GROUP_BYTES_MAX).contains(&group.len()) => {
                (topic, None, Some(group.into()))
            }
            ["topics", topic, "temporary", id]
                if is_legal_topic_name(topic) && (1..=NODE_ID_BYTES_MAX).contains(&id.len()) =>
            {
                return Ok(Self::of_node(topic.into(), id));
            }
            ["exchanges" | "exchange", ..] => return Err(Failure::unsupported("exchanges")),
            _ => return Err(invalid()),
        };

        // RabbitMQ's management address would otherwise be taken for a queue.
        if text == "/management" {
            return Err(Failure::unsupported("management links"));
        }
        if !is_legal_topic_name(topic) {
            return Err(invalid());
        }
        Ok(Self {
            topic: topic.into(),
            partition,
            group,
            node: None,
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
    /// Parses the value of the offset filter.
    fn parse(value: Value<'_>) -> Option<Self> {
        if let Ok(number @ 0..) = value.integer::<i64>() {
            return Some(match value.kind() {
                TIMESTAMP => Self::Query(OffsetQuery::At(number)),
                _ => Self::Offset(number),
            });
        }

        // Text is a keyword, an age, or a position from an earlier delivery.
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

    for (unit, seconds) in units {
        if let Some(count) = text.strip_suffix(unit) {
            return count.parse::<u64>().ok()?.checked_mul(seconds * 1000);
        }
    }
    None
}

/// The way in which a receiver reads.
pub(crate) enum Reading {
    /// As a member of a share group.
    Queue(Address, Group),
    Stream(Address, StreamStart),
    /// From the temporary queue or topic with this ID.
    Node(Arc<str>),
    /// From a temporary queue or topic that the link creates.
    NewNode(NodeKind),
    /// Not at all: the link has no source, and can only delete this durable subscription.
    Unsubscribe(Group),
}

/// The source that a receiver has asked for.
pub(crate) struct ParsedSource {
    pub(crate) reading: Reading,
    /// The source for the gateway's attach frame.
    pub(crate) response: Source,
}

/// Parses a receiver's source, and rejects the features that the gateway lacks.
pub(crate) fn parse_source(source: Value<'_>, name: LinkName<'_>) -> Result<ParsedSource> {
    let mut response = Source {
        default_outcome: Some(Outcome::Released(Released {})),
        ..Source::default()
    };
    let reading = match source.non_null() {
        Some(source) => parse_reading(source, name, &mut response)?,
        None => Reading::Unsubscribe(Group::to_unsubscribe(name)?),
    };

    if let Reading::Queue(_, group) | Reading::Unsubscribe(group) = &reading
        && group.kind == GroupKind::Durable
    {
        response.durable = TerminusDurability::UnsettledState;
        response.expiry_policy = TerminusExpiryPolicy::Never;
    }
    Ok(ParsedSource { reading, response })
}

/// Decides how a source is read, and repeats the fields that take effect in `response`.
fn parse_reading(source: Value<'_>, name: LinkName<'_>, response: &mut Source) -> Result<Reading> {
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
    ] = source.described_as(SOURCE)?.fields()?;
    let (start, filter) = parse_filters(filters)?.unzip();
    let is_browser = mode.data == b"copy";
    let is_durable = durable.optional_integer::<u32>()? > Some(0);
    let is_shared = has_capability(capabilities, b"shared")?;
    let unsupported_on_node = || {
        Failure::unsupported("offsets, browsers and subscriptions on temporary queues and topics")
    };

    if dynamic.flag()? {
        if start.is_some() {
            return Err(unsupported_on_node());
        }
        response.dynamic = true;
        return Ok(Reading::NewNode(node_kind(capabilities)?));
    }

    let text = text.optional_text()?.unwrap_or_default();
    let address = Address::parse(text)?;
    response.address = Some(text.to_owned());
    response.filter = filter;
    if let Some(id) = address.node {
        if start.is_some() || is_browser || is_shared {
            return Err(unsupported_on_node());
        }
        return Ok(Reading::Node(id));
    }

    // An offset filter turns any address into a stream.
    if let Some(start) = start {
        return Ok(Reading::Stream(address, start));
    }

    // JMS clients send a bare name, and say in a capability whether it is a queue or a topic.
    let is_topic = !text.contains('/') && has_capability(capabilities, b"topic")?;
    if !is_topic && let Some(id) = address.group.clone() {
        if is_browser {
            return Err(Failure::unsupported("queue browsers"));
        }
        let kind = GroupKind::Queue;
        return Ok(Reading::Queue(address, Group { id, kind }));
    }

    // Without a subscription, a topic is a stream that starts with the next message.
    if !is_durable && !is_shared {
        let start = StreamStart::Query(OffsetQuery::HighWatermark);
        return Ok(Reading::Stream(address, start));
    }
    if address.partition.is_some() {
        return Err(Failure::unsupported("subscriptions to a single partition"));
    }
    let group = if is_shared {
        Group::of_shared_subscription(name, is_durable)?
    } else {
        Group::of_subscription(name, GroupKind::Durable)?
    };
    Ok(Reading::Queue(address, group))
}

/// Returns the kind of dynamic node that a terminus with these `capabilities` asks for.
fn node_kind(capabilities: Value<'_>) -> Result<NodeKind> {
    Ok(if has_capability(capabilities, b"temporary-topic")? {
        NodeKind::Topic
    } else {
        NodeKind::Queue
    })
}

/// Returns whether `capabilities`, which is one symbol or an array of symbols, contains `name`.
fn has_capability(capabilities: Value<'_>, name: &[u8]) -> Result<bool> {
    Ok(match capabilities.kind() {
        ARRAY => capabilities
            .elements()?
            .map_while(Result::ok)
            .any(|capability| capability.data == name),
        _ => capabilities.data == name,
    })
}

/// Returns the error for a filter with this key, which names the setting of a JMS client.
fn unsupported_filter(name: &[u8]) -> Failure {
    match name {
        b"jms-selector" | b"selector" => Failure::new(AmqpError::NotImplemented, NO_SELECTORS),
        b"no-local" => Failure::new(AmqpError::NotImplemented, NO_NO_LOCAL),
        _ => Failure::unsupported(&format!("filters other than one {OFFSET_FILTER}")),
    }
}

/// Returns the start that the offset filter asks for, and the filter set for the response.
///
/// Any other filter is an error. The protocol allows leaving it out of the response instead, but
/// few clients would notice that their filter is ignored.
fn parse_filters(filters: Value<'_>) -> Result<Option<(StreamStart, FilterSet)>> {
    let mut found = None;
    for entry in filters.entries()? {
        // Clients name the filter either in the map's key or in the value's descriptor.
        let (name, filter) = entry?;
        let undescribed = DescribedValue {
            descriptor: name,
            content: filter,
        };
        let DescribedValue {
            descriptor,
            content: value,
        } = filter.described().unwrap_or(undescribed);
        if found.is_some() || ![name.data, descriptor.data].contains(&OFFSET_FILTER.as_bytes()) {
            return Err(unsupported_filter(name.data));
        }

        let invalid = || {
            Failure::invalid(
                "the stream offset must be first, last, next, an offset, a timestamp, an interval \
                 such as 30m or 7D, or a position",
            )
        };
        let start = StreamStart::parse(value).ok_or_else(invalid)?;

        // Repeat the filter in the response, which tells the client that it is in effect.
        let filter = Described {
            descriptor: serde_amqp::descriptor::Descriptor::Name(Symbol::new(OFFSET_FILTER)),
            // The value is now known to be a number or text, so the library's recursive decoder is
            // safe to use on it.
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

/// The target that a sender has asked for.
pub(crate) enum ParsedTarget {
    /// An address, or `None` if each message names its own.
    Existing(Option<Address>),
    /// A temporary queue or topic that the link creates.
    Dynamic(NodeKind),
}

/// Parses a sender's target, and rejects the features that the gateway lacks.
pub(crate) fn parse_target(target: Value<'_>) -> Result<ParsedTarget> {
    let Some(target) = target.non_null() else {
        return Ok(ParsedTarget::Existing(None));
    };
    let (kind, list) = target.one_of(TARGETS)?;
    if kind == TargetKind::TransactionCoordinator {
        return Err(Failure::new(AmqpError::NotImplemented, NO_TRANSACTIONS));
    }

    let [text, _, _, _, dynamic, _, capabilities] = list.fields()?;
    if dynamic.flag()? {
        return Ok(ParsedTarget::Dynamic(node_kind(capabilities)?));
    }
    let text = text.optional_text()?.filter(|text| !text.is_empty());
    Ok(ParsedTarget::Existing(
        text.map(Address::parse).transpose()?,
    ))
}

/// Returns the address of a source or target, which the response repeats.
pub(crate) fn address_of(terminus: Value<'_>) -> Option<String> {
    let list = terminus.described().ok()?.content;
    let [address] = list.fields().ok()?;
    address.text().ok().map(str::to_owned)
}

#[cfg(test)]
mod tests;
