//! The names of streams.

use std::fmt;
use std::sync::Arc;

use tailwater_service::is_legal_topic_name;

use crate::error::{RedisError, Result, printable};

/// `TOPIC/PARTITION`, or `TOPIC` for a topic with one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StreamName {
    pub(crate) topic: Arc<str>,
    partition: Option<u16>,
}

impl StreamName {
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self> {
        let parse = || {
            let text = str::from_utf8(bytes).ok()?;
            let (topic, partition) = match text.split_once('/') {
                // Only one spelling, because `XREAD` must return the name as it was given.
                Some((topic, index)) => (
                    topic,
                    Some(
                        index
                            .parse()
                            .ok()
                            .filter(|it: &u16| it.to_string() == index)?,
                    ),
                ),
                None => (text, None),
            };
            is_legal_topic_name(topic).then(|| Self {
                topic: topic.into(),
                partition,
            })
        };
        parse().ok_or_else(|| RedisError::StreamName(printable(bytes)))
    }

    pub(crate) fn partition(&self) -> i32 {
        self.partition.map_or(0, i32::from)
    }

    /// Checks that this names exactly one of the topic's partitions.
    pub(crate) fn check(&self, partitions: usize) -> Result<()> {
        if self
            .partition
            .map_or(partitions == 1, |it| usize::from(it) < partitions)
        {
            return Ok(());
        }
        Err(RedisError::Partition {
            topic: self.topic.to_string(),
            last: partitions.saturating_sub(1),
        })
    }
}

impl fmt::Display for StreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.topic)?;
        self.partition.map_or(Ok(()), |it| write!(f, "/{it}"))
    }
}
