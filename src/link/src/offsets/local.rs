//! Reads and commits the offsets of local groups for a link. Each function takes many groups, sends
//! one message to each shard, and returns a result for each group in order. The commits share their
//! writes to the disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tailwater_broker::{Broker, ResponseBudget};
use tailwater_group::{
    CommitOffsets, FetchOffsets, GroupError, OffsetSelection, OffsetToCommit, OffsetsChange, Reply,
    Request, TopicIdPartition, TopicRef,
};
use tailwater_metadata::{MetadataImage, SHARE_FEATURE};
use tailwater_shards::{YieldingIterator, now, sleep};

use crate::shared_state::TICK;

/// The longest wait for a local coordinator to load.
const LOAD_WAIT_MAX: Duration = Duration::from_secs(5);

/// The most share groups whose partitions load their new start offsets at the same time.
const REFRESHES_IN_FLIGHT_MAX: usize = 64;

/// A group that this node coordinates.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group {
    pub(super) name: Arc<str>,
    pub(super) is_share: bool,
}

impl Group {
    /// Returns whether a group type from ListGroups means a share group.
    pub(super) fn is_share_kind(kind: &str) -> bool {
        kind.eq_ignore_ascii_case("share")
    }
}

/// A consumer group's committed offsets, or a share group's start offsets.
pub(super) type LocalOffsets = BTreeMap<TopicIdPartition, i64>;

/// Returns the offsets of `groups`. A group that does not exist has none.
pub(super) async fn fetch_offsets(
    broker: &Broker,
    groups: &[&Group],
) -> Vec<Result<LocalOffsets, GroupError>> {
    let request = |group: &&Group| {
        let name = Arc::clone(&group.name);
        let request = if group.is_share {
            Request::ShareOffsets(name)
        } else {
            Request::Fetch(FetchOffsets {
                group: name,
                member: None,
                member_epoch: -1,
                wanted: OffsetSelection::All,
                require_stable: false,
            })
        };
        (Arc::clone(&group.name), request)
    };
    let replies = call_coordinators(broker, groups.iter().map(request).collect()).await;

    let image = broker.image();
    let offsets = replies.into_iter().map(|reply| offsets_in(reply?, &image));
    offsets.collect_yielding().await
}

fn offsets_in(reply: Reply, image: &MetadataImage) -> Result<LocalOffsets, GroupError> {
    let mut offsets = LocalOffsets::new();
    match reply {
        Reply::Fetched(fetched) => {
            for (topic, partitions) in fetched?.topics {
                if let TopicRef::Name(name) = topic
                    && let Some(topic) = image.topic(&name)
                {
                    for fetched in partitions {
                        let partition = TopicIdPartition::new(topic.id, fetched.partition);
                        offsets.insert(partition, fetched.offset);
                    }
                }
            }
        }
        Reply::ShareOffsets(found) => {
            for share in found.unwrap_or_default() {
                if share.start_offset >= 0 {
                    offsets.insert(share.partition, share.start_offset);
                }
            }
        }
        _ => unreachable!("reply type does not match the request"),
    }
    Ok(offsets)
}

/// Returns whether any member has ever joined each of the consumer groups `names`.
pub(super) async fn had_members(
    broker: &Broker,
    names: &[Arc<str>],
) -> Vec<Result<bool, GroupError>> {
    let request = |name: &Arc<str>| (Arc::clone(name), Request::Describe(Arc::clone(name)));
    let replies = call_coordinators(broker, names.iter().map(request).collect()).await;
    let had_members = |reply: Result<Reply, GroupError>| {
        let Reply::Described(described) = reply? else {
            unreachable!("reply type does not match the request")
        };
        // DescribeGroups fails for KIP-848 consumer groups, so an error counts as having had
        // members.
        Ok(!described.is_ok_and(|group| group.protocol_type.is_empty()))
    };
    replies.into_iter().map(had_members).collect()
}

/// Commits offsets, or sets start offsets. The topics must be given by ID.
pub(super) async fn commit(
    broker: &Broker,
    commits: &[(&Group, Vec<OffsetToCommit>)],
) -> Vec<Result<(), GroupError>> {
    let has_share_groups = broker.image().has_feature(SHARE_FEATURE, 1);
    let is_allowed = |group: &Group| has_share_groups || !group.is_share;
    let allowed = commits.iter().filter(|(group, _)| is_allowed(group));
    let requests =
        allowed.map(|(group, offsets)| (Arc::clone(&group.name), commit_request(group, offsets)));
    let mut replies = call_coordinators(broker, requests.collect())
        .await
        .into_iter();

    let mut results = Vec::new();
    let mut refreshes = Vec::new();
    for (group, offsets) in commits {
        let result = if is_allowed(group) {
            let reply = replies.next().expect("each request has a reply");
            reply.and_then(check_committed)
        } else {
            Err(GroupError::FeatureDisabled(SHARE_FEATURE))
        };
        if group.is_share && result.is_ok() {
            let partitions = start_offsets(offsets).into_keys().collect();
            refreshes.push(Box::pin(
                broker.refresh_share_partitions(&group.name, partitions),
            ));
        }
        results.push(result);
    }

    // Make the share partitions load their new start offsets.
    stream::iter(refreshes)
        .for_each_concurrent(REFRESHES_IN_FLIGHT_MAX, |refresh| refresh)
        .await;
    results
}

fn commit_request(group: &Group, offsets: &[OffsetToCommit]) -> Request {
    let name = Arc::clone(&group.name);
    if group.is_share {
        return Request::ChangeShareOffsets(name, OffsetsChange::Reset(start_offsets(offsets)));
    }

    // Commit as an admin client does, with generation -1 and no member ID. The coordinator rejects
    // that while the group has members.
    Request::Commit(CommitOffsets {
        group: name,
        generation_or_epoch: -1,
        member: "".into(),
        instance: None,
        retention_ms: None,
        supports_member_epochs: true,
        transaction: None,
        offsets: offsets.to_vec(),
    })
}

fn start_offsets(offsets: &[OffsetToCommit]) -> LocalOffsets {
    let start_offset = |offset: &OffsetToCommit| match offset.topic {
        TopicRef::Id(id) => Some((TopicIdPartition::new(id, offset.partition), offset.offset)),
        TopicRef::Name(_) => None,
    };
    offsets.iter().filter_map(start_offset).collect()
}

fn check_committed(reply: Reply) -> Result<(), GroupError> {
    match reply {
        Reply::Committed(outcomes) => {
            // A topic that was deleted meanwhile needs no offset.
            let deleted = Err(GroupError::UnknownTopicId);
            let outcomes = outcomes.into_iter();
            outcomes.filter(|outcome| *outcome != deleted).collect()
        }
        Reply::ShareOffsets(result) => result.map(drop),
        _ => unreachable!("reply type does not match the request"),
    }
}

/// Sends each request to the coordinator of its group, and repeats it while that is loading.
async fn call_coordinators(
    broker: &Broker,
    requests: Vec<(Arc<str>, Request)>,
) -> Vec<Result<Reply, GroupError>> {
    // No group is named twice, so the coordinators' own memory limit bounds the replies.
    let budget = ResponseBudget::new(usize::MAX);
    let loading = GroupError::CoordinatorLoadInProgress;
    let due = now() + LOAD_WAIT_MAX;

    let mut replies = Vec::from_iter(requests.iter().map(|_| Err(loading.clone())));
    let mut remaining = Vec::from_iter(0..requests.len());
    while !remaining.is_empty() {
        let batch = remaining.iter().map(|index| requests[*index].clone());
        let results = Box::pin(broker.call_group_coordinators(batch, &budget)).await;
        for (index, result) in remaining.iter().zip(results) {
            replies[*index] = result;
        }

        remaining.retain(|index| replies[*index].as_ref().err() == Some(&loading) && now() < due);
        if !remaining.is_empty() {
            sleep(TICK).await;
        }
    }
    replies
}
