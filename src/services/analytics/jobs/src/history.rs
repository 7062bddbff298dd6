//! Lets a sink continue its table after its topic has failed over to another cluster.
//!
//! A cluster *link* copies a topic to another cluster with the same offsets. Both copies then have
//! the same *history*: an ID that says which records their offsets refer to. After a failover the
//! copy takes writes of its own and begins a new history. The earlier history becomes its
//! *ancestor*, which the topic shares up to the offsets of the failover. A sink stores its offsets
//! in its table under the history's ID, so a sink in the other cluster finds them.
//!
//! Other jobs cannot continue in this way, and [`check_start`] keeps users from overlooking that.

use tailwater_analytics_api::{JobKind, JobSpec, StartPosition};
use tailwater_client::{Client, ErrorCode, Tokio};
use tailwater_source::Offsets;
use uuid::Uuid;

use crate::processing::provision;
use crate::{JobError, topics};

/// The most ancestors that brokers keep.
const ANCESTORS_MAX: usize = 8;

/// A topic's `link.history`. Topics with the same history ID have the same records at the same
/// offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicHistory {
    /// The ID of the original topic, or the ID that the latest failover chose.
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
    /// Requests a topic's history. Returns `None` if the topic is deleted, if the broker does not
    /// support links, or if the request is not authorized. Only Apache Kafka denies the request,
    /// because Tailwater requires only `Describe` for it.
    pub(crate) async fn load(
        client: &mut Client<Tokio>,
        topic: &str,
    ) -> Result<Option<Self>, JobError> {
        let Some(text) = link_config(client, topic, "link.history").await? else {
            return Ok(None);
        };
        let invalid = || JobError::Fatal(format!("topic {topic} has an invalid link.history"));
        Self::parse(&text).ok_or_else(invalid).map(Some)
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
                .map(|end| end.parse().ok())
                .collect::<Option<_>>()?;
            // Share no more with this ancestor than with the newer one. A later failover may have
            // lost records from before this failover.
            if let Some(newer) = ancestors.last() {
                ends = ends
                    .iter()
                    .zip(&newer.ends)
                    .map(|(end, newer_end)| *end.min(newer_end))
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
        let mut shared = Offsets::new();
        for (partition, end) in (0..).zip(&self.ends) {
            if let Some(offset) = offsets.get(&partition) {
                shared.insert(partition, *offset.min(end));
            }
        }
        shared
    }
}

/// Returns a topic's configuration value, or `None` if the topic does not exist or the request is
/// not authorized.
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

/// Rejects a new job that may already have run in the cluster from which a link has copied its
/// topics. Links do not copy the positions of jobs, so the job could repeat or omit results.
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

    // A sink continues its table, and an index has only what its topic has. So from the earliest
    // offset, both get the same results as in the other cluster. A view does too, unless records
    // have been deleted.
    let always_differs = adds_to_output || spec.start == StartPosition::Latest;
    if !always_differs && spec.kind() != JobKind::View {
        return Ok(());
    }

    // Only a topic that a link copies has `link.source`. Reject the job if that topic has lost
    // records to retention, or has had any record and the results would always differ.
    for name in names {
        if link_config(client, &name, "link.source").await?.is_some()
            && let Some(topic) = provision::find(client, &name).await?
            && topic
                .partitions
                .values()
                .any(|available| available.start > 0 || always_differs && available.end > 0)
        {
            return Err(JobError::Invalid(format!(
                "a link has copied topic {name} from another cluster, but not the positions of \
                 jobs. If this {} ran there, delete it there; starting at `earliest` then \
                 processes the retained records again, and `latest` skips those that it had not \
                 read. To accept that, or if the job is new, set --start-over",
                spec.kind()
            )));
        }
    }
    Ok(())
}
