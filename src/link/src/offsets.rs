//! Syncs the committed offsets of the source's groups that this node coordinates, in one task on shard 0.
//!
//! A synced offset never exceeds the mirrored data. A local group's offset moves backwards only if the source group's
//! offset did. A group with local members is not modified, and is reported if it is behind. After a topic is promoted,
//! its offsets keep moving forward, up to the promotion offset, until this process exits, because a group may be the
//! last client to leave the source.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_broker::link::LinkReport;
use tailwater_client::Commit;
use tailwater_group::{
    CommitOffsets, FetchOffsets, GroupError, OffsetSelection, OffsetToCommit, Reply, Request,
    TopicRef,
};
use tailwater_metadata::link::{Pattern, TopicState};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{now, sleep};
use uuid::Uuid;

use crate::error::LinkError;
use crate::shard::ShardLink;
use crate::shared_state::{Routes, TICK};
use crate::source::CachedClient;

/// The longest wait for a local coordinator to load.
const LOAD_WAIT_MAX: Duration = Duration::from_secs(5);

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
            return is_ahead
                && before.map_or(local.is_none(), |before| self.clamped > before.clamped);
        }
        // On the first sync, a local committed offset above the source group's means that the source group was rewound,
        // unless local members committed that offset.
        let was_rewound = before.map_or(!had_members, |before| self.at_source < before.at_source);
        is_ahead || (was_rewound && local != Some(self.clamped))
    }
}

struct Offsets {
    link: Rc<ShardLink>,
    broker: Broker,
    /// The topics that have been mirrored since this process started.
    topics: BTreeSet<Uuid>,
    /// The offsets seen by the previous sync, by group. Limited by the number of groups at the source.
    seen: BTreeMap<String, BTreeMap<Partition, SourceOffset>>,
}

/// Runs the offset sync until it is dropped.
pub(crate) async fn run(link: Rc<ShardLink>) {
    let mut offsets = Offsets {
        link: Rc::clone(&link),
        broker: link.broker.clone(),
        topics: BTreeSet::new(),
        seen: BTreeMap::new(),
    };
    let (rounds, mut client, mut ended) = (&link.offset_rounds, CachedClient::default(), now());
    loop {
        rounds.pause(TICK).await;
        let (config, is_requested) = (link.config(), rounds.is_requested());
        if !is_requested
            && config
                .as_ref()
                .is_some_and(|it| ended.elapsed() < it.refresh)
        {
            continue;
        }
        rounds.start();
        let mut report = LinkReport::default();
        if let Some(groups) = config.as_ref().and_then(|it| it.groups.as_ref()) {
            let result =
                Box::pin(offsets.sync_groups(&mut client, groups, is_requested, &mut report.notes))
                    .await;
            (report.groups, report.groups_problem) =
                (offsets.seen.len(), result.err().map(|it| it.to_string()));
        }
        if let Some(error) = &report.groups_problem
            && link.offset_report.borrow().groups_problem != report.groups_problem
        {
            tracing::warn!(link = %link.name, %error, "link: cannot sync group offsets");
        }
        link.offset_report.replace(report);
        rounds.finish();
        ended = now();
    }
}

impl Offsets {
    /// Syncs the matching groups, continuing after failures. Returns the first error. If `is_final`, it waits for the
    /// offsets of transactions that are completing.
    async fn sync_groups(
        &mut self,
        cached: &mut CachedClient,
        groups: &Pattern,
        is_final: bool,
        notes: &mut Vec<String>,
    ) -> Result<(), LinkError> {
        let routes = self.link.routes().ok_or(LinkError::NoMetadata)?;
        let mut copied = BTreeMap::new();
        let mut outcome = self.find_ends(&routes, &mut copied).await;
        if copied.is_empty() {
            return outcome;
        }
        let client = cached.get(&routes.source).await?;
        let listed = client
            .list_groups()
            .await?
            .into_iter()
            .filter(|it| groups.matches(&it.group));
        let (shares, listed): (Vec<_>, Vec<_>) =
            listed.partition(|it| it.kind.eq_ignore_ascii_case("share"));
        let share = shares.first().filter(|_| self.broker.manages_links());
        notes.extend(share.map(|it| {
            format!(
                "the positions of share groups, such as {}, are not synced",
                it.group
            )
        }));
        if !listed.is_empty() {
            self.broker.ensure_group_coordinators().await?;
        }
        let mut names = BTreeSet::new();
        for group in listed.into_iter().map(|it| it.group) {
            match self.broker.group_coordinator_node(&group) {
                Some(node) => names.extend(self.broker.has_broker_id(node).then_some(group)),
                None => {
                    outcome = Err(LinkError::NoLocalLeader(format!(
                        "the coordinator of group {group}"
                    )))
                }
            }
        }
        self.seen.retain(|name, _| names.contains(name));
        let stable = is_final.then(|| Vec::from_iter(copied.keys().cloned()));
        for group in names {
            let taken = match client.fetch_commits(&group, stable.as_deref()).await {
                Ok(commits) => self.copy_commits(&group, commits, &copied).await,
                Err(error) => Err(error.into()),
            };
            outcome = outcome.and(taken);
        }
        outcome
    }

    /// Adds the partitions whose offsets are synced to `ends`. Fails if it has to leave one out.
    async fn find_ends(
        &mut self,
        routes: &Routes,
        ends: &mut BTreeMap<Partition, MirroredEnd>,
    ) -> Result<(), LinkError> {
        let status = self.broker.link_status(&self.link.name).await?;
        let (image, mut outcome) = (self.broker.image(), Ok(()));
        self.topics.retain(|id| image.topic_by_id(*id).is_some());
        for status in status.topics {
            let Some(topic) = image
                .topic_by_id(status.topic_id)
                .filter(|it| routes.source_of(it).is_some())
            else {
                continue;
            };
            let offsets: Vec<_> = match status.state {
                TopicState::Following => status
                    .partitions
                    .iter()
                    .map(|it| it.map(|it| it.end))
                    .collect(),
                TopicState::Promoted if self.topics.contains(&topic.id) => {
                    status.handovers.iter().map(|it| Some(it.offset)).collect()
                }
                _ => continue,
            };
            self.topics.insert(topic.id);
            let is_promoted = status.state == TopicState::Promoted;
            for (index, end) in (0..).zip(offsets) {
                match end {
                    Some(end) => {
                        _ = ends.insert(
                            (topic.name.clone(), index),
                            MirroredEnd {
                                topic: topic.id,
                                end,
                                is_promoted,
                            },
                        )
                    }
                    None => {
                        outcome = Err(LinkError::NoLocalLeader(format!("{}-{index}", topic.name)))
                    }
                }
            }
        }
        outcome
    }

    async fn copy_commits(
        &mut self,
        group: &str,
        mut commits: BTreeMap<Partition, Commit>,
        copied: &BTreeMap<Partition, MirroredEnd>,
    ) -> Result<(), LinkError> {
        commits.retain(|partition, _| copied.contains_key(partition));
        if commits.is_empty() {
            return Ok(());
        }
        let failed = |error| LinkError::Group {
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
                clamped: mutant::mutate(
                    Mutant::SyncedOffsetNotClamped,
                    commit.offset.min(end),
                    |_| commit.offset,
                ),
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
                return Err(LinkError::GroupInUse(group.to_owned()));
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

    /// Sends a request to the local group coordinator, and waits for it to load.
    async fn call_coordinator(&self, group: &str, request: Request) -> Result<Reply, GroupError> {
        let due = now() + LOAD_WAIT_MAX;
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
