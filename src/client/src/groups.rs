//! Admin operations for consumer groups: listing, describing, deleting, and committed offsets.
//!
//! Each type of group has its own requests, and the caller names only the group.
//! [`Client::describe_group`] therefore tries the types one after another, and the offset
//! operations fall back to the share group requests if the group is not a consumer group.
//!
//! The number passed to a `request_*` method is the highest API version to use, and `retry!`
//! repeats its body after retriable errors.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, DeleteGroupsRequest, DescribeGroupsRequest, GroupId,
    ListGroupsRequest, OffsetCommitRequest, OffsetFetchRequest,
};
use tailwater_codec::consumer_protocol::{Assignment, ElementBudget};
use tailwater_record::Lag;
use tailwater_security::Operation;
use tailwater_wire::holdings::{self, Holding};

use crate::client::{text, topic_name};
use crate::pipeline::Recipient;
use crate::replicas::indexes_by_topic;
use crate::retry::retry;
use crate::{Client, Error, ErrorCode, OffsetLookup, OffsetQuery, Runtime, TopicPartition};

/// The error code for a group that does not exist or uses the other group protocol.
const GROUP_ID_NOT_FOUND: i16 = 69;

/// One entry of a group listing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listed {
    /// The group ID.
    pub group: String,
    /// The group state, such as `Stable` or `Empty`. An empty string from old brokers.
    pub state: String,
    /// The group type, `classic`, `consumer`, `share` or `streams`. An empty string from old
    /// brokers.
    pub kind: String,
    /// The ID of the broker that listed the group, and that serves its requests.
    pub coordinator: i32,
    /// The principals to which the group is charged, its owner first. Only
    /// [`Client::list_groups_with_holdings`] reports them.
    pub holdings: Vec<Holding>,
}

/// A group and its members.
#[derive(Debug, Clone)]
pub struct Group {
    /// The group ID.
    pub group: String,
    /// The group state, such as `Stable` or `Empty`.
    pub state: String,
    /// The name of the partition assignor.
    pub assignor: String,
    /// The members.
    pub members: Vec<GroupMember>,
    /// The protocol of its members.
    pub group_type: GroupType,
}

impl Group {
    /// Returns whether its progress is in [`Client::share_offsets`] instead of committed offsets.
    #[must_use]
    pub fn is_share_group(&self) -> bool {
        self.group_type == GroupType::Share
    }
}

/// The protocol of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupType {
    /// JoinGroup and SyncGroup.
    Classic,
    /// A consumer group of KIP-848.
    Consumer,
    /// A share group (KIP-932).
    Share,
    /// A streams group (KIP-1071).
    Streams,
}

/// A member of a group.
#[derive(Debug, Clone)]
pub struct GroupMember {
    /// The member ID.
    pub id: String,
    /// The client ID.
    pub client_id: String,
    /// The client's host.
    pub host: String,
    /// The assigned partitions.
    pub assigned: Vec<TopicPartition>,
}

/// The offsets that a group has committed or is about to commit, by topic and partition.
pub type Committed = BTreeMap<TopicPartition, i64>;

/// A committed offset with its leader epoch and metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Commit {
    /// The next offset that the group will consume.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1 if unknown.
    pub leader_epoch: i32,
    /// The application's commit metadata.
    pub metadata: Option<Arc<str>>,
}

/// A group's progress in one partition.
struct Progress {
    partition: TopicPartition,
    /// The committed offset, or a share group's start offset.
    committed: i64,
    /// The number of offsets above a share group's start offset that need no further delivery.
    finished: i64,
}

/// Decodes the partitions of a classic-protocol member assignment. A malformed one has none.
pub(crate) fn assigned(bytes: &Bytes) -> Vec<TopicPartition> {
    let assignment = Assignment::decode(bytes, &mut ElementBudget::for_member());
    let topics = assignment.unwrap_or_default().partitions.into_iter();
    topics
        .flat_map(|(topic, partitions)| partitions_of(&topic, partitions))
        .collect()
}

/// Pairs each of `indexes` with the name of its topic.
pub(crate) fn partitions_of(topic: &str, indexes: Vec<i32>) -> Vec<TopicPartition> {
    let name: Arc<str> = Arc::from(topic);
    indexes
        .iter()
        .map(|index| TopicPartition::new(Arc::clone(&name), *index))
        .collect()
}

/// Returns whether a request has failed because it is for another type of group, such as
/// ConsumerGroupDescribe for a share group. A missing group, and a broker that lacks the API, give
/// the same result.
pub(crate) fn is_other_kind<T>(result: &Result<T, Error>) -> bool {
    result.as_ref().is_err_and(|error| {
        matches!(error, Error::Unsupported { .. })
            || matches!(
                error.error_code(),
                Some(ErrorCode::GroupIdNotFound | ErrorCode::UnsupportedVersion)
            )
    })
}

impl<R: Runtime> Client<R> {
    /// Lists the groups of all coordinators, sorted by group ID.
    ///
    /// # Errors
    /// Fails if a broker does not respond.
    pub async fn list_groups(&mut self) -> Result<Vec<Listed>, Error> {
        let request = &ListGroupsRequest::default();
        retry!(self, |client| client.list_groups_once(request).await).await
    }

    /// Lists the groups like [`Client::list_groups`], with the principals to which Tailwater
    /// charges their memory. Other brokers report no principals.
    ///
    /// # Errors
    /// Fails if a broker does not respond, or if the user is not an administrator.
    pub async fn list_groups_with_holdings(&mut self) -> Result<Vec<Listed>, Error> {
        let request = &ListGroupsRequest::default().with_unknown_tagged_fields(holdings::request());
        retry!(self, |client| client.list_groups_once(request).await).await
    }

    async fn list_groups_once(
        &mut self,
        request: &ListGroupsRequest,
    ) -> Result<Vec<Listed>, Error> {
        let brokers = self.brokers().await?;
        let mut requests = Vec::new();
        for node in &brokers {
            requests.push((Recipient::Node(*node), request.clone()));
        }
        let responses = self.pipeline(5, &requests).await?;

        let mut all = Vec::new();
        for (node, response) in brokers.into_iter().zip(responses) {
            Error::check(response.error_code, None, || {
                format!("listing groups of broker {node}")
            })?;
            all.extend(response.groups.into_iter().map(|group| Listed {
                group: group.group_id.0.to_string(),
                state: group.group_state.to_string(),
                kind: group.group_type.to_string(),
                coordinator: node,
                holdings: holdings::decode(&group.unknown_tagged_fields),
            }));
        }

        all.sort_unstable();
        // Remove duplicates. A Tailwater process may advertise its shards (its per-core threads) as
        // separate brokers, and each of them may list every group.
        all.dedup_by(|next, previous| next.group == previous.group);
        Ok(all)
    }

    /// Describes a group of any type.
    ///
    /// # Errors
    /// Fails if the group does not exist.
    pub async fn describe_group(&mut self, group: &str) -> Result<Group, Error> {
        retry!(self, |client| Box::pin(client.describe_any_kind(group))
            .await)
        .await
    }

    /// Tries each group type's request in turn, until one finds the group.
    async fn describe_any_kind(&mut self, group: &str) -> Result<Group, Error> {
        let mut as_consumer_group = self.describe_consumer_group(group).await;
        if is_other_kind(&as_consumer_group) {
            as_consumer_group = self.describe_classic(group).await;
        }
        if !is_other_kind(&as_consumer_group) {
            return as_consumer_group;
        }

        let mut as_other = self.describe_share_group(group).await;
        if is_other_kind(&as_other) {
            as_other = self.describe_streams_group(group).await;
        }

        // If no type matches, return the error of the classic request, which every broker supports.
        if is_other_kind(&as_other) {
            as_consumer_group
        } else {
            as_other
        }
    }

    /// Describes a group that uses the consumer protocol of KIP-848.
    async fn describe_consumer_group(&mut self, group: &str) -> Result<Group, Error> {
        let ids = vec![GroupId(text(group))];
        let request = |_| ConsumerGroupDescribeRequest::default().with_group_ids(ids.clone());
        let response = self.request_coordinator(group, 0, request).await?;
        let found = response.groups.into_iter().next().unwrap_or_default();
        Error::check(found.error_code, found.error_message.as_deref(), || {
            format!("group {group}")
        })?;

        let members = found.members.into_iter().map(|member| {
            let topics = member.assignment.topic_partitions.into_iter();
            let assigned =
                topics.flat_map(|topic| partitions_of(&topic.topic_name, topic.partitions));
            GroupMember {
                id: member.member_id.to_string(),
                client_id: member.client_id.to_string(),
                host: member.client_host.to_string(),
                assigned: assigned.collect(),
            }
        });
        Ok(Group {
            group: group.to_owned(),
            state: found.group_state.to_string(),
            assignor: found.assignor_name.to_string(),
            members: members.collect(),
            group_type: GroupType::Consumer,
        })
    }

    async fn describe_classic(&mut self, group: &str) -> Result<Group, Error> {
        let ids = vec![GroupId(text(group))];
        let request = |_| DescribeGroupsRequest::default().with_groups(ids.clone());
        let response = self.request_coordinator(group, 5, request).await?;
        let found = response.groups.into_iter().next().unwrap_or_default();
        // Older versions report a missing group as `Dead`.
        let code = match &*found.group_state {
            "Dead" => GROUP_ID_NOT_FOUND,
            _ => found.error_code,
        };
        Error::check(code, None, || format!("group {group}"))?;

        let members = found.members.into_iter().map(|member| GroupMember {
            id: member.member_id.to_string(),
            client_id: member.client_id.to_string(),
            host: member.client_host.to_string(),
            assigned: assigned(&member.member_assignment),
        });
        Ok(Group {
            group: group.to_owned(),
            state: found.group_state.to_string(),
            assignor: found.protocol_data.to_string(),
            members: members.collect(),
            group_type: GroupType::Classic,
        })
    }

    /// Returns a group's committed offsets.
    ///
    /// # Errors
    /// Fails if the coordinator is unreachable or returns an error.
    pub async fn committed(&mut self, group: &str) -> Result<Committed, Error> {
        let progress = self.progress(group).await?.into_iter();
        Ok(progress
            .map(|progress| (progress.partition, progress.committed))
            .collect())
    }

    /// Returns a consumer group's committed offsets, or a share group's start offsets.
    async fn progress(&mut self, group: &str) -> Result<Vec<Progress>, Error> {
        let commits = self.commits(group).await?;
        if !commits.is_empty() {
            let progress = commits.into_iter().map(|(partition, commit)| Progress {
                partition,
                committed: commit.offset,
                finished: 0,
            });
            return Ok(progress.collect());
        }

        // OffsetFetch reports no offsets for a share group, so the group may be one.
        let share_offsets = Box::pin(self.share_offsets(group)).await;
        if is_other_kind(&share_offsets) {
            return Ok(Vec::new());
        }

        // Skip the partitions in which the group has no start offset.
        let mut progress = Vec::new();
        for (partition, offsets) in share_offsets? {
            if offsets.start_offset >= 0 {
                progress.push(Progress {
                    partition,
                    committed: offsets.start_offset,
                    finished: offsets.status.map_or(0, |status| status.finished),
                });
            }
        }
        Ok(progress)
    }

    /// Like [`Client::committed`], but includes leader epochs and metadata.
    ///
    /// # Errors
    /// Fails if the coordinator is unreachable or returns an error.
    pub async fn commits(
        &mut self,
        group: &str,
    ) -> Result<BTreeMap<TopicPartition, Commit>, Error> {
        self.fetch_commits(group, None).await
    }

    /// Returns the committed offsets of `partitions`, once no open transaction is about to change
    /// them (KIP-447).
    pub(crate) async fn stable_offsets(
        &mut self,
        group: &str,
        partitions: &[TopicPartition],
    ) -> Result<Committed, Error> {
        let commits = self.fetch_commits(group, Some(partitions)).await?;
        let offsets = commits
            .into_iter()
            .map(|(partition, commit)| (partition, commit.offset));
        Ok(offsets.collect())
    }

    /// Like [`Self::commits`]. If `stable` lists partitions, returns only their offsets, and waits
    /// until no open transaction is about to change those offsets (KIP-447).
    async fn fetch_commits(
        &mut self,
        group: &str,
        stable: Option<&[TopicPartition]>,
    ) -> Result<BTreeMap<TopicPartition, Commit>, Error> {
        let topics: Option<Vec<_>> = stable.map(|partitions| {
            let topics = indexes_by_topic(partitions).map(|(name, indexes)| {
                let topic = OffsetFetchRequestTopic::default().with_name(name);
                topic.with_partition_indexes(indexes)
            });
            topics.collect()
        });

        retry!(self, |client| {
            let request = |version| {
                OffsetFetchRequest::default()
                    .with_group_id(GroupId(text(group)))
                    .with_topics(topics.clone())
                    .with_require_stable(stable.is_some() && version >= 7)
            };
            let response = client.request_coordinator(group, 7, request).await?;
            let what = || format!("fetching committed offsets of group {group}");
            Error::check(response.error_code, None, what)
                .map_err(|error| error.on_group(Operation::Describe, group))?;
            let mut committed = BTreeMap::new();
            for topic in response.topics {
                let name: Arc<str> = Arc::from(&*topic.name.0);
                for partition in topic.partitions {
                    Error::check(partition.error_code, None, what)?;
                    // An offset of -1 means that the group has not committed in this partition.
                    if partition.committed_offset >= 0 {
                        let topic_partition =
                            TopicPartition::new(Arc::clone(&name), partition.partition_index);
                        let commit = Commit {
                            offset: partition.committed_offset,
                            leader_epoch: partition.committed_leader_epoch,
                            metadata: partition.metadata.as_deref().map(Arc::from),
                        };
                        committed.insert(topic_partition, commit);
                    }
                }
            }
            Ok(committed)
        })
        .await
    }

    /// Returns a group's lag in each partition for which it has a committed offset.
    ///
    /// # Errors
    /// Fails if the request to the coordinator or to a partition leader fails.
    pub async fn lag(&mut self, group: &str) -> Result<BTreeMap<TopicPartition, Lag>, Error> {
        let progress = self.progress(group).await?;
        let lookups = |query| {
            let partitions = progress.iter().map(|progress| &progress.partition);
            Vec::from_iter(
                partitions
                    .map(|name| OffsetLookup::new(Arc::clone(&name.topic), name.partition, query)),
            )
        };
        let start_lookups = lookups(OffsetQuery::Earliest);
        let end_lookups = lookups(OffsetQuery::HighWatermark);
        let starts = self.offsets_or_end(&start_lookups).await?;
        let ends = self.offsets_or_end(&end_lookups).await?;

        let mut lags = BTreeMap::new();
        for ((progress, start), end) in progress.into_iter().zip(starts).zip(ends) {
            let lag = Lag {
                committed: progress.committed,
                finished: progress.finished,
                start,
                end,
            };
            lags.insert(progress.partition, lag);
        }
        Ok(lags)
    }

    /// Commits offsets for a group that has no members.
    ///
    /// # Errors
    /// Fails if the group has members or the user is not authorized.
    pub async fn commit(&mut self, group: &str, offsets: &Committed) -> Result<(), Error> {
        // The empty member ID and generation -1 identify a commit from outside the group.
        let result = retry!(self, |client| client
            .commit_as(group, "", -1, offsets)
            .await)
        .await;

        // If the group is not a consumer group, set its start offsets as a share group. Before
        // OffsetCommit version 9, ILLEGAL_GENERATION stands for GROUP_ID_NOT_FOUND.
        let code = result.as_ref().err().and_then(Error::error_code);
        if is_other_kind(&result) || code == Some(ErrorCode::IllegalGeneration) {
            Box::pin(self.reset_share_offsets(group, offsets)).await
        } else {
            result
        }
    }

    /// Commits offsets as `member`, or as a non-member if `member` is empty and `generation` is -1.
    pub(crate) async fn commit_as(
        &mut self,
        group: &str,
        member: &str,
        generation: i32,
        offsets: &Committed,
    ) -> Result<(), Error> {
        let mut topics: BTreeMap<&Arc<str>, Vec<OffsetCommitRequestPartition>> = BTreeMap::new();
        for (TopicPartition { topic, partition }, offset) in offsets {
            let partition = OffsetCommitRequestPartition::default()
                .with_partition_index(*partition)
                .with_committed_offset(*offset)
                .with_committed_metadata(Some(text("")));
            topics.entry(topic).or_default().push(partition);
        }
        let topics = topics.into_iter().map(|(topic, partitions)| {
            OffsetCommitRequestTopic::default()
                .with_name(topic_name(topic))
                .with_partitions(partitions)
        });
        let topics: Vec<_> = topics.collect();
        let request = |_| {
            OffsetCommitRequest::default()
                .with_group_id(GroupId(text(group)))
                .with_generation_id_or_member_epoch(generation)
                .with_member_id(text(member))
                .with_topics(topics.clone())
        };

        let response = self.request_coordinator(group, 7, request).await?;
        let what = || format!("committing offsets of group {group}");
        for topic in &response.topics {
            for partition in &topic.partitions {
                Error::check(partition.error_code, None, what)
                    .map_err(|error| error.on_group(Operation::Read, group))
                    .map_err(|error| error.on_topic(Operation::Read, &topic.name))?;
            }
        }
        Ok(())
    }

    /// Deletes an empty group and its committed offsets.
    ///
    /// # Errors
    /// Fails if the group has members or does not exist.
    pub async fn delete_group(&mut self, group: &str) -> Result<(), Error> {
        retry!(self, |client| {
            let names = vec![GroupId(text(group))];
            let request = |_| DeleteGroupsRequest::default().with_groups_names(names.clone());
            let response = client.request_coordinator(group, 2, request).await?;
            let what = || format!("deleting group {group}");
            for result in &response.results {
                Error::check(result.error_code, None, what)
                    .map_err(|error| error.on_group(Operation::Delete, group))?;
            }
            Ok(())
        })
        .await
    }
}
