//! Copies committed offsets from a link's *source*, the cluster whose topics it mirrors. Each node
//! runs one such task, on shard 0, for the groups that it coordinates. Mirrors have the same
//! offsets as their source, so no translation is needed.
//!
//! Each round finds how far every partition is mirrored, reads each selected group's offsets on the
//! source, and commits them to the local group. The rules are:
//!
//! - A synced offset never exceeds the mirrored data.
//! - A local group's offset moves backwards only if the source group's offset did.
//! - A group with local members is not modified. It is reported if it is behind.
//! - A *promotion* ends the mirroring of a topic and makes it writable. The topic's offsets keep
//!   moving forward, up to where mirroring ended, until this process exits. A group may be the last
//!   client to leave the source.
//! - A share group's start offsets are treated as its committed offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_broker::link::LinkReport;
use tailwater_client::{Client, Commit, TopicPartition};
use tailwater_client_shards::OnShard;
use tailwater_group::{
    CommitOffsets, FetchOffsets, GroupError, ListGroups, OffsetSelection, OffsetToCommit,
    OffsetsChange, Reply, Request, TopicIdPartition, TopicRef,
};
use tailwater_metadata::SHARE_FEATURE;
use tailwater_metadata::link::{Pattern, TopicState};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{now, sleep, yield_now};
use uuid::Uuid;

use crate::error::LinkError;
use crate::shard::ShardLink;
use crate::shared_state::{Routes, TICK};
use crate::source::CachedClient;

/// The longest wait for a local coordinator to load.
const LOAD_WAIT_MAX: Duration = Duration::from_secs(5);

/// The end of the mirrored data in a partition.
#[derive(Debug, Clone, Copy)]
struct MirroredEnd {
    /// The id of the local topic, which may be deleted and re-created during a pass.
    topic: Uuid,
    end: i64,
    is_promoted: bool,
}

/// A group's committed offset at the source, and the same offset clamped to the end of the mirrored
/// data.
#[derive(Debug, Clone, Copy)]
struct SourceOffset {
    at_source: i64,
    clamped: i64,
}

impl SourceOffset {
    /// Returns whether to commit this offset locally. `before` is the offset seen by the previous
    /// sync, and `local` is the local group's offset. `had_members` says whether the local group
    /// has ever had a member.
    fn should_commit(
        self,
        before: Option<SourceOffset>,
        local: Option<i64>,
        mirrored: MirroredEnd,
        had_members: bool,
    ) -> bool {
        let is_ahead = local.is_none_or(|local| self.clamped > local);

        // After a promotion local consumers own the offset, so follow only the source's progress.
        if mirrored.is_promoted {
            return is_ahead
                && before.map_or(local.is_none(), |before| self.clamped > before.clamped);
        }

        // Follow a rewind on the source, such as from 900 back to 100. The first sync has no
        // earlier offset to compare with. If the local group never had members, only an earlier
        // sync can have committed its 900, so the source must have been rewound.
        let was_rewound = before.map_or(!had_members, |before| self.at_source < before.at_source);
        is_ahead || (was_rewound && local != Some(self.clamped))
    }
}

/// A group that this node coordinates.
#[derive(Clone, Copy)]
struct Group<'a> {
    name: &'a str,
    is_share: bool,
}

impl<'a> Group<'a> {
    /// `kind` is the group's type in ListGroups.
    fn new(name: &'a str, kind: &str) -> Self {
        let is_share = kind.eq_ignore_ascii_case("share");
        Self { name, is_share }
    }
}

/// The state of the offset sync.
struct Offsets {
    link: Rc<ShardLink>,
    broker: Broker,
    /// The topics that have been mirrored since this process started.
    topics: BTreeSet<Uuid>,
    /// The offsets seen by the previous sync, by group. Limited by the number of groups at the
    /// source.
    seen: BTreeMap<String, BTreeMap<TopicPartition, SourceOffset>>,
    /// A group with a local offset that is ahead of the source's, or that the source lacks, as
    /// found by this sync.
    group_ahead: Option<String>,
}

/// Runs the offset sync until it is dropped.
pub(crate) async fn run(link: Rc<ShardLink>) {
    let mut offsets = Offsets {
        link: Rc::clone(&link),
        broker: link.broker.clone(),
        topics: BTreeSet::new(),
        seen: BTreeMap::new(),
        group_ahead: None,
    };
    let rounds = &link.offset_rounds;
    let mut client = CachedClient::default();
    let mut ended = now();
    loop {
        rounds.pause(TICK).await;
        let config = link.config();
        let is_requested = rounds.is_requested();
        let is_early = config
            .as_ref()
            .is_some_and(|config| ended.elapsed() < config.refresh);
        if is_early && !is_requested {
            continue;
        }

        rounds.start();
        let mut report = LinkReport::default();
        if let Some(groups) = config.as_ref().and_then(|config| config.groups.as_ref()) {
            let result = Box::pin(offsets.sync_groups(&mut client, groups, is_requested)).await;
            if let Some(group) = offsets.group_ahead.take() {
                report.notes.push(format!(
                    "some groups, such as {group}, have offsets here that are ahead of the \
                     source's or that it lacks; they keep them unless you delete the groups here"
                ));
            }
            report.groups = offsets.seen.len();
            report.groups_problem = result.err().map(|error| error.to_string());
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
    /// Syncs the matching groups, continuing after failures. Returns the first error.
    ///
    /// With `waits_for_transactions`, the sync waits for the offsets of transactions that are
    /// completing. A sync that an operator's command has requested does that.
    async fn sync_groups(
        &mut self,
        cached: &mut CachedClient,
        groups: &Pattern,
        waits_for_transactions: bool,
    ) -> Result<(), LinkError> {
        let routes = self.link.routes().ok_or(LinkError::NoMetadata)?;
        let mut mirrored_ends = BTreeMap::new();
        let mut outcome = self.find_ends(&routes, &mut mirrored_ends).await;
        if mirrored_ends.is_empty() {
            return outcome;
        }

        // List the selected groups, and keep those that this node coordinates.
        let client = cached.get(&routes.source).await?;
        let mut listed = client.list_groups().await?;
        listed.retain(|listing| groups.matches(&listing.group));
        if !listed.is_empty() {
            self.broker.ensure_group_coordinators().await?;
        }
        let mut coordinated_here = BTreeMap::new();
        for listing in &listed {
            let group = Group::new(&listing.group, &listing.kind);
            let name = group.name;
            match self.broker.group_coordinator_node(name) {
                Some(node) if self.broker.has_broker_id(node) => {
                    coordinated_here.insert(name, group);
                }
                Some(_) => {}
                None => {
                    outcome = Err(LinkError::NoLocalLeader(format!(
                        "the coordinator of group {name}"
                    )));
                }
            }
        }
        self.seen
            .retain(|name, _| coordinated_here.contains_key(name.as_str()));

        let prefixes = &routes.source.link.prefixes;
        let at_source = |local: &TopicPartition| {
            TopicPartition::new(
                Arc::<str>::from(prefixes.source_name(&local.topic)),
                local.partition,
            )
        };
        let to_local = |(source, commit): (TopicPartition, Commit)| {
            let topic = Arc::<str>::from(prefixes.local_name(&source.topic)?);
            Some((TopicPartition::new(topic, source.partition), commit))
        };
        let stable =
            waits_for_transactions.then(|| Vec::from_iter(mirrored_ends.keys().map(at_source)));
        for &group in coordinated_here.values() {
            let synced = match fetch_source_offsets(client, group, stable.as_deref()).await {
                Ok(commits) => {
                    let commits = commits.into_iter().filter_map(to_local).collect();
                    self.copy_commits(group, commits, &mirrored_ends).await
                }
                Err(error) => Err(error),
            };
            outcome = outcome.and(synced);
        }

        // Look for local groups that the source lacks, only to report them. A coordinator that is
        // still loading lists its groups in a later sync.
        let local = self.broker.list_groups(ListGroups::default()).await;
        for listing in local.iter().flatten() {
            let group = Group::new(&listing.group, listing.kind);
            if self.group_ahead.is_none()
                && groups.matches(group.name)
                && !coordinated_here.contains_key(group.name)
            {
                _ = self
                    .copy_commits(group, BTreeMap::new(), &mirrored_ends)
                    .await;
                yield_now().await;
            }
        }
        outcome
    }

    /// Adds the end of the mirrored data to `ends`, for every partition whose offsets are synced.
    /// Returns an error if it had to leave out a partition.
    async fn find_ends(
        &mut self,
        routes: &Routes,
        ends: &mut BTreeMap<TopicPartition, MirroredEnd>,
    ) -> Result<(), LinkError> {
        let status = self.broker.link_status(&self.link.name).await?;
        let image = self.broker.image();
        let mut outcome = Ok(());
        self.topics.retain(|id| image.topic_by_id(*id).is_some());

        for status in status.topics {
            let Some(topic) = image
                .topic_by_id(status.topic_id)
                .filter(|topic| routes.source_of(topic).is_some())
            else {
                continue;
            };
            let offsets: Vec<_> = match status.state {
                TopicState::Following => status
                    .partitions
                    .iter()
                    .map(|partition| partition.map(|partition| partition.end))
                    .collect(),
                TopicState::Promoted if self.topics.contains(&topic.id) => status
                    .handovers
                    .iter()
                    .map(|handover| Some(handover.offset))
                    .collect(),
                _ => continue,
            };

            self.topics.insert(topic.id);
            let is_promoted = status.state == TopicState::Promoted;
            for (index, end) in (0..).zip(offsets) {
                let Some(end) = end else {
                    outcome = Err(LinkError::NoLocalLeader(format!("{}-{index}", topic.name)));
                    continue;
                };
                let mirrored = MirroredEnd {
                    topic: topic.id,
                    end,
                    is_promoted,
                };
                ends.insert(TopicPartition::new(topic.name.clone(), index), mirrored);
            }
        }
        outcome
    }

    /// Copies the source group's `commits` to the local group, wherever
    /// [`SourceOffset::should_commit`] says so. `mirrored_ends` has the end of the mirrored data in
    /// each partition.
    async fn copy_commits(
        &mut self,
        group: Group<'_>,
        mut commits: BTreeMap<TopicPartition, Commit>,
        mirrored_ends: &BTreeMap<TopicPartition, MirroredEnd>,
    ) -> Result<(), LinkError> {
        let name = group.name;
        commits.retain(|partition, _| mirrored_ends.contains_key(partition));
        let failed = |error| match error {
            GroupError::UnknownMemberId | GroupError::NonEmptyGroup => {
                LinkError::GroupInUse(name.to_owned())
            }
            error => LinkError::Group {
                group: name.to_owned(),
                error,
            },
        };

        // Report a local group that has offsets which the source group lacks.
        let local = self.fetch_local_offsets(group).await.map_err(failed)?;
        let is_local_only = |partition: &TopicPartition| {
            let is_mirrored = mirrored_ends
                .get(partition)
                .is_some_and(|end| !end.is_promoted);
            is_mirrored && !commits.contains_key(partition)
        };
        if local.keys().any(is_local_only) {
            self.group_ahead = Some(name.to_owned());
        }
        if commits.is_empty() {
            return Ok(());
        }

        let mut all = BTreeMap::new();
        let mut due = Vec::new();
        let had_members = group.is_share || self.had_members(name).await.map_err(failed)?;
        for (partition, commit) in commits {
            let mirrored = mirrored_ends[&partition];
            let end = mirrored.end;

            // The mutant is a deliberate bug, which only the simulator's self-test enables.
            let seen = SourceOffset {
                at_source: commit.offset,
                clamped: mutant::mutate(
                    Mutant::SyncedOffsetNotClamped,
                    commit.offset.min(end),
                    |_| commit.offset,
                ),
            };
            let before = self.seen.get(name).and_then(|all| all.get(&partition));
            let committed = local.get(&partition).copied();
            if seen.should_commit(before.copied(), committed, mirrored, had_members) {
                // A consumer waits until its metadata reaches the leader epoch that was committed
                // with its offset, so omit a leader epoch that the local partition has not reached.
                let has_epoch = seen.at_source <= end
                    && self.has_reached_epoch(&partition, commit.leader_epoch);
                due.push(OffsetToCommit {
                    topic: TopicRef::Id(mirrored.topic),
                    partition: partition.partition,
                    offset: seen.clamped,
                    leader_epoch: if has_epoch { commit.leader_epoch } else { -1 },
                    metadata: commit.metadata,
                });
            } else if !mirrored.is_promoted && committed > Some(seen.at_source) {
                self.group_ahead = Some(name.to_owned());
            }
            all.insert(partition, seen);
        }

        self.commit_local_offsets(group, due)
            .await
            .map_err(failed)?;

        // Keep earlier entries: a partition can be missing from one sync, for example during a
        // truncation.
        let seen = self.seen.entry(name.to_owned()).or_default();
        let image = self.broker.image();
        seen.retain(|partition, _| image.topic(&partition.topic).is_some());
        seen.extend(all);
        Ok(())
    }

    /// Returns whether the local partition has reached the source's leader epoch `epoch`.
    fn has_reached_epoch(&self, partition: &TopicPartition, epoch: i32) -> bool {
        let TopicPartition {
            topic,
            partition: index,
        } = partition;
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
        // DescribeGroups fails for KIP-848 consumer groups, so an error counts as having had
        // members.
        Ok(!described.is_ok_and(|group| group.protocol_type.is_empty()))
    }

    async fn fetch_local_offsets(
        &self,
        group: Group<'_>,
    ) -> Result<BTreeMap<TopicPartition, i64>, GroupError> {
        let Group {
            name: group,
            is_share,
        } = group;
        if is_share {
            return self.fetch_start_offsets(group).await;
        }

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
            local.extend(offsets.iter().map(|fetched| {
                (
                    TopicPartition::new(Arc::clone(&name), fetched.partition),
                    fetched.offset,
                )
            }));
        }
        Ok(local)
    }

    async fn commit_local_offsets(
        &self,
        group: Group<'_>,
        offsets: Vec<OffsetToCommit>,
    ) -> Result<(), GroupError> {
        let Group {
            name: group,
            is_share,
        } = group;
        if offsets.is_empty() {
            return Ok(());
        }
        if is_share {
            return self.reset_start_offsets(group, &offsets).await;
        }

        // Commit as an admin client does, with generation -1 and no member ID. The coordinator
        // rejects that while the group has members.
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

        // A topic that was deleted meanwhile needs no offset.
        let deleted = Err(GroupError::UnknownTopicId);
        outcomes
            .into_iter()
            .filter(|outcome| *outcome != deleted)
            .collect()
    }

    /// Returns the start offsets of a local share group.
    async fn fetch_start_offsets(
        &self,
        group: &str,
    ) -> Result<BTreeMap<TopicPartition, i64>, GroupError> {
        let request = Request::ShareOffsets(group.into());
        let Reply::ShareOffsets(offsets) = self.call_coordinator(group, request).await? else {
            unreachable!("reply type does not match the request")
        };
        // A group that does not exist has no offsets.
        let offsets = offsets.unwrap_or_default();

        let image = self.broker.image();
        let mut named = BTreeMap::new();
        for offset in offsets.iter().filter(|offset| offset.start_offset >= 0) {
            let TopicIdPartition {
                topic_id: id,
                index,
            } = offset.partition;
            if let Some(topic) = image.topic_by_id(id) {
                named.insert(
                    TopicPartition::new(Arc::clone(&topic.name), index),
                    offset.start_offset,
                );
            }
        }
        Ok(named)
    }

    /// Sets the start offsets of a local share group, and makes its share partitions load them.
    async fn reset_start_offsets(
        &self,
        group: &str,
        offsets: &[OffsetToCommit],
    ) -> Result<(), GroupError> {
        if !self.broker.image().has_feature(SHARE_FEATURE, 1) {
            return Err(GroupError::FeatureDisabled(SHARE_FEATURE));
        }

        let offsets = BTreeMap::from_iter(offsets.iter().filter_map(|offset| match offset.topic {
            TopicRef::Id(id) => Some((TopicIdPartition::new(id, offset.partition), offset.offset)),
            TopicRef::Name(_) => None,
        }));
        let partitions = offsets.keys().copied().collect();
        let request = Request::ChangeShareOffsets(group.into(), OffsetsChange::Reset(offsets));
        let Reply::ShareOffsets(result) = self.call_coordinator(group, request).await? else {
            unreachable!("reply type does not match the request")
        };
        result?;

        Box::pin(
            self.broker
                .refresh_share_partitions(&group.into(), partitions),
        )
        .await;
        Ok(())
    }
}

/// Returns a group's offsets on the source. First waits for any open transaction that commits an
/// offset of a partition in `stable`.
async fn fetch_source_offsets(
    client: &mut Client<OnShard>,
    group: Group<'_>,
    stable: Option<&[TopicPartition]>,
) -> Result<BTreeMap<TopicPartition, Commit>, LinkError> {
    if !group.is_share {
        return Ok(client.fetch_commits(group.name, stable).await?);
    }

    let offsets = client.share_offsets(group.name).await?.into_iter();
    let commit = |offset| Commit {
        offset,
        leader_epoch: -1,
        metadata: None,
    };
    let started = offsets.filter(|(_, share)| share.start_offset >= 0);
    Ok(started
        .map(|(partition, share)| (partition, commit(share.start_offset)))
        .collect())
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
        assert!(at(5).should_commit(None, None, FOLLOWS, true));
        assert!(
            at(5).should_commit(None, Some(9), FOLLOWS, false),
            "a source rewind before the first sync must be applied"
        );
        assert!(at(5).should_commit(Some(at(5)), Some(3), FOLLOWS, true));
        assert!(!at(5).should_commit(None, Some(9), FOLLOWS, true));
        assert!(!at(6).should_commit(Some(at(5)), Some(9), FOLLOWS, true));
        assert!(at(2).should_commit(Some(at(5)), Some(5), FOLLOWS, true));
    }

    #[test]
    fn after_promotion_only_new_source_commits_are_synced() {
        assert!(at(6).should_commit(Some(at(5)), Some(5), PROMOTED, true));
        assert!(!at(2).should_commit(Some(at(5)), Some(5), PROMOTED, true));
        assert!(
            !at(5).should_commit(Some(at(5)), Some(0), PROMOTED, true),
            "a local offset reset must be preserved"
        );
    }
}
