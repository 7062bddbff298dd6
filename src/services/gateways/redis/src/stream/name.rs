//! The names of Redis streams. A stream is one partition of a topic, so `orders/2` names partition
//! 2 of `orders`.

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
        let invalid = || RedisError::StreamName(printable(bytes));
        let text = str::from_utf8(bytes).map_err(|_| invalid())?;

        let (topic, partition) = match text.split_once('/') {
            Some((topic, digits)) => {
                // Reject spellings such as `01`, because `XREAD` must return the name as it was
                // given.
                let partition: u16 = digits.parse().map_err(|_| invalid())?;
                if partition.to_string() != digits {
                    return Err(invalid());
                }
                (topic, Some(partition))
            }
            None => (text, None),
        };

        if !is_legal_topic_name(topic) {
            return Err(invalid());
        }
        Ok(Self {
            topic: topic.into(),
            partition,
        })
    }

    pub(crate) fn partition(&self) -> i32 {
        self.partition.map_or(0, i32::from)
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
        Err(RedisError::Partition {
            topic: self.topic.to_string(),
            last: partitions.saturating_sub(1),
        })
    }
}

impl fmt::Display for StreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.topic)?;
        if let Some(partition) = self.partition {
            write!(f, "/{partition}")?;
        }
        Ok(())
    }
}
