//! Syncs the committed offsets of the source's groups, in one task on shard 0.
//!
//! A synced offset never exceeds the mirrored data. A local group's offset moves backwards only if the source group's
//! offset did. A group with local members is not modified, and is reported if it is behind. After a topic is promoted,
//! its offsets keep moving forward, up to the promotion offset, until this process exits, because a group may be the
//! last client to leave the source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_broker::offsets::OffsetQuery;
use tailwater_client::{Client, Commit};
use tailwater_client_shards::OnShard;
use tailwater_group::{
    CommitOffsets, FetchOffsets, GroupError, OffsetSelection, OffsetToCommit, Reply, Request,
    TopicRef,
};
use tailwater_metadata::{Phase, Topic, TopicTarget};
use tailwater_partition::Isolation;
use tailwater_shards::{now, sleep};
use uuid::Uuid;

use crate::error::ShadowError;
use crate::shared_state::{OffsetSyncReport, TICK};
use crate::{Pattern, Shadow};

/// The ListOffsets timestamp that selects the high watermark.
const LATEST: i64 = -1;

/// A topic name and partition index.
type Partition = (Arc<str>, i32);

/// The end of the mirrored data in a partition.
#[derive(Debug, Clone, Copy)]
struct MirroredEnd {
    /// The id of the local topic, which may be deleted and re-created during a pass.
    topic: Uuid,
    end: i64,
    is_promoted: bool,
}

/// A group's committed offset at the source, and the same offset clamped to the end of the mirrored data.
#[derive(Debug, Clone, Copy)]
struct SourceOffset {
    at_source: i64,
    clamped: i64,
}

impl SourceOffset {
    /// Returns whether to commit this offset locally. `before` is the offset seen by the previous sync, and `local` is
    /// the local group's offset.
    fn is_due(
        self,
        before: Option<SourceOffset>,
        local: Option<i64>,
        copied: MirroredEnd,
        had_members: bool,
    ) -> bool {
        let is_ahead = local.is_none_or(|local| self.clamped > local);
        if copied.is_promoted {
            return is_ahead && before.is_none_or(|before| self.clamped > before.clamped);
        }
        // On the first sync, a local committed offset above the source group's means that the source group was rewound,
        // unless local members committed that offset.
        let was_rewound = before.map_or(!had_members, |before| self.at_source < before.at_source);
        is_ahead || (was_rewound && local != Some(self.clamped))
    }
}

struct Offsets {
    shadow: Arc<Shadow>,
    broker: Broker,
    /// The topics that have been mirrored since this process started.
    topics: BTreeSet<Uuid>,
    /// The offsets seen by the previous sync, by group. Limited by the number of groups at the source.
    seen: BTreeMap<String, BTreeMap<Partition, SourceOffset>>,
}

/// Runs the offset sync until shutdown. Returns immediately if no groups are configured.
pub(crate) async fn run(shadow: Arc<Shadow>, broker: Broker) {
    let Some(groups) = shadow.config.groups.clone() else {
        return;
    };
    let mut offsets = Offsets {
        shadow,
        broker,
        topics: BTreeSet::new(),
        seen: BTreeMap::new(),
    };
    let (mut client, mut due, mut last_synced) = (None, now(), (0, BTreeSet::new()));
    loop {
        let topics = offsets.topics();
        let promoted = topics
            .iter()
            .filter(|topic| topic.shadow().is_none())
            .map(|topic| topic.id);
        let state = (topics.len(), promoted.collect());
        if !topics.is_empty() && (now() >= due || state != last_synced) {
            let problem = Box::pin(offsets.sync_groups(&mut client, &groups, &topics))
                .await
                .err();
            offsets.publish(problem, &state.1);
            (due, last_synced) = (now() + offsets.shadow.config.refresh, state);
        }
        sleep(TICK).await;
    }
}

impl Offsets {
    /// Returns the topics whose offsets are currently synced.
    fn topics(&mut self) -> Vec<Arc<Topic>> {
        let (image, routes) = (self.broker.image(), self.shadow.shared_state.routes.load());
        self.topics.extend(
            image
                .topics()
                .filter(|topic| topic.shadow().is_some())
                .map(|topic| topic.id),
        );
        self.topics.retain(|id| image.topic_by_id(*id).is_some());
        let routed = self
            .topics
            .iter()
            .filter(|id| routes.topics.contains_key(id));
        routed
            .filter_map(|id| image.topic_by_id(*id).cloned())
            .collect()
    }

    fn publish(&self, problem: Option<ShadowError>, promoted: &BTreeSet<Uuid>) {
        let report = &self.shadow.shared_state.groups;
        let problem = problem.map(|problem| problem.to_string());
        if let Some(message) = &problem
            && report.load().problem != problem
        {
            tracing::warn!(error = %message, "shadow: cannot sync group offsets");
        }
        let synced = if problem.is_none() {
            promoted.clone()
        } else {
            &report.load().synced & promoted
        };
        report.store(OffsetSyncReport {
            count: self.seen.len(),
            problem,
            synced,
        });
    }

    /// Syncs all matching groups, continuing after failures. Returns the first error.
    async fn sync_groups(
        &mut self,
        cached: &mut Option<Client<OnShard>>,
        groups: &Pattern,
        topics: &[Arc<Topic>],
    ) -> Result<(), ShadowError> {
        let client = self.shadow.config.client(cached).await?;
        let listed = client
            .list_groups()
            .await?
            .into_iter()
            .filter(|listed| listed.kind != "share");
        let names: BTreeSet<String> = listed
            .map(|listed| listed.group)
            .filter(|name| groups.matches(name))
            .collect();
        self.seen.retain(|name, _| names.contains(name));
        let (copied, mut outcome) = (self.copied(topics).await, Ok(()));
        for group in names {
            let taken = match client.commits(&group).await {
                Ok(commits) => self.copy_commits(&group, commits, &copied).await,
                Err(error) => Err(error.into()),
            };
            outcome = outcome.and(taken);
        }
        outcome
    }

    async fn copied(&self, topics: &[Arc<Topic>]) -> BTreeMap<Partition, MirroredEnd> {
        let mut all = BTreeMap::new();
        for topic in topics {
            let (ends, is_promoted): (Vec<_>, _) =
                match topic.origin.as_ref().map(|origin| &origin.phase) {
                    Some(Phase::Promoted { handovers, .. }) => {
                        (handovers.iter().map(|at| Some(at.offset)).collect(), true)
                    }
                    _ => (self.high_watermarks(topic).await, false),
                };
            for (index, end) in (0..).zip(ends) {
                let Some(end) = end else { continue };
                let copied = MirroredEnd {
                    topic: topic.id,
                    end,
                    is_promoted,
                };
                all.insert((topic.name.clone(), index), copied);
            }
        }
        all
    }

    /// Returns each partition's local high watermark, or `None` where it is unavailable. All are `None` if the topic is
    /// no longer mirrored, because local producers may have written to it.
    async fn high_watermarks(&self, topic: &Topic) -> Vec<Option<i64>> {
        let query = |partition| OffsetQuery {
            topic: TopicTarget::Known(topic.id),
            partition,
            current_leader_epoch: -1,
            timestamp: LATEST,
        };
        let queries = (0..topic.partitions).map(query).collect();
        let found = self
            .broker
            .list_offsets(Isolation::ReadUncommitted, queries)
            .await;
        let follows = self
            .broker
            .image()
            .topic_by_id(topic.id)
            .is_some_and(|topic| topic.followed().is_some());
        found
            .into_iter()
            .map(|found| Some(found.ok().filter(|_| follows)?.offset))
            .collect()
    }

    async fn copy_commits(
        &mut self,
        group: &str,
        mut commits: BTreeMap<Partition, Commit>,
        copied: &BTreeMap<Partition, MirroredEnd>,
    ) -> Result<(), ShadowError> {
        commits.retain(|partition, _| copied.contains_key(partition));
        if commits.is_empty() {
            return Ok(());
        }
        self.broker.ensure_group_coordinators().await?;
        let failed = |error| ShadowError::Group {
            group: group.to_owned(),
            error,
        };
        let local = self.fetch_local_offsets(group).await.map_err(failed)?;
        let (mut all, mut due) = (BTreeMap::new(), Vec::new());
        let had_members = self.had_members(group).await.map_err(failed)?;
        for (partition, commit) in commits {
            let copied @ MirroredEnd { end, .. } = copied[&partition];
            let seen = SourceOffset {
                at_source: commit.offset,
                clamped: commit.offset.min(end),
            };
            let before = self.seen.get(group).and_then(|all| all.get(&partition));
            let committed = local.get(&partition).copied();
            if seen.is_due(before.copied(), committed, copied, had_members) {
                // A consumer waits until its metadata reaches the leader epoch that was committed with its offset, so
                // omit a leader epoch that the local partition has not reached.
                let has_epoch = seen.at_source <= end
                    && self.has_reached_epoch(&partition, commit.leader_epoch);
                due.push(OffsetToCommit {
                    topic: TopicRef::Id(copied.topic),
                    partition: partition.1,
                    offset: seen.clamped,
                    leader_epoch: if has_epoch { commit.leader_epoch } else { -1 },
                    metadata: commit.metadata,
                });
            }
            all.insert(partition, seen);
        }
        match self.commit_local_offsets(group, due).await {
            Ok(()) => {}
            Err(GroupError::UnknownMemberId) => {
                return Err(ShadowError::GroupInUse(group.to_owned()));
            }
            Err(error) => return Err(failed(error)),
        }
        // Keep earlier entries: a partition can be missing from one sync, for example during a truncation.
        let seen = self.seen.entry(group.to_owned()).or_default();
        let image = self.broker.image();
        seen.retain(|(topic, _), _| image.topic(topic).is_some());
        seen.extend(all);
        Ok(())
    }

    /// Returns whether the local partition has reached the source's leader epoch `epoch`.
    fn has_reached_epoch(&self, (topic, index): &Partition, epoch: i32) -> bool {
        let image = self.broker.image();
        let origin = image.topic(topic).and_then(|topic| topic.origin.as_ref());
        origin.is_some_and(|origin| epoch <= origin.epoch(*index))
    }

    /// Sends a request to the local group coordinator, waiting at most `refresh` for it to load.
    async fn call_coordinator(&self, group: &str, request: Request) -> Result<Reply, GroupError> {
        let due = now() + self.shadow.config.refresh;
        loop {
            match self
                .broker
                .call_group_coordinator(group.into(), request.clone())
                .await
            {
                Err(GroupError::CoordinatorLoadInProgress) if now() < due => sleep(TICK).await,
                result => return result,
            }
        }
    }

    /// Returns whether any member has ever joined the local group.
    async fn had_members(&self, group: &str) -> Result<bool, GroupError> {
        let Reply::Described(described) = self
            .call_coordinator(group, Request::Describe(group.into()))
            .await?
        else {
            unreachable!("reply type does not match the request")
        };
        // DescribeGroups fails for KIP-848 consumer groups, so an error counts as having had members.
        Ok(!described.is_ok_and(|group| group.protocol_type.is_empty()))
    }

    async fn fetch_local_offsets(
        &self,
        group: &str,
    ) -> Result<BTreeMap<Partition, i64>, GroupError> {
        let all = FetchOffsets {
            group: group.into(),
            member: None,
            member_epoch: -1,
            wanted: OffsetSelection::All,
            require_stable: false,
        };
        let Reply::Fetched(fetched) = self.call_coordinator(group, Request::Fetch(all)).await?
        else {
            unreachable!("reply type does not match the request")
        };
        let mut local = BTreeMap::new();
        for (topic, offsets) in fetched?.topics {
            let TopicRef::Name(name) = topic else {
                continue;
            };
            local.extend(
                offsets
                    .iter()
                    .map(|of| ((Arc::clone(&name), of.partition), of.offset)),
            );
        }
        Ok(local)
    }

    async fn commit_local_offsets(
        &self,
        group: &str,
        offsets: Vec<OffsetToCommit>,
    ) -> Result<(), GroupError> {
        if offsets.is_empty() {
            return Ok(());
        }
        let commit = CommitOffsets {
            group: group.into(),
            generation_or_epoch: -1,
            member: "".into(),
            instance: None,
            retention_ms: None,
            supports_member_epochs: true,
            transaction: None,
            offsets,
        };
        let Reply::Committed(outcomes) = self
            .call_coordinator(group, Request::Commit(commit))
            .await?
        else {
            unreachable!("reply type does not match the request")
        };
        let deleted = Err(GroupError::UnknownTopicId);
        outcomes.into_iter().filter(|it| *it != deleted).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOLLOWS: MirroredEnd = MirroredEnd {
        topic: Uuid::nil(),
        end: 10,
        is_promoted: false,
    };
    const PROMOTED: MirroredEnd = MirroredEnd {
        topic: Uuid::nil(),
        end: 10,
        is_promoted: true,
    };

    fn at(offset: i64) -> SourceOffset {
        SourceOffset {
            at_source: offset,
            clamped: offset,
        }
    }

    #[test]
    fn local_offset_rewinds_only_if_source_rewound() {
        assert!(at(5).is_due(None, None, FOLLOWS, true));
        assert!(
            at(5).is_due(None, Some(9), FOLLOWS, false),
            "a source rewind before the first sync must be applied"
        );
        assert!(at(5).is_due(Some(at(5)), Some(3), FOLLOWS, true));
        assert!(!at(5).is_due(None, Some(9), FOLLOWS, true));
        assert!(!at(6).is_due(Some(at(5)), Some(9), FOLLOWS, true));
        assert!(at(2).is_due(Some(at(5)), Some(5), FOLLOWS, true));
    }

    #[test]
    fn after_promotion_only_new_source_commits_are_synced() {
        assert!(at(6).is_due(Some(at(5)), Some(5), PROMOTED, true));
        assert!(!at(2).is_due(Some(at(5)), Some(5), PROMOTED, true));
        assert!(
            !at(5).is_due(Some(at(5)), Some(0), PROMOTED, true),
            "a local offset reset must be preserved"
        );
    }
}
