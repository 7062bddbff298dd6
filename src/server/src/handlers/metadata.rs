//! Metadata: the brokers, and topics by name or ID.
//!
//! [`handle`] parses which topics the request selects, has a `TopicDescriber` build their entries,
//! and adds the brokers. Unknown topics that are requested by name may be auto-created first.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use tailwater_broker::{BrokerError, code_of};
use tailwater_metadata::error_code::{
    INVALID_REQUEST, INVALID_TOPIC_EXCEPTION, LEADER_NOT_AVAILABLE, NONE, NOT_CONTROLLER,
    REQUEST_TIMED_OUT, TOPIC_AUTHORIZATION_FAILED, UNKNOWN_SERVER_ERROR, UNKNOWN_TOPIC_ID,
    UNKNOWN_TOPIC_OR_PARTITION,
};
use tailwater_metadata::{
    BucketReaders, MetadataImage, NO_LEADER, PartitionState, Requester, Topic, check_topic_name,
};
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::{YieldBudget, YieldingIterator, now, timeout};
use tailwater_wire::messages::metadata_request::MetadataRequestTopic;
use tailwater_wire::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use tailwater_wire::messages::{MetadataRequest, MetadataResponse, TopicName};
use tailwater_wire::{Response, StrBytes, bucket_readers};
use uuid::Uuid;

use super::common::{broker_id, broker_ids, topic_name};
use crate::config::advertised_brokers::Node;
use crate::constants::{
    CLUSTER_AUTO_CREATE_PAUSE, CLUSTER_AUTO_CREATE_WAIT_MAX, SURVIVOR_CONNECTION_AGE_MAX,
};
use crate::request::RequestContext;
use crate::security::{AUTHORIZED_OPERATIONS_OMITTED, Authorizer, Change};
use crate::shard::Shard;

/// Version 0 has no null list, so an empty list means all topics.
const EMPTY_IS_ALL_BEFORE: i16 = 1;
/// The first version whose request schema has topic IDs. Lookup by ID works only from version
/// [`IDS_WORK_FROM`].
const IDS_PRESENT_FROM: i16 = 10;
const IDS_WORK_FROM: i16 = 12;
/// The first version whose clients understand LISTENER_NOT_FOUND.
const LISTENER_NOT_FOUND_FROM: i16 = 6;

/// The topics that a request selects.
enum RequestedTopics {
    All,
    Names(BTreeSet<StrBytes>),
    Ids(BTreeSet<Uuid>),
}

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: MetadataRequest,
) -> Response {
    let version = context.header.version;
    let requested = match parse_requested_topics(version, request.topics.as_deref()).await {
        Ok(requested) => requested,
        Err(error_code) => return Response::Metadata(rejected(request, error_code)),
    };

    let describer = TopicDescriber {
        context,
        shard,
        version,
        authorizer: context.authorizer(shard),
        includes_operations: request.include_topic_authorized_operations,
        bucket_readers: shard.broker.bucket_readers(),
    };
    let is_for_all_topics = matches!(requested, RequestedTopics::All);
    let topics = match requested {
        RequestedTopics::All => describer.all().await,
        RequestedTopics::Ids(ids) => describer.by_id(&ids).await,
        RequestedTopics::Names(names) => {
            describer
                .by_name(&names, request.allow_auto_topic_creation)
                .await
        }
    };

    // Keep listing a broker for a few seconds after it was fenced. Producers and consumers fail
    // over faster if they see the new leaders before the old leader disappears from the list.
    // Requests for all topics come from tools, which get only the live brokers.
    let image = shard.broker.image();
    let live = shard.advertised_nodes(&image);
    let mut recently_fenced = shard.fenced_nodes(&image);
    recently_fenced.retain(|node| !is_for_all_topics && shard.broker.is_recently_fenced(node.id));

    let is_requested = request.include_cluster_authorized_operations;
    let cluster_operations = describer.authorizer.cluster_operations(is_requested);
    Response::Metadata(
        MetadataResponse::default()
            .with_brokers(live.iter().chain(&recently_fenced).map(broker).collect())
            .with_cluster_id(Some(shard.advertised_cluster_id(&image)))
            .with_controller_id(shard.advertised_controller(&live))
            .with_topics(topics)
            .with_cluster_authorized_operations(cluster_operations),
    )
}

/// Returns whether the request may auto-create topics, in which case it waits for them to be
/// durable.
pub(crate) fn may_create_topics(shard: &Shard, request: &MetadataRequest) -> bool {
    let image = shard.broker.image();
    let missing = |topic: &MetadataRequestTopic| {
        topic
            .name
            .as_ref()
            .is_some_and(|name| image.topic(name).is_none())
    };
    request.allow_auto_topic_creation && request.topics.iter().flatten().any(missing)
}

/// Parses the request's topic selection. An error code applies to the whole request.
async fn parse_requested_topics(
    version: i16,
    topics: Option<&[MetadataRequestTopic]>,
) -> Result<RequestedTopics, i16> {
    let topics = match topics {
        None => return Ok(RequestedTopics::All),
        Some([]) if version < EMPTY_IS_ALL_BEFORE => return Ok(RequestedTopics::All),
        Some(topics) => topics,
    };

    let ids: BTreeSet<Uuid> = topics
        .iter()
        .map(|topic| topic.topic_id)
        .filter(|id| !id.is_nil())
        .collect();
    let nameless = topics.iter().any(|topic| topic.name.is_none());
    if (IDS_PRESENT_FROM..IDS_WORK_FROM).contains(&version) && (nameless || !ids.is_empty()) {
        return Err(INVALID_REQUEST);
    }

    // If any topic has an ID, the names are ignored.
    if !ids.is_empty() {
        return Ok(RequestedTopics::Ids(ids));
    }
    if nameless {
        // An entry has neither a name nor an ID.
        return Err(UNKNOWN_SERVER_ERROR);
    }

    let names = topics
        .iter()
        .filter_map(|topic| topic.name.as_ref())
        .map(|name| name.0.clone());
    Ok(RequestedTopics::Names(names.collect_yielding().await))
}

/// Builds the response to a rejected request, with `error_code` on the response and on every
/// requested topic.
fn rejected(request: MetadataRequest, error_code: i16) -> MetadataResponse {
    let topics = request.topics.unwrap_or_default().into_iter().map(|topic| {
        MetadataResponseTopic::default()
            .with_error_code(error_code)
            .with_name(Some(topic.name.unwrap_or_default()))
            .with_topic_id(topic.topic_id)
    });
    let response = MetadataResponse::default().with_topics(topics.collect());
    response.with_error_code(error_code)
}

/// Builds the topic entries of one response.
struct TopicDescriber<'a> {
    shard: &'a Shard,
    context: &'a RequestContext,
    version: i16,
    authorizer: Authorizer<'a>,
    /// Whether to include authorized operations.
    includes_operations: bool,
    bucket_readers: Rc<BucketReaders>,
}

impl TopicDescriber<'_> {
    /// Returns the client's authorized operations on a topic, if the request asks for them.
    fn operations(&self, name: &str) -> i32 {
        if self.includes_operations {
            self.authorizer.operations(ResourceType::Topic, name)
        } else {
            AUTHORIZED_OPERATIONS_OMITTED
        }
    }

    /// Describes every topic that the client may describe.
    async fn all(&self) -> Vec<MetadataResponseTopic> {
        let image = self.shard.broker.image();
        let is_visible = |topic: &&Arc<Topic>| {
            self.authorizer
                .is_allowed(Operation::Describe, ResourceType::Topic, &topic.name)
        };
        let visible = image.topics().filter_yielding(is_visible).await;
        let entries = visible
            .into_iter()
            .map(|topic| self.describe(&image, topic));
        entries.collect_weighted(partition_count).await
    }

    /// Describes the topics with these IDs. The entry of an unknown or denied topic has no name.
    async fn by_id(&self, ids: &BTreeSet<Uuid>) -> Vec<MetadataResponseTopic> {
        let image = self.shard.broker.image();
        let reply = |id: &Uuid| {
            let nameless = MetadataResponseTopic::default()
                .with_name(None)
                .with_topic_id(*id);
            let Some(topic) = image.topic_by_id(*id) else {
                return nameless.with_error_code(UNKNOWN_TOPIC_ID);
            };
            if !self
                .authorizer
                .authorize_topic(Operation::Describe, &topic.name)
            {
                return nameless.with_error_code(TOPIC_AUTHORIZATION_FAILED);
            }
            self.describe(&image, topic)
        };
        ids.iter()
            .map(reply)
            .collect_weighted(partition_count)
            .await
    }

    /// Describes the topics with these names, first auto-creating the missing topics if
    /// `may_create`.
    async fn by_name(
        &self,
        names: &BTreeSet<StrBytes>,
        may_create: bool,
    ) -> Vec<MetadataResponseTopic> {
        let mut image = self.shard.broker.image();
        let mut rejections = BTreeMap::new();
        let mut missing: Vec<Arc<str>> = Vec::new();
        let mut work = YieldBudget::default();
        for name in names {
            work.spend(1).await;
            if !self.authorizer.authorize_topic(Operation::Describe, name) {
                rejections.insert(Arc::from(&**name), TOPIC_AUTHORIZATION_FAILED);
            } else if image.topic(name).is_none() {
                missing.push(Arc::from(&**name));
            }
        }

        if may_create && !missing.is_empty() {
            self.create_missing(&image, missing, &mut rejections).await;
            image = self.shard.broker.image();
        }

        let reply = |name: &StrBytes| {
            // Describe a topic that exists, with two exceptions: the client is denied, or the topic
            // was just created and its leaders may not know of it yet.
            let rejection = rejections.get(&**name).copied();
            let is_denied = rejection == Some(TOPIC_AUTHORIZATION_FAILED);
            let may_describe = !is_denied && rejection != Some(LEADER_NOT_AVAILABLE);
            if may_describe && let Some(topic) = image.topic(name) {
                return self.describe(&image, topic);
            }

            let operations = if is_denied {
                AUTHORIZED_OPERATIONS_OMITTED
            } else {
                self.operations(name)
            };
            MetadataResponseTopic::default()
                .with_error_code(rejection.unwrap_or_else(|| unknown_code(name)))
                .with_name(Some(TopicName::from(name.clone())))
                .with_topic_authorized_operations(operations)
        };
        names
            .iter()
            .map(reply)
            .collect_weighted(partition_count)
            .await
    }

    /// Auto-creates the `missing` topics that the client may create. Adds an error code to
    /// `rejections` for each topic that cannot be described afterwards.
    async fn create_missing(
        &self,
        image: &MetadataImage,
        mut missing: Vec<Arc<str>>,
        rejections: &mut BTreeMap<Arc<str>, i16>,
    ) {
        // Without the permission on the cluster, the client needs the permission on each topic.
        if self.authorizer.has_rules() && image.settings().auto_create_topics {
            let can_create = |name: &Arc<str>| {
                let is_authorized = self
                    .authorizer
                    .is_allowed_by_cluster(Operation::Create, name)
                    || self.authorizer.authorize_topic(Operation::Create, name);
                if !is_authorized {
                    rejections.insert(Arc::clone(name), TOPIC_AUTHORIZATION_FAILED);
                }
                is_authorized
            };
            missing = missing.into_iter().filter_yielding(can_create).await;
        }

        let created = auto_create(self.shard, self.authorizer.requester(), missing).await;

        let is_cluster_node = self.shard.broker.is_cluster_node();
        for (name, result) in created {
            let code = code_of(&result);
            self.authorizer
                .audit_change(code, || Change::AutoCreateTopic(Arc::clone(&name)));

            if is_cluster_node && matches!(code, NONE | REQUEST_TIMED_OUT | NOT_CONTROLLER) {
                // Make the client retry, as Kafka does. That gives the leaders time to learn of the
                // topic.
                rejections.insert(name, LEADER_NOT_AVAILABLE);
            } else if code != NONE {
                rejections.insert(name, code);
            }
        }
    }

    /// Returns the broker to which the client should send a partition's requests, or else the
    /// partition's error code.
    fn leader(&self, image: &MetadataImage, state: &PartitionState) -> Result<i32, i16> {
        // If this node has lost both the quorum and the partition's leader, its own replica may
        // serve reads as the *survivor*. Name the survivor as the leader if no other node can have
        // a quorum either. Otherwise this node may merely be cut off, so name the survivor only to
        // a client that has just connected.
        let survivor = self.shard.broker.survivor(state);
        if let Some(id) = survivor
            && (self.shard.broker.is_quorum_down()
                || self.context.session.opened_at.elapsed() < SURVIVOR_CONNECTION_AGE_MAX)
        {
            return Ok(id);
        }

        if survivor.is_some() || self.shard.broker.is_isolated_leader(state) {
            // This broker's metadata is probably stale: it has no quorum, or it is the leader but
            // hears from neither the controller nor an in-sync follower. Close the connection after
            // the response, because some clients ask the same broker for as long as they stay
            // connected to it.
            self.context.closes_connection.set(true);
            return Err(LEADER_NOT_AVAILABLE);
        }

        match self.shard.advertised_leader(image, state) {
            Err(_) if self.version < LISTENER_NOT_FOUND_FROM => Err(LEADER_NOT_AVAILABLE),
            result => result,
        }
    }

    /// Builds the entry of an existing topic.
    fn describe(&self, image: &MetadataImage, topic: &Topic) -> MetadataResponseTopic {
        let partition = |index| {
            let state = self.shard.broker.partition_state(topic, index);
            let leader = self.leader(image, &state);
            let entry = MetadataResponsePartition::default()
                .with_error_code(leader.err().unwrap_or(NONE))
                .with_partition_index(index)
                .with_leader_id(leader.unwrap_or(NO_LEADER).into())
                .with_leader_epoch(state.leader_epoch)
                .with_replica_nodes(broker_ids(&state.replicas))
                .with_isr_nodes(broker_ids(&state.isr))
                .with_offline_replicas(self.shard.offline_replicas(image, &state));
            bucket_readers::add(entry, self.bucket_readers.of(topic, index))
        };
        MetadataResponseTopic::default()
            .with_error_code(NONE)
            .with_name(Some(topic_name(&topic.name)))
            .with_topic_id(topic.id)
            .with_is_internal(topic.is_listed_as_internal())
            .with_partitions((0..topic.partitions).map(partition).collect())
            .with_topic_authorized_operations(self.operations(&topic.name))
    }
}

/// Auto-creates topics. A cluster node waits only briefly, because there may be no quorum.
async fn auto_create(
    shard: &Shard,
    requester: Requester,
    names: Vec<Arc<str>>,
) -> Vec<(Arc<str>, Result<(), BrokerError>)> {
    let broker = &shard.broker;
    if !broker.is_cluster_node() {
        return broker.auto_create_topics(requester, names).await;
    }

    // After a timeout, fail at once for a while, so that requests do not queue up behind the
    // controller.
    let paused_until = &shard.auto_create_paused_until;
    if paused_until.get().is_none_or(|until| until <= now()) {
        let creating = broker.auto_create_topics(requester, names.clone());
        match timeout(CLUSTER_AUTO_CREATE_WAIT_MAX, creating).await {
            Ok(created) => return created,
            Err(_) => paused_until.set(Some(now() + CLUSTER_AUTO_CREATE_PAUSE)),
        }
    }

    let timed_out = |name| (name, Err(BrokerError::RequestTimedOut));
    names.into_iter().map(timed_out).collect_yielding().await
}

/// Returns the number of partitions in an entry, as a measure of the work to build it.
fn partition_count(topic: &MetadataResponseTopic) -> usize {
    topic.partitions.len()
}

/// Returns the error code for a topic that does not exist, depending on whether its name is valid.
pub(super) fn unknown_code(name: &str) -> i16 {
    if check_topic_name(name).is_ok() {
        UNKNOWN_TOPIC_OR_PARTITION
    } else {
        INVALID_TOPIC_EXCEPTION
    }
}

fn broker(node: &Node) -> MetadataResponseBroker {
    MetadataResponseBroker::default()
        .with_node_id(broker_id(node))
        .with_host(node.host.clone())
        .with_port(i32::from(node.port))
        .with_rack(node.rack.clone())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn requested(
        version: i16,
        topics: Option<&[MetadataRequestTopic]>,
    ) -> Result<RequestedTopics, i16> {
        let requested = super::parse_requested_topics(version, topics).now_or_never();
        requested.expect("a short list is read without yielding")
    }

    fn topic(name: Option<&str>, id: Uuid) -> MetadataRequestTopic {
        let name = name.map(topic_name);
        MetadataRequestTopic::default()
            .with_name(name)
            .with_topic_id(id)
    }

    #[test]
    fn an_empty_list_is_all_topics_only_in_version_0() {
        assert!(matches!(requested(0, Some(&[])), Ok(RequestedTopics::All)));
        assert!(
            matches!(requested(1, Some(&[])), Ok(RequestedTopics::Names(names)) if names.is_empty())
        );
        assert!(
            matches!(requested(13, Some(&[])), Ok(RequestedTopics::Names(names)) if names.is_empty())
        );
        assert!(matches!(requested(13, None), Ok(RequestedTopics::All)));
    }

    #[test]
    fn topic_ids_apply_from_version_12_and_override_names() {
        let id = Uuid::from_u128(7);
        let by_id = [topic(Some("t"), id)];
        assert!(matches!(requested(10, Some(&by_id)), Err(INVALID_REQUEST)));
        assert!(matches!(requested(11, Some(&by_id)), Err(INVALID_REQUEST)));
        assert!(
            matches!(requested(12, Some(&by_id)), Ok(RequestedTopics::Ids(ids)) if ids.contains(&id))
        );
    }

    #[test]
    fn neither_name_nor_id_is_an_error_of_the_request() {
        let neither = [topic(None, Uuid::nil())];
        assert!(matches!(
            requested(10, Some(&neither)),
            Err(INVALID_REQUEST)
        ));
        assert!(matches!(
            requested(13, Some(&neither)),
            Err(UNKNOWN_SERVER_ERROR)
        ));
    }
}
