//! The identity of a topic's offsets across clusters.

use tailwater_analytics_api::{JobKind, JobSpec, StartPosition};
use tailwater_client::{Client, ErrorCode, Tokio};
use tailwater_source::Offsets;
use uuid::Uuid;

use crate::processing::provision;
use crate::{JobError, topics};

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
        let text = link_config(client, topic, "link.history").await?;
        let invalid = || JobError::Fatal(format!("topic {topic} has an invalid link.history"));
        text.map(|it| Self::parse(&it).ok_or_else(invalid))
            .transpose()
    }

    /// Returns whether the brokers may have dropped older ancestors.
    #[must_use]
    pub fn is_truncated(&self) -> bool {
        self.ancestors.len() == ANCESTORS_MAX
    }

    /// Parses `ID;ANCESTOR_ID=END,END,...;...`.
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(';');
        let id = parts.next()?.parse().ok()?;
        let mut ancestors = Vec::<Ancestor>::new();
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

async fn link_config(
    client: &mut Client<Tokio>,
    topic: &str,
    key: &str,
) -> Result<Option<String>, JobError> {
    match Box::pin(client.topic_config_value(topic, key)).await {
        Err(error)
            if error.is_unauthorized()
                || error.error_code() == Some(ErrorCode::UnknownTopicOrPartition) =>
        {
            Ok(None)
        }
        text => Ok(text?),
    }
}

/// Rejects a new job that would repeat or omit results if it has run in the cluster from which a link has copied its topics.
pub(crate) async fn check_start(
    client: &mut Client<Tokio>,
    spec: &JobSpec,
) -> Result<(), JobError> {
    if spec.start_over {
        return Ok(());
    }
    let mut names = topics::resolve(client, spec).await?;
    let adds_to_output = matches!(spec.kind(), JobKind::Transform | JobKind::Pipeline);
    if adds_to_output {
        names.extend(spec.written_topics());
    }
    // A sink continues its table, and an index has only what its topic has.
    let always_differs = adds_to_output || spec.start == StartPosition::Latest;
    if !always_differs && spec.kind() != JobKind::View {
        return Ok(());
    }
    for name in names {
        if link_config(client, &name, "link.source").await?.is_some()
            && let Some(topic) = provision::find(client, &name).await?
            && topic
                .partitions
                .values()
                .any(|it| it.start > 0 || always_differs && it.end > 0)
        {
            return Err(JobError::Invalid(format!(
                "a link has copied topic {name} from another cluster, but not the positions of jobs. If this {} ran there, delete it there; starting at `earliest` then processes the retained records again, and `latest` skips those that it had not read. To accept that, or if the job is new, set --start-over",
                spec.kind()
            )));
        }
    }
    Ok(())
}
