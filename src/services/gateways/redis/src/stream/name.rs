//! The mapping from Redis keys to partitions.
//!
//! A key can have any bytes, and a topic's name only a few. Each other byte is therefore written as
//! the *marker* `--x` and two hexadecimal digits. A marker in the key itself is escaped too, so no
//! two keys share a topic, and names with a marker and a word remain free for the gateway:
//!
//! ```text
//! key                    topic                  partition   topic of its groups
//! orders                 orders                 the only    orders--xgroups
//! shop:orders            shop--x3Aorders        the only    shop--x3Aorders--xgroups
//! orders@partition=2     orders                 2           orders--xgroups-2
//! ```
//!
//! The keys with one prefix map to topics with one prefix, so a prefixed ACL can cover them.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use bytes::Bytes;
use ring::digest::{SHA256, digest};

use crate::error::{RedisError, Result, printable};
use crate::resp::Reply;

const MARKER: &str = "--x";
const PARTITION_SEPARATOR: &str = "@partition=";
const KEY_BYTES_MAX: usize = 1024;
/// Kafka's limit on a topic's name.
const TOPIC_BYTES_MAX: usize = 249;

/// A key, and the partition that it names.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct StreamName {
    key: Bytes,
    pub(crate) topic: Arc<str>,
    /// `None` for the only partition of a topic.
    partition: Option<u16>,
}

impl StreamName {
    pub(crate) fn parse(key: &[u8]) -> Result<Self> {
        if key.len() > KEY_BYTES_MAX {
            return Err(RedisError::Limit(
                KEY_BYTES_MAX,
                "bytes are allowed in a key",
            ));
        }

        let (name, partition) = match split_partition(key) {
            Some((name, partition)) => (name, Some(partition)),
            None => (key, None),
        };
        Ok(Self {
            key: Bytes::copy_from_slice(key),
            topic: shorten(escape(name)).into(),
            partition,
        })
    }

    pub(crate) fn partition(&self) -> i32 {
        self.partition.map_or(0, i32::from)
    }

    pub(crate) fn is_whole_topic(&self) -> bool {
        self.partition.is_none()
    }

    /// Returns the name of the topic that stores the stream's consumer groups.
    pub(crate) fn groups_topic(&self) -> String {
        shorten(match self.partition() {
            0 => format!("{}{MARKER}groups", self.topic),
            partition => format!("{}{MARKER}groups-{partition}", self.topic),
        })
    }

    /// Returns the key as the client has given it.
    pub(crate) fn to_reply(&self) -> Reply {
        Reply::Bulk(self.key.clone())
    }

    /// Checks that this names exactly one of the topic's partitions.
    pub(crate) fn check(&self, partitions: usize) -> Result<()> {
        let is_valid = match self.partition {
            Some(partition) => usize::from(partition) < partitions,
            None => partitions == 1,
        };
        if is_valid {
            return Ok(());
        }

        let name = split_partition(&self.key).map_or(&self.key[..], |(name, _)| name);
        Err(RedisError::Partition {
            key: printable(name),
            last: partitions.saturating_sub(1),
        })
    }
}

impl fmt::Display for StreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable(&self.key))
    }
}

/// Splits `NAME@partition=N`. Another spelling of the number, such as `01`, is an ordinary key.
fn split_partition(key: &[u8]) -> Option<(&[u8], u16)> {
    let start = memchr::memmem::rfind(key, PARTITION_SEPARATOR.as_bytes())?;
    let digits = str::from_utf8(&key[start + PARTITION_SEPARATOR.len()..]).ok()?;
    let partition: u16 = digits.parse().ok()?;
    (partition.to_string() == digits).then_some((&key[..start], partition))
}

fn escape(name: &[u8]) -> String {
    if name.is_empty() {
        return format!("{MARKER}empty");
    }

    let mut topic = String::with_capacity(name.len());
    for (index, &byte) in name.iter().enumerate() {
        let is_literal = match byte {
            // Topics that begin with `_` are internal, and Kafka forbids the names `.` and `..`.
            b'_' => index > 0,
            b'.' => name != b"." && name != b"..",
            b'-' => !name[index..].starts_with(MARKER.as_bytes()),
            _ => byte.is_ascii_alphanumeric(),
        };
        if is_literal {
            topic.push(char::from(byte));
        } else {
            write!(topic, "{MARKER}{byte:02X}").expect("writing to memory succeeds");
        }
    }
    topic
}

/// Replaces the end of a name that is too long for a topic with the SHA-256 of the whole.
fn shorten(mut topic: String) -> String {
    if topic.len() > TOPIC_BYTES_MAX {
        let hash = hex::encode(digest(&SHA256, topic.as_bytes()));
        let suffix = format!("{MARKER}hash{hash}");
        topic.truncate(TOPIC_BYTES_MAX - suffix.len());
        topic.push_str(&suffix);
    }
    topic
}
