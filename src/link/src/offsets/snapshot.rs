//! Reads the offsets of the groups that this node coordinates from a link's *source* cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_client::{Client, Commit, Coordinators};
use tailwater_client_shards::OnShard;
use tailwater_group::TopicIdPartition;
use tailwater_metadata::link::Pattern;
use tailwater_shards::{Instant, YieldBudget, now};
use uuid::Uuid;

use super::ends::SourceEnds;
use super::local::Group;
use crate::error::LinkError;

/// The IDs of the local topics whose offsets are synced, by the names of their source topics.
pub(super) type SyncedTopics = BTreeMap<Arc<str>, Uuid>;

/// A source group's offsets, by local partition.
pub(super) type GroupCommits = BTreeMap<TopicIdPartition, Commit>;

/// The group offsets of one round, and the ends that the mirrors must reach first.
pub(super) struct Snapshot {
    /// When the reading began.
    pub(super) read_at: Instant,
    pub(super) groups: BTreeMap<Group, GroupCommits>,
    /// The first error. The groups that failed are missing from `groups`.
    pub(super) error: Option<LinkError>,
    /// Whether the offsets that open transactions are about to replace may be missing.
    pub(super) omits_unstable: bool,
    /// Empty if the snapshot has only offsets that were committed here before.
    pub(super) ends: SourceEnds,
}

impl Snapshot {
    /// Reads the offsets in `topics` of the groups that match `pattern`, without any ends. Waits
    /// for the transactions that commit offsets in the topics `switching`.
    pub(super) async fn read(
        broker: &Broker,
        client: &mut Client<OnShard>,
        pattern: &Pattern,
        topics: &SyncedTopics,
        switching: &BTreeSet<Uuid>,
    ) -> Result<Self, LinkError> {
        let mut snapshot = Self {
            read_at: now(),
            groups: BTreeMap::new(),
            error: None,
            omits_unstable: !switching.is_empty(),
            ends: SourceEnds::default(),
        };

        // List the selected groups, and keep those that this node coordinates.
        let mut listed = client.list_groups().await?;
        listed.retain(|listing| pattern.matches(&listing.group));
        if !listed.is_empty() {
            broker.ensure_group_coordinators().await?;
        }
        let mut consumer_groups = Coordinators::new();
        let mut share_groups = Coordinators::new();
        let mut work = YieldBudget::default();
        for listing in listed {
            work.spend(1).await;
            let name = listing.group;
            match broker.group_coordinator_node(&name) {
                Some(node) if !broker.has_broker_id(node) => {}
                Some(_) if Group::is_share_kind(&listing.kind) => {
                    share_groups.insert(name, Some(listing.coordinator));
                }
                Some(_) => {
                    consumer_groups.insert(name, Some(listing.coordinator));
                }
                None => {
                    let what = format!("the coordinator of group {name}");
                    snapshot.error.get_or_insert(LinkError::NoLocalLeader(what));
                }
            }
        }

        let is_switching = |name: &str| topics.get(name).is_some_and(|id| switching.contains(id));
        let is_awaited: Option<&dyn Fn(&str) -> bool> = if switching.is_empty() {
            None
        } else {
            Some(&is_switching)
        };
        let commits = client.commits_of(&consumer_groups, is_awaited).await?;
        let start_offsets = client.start_offsets_of(&share_groups).await?;

        for (name, result) in commits.into_iter().chain(start_offsets) {
            let commits = match result {
                Ok(commits) => commits,
                Err(error) => {
                    snapshot.error.get_or_insert(error.into());
                    continue;
                }
            };
            work.spend(1 + commits.len()).await;

            let group = Group {
                is_share: share_groups.contains_key(&name),
                name: name.into(),
            };
            let synced = commits.into_iter().filter_map(|(partition, commit)| {
                let id = *topics.get(&partition.topic)?;
                Some((TopicIdPartition::new(id, partition.partition), commit))
            });
            snapshot.groups.insert(group, synced.collect());
        }
        Ok(snapshot)
    }

    /// Lowers each offset to that in the `later` snapshot, so that copying this one does not undo a
    /// rewind.
    pub(super) fn follow_rewinds(&mut self, later: &Self) {
        for (group, commits) in &mut self.groups {
            let Some(later_commits) = later.groups.get(group) else {
                continue;
            };
            for (partition, commit) in commits {
                if let Some(later) = later_commits.get(partition)
                    && later.offset < commit.offset
                {
                    *commit = later.clone();
                }
            }
        }
    }
}
