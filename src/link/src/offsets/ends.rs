//! Decides when group offsets that were read from the *source* cluster may be committed here.
//!
//! Suppose a group copies `in` to `out`, and has committed offset 100 of `in`. The mirror of `out`
//! has only 10 records. If the offset were committed here and the source failed, the group would
//! resume at 100, and 90 outputs would never exist.
//!
//! A link cannot know which topics a group writes. It therefore reads the high watermarks of all
//! source partitions after it has read the offsets. Whatever a group wrote before its commit lies
//! below those *ends*, and the offsets wait until every mirror has reached them.
//!
//! A mirror has reached an end when its last stable offset has. Its high watermark would not do: a
//! transaction's offsets can be visible before its commit marker is in `out`, and a promotion would
//! then abort the outputs.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_broker::link::NO_LEADER_REPORT;
use tailwater_client::{Client, OffsetLookup, OffsetQuery, Topic};
use tailwater_client_shards::OnShard;
use tailwater_metadata::link::{LinkConfig, LinkStatus, TopicState, TopicStatus, has_failed_over};
use tailwater_metadata::{Handover, Phase};
use tailwater_shards::YieldBudget;
use uuid::Uuid;

use crate::error::LinkError;
use crate::loops::LoopDetector;
use crate::metadata_sync::{is_selected, mirrors_cluster};
use crate::shard::ShardLink;
use crate::shared_state::Routes;

/// The ends of the source topics that group offsets wait for, by the names of their mirrors. Topics
/// that have never had a record are left out.
#[derive(Debug, Default)]
pub(super) struct SourceEnds(BTreeMap<Arc<str>, TopicEnds>);

#[derive(Debug)]
struct TopicEnds {
    /// The topic's ID in the source, which is nil before Kafka 2.8.
    source_id: Uuid,
    /// The high watermarks by partition index.
    offsets: BTreeMap<i32, i64>,
}

/// A mirror that has not reached its source's ends.
#[derive(Debug, Clone, thiserror::Error)]
#[error("newer group offsets wait for {topic}, which {reason}")]
pub(super) struct Obstacle {
    pub(super) topic: Arc<str>,
    reason: Reason,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Reason {
    #[error("is not mirrored yet")]
    NotMirrored,
    #[error("is being promoted")]
    Promoting,
    #[error("has reached offset {reached} of {end} in partition {index}")]
    Behind { index: i32, reached: i64, end: i64 },
    #[error("has an open transaction at offset {offset} of partition {index}")]
    OpenTransaction { index: i32, offset: i64 },
    #[error("is not being mirrored ({0})")]
    Stopped(String),
    #[error(
        "was promoted without some of the source's records; fail over the other mirrors too, or \
         remove it from the link's topics"
    )]
    FailedOver,
}

impl Obstacle {
    /// Returns whether the mirror makes no progress, so that waiting for it does not help.
    pub(super) fn is_stopped(&self) -> bool {
        matches!(self.reason, Reason::Stopped(_) | Reason::FailedOver)
    }
}

impl SourceEnds {
    /// Reads the current ends from the source.
    pub(super) async fn read(
        link: &ShardLink,
        routes: &Routes,
        client: &mut Client<OnShard>,
    ) -> Result<Self, LinkError> {
        // Read the metadata again, because the routes may lack a new topic or partition.
        let cluster = client.describe(None).await?;
        if cluster.id != routes.cluster.id {
            return Err(LinkError::NoMetadata);
        }

        let config = &routes.source.link;
        let image = link.broker.image();
        let mut work = YieldBudget::default();
        let mut awaited = BTreeMap::new();
        let mut without_mirror = Vec::new();
        for topic in cluster.topics.values() {
            work.spend(1).await;
            let Some(local_name) = config.prefixes.local_name(&topic.name) else {
                continue;
            };
            let local_name = Arc::<str>::from(local_name);
            let local = image.topic(&local_name).map(|local| &**local);
            if is_awaited(&link.name, config, topic, local) {
                awaited.insert(&*topic.name, (local_name, topic));
                without_mirror.extend(local.is_none().then_some(&*topic.name));
            }
        }

        // A source topic that is a copy of a local one never gets a mirror here.
        let loops = LoopDetector::new(&image, &link.name, config);
        if !without_mirror.is_empty() {
            for (name, configs) in client.configs_of(&without_mirror).await? {
                let closes_loop = awaited.get(&*name).is_some_and(|(local_name, topic)| {
                    loops.would_close_loop(local_name, topic, &configs) == Ok(true)
                });
                if closes_loop || mirrors_cluster(&configs, &link.local_cluster_id) {
                    awaited.remove(&*name);
                }
            }
        }

        let mut lookups = Vec::new();
        for (_, topic) in awaited.values() {
            for partition in &topic.partitions {
                let name = Arc::clone(&topic.name);
                let query = OffsetQuery::HighWatermark;
                lookups.push(OffsetLookup::new(name, partition.index, query));
            }
        }
        let offsets = client.offsets(&lookups).await?;

        let mut ends = BTreeMap::new();
        for (lookup, offset) in lookups.iter().zip(offsets) {
            work.spend(1).await;
            let offset = offset.ok_or(LinkError::NoLeader)?;
            if offset > 0 {
                let (local_name, topic) = &awaited[&*lookup.topic];
                let topic_ends = ends.entry(Arc::clone(local_name)).or_insert(TopicEnds {
                    source_id: topic.id,
                    offsets: BTreeMap::new(),
                });
                topic_ends.offsets.insert(lookup.partition, offset);
            }
        }
        Ok(Self(ends))
    }

    /// Returns the mirrors in `status` that have not reached these ends, the stopped ones first.
    pub(super) fn obstacles(&self, status: &LinkStatus) -> Vec<Obstacle> {
        let mut obstacles = Vec::new();
        for (name, ends) in &self.0 {
            let checked = match status.topic(name) {
                Some(mirror) => ends.check(mirror),
                None => Err(Reason::NotMirrored),
            };
            if let Err(reason) = checked {
                let topic = Arc::clone(name);
                obstacles.push(Obstacle { topic, reason });
            }
        }
        obstacles.sort_by_key(|obstacle| !obstacle.is_stopped());
        obstacles
    }

    /// Returns whether mirrors that reach `later` also reach these ends. They may not once the
    /// source has lost records or a topic, or the link no longer selects a topic.
    pub(super) fn lead_to(&self, later: &Self) -> bool {
        self.0.iter().all(|(name, ends)| {
            later.0.get(name).is_some_and(|later| {
                let has_kept = |(index, end)| later.offsets.get(index) >= Some(end);
                later.source_id == ends.source_id && ends.offsets.iter().all(has_kept)
            })
        })
    }
}

/// Returns whether group offsets wait for the source's `topic`. `local` is the local topic with the
/// name of its mirror.
fn is_awaited(
    link: &str,
    config: &LinkConfig,
    topic: &Topic,
    local: Option<&tailwater_metadata::Topic>,
) -> bool {
    let Some(local) = local else {
        return is_selected(config, topic);
    };
    let origin = match &local.origin {
        Some(origin) if *origin.link == *link && !local.config.is_frozen => origin,
        // Another topic has taken the name, so there is no mirror that a failover could promote.
        _ => return false,
    };
    match origin.phase {
        // A failover also promotes a mirror that the link no longer selects.
        Phase::Following | Phase::Promoting { .. } => true,
        // After a switchover, the source's further records come from this cluster.
        Phase::Promoted { .. } => {
            is_selected(config, topic) && origin.is_topic(topic.id) && has_failed_over(local)
        }
    }
}

impl TopicEnds {
    /// Checks that `mirror` has reached these ends.
    fn check(&self, mirror: &TopicStatus) -> Result<(), Reason> {
        let ids = [self.source_id, mirror.source_topic_id];
        let is_same_topic = ids[0] == ids[1] || ids.contains(&Uuid::nil());
        let checked = match mirror.state {
            TopicState::Promoting => return Err(Reason::Promoting),
            TopicState::Promoted => return self.check_handovers(&mirror.handovers),
            TopicState::Following | TopicState::Paused if is_same_topic => {
                self.check_partitions(mirror)
            }
            // The offsets of a held mirror, or of another topic, do not mean the same records.
            _ => Err(Reason::NotMirrored),
        };

        // A mirror that only waits for a leader has not stopped, so a switchover waits for it too.
        let problem = mirror.problem.clone();
        let problem = problem.filter(|problem| !problem.ends_with(NO_LEADER_REPORT));
        checked.map_err(|reason| problem.map_or(reason, Reason::Stopped))
    }

    fn check_partitions(&self, mirror: &TopicStatus) -> Result<(), Reason> {
        for (&index, &end) in &self.offsets {
            let reported = at_index(&mirror.partitions, index).flatten();
            let local = reported.unwrap_or_default();
            if local.end < end {
                let reached = local.end;
                return Err(Reason::Behind {
                    index,
                    reached,
                    end,
                });
            }
            if local.stable_end < end {
                let offset = local.stable_end;
                return Err(Reason::OpenTransaction { index, offset });
            }
        }
        Ok(())
    }

    /// Checks a promoted topic, of whose records only those below the handovers are the source's.
    fn check_handovers(&self, handovers: &[Handover]) -> Result<(), Reason> {
        for (&index, &end) in &self.offsets {
            let handover = at_index(handovers, index).unwrap_or_default();
            if handover.offset < end || handover.aborted > 0 {
                return Err(Reason::FailedOver);
            }
        }
        Ok(())
    }
}

fn at_index<T: Copy>(by_partition: &[T], index: i32) -> Option<T> {
    by_partition.get(usize::try_from(index).ok()?).copied()
}

#[cfg(test)]
mod tests {
    use tailwater_metadata::link::PartitionStatus;

    use super::*;

    const ID: Uuid = Uuid::from_u128(1);

    fn ends(offsets: &[i64]) -> SourceEnds {
        let ends = TopicEnds {
            source_id: ID,
            offsets: (0..).zip(offsets.iter().copied()).collect(),
        };
        SourceEnds([("out".into(), ends)].into())
    }

    /// Returns a mirror with one partition.
    fn mirror(state: TopicState, end: i64, stable_end: i64) -> TopicStatus {
        TopicStatus {
            topic: "out".to_owned(),
            source_topic_id: ID,
            state,
            partitions: vec![Some(PartitionStatus {
                end,
                stable_end,
                ..PartitionStatus::default()
            })],
            ..TopicStatus::default()
        }
    }

    fn reason(offsets: &[i64], mirror: Option<TopicStatus>) -> Option<Reason> {
        let status = LinkStatus {
            topics: Vec::from_iter(mirror),
            ..LinkStatus::default()
        };
        let obstacle = ends(offsets).obstacles(&status).pop();
        obstacle.map(|obstacle| obstacle.reason)
    }

    #[test]
    fn waits_for_records_markers_partitions_and_topics() {
        let following = |end, stable_end| Some(mirror(TopicState::Following, end, stable_end));
        assert_eq!(reason(&[10], following(12, 10)), None);
        assert!(matches!(
            reason(&[10], following(9, 9)),
            Some(Reason::Behind { index: 0, .. })
        ));
        assert!(matches!(
            reason(&[10], following(10, 7)),
            Some(Reason::OpenTransaction { offset: 7, .. })
        ));
        assert!(matches!(
            reason(&[10, 1], following(10, 10)),
            Some(Reason::Behind { index: 1, .. })
        ));
        assert_eq!(reason(&[10], None), Some(Reason::NotMirrored));
    }

    #[test]
    fn offsets_of_a_held_mirror_or_another_topic_do_not_count() {
        let held = TopicStatus {
            problem: Some("lost".to_owned()),
            ..mirror(TopicState::Held, 10, 10)
        };
        let stopped = Reason::Stopped("lost".to_owned());
        assert_eq!(reason(&[10], Some(held)), Some(stopped));

        let other = TopicStatus {
            source_topic_id: Uuid::from_u128(2),
            ..mirror(TopicState::Following, 10, 10)
        };
        assert_eq!(reason(&[10], Some(other)), Some(Reason::NotMirrored));
    }

    #[test]
    fn promoted_topic_counts_only_up_to_its_handover() {
        let promoted = |offset, aborted| {
            Some(TopicStatus {
                handovers: vec![Handover { offset, aborted }],
                ..mirror(TopicState::Promoted, 50, 50)
            })
        };
        assert_eq!(reason(&[10], promoted(10, 0)), None);
        assert_eq!(reason(&[10], promoted(9, 0)), Some(Reason::FailedOver));
        assert_eq!(reason(&[10], promoted(10, 1)), Some(Reason::FailedOver));
    }

    #[test]
    fn ends_that_the_source_has_lost_lead_nowhere() {
        assert!(ends(&[10]).lead_to(&ends(&[10, 5])));
        assert!(!ends(&[10]).lead_to(&ends(&[9])));
        assert!(!ends(&[10]).lead_to(&SourceEnds::default()));
    }
}
