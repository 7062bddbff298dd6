//! Commits the group offsets that were read from a link's *source* cluster to the local groups.
//! Mirrors have the same offsets as their source, so no translation is needed. The rules are:
//!
//! - A synced offset never exceeds the mirrored data.
//! - A local group's offset moves backwards only if the source group's offset did.
//! - A group with local members is not modified. It is reported if it is behind.
//! - A *promotion* ends the mirroring of a topic and makes it writable. The topic's offsets keep
//!   moving forward, up to where mirroring ended, until this process exits. A group may be the last
//!   client to leave the source.
//! - While offsets wait for the mirrors, only [lower bounds](Copier::copy_lower_bounds) are
//!   committed.
//! - A share group's start offsets are treated as its committed offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_group::{GroupError, ListGroups, OffsetToCommit, TopicIdPartition, TopicRef};
use tailwater_metadata::MetadataImage;
use tailwater_metadata::link::{LinkStatus, Pattern, TopicState};
use tailwater_shards::YieldBudget;
use tailwater_shards::mutant::{self, Mutant};
use uuid::Uuid;

use super::local::{self, Group, LocalOffsets};
use super::snapshot::{GroupCommits, Snapshot};
use crate::error::LinkError;

/// The most groups that are read and committed together.
const GROUPS_PER_STEP: usize = 1_000;

/// The end of the mirrored data in a partition.
#[derive(Debug, Clone, Copy)]
struct MirroredEnd {
    end: i64,
    is_promoted: bool,
}

type MirroredEnds = BTreeMap<TopicIdPartition, MirroredEnd>;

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

/// Returns the offset to commit while the source's offset `at_source` waits for the mirrors, if any.
/// `before` is the offset that was last copied, `local` the local group's, and `start` the mirror's
/// log start offset.
fn lower_bound(
    at_source: i64,
    before: Option<SourceOffset>,
    local: Option<i64>,
    start: i64,
) -> Option<i64> {
    if let Some(before) = before {
        let was_rewound = at_source < before.at_source && local > Some(at_source);
        return was_rewound.then_some(at_source);
    }

    // The outputs of any earlier record may be missing, so a new group begins with the first.
    let first = start.min(at_source);
    (local < Some(first)).then_some(first)
}

/// What copying changes for one group.
#[derive(Default)]
struct GroupUpdate {
    due: Vec<OffsetToCommit>,
    seen: BTreeMap<TopicIdPartition, SourceOffset>,
    /// Whether a local offset is ahead of the source's, or the source lacks it.
    is_ahead: bool,
}

/// The state that decides which of the source's offsets are committed locally.
pub(super) struct Copier {
    broker: Broker,
    /// The offsets that were last copied, by group. Limited by the number of groups at the source.
    seen: BTreeMap<Arc<str>, BTreeMap<TopicIdPartition, SourceOffset>>,
    /// A group with a local offset that is ahead of the source's, or that the source lacks.
    pub(super) group_ahead: Option<Arc<str>>,
}

impl Copier {
    pub(super) fn new(broker: Broker) -> Self {
        Self {
            broker,
            seen: BTreeMap::new(),
            group_ahead: None,
        }
    }

    /// Returns the number of groups whose offsets have been copied.
    pub(super) fn group_count(&self) -> usize {
        self.seen.len()
    }

    /// Returns the topics in which `snapshot` has other offsets than those that were last copied.
    pub(super) async fn changed_topics(&self, snapshot: &Snapshot) -> BTreeSet<Uuid> {
        let mut changed = BTreeSet::new();
        let mut work = YieldBudget::default();
        for (group, commits) in &snapshot.groups {
            work.spend(1 + commits.len()).await;
            for (partition, commit) in commits {
                let before = self.seen_before(group, partition);
                if before.is_none_or(|before| before.at_source != commit.offset) {
                    changed.insert(partition.topic_id);
                }
            }
        }
        changed
    }

    fn seen_before(&self, group: &Group, partition: &TopicIdPartition) -> Option<SourceOffset> {
        self.seen.get(&group.name)?.get(partition).copied()
    }

    /// Copies the offsets that `snapshot` has in `topics`, continuing after failures. Returns the
    /// first error. Also looks for a group that matches `pattern` and is ahead of the source.
    pub(super) async fn copy(
        &mut self,
        snapshot: &Snapshot,
        topics: &BTreeSet<Uuid>,
        status: &LinkStatus,
        pattern: &Pattern,
    ) -> Result<(), LinkError> {
        let mut ends = MirroredEnds::new();
        let mut outcome = find_mirrored_ends(status, topics, &mut ends);
        let earlier_group_ahead = self.group_ahead.take();

        let groups = Vec::from_iter(&snapshot.groups);
        for groups in groups.chunks(GROUPS_PER_STEP) {
            outcome = outcome.and(self.copy_groups(groups, &ends).await);
        }

        // Only a complete snapshot shows what the source lacks.
        if snapshot.error.is_some() || snapshot.omits_unstable {
            self.group_ahead = earlier_group_ahead;
            return outcome;
        }
        let at_source = BTreeSet::from_iter(snapshot.groups.keys().map(|group| &*group.name));
        self.seen.retain(|name, _| at_source.contains(&**name));

        // Look for local groups that the source lacks, only to report them. A coordinator that is
        // still loading lists its groups in a later sync.
        let listed = self.broker.list_groups(ListGroups::default()).await;
        let mut local_only = Vec::new();
        for listing in listed.unwrap_or_default() {
            if !at_source.contains(&*listing.group) && pattern.matches(&listing.group) {
                local_only.push(Group {
                    is_share: Group::is_share_kind(listing.kind),
                    name: listing.group,
                });
            }
        }
        let no_commits = GroupCommits::new();
        let local_only = Vec::from_iter(local_only.iter().map(|group| (group, &no_commits)));
        for groups in local_only.chunks(GROUPS_PER_STEP) {
            if self.group_ahead.is_none() {
                _ = self.copy_groups(groups, &ends).await;
            }
        }
        outcome
    }

    /// Commits what a snapshot that still waits for the mirrors allows without skipping work. A
    /// failover would otherwise undo a rewind, and leave a new group to its `auto.offset.reset`.
    /// Failures are left to the next round.
    pub(super) async fn copy_lower_bounds(&mut self, snapshot: &Snapshot, status: &LinkStatus) {
        let mut starts = BTreeMap::new();
        let following = status.topics.iter();
        for topic in following.filter(|topic| topic.state == TopicState::Following) {
            for (index, partition) in (0..).zip(&topic.partitions) {
                let id = TopicIdPartition::new(topic.topic_id, index);
                starts.extend(partition.map(|partition| (id, partition.start)));
            }
        }

        // Select the groups with an offset that has never been copied, or that has moved back.
        let mut candidates = Vec::new();
        let mut work = YieldBudget::default();
        for (group, commits) in &snapshot.groups {
            work.spend(1 + commits.len()).await;
            let may_be_due = commits.iter().any(|(partition, commit)| {
                let before = self.seen_before(group, partition);
                before.is_none_or(|before| commit.offset < before.at_source)
            });
            candidates.extend(may_be_due.then_some(group));
        }

        for groups in candidates.chunks(GROUPS_PER_STEP) {
            let local_offsets = local::fetch_offsets(&self.broker, groups).await;
            let mut commits = Vec::new();
            for (&group, local) in groups.iter().zip(local_offsets) {
                let Ok(local) = local else { continue };
                let at_source = &snapshot.groups[group];
                work.spend(1 + at_source.len()).await;
                let due = self.plan_lower_bounds(group, at_source, &local, &starts);
                commits.extend((!due.is_empty()).then_some((group, due)));
            }

            // Remember the rewinds, so that the group's next progress waits for the mirrors again.
            let results = local::commit(&self.broker, &commits).await;
            for ((group, due), result) in commits.iter().zip(results) {
                if result.is_ok() {
                    self.remember_rewinds(group, due);
                }
            }
        }
    }

    /// Returns the lower bounds that are due for a group. `starts` has the log start offsets.
    fn plan_lower_bounds(
        &self,
        group: &Group,
        at_source: &GroupCommits,
        local: &LocalOffsets,
        starts: &BTreeMap<TopicIdPartition, i64>,
    ) -> Vec<OffsetToCommit> {
        let mut due = Vec::new();
        for (partition, commit) in at_source {
            let Some(&start) = starts.get(partition) else {
                continue;
            };
            let before = self.seen_before(group, partition);
            let committed = local.get(partition).copied();
            if let Some(offset) = lower_bound(commit.offset, before, committed, start) {
                due.push(OffsetToCommit {
                    topic: TopicRef::Id(partition.topic_id),
                    partition: partition.index,
                    offset,
                    leader_epoch: -1,
                    metadata: None,
                });
            }
        }
        due
    }

    /// Lowers the offsets that count as copied to those in `committed`.
    fn remember_rewinds(&mut self, group: &Group, committed: &[OffsetToCommit]) {
        let Some(seen) = self.seen.get_mut(&group.name) else {
            return;
        };
        for commit in committed {
            if let TopicRef::Id(id) = commit.topic
                && let Some(seen) = seen.get_mut(&TopicIdPartition::new(id, commit.partition))
            {
                seen.at_source = commit.offset;
                seen.clamped = commit.offset;
            }
        }
    }

    /// Copies the source's commits to each of `groups`, wherever [`SourceOffset::should_commit`]
    /// says so. Returns the first error.
    async fn copy_groups(
        &mut self,
        groups: &[(&Group, &GroupCommits)],
        ends: &MirroredEnds,
    ) -> Result<(), LinkError> {
        let names = Vec::from_iter(groups.iter().map(|(group, _)| *group));
        let local_offsets = local::fetch_offsets(&self.broker, &names).await;

        // Whether a group has had members matters only for an offset that is new to this process.
        let mut new_groups = Vec::new();
        for (group, commits) in groups {
            let is_new = |partition| self.seen_before(group, partition).is_none();
            if !group.is_share && commits.keys().any(is_new) {
                new_groups.push(Arc::clone(&group.name));
            }
        }
        let had_members = local::had_members(&self.broker, &new_groups).await;
        let mut had_members = BTreeMap::from_iter(new_groups.into_iter().zip(had_members));

        let image = self.broker.image();
        let mut outcome = Ok(());
        let mut commits = Vec::new();
        let mut seen_if_committed = Vec::new();
        let mut work = YieldBudget::default();
        for (&(group, at_source), local) in groups.iter().zip(local_offsets) {
            work.spend(1 + at_source.len()).await;
            let had_members = had_members.remove(&group.name).unwrap_or(Ok(true));
            let update = match (local, had_members) {
                (Ok(local), Ok(had_members)) => {
                    self.plan(group, at_source, &local, had_members, ends, &image)
                }
                (Err(error), _) | (_, Err(error)) => {
                    outcome = outcome.and(Err(group_error(group, error)));
                    continue;
                }
            };

            if update.is_ahead {
                self.group_ahead = Some(Arc::clone(&group.name));
            }
            if update.due.is_empty() {
                self.remember(group, update.seen, &image);
            } else {
                commits.push((group, update.due));
                seen_if_committed.push((group, update.seen));
            }
        }

        let results = local::commit(&self.broker, &commits).await;
        for ((group, seen), result) in seen_if_committed.into_iter().zip(results) {
            work.spend(1 + seen.len()).await;
            match result {
                Ok(()) => self.remember(group, seen, &image),
                Err(error) => outcome = outcome.and(Err(group_error(group, error))),
            }
        }
        outcome
    }

    /// Compares a group's offsets on the source with its `local` ones.
    fn plan(
        &self,
        group: &Group,
        at_source: &GroupCommits,
        local: &LocalOffsets,
        had_members: bool,
        ends: &MirroredEnds,
        image: &MetadataImage,
    ) -> GroupUpdate {
        let is_local_only = |partition: &TopicIdPartition| {
            let is_mirrored = ends.get(partition).is_some_and(|end| !end.is_promoted);
            is_mirrored && !at_source.contains_key(partition)
        };
        let mut update = GroupUpdate {
            is_ahead: local.keys().any(is_local_only),
            ..GroupUpdate::default()
        };

        for (partition, commit) in at_source {
            let Some(&mirrored) = ends.get(partition) else {
                continue;
            };

            // The mutant is a deliberate bug, which only the simulator's self-test enables.
            let seen = SourceOffset {
                at_source: commit.offset,
                clamped: mutant::mutate(
                    Mutant::SyncedOffsetNotClamped,
                    commit.offset.min(mirrored.end),
                    |_| commit.offset,
                ),
            };
            let before = self.seen_before(group, partition);
            let committed = local.get(partition).copied();
            if seen.should_commit(before, committed, mirrored, had_members) {
                // A consumer waits until its metadata reaches the leader epoch that was committed
                // with its offset, so omit a leader epoch that the local partition has not reached.
                let has_epoch = seen.at_source <= mirrored.end
                    && has_reached_epoch(image, partition, commit.leader_epoch);
                update.due.push(OffsetToCommit {
                    topic: TopicRef::Id(partition.topic_id),
                    partition: partition.index,
                    offset: seen.clamped,
                    leader_epoch: if has_epoch { commit.leader_epoch } else { -1 },
                    metadata: commit.metadata.clone(),
                });
            } else if !mirrored.is_promoted && committed > Some(seen.at_source) {
                update.is_ahead = true;
            }
            update.seen.insert(*partition, seen);
        }
        update
    }

    /// Records the offsets of `group` that have been copied.
    fn remember(
        &mut self,
        group: &Group,
        offsets: BTreeMap<TopicIdPartition, SourceOffset>,
        image: &MetadataImage,
    ) {
        if offsets.is_empty() {
            return;
        }

        // Keep earlier entries: a partition can be missing from one sync, for example during a
        // truncation.
        let seen = self.seen.entry(Arc::clone(&group.name)).or_default();
        seen.retain(|partition, _| image.topic_by_id(partition.topic_id).is_some());
        seen.extend(offsets);
    }
}

/// Adds the end of the mirrored data in each partition of `topics` to `ends`. Returns an error if
/// it had to leave out a partition.
fn find_mirrored_ends(
    status: &LinkStatus,
    topics: &BTreeSet<Uuid>,
    ends: &mut MirroredEnds,
) -> Result<(), LinkError> {
    let mut outcome = Ok(());
    for topic in &status.topics {
        let offsets: Vec<_> = match topic.state {
            _ if !topics.contains(&topic.topic_id) => continue,
            TopicState::Following => topic
                .partitions
                .iter()
                .map(|partition| partition.map(|partition| partition.end))
                .collect(),
            TopicState::Promoted => topic
                .handovers
                .iter()
                .map(|handover| Some(handover.offset))
                .collect(),
            _ => continue,
        };

        let is_promoted = topic.state == TopicState::Promoted;
        for (index, end) in (0..).zip(offsets) {
            let Some(end) = end else {
                outcome = Err(LinkError::NoLocalLeader(format!("{}-{index}", topic.topic)));
                continue;
            };
            let partition = TopicIdPartition::new(topic.topic_id, index);
            ends.insert(partition, MirroredEnd { end, is_promoted });
        }
    }
    outcome
}

/// Returns whether the local partition has reached the source's leader epoch `epoch`.
fn has_reached_epoch(image: &MetadataImage, partition: &TopicIdPartition, epoch: i32) -> bool {
    let topic = image.topic_by_id(partition.topic_id);
    let origin = topic.and_then(|topic| topic.origin.as_ref());
    origin.is_some_and(|origin| epoch <= origin.epoch(partition.index))
}

fn group_error(group: &Group, error: GroupError) -> LinkError {
    let group = group.name.to_string();
    match error {
        GroupError::UnknownMemberId | GroupError::NonEmptyGroup => LinkError::GroupInUse(group),
        error => LinkError::Group { group, error },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOLLOWS: MirroredEnd = MirroredEnd {
        end: 10,
        is_promoted: false,
    };
    const PROMOTED: MirroredEnd = MirroredEnd {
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
    fn waiting_offset_only_rewinds_a_group_or_starts_it_at_the_first_record() {
        assert_eq!(lower_bound(30, None, None, 5), Some(5));
        assert_eq!(lower_bound(30, None, Some(5), 7), Some(7));
        assert_eq!(lower_bound(30, None, Some(20), 5), None);
        assert_eq!(lower_bound(0, Some(at(9)), Some(9), 0), Some(0));
        assert_eq!(lower_bound(30, Some(at(9)), Some(9), 0), None);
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
