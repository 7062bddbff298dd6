//! Reads the offsets or the assignments of many groups in a few round trips.
//!
//! The groups of one coordinator share requests (KIP-699, KIP-709), and the requests to all
//! coordinators are pipelined. A broker before Kafka 3.0 needs a request for each group, but those
//! are pipelined too. Each group has its own result, and only the groups that failed are retried.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribeGroupsRequest,
    DescribeGroupsResponse, FindCoordinatorRequest, GroupId, OffsetFetchRequest,
    OffsetFetchResponse,
};
use kafka_protocol::protocol::Request;
use tailwater_codec::messages as m;
use tailwater_security::Operation;
use tailwater_wire::Flexible;

use crate::client::text;
use crate::groups::{assigned, is_other_kind, partitions_of};
use crate::pipeline::Recipient;
use crate::retry::Attempts;
use crate::{Client, Commit, Error, ErrorCode, Runtime, TopicPartition};

/// The most groups in one request.
const GROUPS_PER_REQUEST: usize = 100;

/// The first versions of FindCoordinator and OffsetFetch that take several groups.
const FIND_BATCHED_FROM: i16 = 4;
const FETCH_BATCHED_FROM: i16 = 8;
/// The first OffsetFetch version with `require_stable`.
const STABLE_FROM: i16 = 7;

/// Group IDs, each with the broker ID of its coordinator if that is known, as from
/// [`Listed::coordinator`](crate::Listed::coordinator).
pub type Coordinators = BTreeMap<String, Option<i32>>;

/// A result for each group ID. A group that does not exist has an empty value.
pub type PerGroup<T> = BTreeMap<String, Result<T, Error>>;

/// A group's offset in each partition.
pub type Commits = BTreeMap<TopicPartition, Commit>;

/// The versions of a request to coordinators.
#[derive(Clone, Copy)]
struct Versions {
    highest: i16,
    /// The first version that takes several groups.
    batched_from: i16,
}

impl Versions {
    /// Describes a request that has always taken several groups.
    fn always_batched(highest: i16) -> Self {
        Self {
            highest,
            batched_from: 0,
        }
    }
}

impl<R: Runtime> Client<R> {
    /// Returns the committed offsets of `groups`.
    ///
    /// With `is_awaited`, the offsets are *stable* (KIP-447). If an open transaction is about to
    /// replace an offset, the call waits for that transaction if `is_awaited` accepts the topic's
    /// name, and otherwise omits the offset.
    ///
    /// # Errors
    /// Fails if a broker does not respond.
    pub async fn commits_of(
        &mut self,
        groups: &Coordinators,
        is_awaited: Option<&dyn Fn(&str) -> bool>,
    ) -> Result<PerGroup<Commits>, Error> {
        let versions = Versions {
            highest: FETCH_BATCHED_FROM,
            batched_from: FETCH_BATCHED_FROM,
        };
        let build = |names: &[&str], version| {
            let request = OffsetFetchRequest::default()
                .with_require_stable(is_awaited.is_some() && version >= STABLE_FROM);
            if version < FETCH_BATCHED_FROM {
                return request.with_group_id(group_id(&names[0])).with_topics(None);
            }
            let entry = |name| {
                OffsetFetchRequestGroup::default()
                    .with_group_id(group_id(name))
                    .with_topics(None)
            };
            request.with_groups(names.iter().map(entry).collect())
        };
        let parse = |names: &[&str], version, response| {
            let is_awaited = is_awaited.unwrap_or(&|_| true);
            parse_commits(names, version, response, is_awaited)
        };
        self.ask_coordinators(groups, versions, build, parse).await
    }

    /// Returns the start offsets of the share groups `groups`, without leader epochs or metadata.
    ///
    /// # Errors
    /// Fails if a broker does not respond.
    pub async fn start_offsets_of(
        &mut self,
        groups: &Coordinators,
    ) -> Result<PerGroup<Commits>, Error> {
        let build = |names: &[&str], _| {
            let query = |name: &&str| m::ShareOffsetsQuery {
                group_id: (*name).into(),
                topics: None,
            };
            Flexible(m::DescribeShareGroupOffsetsRequest {
                groups: names.iter().map(query).collect(),
            })
        };
        let parse = |_: &[&str], _, response: Flexible<m::DescribeShareGroupOffsetsResponse>| {
            let groups = response.groups.iter();
            groups
                .map(|group| (group.group_id.to_string(), parse_start_offsets(group)))
                .collect()
        };
        let found = self
            .ask_coordinators(groups, Versions::always_batched(1), build, parse)
            .await;

        // A cluster without the request has no share groups.
        if is_other_kind(&found) {
            let empty = |name: &String| (name.clone(), Ok(Commits::new()));
            return Ok(groups.keys().map(empty).collect());
        }
        found
    }

    /// Returns the partitions that are assigned to the members of the classic groups `groups`.
    ///
    /// # Errors
    /// Fails if a broker does not respond.
    pub async fn classic_assignments_of(
        &mut self,
        groups: &Coordinators,
    ) -> Result<PerGroup<Vec<TopicPartition>>, Error> {
        let build = |names: &[&str], _| {
            DescribeGroupsRequest::default().with_groups(names.iter().map(group_id).collect())
        };
        let parse = |_: &[&str], _, response: DescribeGroupsResponse| {
            let mut results = PerGroup::new();
            for group in response.groups {
                let name = group.group_id.to_string();
                let members = group.members.iter();
                let partitions = members.flat_map(|member| assigned(&member.member_assignment));
                let checked = Error::check(group.error_code, None, || format!("group {name}"));
                results.insert(name, checked.map(|()| Vec::from_iter(partitions)));
            }
            results
        };
        self.ask_coordinators(groups, Versions::always_batched(5), build, parse)
            .await
    }

    /// Like [`Self::classic_assignments_of`], for groups with the consumer protocol of KIP-848.
    ///
    /// # Errors
    /// Fails if a broker does not respond.
    pub async fn consumer_assignments_of(
        &mut self,
        groups: &Coordinators,
    ) -> Result<PerGroup<Vec<TopicPartition>>, Error> {
        let build = |names: &[&str], _| {
            ConsumerGroupDescribeRequest::default()
                .with_group_ids(names.iter().map(group_id).collect())
        };
        let parse = |_: &[&str], _, response: ConsumerGroupDescribeResponse| {
            let mut results = PerGroup::new();
            for group in response.groups {
                let name = group.group_id.to_string();
                let members = group.members.into_iter();
                let partitions = members
                    .flat_map(|member| member.assignment.topic_partitions)
                    .flat_map(|topic| partitions_of(&topic.topic_name, topic.partitions));
                let checked = Error::check(group.error_code, None, || format!("group {name}"));
                results.insert(name, checked.map(|()| Vec::from_iter(partitions)));
            }
            results
        };
        self.ask_coordinators(groups, Versions::always_batched(0), build, parse)
            .await
    }

    /// Sends requests about `groups` to their coordinators, and retries the groups that fail.
    /// `build` creates the request for some groups in a version, and `parse` reads its response.
    async fn ask_coordinators<Q: Request, T: Default>(
        &mut self,
        groups: &Coordinators,
        versions: Versions,
        build: impl Fn(&[&str], i16) -> Q,
        parse: impl Fn(&[&str], i16, Q::Response) -> PerGroup<T>,
    ) -> Result<PerGroup<T>, Error> {
        let mut results = PerGroup::new();
        let mut remaining = groups.clone();
        let mut batch_size = GROUPS_PER_REQUEST;
        let mut attempts = Attempts::new(self);
        while !remaining.is_empty() {
            let attempt = self.ask_once(&remaining, versions, batch_size, &build, &parse);
            let outcomes = match Box::pin(attempt).await {
                Ok(outcomes) => outcomes,
                Err(error) => {
                    attempts.wait(self, error).await?;
                    remaining = remaining.into_keys().map(|name| (name, None)).collect();
                    continue;
                }
            };

            // Keep the groups that deserve another attempt. Their coordinators may have moved.
            let count_before = std::mem::take(&mut remaining).len();
            let mut retriable = None;
            let was_batched = batch_size > 1;
            for (name, mut outcome) in outcomes {
                if is_other_kind(&outcome) {
                    outcome = Ok(T::default());
                }
                if let Err(error) = &outcome {
                    // Tailwater rejects the groups that exceed its limit for one response.
                    if was_batched && error.error_code() == Some(ErrorCode::PolicyViolation) {
                        batch_size = 1;
                        remaining.insert(name.clone(), None);
                    } else if error.is_retriable() {
                        retriable = Some(error.clone());
                        remaining.insert(name.clone(), None);
                    }
                }
                results.insert(name, outcome);
            }

            // The timeout applies only to attempts without progress.
            if remaining.len() < count_before {
                attempts = Attempts::new(self);
            }
            if let Some(error) = retriable
                && attempts.wait(self, error).await.is_err()
            {
                break;
            }
        }
        Ok(results)
    }

    /// Makes one attempt of [`Self::ask_coordinators`], with a result for each of `groups`.
    async fn ask_once<Q: Request, T>(
        &mut self,
        groups: &Coordinators,
        versions: Versions,
        batch_size: usize,
        build: &impl Fn(&[&str], i16) -> Q,
        parse: &impl Fn(&[&str], i16, Q::Response) -> PerGroup<T>,
    ) -> Result<PerGroup<T>, Error> {
        // Sort the groups by coordinator.
        let unknown = groups.iter().filter(|(_, node)| node.is_none());
        let unknown = Vec::from_iter(unknown.map(|(name, _)| name.as_str()));
        let mut found = self.find_coordinators(&unknown).await?;
        let mut results = PerGroup::new();
        let mut by_node = BTreeMap::<i32, Vec<&str>>::new();
        for (name, known) in groups {
            match known.map(Ok).or_else(|| found.remove(name)) {
                Some(Ok(node)) => by_node.entry(node).or_default().push(name),
                Some(Err(error)) => _ = results.insert(name.clone(), Err(error)),
                None => return Err(self.missing_from_response(&format!("group {name}"))),
            }
        }

        let mut requests = Vec::new();
        let mut batches = Vec::new();
        for (node, names) in &by_node {
            let recipient = Recipient::Node(*node);
            let version = self.version_at::<Q>(recipient, versions.highest).await?;
            let is_batched = version >= versions.batched_from;
            for names in names.chunks(if is_batched { batch_size } else { 1 }) {
                requests.push((recipient, build(names, version)));
                batches.push((names, version));
            }
        }

        let responses = self.pipeline(versions.highest, &requests).await?;
        for ((names, version), response) in batches.into_iter().zip(responses) {
            let mut parsed = parse(names, version, response);
            for name in names {
                let missing = || Err(self.missing_from_response(&format!("group {name}")));
                let result = parsed.remove(*name).unwrap_or_else(missing);
                results.insert((*name).to_owned(), result);
            }
        }
        Ok(results)
    }

    /// Returns the broker ID of each group's coordinator. Makes one attempt.
    async fn find_coordinators(&mut self, groups: &[&str]) -> Result<PerGroup<i32>, Error> {
        let mut found = PerGroup::new();
        if groups.is_empty() {
            return Ok(found);
        }

        let version = self
            .version_at::<FindCoordinatorRequest>(Recipient::Any, FIND_BATCHED_FROM)
            .await?;
        let is_batched = version >= FIND_BATCHED_FROM;
        let request = |names: &[&str]| {
            let request = FindCoordinatorRequest::default();
            if is_batched {
                request.with_coordinator_keys(names.iter().map(|name| text(name)).collect())
            } else {
                request.with_key(text(names[0]))
            }
        };
        let batches = groups.chunks(if is_batched { GROUPS_PER_REQUEST } else { 1 });
        let requests = Vec::from_iter(batches.map(|names| (Recipient::Any, request(names))));
        let responses = self.pipeline(FIND_BATCHED_FROM, &requests).await?;

        let mut add = |name: &str, code: i16, node: i32| {
            let what = || format!("finding the coordinator of group {name}");
            let checked = Error::check(code, None, what)
                .map_err(|error| error.on_group(Operation::Describe, name));
            found.insert(name.to_owned(), checked.map(|()| node));
        };
        for ((_, request), response) in requests.iter().zip(responses) {
            if !is_batched {
                add(&request.key, response.error_code, response.node_id.0);
            }
            for entry in &response.coordinators {
                add(&entry.key, entry.error_code, entry.node_id.0);
            }
        }
        Ok(found)
    }
}

fn group_id(name: &&str) -> GroupId {
    GroupId(text(name))
}

/// Reads the OffsetFetch response for the groups `names`. See [`Client::commits_of`].
fn parse_commits(
    names: &[&str],
    version: i16,
    response: OffsetFetchResponse,
    is_awaited: &dyn Fn(&str) -> bool,
) -> PerGroup<Commits> {
    // This is a macro because the batched format has the same fields in other types.
    macro_rules! entries {
        ($group:expr) => {
            $group.topics.iter().flat_map(|topic| {
                let name: Arc<str> = Arc::from(&*topic.name.0);
                topic.partitions.iter().map(move |partition| FetchedCommit {
                    partition: TopicPartition::new(Arc::clone(&name), partition.partition_index),
                    error_code: partition.error_code,
                    commit: Commit {
                        offset: partition.committed_offset,
                        leader_epoch: partition.committed_leader_epoch,
                        metadata: partition.metadata.as_deref().map(Arc::from),
                    },
                })
            })
        };
    }

    let mut results = PerGroup::new();
    if version < FETCH_BATCHED_FROM {
        let commits = check_commits(
            names[0],
            response.error_code,
            entries!(response),
            is_awaited,
        );
        results.insert(names[0].to_owned(), commits);
    }
    for group in &response.groups {
        let name = group.group_id.to_string();
        let commits = check_commits(&name, group.error_code, entries!(group), is_awaited);
        results.insert(name, commits);
    }
    results
}

/// One partition of an OffsetFetch response.
struct FetchedCommit {
    partition: TopicPartition,
    error_code: i16,
    commit: Commit,
}

/// Returns a group's offsets, or the first error of the group or of its partitions.
fn check_commits(
    group: &str,
    error_code: i16,
    entries: impl Iterator<Item = FetchedCommit>,
    is_awaited: &dyn Fn(&str) -> bool,
) -> Result<Commits, Error> {
    let what = || format!("fetching committed offsets of group {group}");
    Error::check(error_code, None, what)
        .map_err(|error| error.on_group(Operation::Describe, group))?;

    let mut commits = Commits::new();
    for entry in entries {
        let is_unstable = entry.error_code == ErrorCode::UnstableOffsetCommit.code();
        if is_unstable && !is_awaited(&entry.partition.topic) {
            continue;
        }
        Error::check(entry.error_code, None, what)?;
        // An offset of -1 means that the group has not committed in this partition.
        if entry.commit.offset >= 0 {
            commits.insert(entry.partition, entry.commit);
        }
    }
    Ok(commits)
}

fn parse_start_offsets(group: &m::ShareGroupOffsets) -> Result<Commits, Error> {
    let what = || format!("fetching the offsets of share group {}", group.group_id);
    Error::check(group.error_code, group.error_message.as_deref(), what)?;

    let mut commits = Commits::new();
    for topic in &group.topics {
        for partition in &topic.partitions {
            Error::check(partition.error_code, None, what)?;
            if partition.start_offset >= 0 {
                let commit = Commit {
                    offset: partition.start_offset,
                    leader_epoch: -1,
                    metadata: None,
                };
                let name = topic.topic_name.clone();
                commits.insert(TopicPartition::new(name, partition.partition_index), commit);
            }
        }
    }
    Ok(commits)
}
