//! The identity of a topic's offsets across clusters.

use tailwater_client::{Client, ErrorCode, Tokio};
use tailwater_source::Offsets;
use uuid::Uuid;

use crate::JobError;

/// The most ancestors that brokers keep.
const ANCESTORS_MAX: usize = 8;

/// A topic's `link.history`. Topics with the same history ID have the same records at the same offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicHistory {
    /// The ID of the original topic, or one that the latest failover chose.
    pub id: Uuid,
    /// The histories before the latest failovers, newest first.
    pub ancestors: Vec<Ancestor>,
}

/// A history that a topic shares up to a failover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ancestor {
    /// The history's ID.
    pub id: Uuid,
    /// The first offset that is not shared, by partition index.
    ends: Vec<i64>,
}

impl TopicHistory {
    /// Returns `None` for a deleted topic, and from a broker that has no links. Apache Kafka may also reject the
    /// request, for which Tailwater requires only DESCRIBE.
    pub(crate) async fn load(
        client: &mut Client<Tokio>,
        topic: &str,
    ) -> Result<Option<Self>, JobError> {
        let text = match Box::pin(client.topic_config_value(topic, "link.history")).await {
            Err(error)
                if error.is_unauthorized()
                    || error.error_code() == Some(ErrorCode::UnknownTopicOrPartition) =>
            {
                None
            }
            text => text?,
        };
        let invalid = || JobError::Fatal(format!("topic {topic} has an invalid link.history"));
        text.map(|it| Self::parse(&it).ok_or_else(invalid))
            .transpose()
    }

    /// Parses `ID;ANCESTOR_ID=END,END,...;...`.
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(';');
        let (id, mut ancestors) = (parts.next()?.parse().ok()?, Vec::<Ancestor>::new());
        for part in parts.take(ANCESTORS_MAX) {
            let (id, ends) = part.split_once('=')?;
            let mut ends: Vec<i64> = ends
                .split(',')
                .map(|it| it.parse().ok())
                .collect::<Option<_>>()?;
            // A later failover may have lost records from before this one.
            if let Some(newer) = ancestors.last() {
                ends = ends
                    .iter()
                    .zip(&newer.ends)
                    .map(|(a, b)| *a.min(b))
                    .collect();
            }
            ancestors.push(Ancestor {
                id: id.parse().ok()?,
                ends,
            });
        }
        Some(Self { id, ancestors })
    }
}

impl Ancestor {
    /// Limits positions in this history to the shared records.
    #[must_use]
    pub fn shared(&self, offsets: &Offsets) -> Offsets {
        let ends = (0..).zip(&self.ends);
        ends.filter_map(|(partition, end)| Some((partition, *offsets.get(&partition)?.min(end))))
            .collect()
    }
}
