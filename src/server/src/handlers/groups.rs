//! Helpers shared by the handlers of the group APIs.
//!
//! A handler turns a Kafka request into a [`Request`] for the group's coordinator, which may run on
//! another thread, and gets a [`Reply`] back. The functions here convert strings in both
//! directions, check permissions, and send one request for each of many groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_group::{GroupError, Identity, Reply, Request};
use tailwater_metadata::MetadataImage;
use tailwater_metadata::error_code::NONE;
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldingIterator as _;
use tailwater_wire::StrBytes;
use tailwater_wire::messages::GroupId;
use uuid::Uuid;

use crate::request::RequestContext;
use crate::security::{AUTHORIZED_OPERATIONS_OMITTED, Authorizer};
use crate::shard::Shard;

/// The longest ID of a share group, in bytes.
pub(super) const SHARE_GROUP_ID_BYTES_MAX: usize = 1024;

/// Copies a string from a request. A `StrBytes` points into the request's buffer, so storing it in
/// a group would keep that whole buffer alive.
pub(super) fn owned(text: &StrBytes) -> Arc<str> {
    Arc::from(&**text)
}

/// Copies an optional string, like [`owned`].
pub(super) fn owned_option(text: Option<&StrBytes>) -> Option<Arc<str>> {
    text.map(owned)
}

/// Converts a string from group state for a response.
pub(super) fn shown(text: &Arc<str>) -> StrBytes {
    StrBytes::from(text.to_string())
}

/// Converts an optional string, like [`shown`].
pub(super) fn shown_option(text: Option<&Arc<str>>) -> Option<StrBytes> {
    text.map(shown)
}

/// Returns the Kafka error code of a result.
pub(super) fn code_of<T>(result: &Result<T, GroupError>) -> i16 {
    result.as_ref().map_or_else(GroupError::code, |_| NONE)
}

/// Returns the client ID and host, as shown in group descriptions. The host has a leading slash, as
/// in Kafka: `/10.0.0.1`.
pub(super) fn identity(context: &RequestContext) -> Identity {
    let host = context.session.peer().map(|peer| format!("/{}", peer.ip()));
    Identity {
        client_id: context.client_id.clone().unwrap_or_default(),
        client_host: Arc::from(host.unwrap_or_default()),
    }
}

/// Sends the same request about each group to its coordinator, and returns the groups with their
/// replies.
pub(super) async fn request_each(
    shard: &Shard,
    context: &RequestContext,
    groups: Vec<GroupId>,
    request: fn(Arc<str>) -> Request,
) -> impl Iterator<Item = (GroupId, Result<Reply, GroupError>)> {
    let names = groups.iter().map(|group| owned(group));
    let requests = names.map(|group| (group.clone(), request(group)));
    let budget = shard.large_responses.budget(context);
    let responses = shard
        .broker
        .call_group_coordinators(requests, &budget)
        .await;
    groups.into_iter().zip(responses)
}

/// Panics on a coordinator response that does not match its request, which is a broker bug.
pub(super) fn unexpected_response(reply: &Reply) -> ! {
    unreachable!("unexpected coordinator response: {reply:?}")
}

/// Resolves topic IDs to names, skipping unknown IDs.
pub(super) fn names(
    image: &MetadataImage,
    ids: impl Iterator<Item = Uuid>,
) -> BTreeMap<Uuid, Arc<str>> {
    ids.filter_map(|id| Some((id, image.topic_by_id(id)?.name.clone())))
        .collect()
}

/// The fields in which a response reports an error.
pub(super) struct ErrorFields {
    /// Kafka's error code, or `NONE`.
    pub(super) error_code: i16,
    /// The message, if there is an error.
    pub(super) error_message: Option<Arc<str>>,
}

/// Returns the error code and the error message of a result.
pub(super) fn error_fields<T>(result: &Result<T, GroupError>) -> ErrorFields {
    ErrorFields {
        error_code: code_of(result),
        error_message: result.as_ref().err().map(|error| error.to_string().into()),
    }
}

/// Checks that the feature for a kind of group, such as share groups, is enabled. A feature is
/// enabled only once all nodes support it.
pub(super) fn check_feature(
    authorizer: &Authorizer<'_>,
    feature: &'static str,
) -> Result<(), GroupError> {
    if !authorizer.image().has_feature(feature, 1) {
        return Err(GroupError::FeatureDisabled(feature));
    }
    Ok(())
}

/// Checks that `feature` is enabled, and that the client may perform `operation` on a group.
pub(super) fn admit(
    authorizer: &Authorizer<'_>,
    feature: &'static str,
    operation: Operation,
    group: &str,
) -> Result<(), GroupError> {
    check_feature(authorizer, feature)?;
    if !authorizer.authorize_group(operation, group) {
        return Err(GroupError::Denied);
    }
    Ok(())
}

/// Checks that the client may describe all these topics.
pub(super) fn authorize_topics<'a>(
    authorizer: &Authorizer<'_>,
    names: impl IntoIterator<Item = &'a Arc<str>>,
) -> Result<(), GroupError> {
    for name in names {
        if !authorizer.authorize_topic(Operation::Describe, name) {
            return Err(GroupError::TopicDenied);
        }
    }
    Ok(())
}

/// The outcome of describing one share group or streams group.
pub(super) struct DescribeOutcome {
    pub(super) group: Arc<str>,
    /// The client's authorized operations on the group, as a bit field.
    pub(super) operations: i32,
    /// The coordinator's reply, or the reason why there is none.
    pub(super) reply: Result<Reply, GroupError>,
}

/// Requests the descriptions of share groups or streams groups. Returns the outcomes in the order
/// of `groups`.
pub(super) async fn describe_each(
    shard: &Shard,
    context: &RequestContext,
    feature: &'static str,
    groups: Vec<Arc<str>>,
    with_operations: bool,
    request: fn(Arc<str>) -> Request,
) -> Vec<DescribeOutcome> {
    let authorizer = context.authorizer(shard);
    let check = |id: &Arc<str>| {
        admit(&authorizer, feature, Operation::Describe, id)?;
        if id.is_empty() {
            return Err(GroupError::InvalidGroupId);
        }
        Ok(())
    };
    let checks: Vec<_> = groups.iter().map(check).collect_yielding().await;

    // Only the groups that passed their check go to a coordinator, and only they have a reply.
    let admitted = groups
        .iter()
        .zip(&checks)
        .filter(|(_, check)| check.is_ok())
        .map(|(id, _)| (id.clone(), request(id.clone())));
    let mut replies = shard
        .broker
        .call_group_coordinators(admitted, &shard.large_responses.budget(context))
        .await
        .into_iter();

    let all = groups.into_iter().zip(checks).map(|(group, check)| {
        let operations = if with_operations && check.is_ok() {
            authorizer.operations(ResourceType::Group, &group)
        } else {
            AUTHORIZED_OPERATIONS_OMITTED
        };
        let reply = check.and_then(|()| replies.next().expect("each request has a reply"));
        DescribeOutcome {
            group,
            operations,
            reply,
        }
    });
    all.collect_yielding().await
}
